//! Chooses the host that reads a container's files from its datastore.

use berth_model::{ContainerVm, DatastoreId, Host, HostState, VmState};
use berth_scheduler::Fleet;

/// Returns the container VM's current or last host, or else any connected host that reaches the
/// datastore.
pub fn disk_reader<'a>(
    fleet: &'a Fleet,
    vm: &ContainerVm,
    datastore: DatastoreId,
    fits: impl Fn(&Host) -> bool,
) -> Option<&'a Host> {
    let preferred = match &vm.state {
        VmState::Starting { host, .. } | VmState::Running { host, .. } => Some(*host),
        VmState::Pending { .. }
        | VmState::Created
        | VmState::Waiting { .. }
        | VmState::Exited { .. }
        | VmState::Removing { .. } => vm.last_host,
    };
    let reaches = |host: &&Host| host.facts.datastores.contains_key(&datastore) && fits(host);
    let connected = |host: &&Host| matches!(host.state, HostState::Connected { .. });
    let preferred = preferred.and_then(|id| fleet.host(id)).filter(reaches);
    let any = || fleet.hosts_at(datastore).filter(reaches).find(connected);
    preferred.filter(connected).or_else(any).or(preferred)
}
