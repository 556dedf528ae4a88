//! Delays a change that stops tasks until the fleet knows which of their hosts are dead.
//!
//! A dead host counts as connected until its heartbeat times out. A scale-down or a rollout in that
//! time could stop the only task that still serves.

use crate::Context;
use berth_model::{Host, HostId, ServiceId};
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// A service on more hosts is unlikely to keep only the tasks of a dead one.
const HOSTS_MAX: usize = 32;
/// Twice the default heartbeat timeout. A host that is still connected then is alive.
const WAIT_MAX: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

pub(super) async fn await_dead_hosts(context: &Context, service: ServiceId) {
    let fleet = context.newest();
    let ready = fleet.tasks_of(service).filter(|vm| fleet.is_ready(vm));
    let hosts = BTreeSet::from_iter(ready.filter_map(|vm| Some(vm.state.charged()?.0)));
    if (2..=HOSTS_MAX).contains(&hosts.len()) {
        let all = join_all(hosts.into_iter().map(|id| await_verdict(context, id)));
        let _ = timeout(WAIT_MAX, all).await;
    }
}

/// Returns once the host answers, or no longer counts as connected.
async fn await_verdict(context: &Context, id: HostId) {
    while let Some(host) = context.newest().host(id).cloned().filter(Host::is_connected) {
        let probe = context.operations.streams.is_unreachable(&host);
        if timeout(PROBE_TIMEOUT, probe).await == Ok(false) {
            return;
        }
        sleep(PROBE_INTERVAL).await;
    }
}
