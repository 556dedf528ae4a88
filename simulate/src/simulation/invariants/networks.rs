//! Addresses and MACs are unique within a network, and each host port has one owner. Incremental
//! directory updates give a host the same result as the full directory. Owners are counted here
//! independently of the fleet's code.

use super::Step;
use berth_model::network::Directory;
use berth_model::{ContainerVm, HostId, Nic, VmState};
use berth_scheduler::Fleet;
use berth_scheduler_core::directory::{SentDirectory, TableSessions, directory_for};
use std::collections::{BTreeMap, BTreeSet};

/// The number of commands per check of a host's tables, and per change of their leader.
const TABLES_PERIOD: u64 = 7;
const LEADER_PERIOD: u64 = 197;

/// For each host: the scheduler's record of the network directory that it last sent, and the
/// directory that the host has built from the incremental updates. Then the same as tables.
#[derive(Default)]
pub struct Memory(BTreeMap<HostId, (Option<SentDirectory>, Directory)>, TableSessions);

pub fn check(step: &Step<'_>, memory: &mut Memory) -> Option<String> {
    find_duplicate(step.after).or_else(|| check_directory_updates(step, memory))
}

fn find_duplicate(fleet: &Fleet) -> Option<String> {
    let (mut addresses, mut macs, mut ports) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for vm in fleet.containers().filter(|vm| !is_gone(vm)) {
        let Some(attachments) = vm.spec.network.attachments() else { continue };
        for nic in &attachments.nics {
            // A stopped container VM does not hold its MAC or a client-specified IP address, so
            // those need to be unique only while the VM is up. A VM that waits for DHCP has no IP
            // address yet.
            let is_up = vm.state.holds_volumes();
            let has_address = !nic.address.is_unspecified() && (is_up || !nic.fixed);
            let is_duplicate = has_address && !addresses.insert((nic.network, nic.address));
            if is_duplicate || is_up && !macs.insert((nic.network, nic.mac)) {
                return Some(format!("{} is not the only one at {}", vm.id.short(), nic.address));
            }
        }
        // The simulation publishes each port on all addresses, so protocol and port number alone
        // must be unique.
        let holds = vm.state.holds_volumes() && !has_own_ports(fleet, &attachments.nics);
        let held = attachments.ports.iter().filter(|_| holds);
        for port in held {
            if port.taken == 0 || !ports.insert((port.protocol, port.taken)) {
                return Some(format!("{} does not have {port} alone", vm.id.short()));
            }
        }
    }
    None
}

/// Returns whether the container VM publishes its ports on its own external address instead of on
/// host ports. That is so if its default route is on an external network. In the simulation, the
/// network whose name sorts first has the default route.
fn has_own_ports(fleet: &Fleet, nics: &[Nic]) -> bool {
    let networks = nics.iter().filter_map(|nic| fleet.network(nic.network));
    let first = networks.min_by(|one, other| one.name.cmp(&other.name));
    first.is_some_and(|network| network.outer.is_some())
}

/// Returns whether only the files of a removed container VM remain.
fn is_gone(vm: &ContainerVm) -> bool {
    matches!(vm.state, VmState::Removing { charge: None, .. })
}

/// Sends an incremental network directory update to one host per applied command, round-robin, so
/// that some updates cover several changes. Returns an error if the host's resulting directory
/// differs from the full directory.
fn check_directory_updates(step: &Step<'_>, memory: &mut Memory) -> Option<String> {
    let hosts = step.after.hosts();
    let turn = step.index as usize % hosts.len().max(1);
    let host = hosts.map(|host| host.id).nth(turn)?;
    if step.index.is_multiple_of(LEADER_PERIOD) {
        memory.1.change_leader();
    }
    if step.index.is_multiple_of(TABLES_PERIOD)
        && let Err(difference) = memory.1.check(step.after, host)
    {
        return Some(difference);
    }
    let (sent, received) = memory.0.entry(host).or_default();
    if let Some(update) = directory_for(step.after, host, sent) {
        received.update(update);
    }
    let mut full = Directory::default();
    full.update(directory_for(step.after, host, &mut None)?);
    (*received != full)
        .then(|| format!("{host} was sent {received:?}, but the full directory is {full:?}"))
}
