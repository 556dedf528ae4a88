//! An empty host or a finished copy is not yet a success: the moved container VMs must run again.

use super::drain::POLL_INTERVAL;
use crate::verbs::polling::retry_unavailable;
use anyhow::{Context, Result, ensure};
use berth_cli_base::{clock, progress};
use berth_client::Client;
use berth_model::notation::escape_line;
use berth_model::service::SERVICE_ID_LABEL;
use berth_model::view::{ContainerVmView, StateView};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const NAMED_MAX: usize = 5;
/// A refusal may be older than the departure of the last container VM.
const REFUSALS_MAX: u32 = 4;
const QUIET_POLLS: u32 = 10;
const START_TIMEOUT_MIN: Duration = Duration::from_secs(30);

/// Waits until each container VM has started, or cannot. With `spares_tasks`, a task may stay down if its
/// service can spare it.
pub async fn confirm(
    client: &Client,
    achieved: &str,
    ids: Vec<String>,
    spares_tasks: bool,
    deadline: Instant,
) -> Result<()> {
    let (mut down, deadline) = (Vec::new(), deadline.max(clock::now() + START_TIMEOUT_MIN));
    for id in BTreeSet::from_iter(ids) {
        let mut refusals = 0;
        for poll in 0.. {
            let vm =
                match retry_unavailable(Some(deadline), async || client.container_vm(&id).await)
                    .await
                {
                    // It was removed, or the caller has only a host's certificate.
                    Err(error)
                        if error.problem().is_some_and(|it| matches!(it.status, 403 | 404)) =>
                    {
                        break;
                    }
                    vm => vm.with_context(|| {
                        format!("{achieved}, but its container VMs cannot be checked")
                    })?,
                };
            let Some((why, mut is_final)) = obstacle(&vm) else { break };
            if let Some(id) =
                vm.meta.labels.get(SERVICE_ID_LABEL).filter(|_| is_final && spares_tasks)
            {
                match retry_unavailable(Some(deadline), async || client.service(id).await).await {
                    Ok(it) if it.ready >= needed_replicas(it.replicas, it.min_ready) => break,
                    // Without a problem, another task is about to become ready.
                    Ok(it) => is_final = it.problem.is_some(),
                    Err(error) if error.problem().is_some_and(|it| it.status == 404) => break,
                    Err(_) => {}
                }
            }
            if poll == QUIET_POLLS {
                progress::line(&format!("{}: starting", vm.name));
            }
            refusals += u32::from(is_final);
            if is_final && (refusals > REFUSALS_MAX || !down.is_empty()) || clock::now() >= deadline
            {
                down.push(escape_line(&format!("{} ({why})", vm.name)).to_string());
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    let named = down[..down.len().min(NAMED_MAX)].join(", ");
    ensure!(
        down.is_empty(),
        "{achieved}, but {} of its container VMs did not start again: {named}; see `berth status`",
        down.len()
    );
    Ok(())
}

/// The minimum of a single replica is zero so that it can move cold, but it must start again.
fn needed_replicas(replicas: u32, min_ready: u32) -> u32 {
    min_ready.max(1).min(replicas)
}

pub fn has_failed(vm: &ContainerVmView) -> bool {
    matches!(vm.state, StateView::Exited { .. }) && obstacle(vm).is_some()
}

/// Returns the reason why the container VM has not started, and whether waiting is pointless.
fn obstacle(vm: &ContainerVmView) -> Option<(&str, bool)> {
    match &vm.state {
        StateView::Waiting { refused: Some(why) } => Some((&why.summary, true)),
        StateView::Waiting { refused: None } | StateView::Starting { .. } => {
            Some(("it is still starting", false))
        }
        StateView::Exited { error, started_at_ms: None, .. } if !error.is_empty() => {
            Some((error, true))
        }
        StateView::Pending { .. }
        | StateView::Created
        | StateView::Running { .. }
        | StateView::Exited { .. }
        | StateView::Removing => None,
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn no_service_can_spare_its_last_replica() {
        let needed = [(1, 0), (3, 0), (3, 2), (0, 0)].map(|(a, b)| super::needed_replicas(a, b));
        assert_eq!(needed, [1, 1, 2, 0]);
    }
}
