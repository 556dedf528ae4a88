//! Simulated clients and operators. They maintain a dozen container VMs and send random commands,
//! regardless of any operation in progress.
//!
//! Guarantees: an operator declares a host dead only if it really is powered off. In the fault-free
//! phase, the operators enable failover in all clusters and leave one host drained.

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
    /// The host that stays drained in the fault-free phase.
    drained: Option<HostId>,
}

impl Operator {
    /// Returns the commands to send in this tick.
    pub fn turn(
        &mut self,
        hosts: &[Host],
        fleet: &Fleet,
        faults: &mut Faults,
        context: &mut OutageContext,
    ) -> Vec<CommandBody> {
        let mut bodies = Vec::new();
        if context.now.is_multiple_of(ROUND_MS) {
            if context.is_calm {
                bodies = self.restore_service(hosts, fleet, context);
            } else {
                bodies = supply(fleet, context);
                reboot(hosts, fleet, faults, context);
            }
        }
        if context.fault_chance(30) {
            bodies.extend(random_container_command(hosts, fleet, context));
        }
        if context.fault_chance(15) {
            bodies.extend(random_cluster_command(hosts, fleet, context));
        }
        for migration in fleet.migrations() {
            let container = migration.container;
            if context.fault_chance(8) {
                bodies.push(CommandBody::CancelMigration { container });
            } else if context.fault_chance(4) {
                bodies.push(random_stop_command(container, context));
            }
        }
        bodies
    }

    fn restore_service(
        &mut self,
        hosts: &[Host],
        fleet: &Fleet,
        context: &mut OutageContext,
    ) -> Vec<CommandBody> {
        let drained = *self.drained.get_or_insert_with(|| random_host(hosts, context).hardware.id);
        let others = fleet.hosts().filter(|host| host.maintenance && host.id != drained);
        let mut bodies: Vec<_> = others
            .map(|host| CommandBody::SetMaintenance { host: host.id, maintenance: false })
            .collect();
        if fleet.drain_of(drained).is_none_or(|drain| drain.shutdown.is_some()) {
            bodies.push(CommandBody::DrainHost { host: drained });
        }
        for cluster in context.layout.cluster_ids() {
            let policy = fleet.availability_policy(cluster);
            if !policy.armed {
                let policy = Box::new(AvailabilityPolicy { armed: true, ..policy.clone() });
                bodies.push(CommandBody::SetAvailability { cluster, policy });
            }
        }
        bodies
    }
}

/// Pairs a command with the endpoint that sends it: the first tenant for commands that create its
/// objects or remove its rules, and the cell's operator for all others.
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
fn supply(fleet: &Fleet, context: &mut OutageContext) -> Vec<CommandBody> {
    let supply = |number| {
        let name = fixture::name(number);
        let Some(vm) = fleet.containers().find(|vm| vm.name == name) else {
            let new = fixture::container(ContainerId::random(context.rng.source()), number);
            return Some(CommandBody::CreateContainer(Box::new(new)));
        };
        let is_down = matches!(vm.state, VmState::Exited { .. }) && vm.restarts.due.is_none();
        // Let clients restart exited VMs only rarely. Frequent manual restarts would hide a VM that
        // the cell wrongly left down, which the fault-free phase should detect.
        let is_shared = vm.labels().contains_key(fixture::SHARES);
        let is_new = vm.state == VmState::Created && (!is_shared || context.fault_chance(300));
        (is_new || is_down && context.fault_chance(30))
            .then_some(CommandBody::StartContainer { id: vm.id })
    };
    VMS.filter_map(supply).collect()
}

/// Powers off each host that has a pending shutdown and is empty.
fn reboot(hosts: &[Host], fleet: &Fleet, faults: &mut Faults, context: &mut OutageContext) {
    for Host { hardware, .. } in hosts {
        let shutdown = fleet.drain_of(hardware.id).and_then(|drain| drain.shutdown.as_ref());
        if shutdown.is_some_and(|shutdown| shutdown.boot_id == hardware.facts.boot_id)
            && fleet.placed_on(hardware.id).next().is_none()
        {
            faults.begin(Some(hardware.id), Fault::Death, BOOT_MS, context);
        }
    }
}

fn random_container_command(
    hosts: &[Host],
    fleet: &Fleet,
    context: &mut OutageContext,
) -> Option<CommandBody> {
    let ids: Vec<ContainerId> = fleet.containers().map(|vm| vm.id).collect();
    let id = *context.rng.pick(&ids)?;
    if context.rng.permille(200) {
        return Some(random_stop_command(id, context));
    }
    let to = Some(random_host(hosts, context).hardware.id).filter(|_| context.rng.permille(300));
    let moves = moves_for(fleet, id, to, context.rng.permille(200)).ok()?;
    Some(CommandBody::Migrate { moves, reason: MigrationReason::new(Cause::Operator, "") })
}

fn random_stop_command(id: ContainerId, context: &mut OutageContext) -> CommandBody {
    match context.rng.within(0..4) {
        0 => CommandBody::StopContainer { id, order: None },
        1 => CommandBody::RemoveContainer { id, force: true },
        _ => CommandBody::RestartContainer { id, order: None },
    }
}

fn random_cluster_command(
    hosts: &[Host],
    fleet: &Fleet,
    context: &mut OutageContext,
) -> Option<CommandBody> {
    let number = context.rng.within(0..hosts.len() as u64) as usize;
    let (cluster, host) =
        (cluster_id(context.layout.cluster_of(number)), hosts[number].hardware.id);
    Some(match context.rng.within(0..10) {
        0..4 => match fleet.hosts().find(|host| host.maintenance) {
            Some(out) => CommandBody::SetMaintenance { host: out.id, maintenance: false },
            None if context.rng.permille(600) => CommandBody::DrainHost { host },
            None => {
                CommandBody::ShutDownHost { host, reboot: context.rng.permille(500), policy: None }
            }
        },
        4..6 => {
            let mut off = hosts.iter().filter(|host| host.hardware.has(Fault::Death));
            let incident = off.find_map(|host| fleet.incident_of(host.hardware.id))?.number;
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
            let armed = context.rng.permille(850);
            let policy =
                Box::new(AvailabilityPolicy { armed, ..fixture::policy(&mut context.rng) });
            CommandBody::SetAvailability { cluster, policy }
        }
    })
}

fn random_host<'a>(hosts: &'a [Host], context: &mut OutageContext) -> &'a Host {
    &hosts[context.rng.within(0..hosts.len() as u64) as usize]
}
