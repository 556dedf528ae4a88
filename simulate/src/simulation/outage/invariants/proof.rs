//! A run that the fleet has declared lost may be restarted elsewhere at any moment. So an
//! exactly-one run must have stopped executing by then, even if a lock would keep its successor
//! from the disks.
//!
//! An at-least-one run may keep executing after it is declared lost, but only if an incident lists
//! its VM as affected. The run must end once its host is in contact with the leader again. If the
//! run overlapped with its successor and its node observed the exit, the incident must record when
//! the overlap ended.

use super::super::TICK_MS;
use super::super::host::{Host, IoResult};
use super::super::run::{Actor, Run};
use super::super::world::OutageContext;
use super::Step;
use berth_model::availability::{AffectedVm, Promise};
use berth_model::{CommandBody, Fact};
use berth_node::keeper::decide::RunId;
use berth_node_base::clock::Millis;
use berth_scheduler::Fleet;
use std::collections::BTreeMap;

/// Time within which a run that was declared lost must end once its host is in contact with the
/// leader again. Exceeds the message delay and a node's session timeout.
const CONTACT_MS: Millis = 12_000;
/// After a node process has been up for this long, it has certainly received its keeper's requests
/// to stop runs.
const SETTLED_MS: Millis = 3_000;

pub type Memory = BTreeMap<RunId, Stray>;

#[derive(Default)]
pub struct Stray {
    /// Time for which the run's host has been continuously in contact with the leader and the run's
    /// datastores.
    contact: Millis,
    has_overlapped: bool,
    /// The last time at which the run executed while a node process controlled its VM, and would
    /// therefore have observed its exit.
    supervised_until: Millis,
}

pub fn check(
    hosts: &[Host],
    fleet: &Fleet,
    strays: &mut Memory,
    context: &mut OutageContext,
) -> Option<String> {
    for host in hosts {
        for run in host.hardware.executing() {
            let (id, here) = (run.id, host.hardware.id);
            let vm = fleet.container(id.container).filter(|vm| vm.epoch == id.epoch);
            let violation = match vm.and_then(|vm| vm.state.charged()) {
                Some((placed, _)) if placed == here => continue,
                Some(_) if fleet.migration_of(id.container).is_some_and(|one| one.to == here) => {
                    continue;
                }
                Some(_) => Some("the fleet has it elsewhere"),
                None if run.promise == Promise::ExactlyOne => Some("the fleet has given it up"),
                None if casualty(fleet, id).is_none() => {
                    Some("no incident says that it was given up")
                }
                None => strays.entry(id).or_default().update(run, host, hosts, context),
            };
            if let Some(violation) = violation {
                return Some(format!(
                    "{} executes on {}, and {violation}",
                    run.name, host.hardware.facts.name
                ));
            }
        }
    }
    None
}

pub fn check_records(
    step: &Step<'_>,
    strays: &Memory,
    context: &mut OutageContext,
) -> Option<String> {
    let CommandBody::Observe { facts, .. } = &step.command.body else { return None };
    for fact in facts {
        let &Fact::VmExited { container, epoch, finished_at, .. } = fact else { continue };
        let id = RunId { container, epoch };
        let Some((stray, casualty)) = strays.get(&id).zip(casualty(step.after, id)) else {
            continue;
        };
        if casualty.overlapped_until.is_some() {
            context.record("overlap-recorded", || casualty.name.clone());
        } else if stray.has_overlapped && finished_at.0 <= stray.supervised_until + TICK_MS {
            return Some(format!("the overlap of {} {epoch} is not recorded", casualty.name));
        }
    }
    None
}

impl Stray {
    fn update(
        &mut self,
        run: &Run,
        host: &Host,
        hosts: &[Host],
        context: &mut OutageContext,
    ) -> Option<&'static str> {
        let mut all = hosts.iter().flat_map(|host| host.hardware.executing());
        if !self.has_overlapped
            && all.any(|next| next.id.container == run.id.container && next.id.epoch > run.id.epoch)
        {
            context.record("overlap", || run.name.clone());
            self.has_overlapped = true;
        }
        let node = host.node.as_ref();
        let settled = node.filter(|node| node.since + SETTLED_MS <= context.now);
        if settled
            .and_then(|node| node.actors.get(&run.id.container))
            .is_some_and(Actor::controls_vm)
        {
            // Count the run as supervised through the next tick: if the keeper kills the run then,
            // the node still detects the exit one tick later.
            self.supervised_until = context.now + TICK_MS;
        }
        let has_assignment = node.is_some_and(|node| node.assignment.is_some());
        let is_in_contact =
            has_assignment && host.hardware.access(&run.datastores) == IoResult::Succeeds;
        self.contact = if is_in_contact { self.contact + TICK_MS } else { 0 };
        (self.contact > CONTACT_MS).then_some("its host has long been back")
    }
}

/// Finds the HA incident that declared this run lost, and returns that incident's entry for the
/// run's container VM.
fn casualty(fleet: &Fleet, id: RunId) -> Option<&AffectedVm> {
    let mut all =
        fleet.incidents().rev().filter_map(|incident| incident.casualties.get(&id.container));
    all.find(|casualty| casualty.epoch == id.epoch && casualty.proof.is_some())
}
