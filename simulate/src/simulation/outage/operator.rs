//! Simulated clients and operators. They maintain a dozen container VMs and send random commands,
//! regardless of any operation in progress.
//!
//! Guarantees: an operator declares a host dead only if it really is powered off. In the calm
//! phase, the operators arm all clusters and leave one host drained.

use super::faults::{Fault, Faults};
use super::fixture::{self, VMS};
use super::host::{BOOT_MS, Host};
use super::layout::cluster_id;
use super::tenants::Request;
use super::world::OutageContext;
use crate::cell::ENDPOINT;
use berth_model::availability::{AvailabilityPolicy, Proof};
use berth_model::mobility::{Cause, MigrationReason};
use berth_model::{CommandBody, ContainerId, EndpointId, HostId, VmState};
use berth_node_base::clock::Millis;
use berth_scheduler::Fleet;
use berth_scheduler_core::mobility::moves_for;

const ROUND_MS: Millis = 2_000;

#[derive(Default)]
pub struct Operator {
    /// The host that stays drained in the calm phase.
    drained: Option<HostId>,
}

impl Operator {
    /// Returns the commands to send in this tick.
    pub fn turn(
        &mut self,
        hosts: &[Host],
        fleet: &Fleet,
        faults: &mut Faults,
        around: &mut OutageContext,
    ) -> Vec<CommandBody> {
        let mut bodies = Vec::new();
        if around.now.is_multiple_of(ROUND_MS) {
            if around.is_calm {
                bodies = self.tend(hosts, fleet, around);
            } else {
                bodies = supply(fleet, around);
                reboot(hosts, fleet, faults, around);
            }
        }
        if around.mishap(30) {
            bodies.extend(order_container(hosts, fleet, around));
        }
        if around.mishap(15) {
            bodies.extend(order_cluster(hosts, fleet, around));
        }
        for migration in fleet.migrations() {
            let container = migration.container;
            if around.mishap(8) {
                bodies.push(CommandBody::CancelMigration { container });
            } else if around.mishap(4) {
                bodies.push(end(container, around));
            }
        }
        bodies
    }

    fn tend(
        &mut self,
        hosts: &[Host],
        fleet: &Fleet,
        around: &mut OutageContext,
    ) -> Vec<CommandBody> {
        let drained = *self.drained.get_or_insert_with(|| any_of(hosts, around).body.id);
        let others = fleet.hosts().filter(|host| host.maintenance && host.id != drained);
        let mut bodies: Vec<_> = others
            .map(|host| CommandBody::SetMaintenance { host: host.id, maintenance: false })
            .collect();
        if fleet.drain_of(drained).is_none_or(|drain| drain.shutdown.is_some()) {
            bodies.push(CommandBody::DrainHost { host: drained });
        }
        for cluster in around.layout.cluster_ids() {
            let policy = fleet.availability_policy(cluster);
            if !policy.armed {
                let policy = Box::new(AvailabilityPolicy { armed: true, ..policy.clone() });
                bodies.push(CommandBody::SetAvailability { cluster, policy });
            }
        }
        bodies
    }
}

/// Creates objects for the first tenant, and sends all other commands as the cell's operator.
pub fn request(body: CommandBody) -> Request {
    let is_tenants = matches!(
        body,
        CommandBody::CreateContainer(_)
            | CommandBody::CreateVolume(_)
            | CommandBody::CreateRule(_)
            | CommandBody::RemoveRule { .. }
    );
    (if is_tenants { ENDPOINT } else { EndpointId::SYSTEM }, body)
}

/// Creates missing container VMs and starts new ones. Occasionally also starts an exited VM.
fn supply(fleet: &Fleet, around: &mut OutageContext) -> Vec<CommandBody> {
    let supply = |number| {
        let name = fixture::name(number);
        let Some(vm) = fleet.containers().find(|vm| vm.name == name) else {
            let new = fixture::container(ContainerId::random(around.dice.source()), number);
            return Some(CommandBody::CreateContainer(Box::new(new)));
        };
        let is_down = matches!(vm.state, VmState::Exited { .. }) && vm.restarts.due.is_none();
        // Restart exited VMs only rarely, so that a VM that the cell wrongly left down is detected
        // in the calm phase.
        let is_shared = vm.labels().contains_key(fixture::SHARES);
        let is_new = vm.state == VmState::Created && (!is_shared || around.mishap(300));
        (is_new || is_down && around.mishap(30))
            .then_some(CommandBody::StartContainer { id: vm.id })
    };
    VMS.filter_map(supply).collect()
}

/// Powers off each host that has a pending shutdown and is empty.
fn reboot(hosts: &[Host], fleet: &Fleet, faults: &mut Faults, around: &mut OutageContext) {
    for Host { body, .. } in hosts {
        let shutdown = fleet.drain_of(body.id).and_then(|drain| drain.shutdown.as_ref());
        if shutdown.is_some_and(|shutdown| shutdown.boot_id == body.facts.boot_id)
            && fleet.placed_on(body.id).next().is_none()
        {
            faults.begin(Some(body.id), Fault::Death, BOOT_MS, around);
        }
    }
}

fn order_container(
    hosts: &[Host],
    fleet: &Fleet,
    around: &mut OutageContext,
) -> Option<CommandBody> {
    let ids: Vec<ContainerId> = fleet.containers().map(|vm| vm.id).collect();
    let id = *around.dice.pick(&ids)?;
    if around.dice.permille(200) {
        return Some(end(id, around));
    }
    let to = Some(any_of(hosts, around).body.id).filter(|_| around.dice.permille(300));
    let moves = moves_for(fleet, id, to, around.dice.permille(200)).ok()?;
    Some(CommandBody::Migrate { moves, reason: MigrationReason::new(Cause::Operator, "") })
}

fn end(id: ContainerId, around: &mut OutageContext) -> CommandBody {
    match around.dice.within(0..4) {
        0 => CommandBody::StopContainer { id, order: None },
        1 => CommandBody::RemoveContainer { id, force: true },
        _ => CommandBody::RestartContainer { id, order: None },
    }
}

fn order_cluster(hosts: &[Host], fleet: &Fleet, around: &mut OutageContext) -> Option<CommandBody> {
    let number = around.dice.within(0..hosts.len() as u64) as usize;
    let (cluster, host) = (cluster_id(around.layout.cluster_of(number)), hosts[number].body.id);
    Some(match around.dice.within(0..10) {
        0..4 => match fleet.hosts().find(|host| host.maintenance) {
            Some(out) => CommandBody::SetMaintenance { host: out.id, maintenance: false },
            None if around.dice.permille(600) => CommandBody::DrainHost { host },
            None => {
                CommandBody::ShutDownHost { host, reboot: around.dice.permille(500), policy: None }
            }
        },
        4..6 => {
            let mut off = hosts.iter().filter(|host| host.body.has(Fault::Death));
            let incident = off.find_map(|host| fleet.incident_of(host.body.id))?.number;
            CommandBody::DeclareDead { incident, proof: Proof::Operator }
        }
        6 => CommandBody::ReleaseBrake { cluster },
        7 => {
            let rule = fixture::late_rule();
            if fleet.rules().any(|known| known.id == rule.id) {
                CommandBody::RemoveRule { id: rule.id }
            } else {
                CommandBody::CreateRule(Box::new(rule))
            }
        }
        _ => {
            let armed = around.dice.permille(850);
            let policy =
                Box::new(AvailabilityPolicy { armed, ..fixture::policy(&mut around.dice) });
            CommandBody::SetAvailability { cluster, policy }
        }
    })
}

fn any_of<'a>(hosts: &'a [Host], around: &mut OutageContext) -> &'a Host {
    &hosts[around.dice.within(0..hosts.len() as u64) as usize]
}
