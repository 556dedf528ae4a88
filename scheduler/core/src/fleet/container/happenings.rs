//! The log behind `docker events`, including recent history.
//!
//! Guarantees: the log has no gaps and follows the order of the Raft log, however quickly objects
//! change. The oldest events are dropped beyond [`HAPPENINGS_MAX`] events or [`TEXT_MAX`] bytes of
//! client-supplied text. It is part of snapshots, like `events`.
//!
//! Does not: store events of objects that belong to no endpoint.

use crate::fleet::events::Compacted;
use crate::fleet::hash::{self, Sum};
use crate::fleet::{At, Fleet};
use berth_model::{
    ContainerId, ContainerVm, Deed, EndpointId, Epoch, Exit, Happening, Health, Named, NetworkId,
    Timestamp, Told, VmState,
};
use imbl::Vector;
use std::collections::BTreeSet;
use std::sync::Arc;

pub(in crate::fleet) const HAPPENINGS_MAX: usize = 8192;
/// Bytes of names, labels and commands: a client may write long ones.
const TEXT_MAX: usize = 16 << 20;
pub(in crate::fleet) const SIGKILL: u8 = 9;

/// The recent Docker events of all endpoints.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::fleet) struct HappeningLog {
    /// Ascending by index. Shared, since a copy of the fleet copies whole stretches of it.
    ring: Vector<Arc<Happening>>,
    /// Index of the newest that was dropped.
    dropped: u64,
    /// See [`TEXT_MAX`].
    text: usize,
    hash: Sum,
}

impl HappeningLog {
    pub fn from_parts(ring: Vec<Happening>, dropped: u64) -> Self {
        let mut log = Self { dropped, ..Self::default() };
        ring.into_iter().for_each(|happening| log.push(happening));
        log
    }

    fn push(&mut self, happening: Happening) {
        self.hash.add(hash::kept(&happening));
        self.text += happening.told.text_bytes();
        self.ring.push_back(Arc::new(happening));
        while self.ring.len() > HAPPENINGS_MAX || self.text > TEXT_MAX {
            let Some(oldest) = self.ring.pop_front() else { break };
            self.text -= oldest.told.text_bytes();
            self.hash.take(hash::kept(&oldest));
            self.dropped = oldest.index;
        }
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Happening> {
        self.ring.iter().map(AsRef::as_ref)
    }

    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    pub fn hash(&self) -> Sum {
        self.hash
    }
}

impl Fleet {
    /// Everything that happened after `index`, in order.
    pub fn happenings_after(
        &self,
        index: u64,
    ) -> Result<impl Iterator<Item = &Happening>, Compacted> {
        let log = &self.happenings;
        if index < log.dropped {
            return Err(Compacted { oldest: log.dropped });
        }
        let first = log.ring.iter().rposition(|happening| happening.index <= index);
        let first = first.map_or(0, |last| last + 1);
        Ok(log.ring.focus().narrow(first..).into_iter().map(AsRef::as_ref))
    }

    /// How a run ended that was followed by others since, if that is remembered.
    pub fn end_of_run(&self, id: ContainerId, run: Epoch) -> Option<i32> {
        self.happenings.ring.iter().rev().find_map(|happening| {
            let Deed::Died { epoch, code, .. } = happening.told.deed else { return None };
            let of =
                matches!(&happening.told.subject, Named::Container { id: of, .. } if *of == id);
            (of && epoch == run).then_some(code)
        })
    }

    /// All that is remembered, oldest first.
    pub fn happenings(&self) -> impl Iterator<Item = &Happening> {
        self.happenings.iter()
    }

    pub(in crate::fleet) fn happened(&mut self, at: At, endpoint: EndpointId, told: Told) {
        if endpoint != EndpointId::SYSTEM {
            self.happenings.push(Happening { index: at.index, at: at.time, endpoint, told });
        }
    }

    pub(in crate::fleet) fn happened_to(&mut self, at: At, vm: &ContainerVm, deed: Deed) {
        if vm.endpoint() == EndpointId::SYSTEM {
            return;
        }
        self.happened(at, vm.endpoint(), Told { subject: named(vm), deed });
    }

    /// What lies between two successive states of one container VM.
    pub(in crate::fleet) fn note_deeds(
        &mut self,
        at: At,
        before: &ContainerVm,
        after: &ContainerVm,
    ) {
        if after.endpoint() == EndpointId::SYSTEM {
            return;
        }
        for (network, deed) in rewired(before, after) {
            let (name, container) = (self.name_of_network(network), Some(after.id));
            let outer = self.is_outer(network);
            let subject = Named::Network { id: network, name, container, outer };
            self.happened(at, after.endpoint(), Told { subject, deed });
        }
        for deed in deeds(before, after, at.time) {
            self.happened_to(at, after, deed);
        }
    }
}

/// A container as its owner calls it.
fn named(vm: &ContainerVm) -> Named {
    Named::Container {
        id: vm.id,
        name: vm.name.clone(),
        image: vm.spec.image_reference.clone(),
        network: vm.spec.network.kind(),
        labels: vm.spec.labels.clone(),
    }
}

/// Whether its owner has been told that it is gone: nothing of it runs, and its name is free.
pub(in crate::fleet) fn is_told_gone(state: &VmState) -> bool {
    matches!(state, VmState::Removing { charge: None, .. })
}

fn deeds(before: &ContainerVm, after: &ContainerVm, now: Timestamp) -> Vec<Deed> {
    let mut deeds = Vec::new();
    if before.name != after.name {
        deeds.push(Deed::Renamed { before: before.name.clone() });
    }
    // A volume that was moved is nothing to the container, and of its networks others tell.
    let is_moved = before.spec.demand.disks != after.spec.demand.disks
        || before.spec.network != after.spec.network;
    if !Arc::ptr_eq(&before.spec, &after.spec) && !is_moved {
        deeds.push(Deed::Updated);
    }
    if let Some(signal) = newly_signalled(&before.state, &after.state) {
        deeds.push(Deed::Signalled { signal });
    }
    let ran = matches!(before.state, VmState::Running { .. });
    if matches!(after.state, VmState::Running { .. }) && !ran {
        deeds.push(Deed::Started);
    }
    if ran && before.epoch == after.epoch && before.is_paused() != after.is_paused() {
        match &after.state {
            VmState::Running { .. } if after.is_paused() => deeds.push(Deed::Paused),
            VmState::Running { .. } => deeds.push(Deed::Unpaused),
            // The end of the run ended that, too.
            VmState::Pending { .. }
            | VmState::Created
            | VmState::Waiting { .. }
            | VmState::Starting { .. }
            | VmState::Exited { .. }
            | VmState::Removing { .. } => {}
        }
    }
    if let Some(health) = after.health.filter(|health| *health != Health::Starting)
        && before.health != after.health
    {
        deeds.push(Deed::Checked(health));
    }
    if let Some(exit) = ended(&before.state, &after.state) {
        end(&mut deeds, before, exit, now);
    }
    if is_told_gone(&after.state) && !is_told_gone(&before.state) {
        deeds.push(Deed::Removed);
    }
    deeds
}

/// Networks that what runs came to or left in this step.
fn rewired(before: &ContainerVm, after: &ContainerVm) -> Vec<(NetworkId, Deed)> {
    let is_ending = |state: &VmState| matches!(state, VmState::Removing { charge: Some(_), .. });
    let ran = matches!(before.state, VmState::Running { .. }) || is_ending(&before.state);
    let runs = matches!(after.state, VmState::Running { .. }) || ran && is_ending(&after.state);
    let networks = |vm: &ContainerVm, runs: bool| -> BTreeSet<NetworkId> {
        let attachments = vm.spec.network.attachments().filter(|_| runs);
        let nics = attachments.into_iter().flat_map(|attachments| &attachments.nics);
        nics.map(|nic| nic.network).collect()
    };
    let (had, has) = (networks(before, ran), networks(after, runs));
    let left = had.difference(&has).map(|network| (*network, Deed::Disconnected));
    left.chain(has.difference(&had).map(|network| (*network, Deed::Connected))).collect()
}

fn end(deeds: &mut Vec<Deed>, before: &ContainerVm, exit: &Exit, now: Timestamp) {
    let (lasted_ms, stop) = match &before.state {
        VmState::Running { started_at, stop, .. } => (now.0.saturating_sub(started_at.0), *stop),
        VmState::Pending { .. }
        | VmState::Created
        | VmState::Waiting { .. }
        | VmState::Starting { .. }
        | VmState::Exited { .. }
        | VmState::Removing { .. } => (0, None),
    };
    if exit.oom_killed {
        deeds.push(Deed::OutOfMemory);
    }
    deeds.push(Deed::Died { epoch: before.epoch, code: exit.code, lasted_ms });
    if stop.is_some_and(|stop| stop.signal != SIGKILL) {
        deeds.push(Deed::Stopped);
    }
}

/// How a process that ran has ended in this step.
fn ended<'a>(before: &VmState, after: &'a VmState) -> Option<&'a Exit> {
    let ran = matches!(
        before,
        VmState::Running { .. } | VmState::Removing { charge: Some(_), exit: None, .. }
    );
    match after {
        VmState::Exited { exit, .. } if ran => Some(exit),
        VmState::Waiting { ended: Some(ended), .. } if ran => Some(&ended.exit),
        VmState::Removing { charge: None, exit: Some(exit), .. } if ran => Some(exit),
        VmState::Exited { .. }
        | VmState::Waiting { .. }
        | VmState::Removing { .. }
        | VmState::Pending { .. }
        | VmState::Created
        | VmState::Starting { .. }
        | VmState::Running { .. } => None,
    }
}

/// The signal of a stop that was ordered in this step, or of a removal by force.
fn newly_signalled(before: &VmState, after: &VmState) -> Option<u8> {
    let VmState::Running { stop: earlier, .. } = before else { return None };
    match after {
        VmState::Running { stop: Some(stop), .. } if *earlier != Some(*stop) => Some(stop.signal),
        VmState::Removing { charge: Some(_), .. } => Some(SIGKILL),
        VmState::Running { .. }
        | VmState::Removing { .. }
        | VmState::Pending { .. }
        | VmState::Created
        | VmState::Waiting { .. }
        | VmState::Starting { .. }
        | VmState::Exited { .. } => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::testing::*;
    use berth_model::command::CommandBody;
    use berth_model::container::StopOrder;
    use berth_model::report::Fact;

    fn told(cell: &Cell, after: u64) -> String {
        let all = cell.fleet.happenings_after(after).unwrap();
        let words = all.map(|happening| {
            let deed = &happening.told.deed;
            if let Deed::Died { code, .. } = deed {
                format!("died{code}")
            } else if let Deed::Signalled { signal } = deed {
                format!("signal{signal}")
            } else if let Deed::Checked(health) = deed {
                health.name().to_owned()
            } else if let Deed::Renamed { before } = deed {
                format!("renamed:{before}")
            } else {
                format!("{deed:?}").to_lowercase()
            }
        });
        words.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_life_is_told_in_order_and_also_what_came_and_went_at_once() {
        let mut cell = Cell::shared(1);
        let epoch = cell.run(1, 1);
        assert_eq!(told(&cell, 0), "created started");
        let since = cell.index;
        let order = Some(StopOrder { signal: 15, grace_seconds: Some(1) });
        cell.apply(CommandBody::StopContainer { id: vm_id(1), order }).unwrap();
        cell.exited(1, 1, epoch, 143);
        cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: false }).unwrap();
        cell.discarded(1, 1);
        assert_eq!(told(&cell, since), "signal15 died143 stopped removed");
    }

    #[test]
    fn a_removal_by_force_is_told_once_it_is_down() {
        let mut cell = Cell::shared(1);
        let epoch = cell.run(1, 1);
        let since = cell.index;
        cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: true }).unwrap();
        assert_eq!(told(&cell, since), "signal9");
        cell.exited(1, 1, epoch, 137);
        cell.discarded(1, 1);
        assert_eq!(told(&cell, since), "signal9 died137 removed");
    }

    #[test]
    fn pauses_names_and_health_are_told() {
        let mut cell = Cell::shared(1);
        let epoch = cell.run(1, 1);
        let since = cell.index;
        for paused in [true, false] {
            cell.apply(CommandBody::PauseContainer { id: vm_id(1), paused }).unwrap();
        }
        cell.apply(CommandBody::RenameContainer { id: vm_id(1), name: "new".into() }).unwrap();
        cell.observe(1, Fact::VmChecked { container: vm_id(1), epoch, health: Health::Unhealthy });
        assert_eq!(told(&cell, since), "paused unpaused renamed:vm-1 unhealthy");
    }

    #[test]
    fn long_names_make_others_go_sooner() {
        let mut log = HappeningLog::default();
        let mut cell = Cell::shared(1);
        cell.run(1, 1);
        let mut one = cell.fleet.happenings().next().unwrap().clone();
        one.told.deed = Deed::PathRead { path: "x".repeat(TEXT_MAX / 4) };
        for index in 1..=9 {
            log.push(Happening { index, ..one.clone() });
        }
        assert_eq!((log.iter().len(), log.dropped()), (3, 6));
        let copy = HappeningLog::from_parts(log.iter().cloned().collect(), log.dropped());
        assert_eq!(copy, log);
    }

    #[test]
    fn the_oldest_are_forgotten_and_who_asks_for_them_is_told() {
        let mut log = HappeningLog::default();
        let mut cell = Cell::shared(1);
        cell.run(1, 1);
        let one = cell.fleet.happenings().next().unwrap().clone();
        for index in 1..=HAPPENINGS_MAX as u64 + 2 {
            log.push(Happening { index, ..one.clone() });
        }
        let copy = HappeningLog::from_parts(log.iter().cloned().collect(), log.dropped());
        assert_eq!(copy, log);
        cell.fleet.happenings = log;
        assert_eq!(cell.fleet.happenings_after(2).unwrap().count(), HAPPENINGS_MAX);
        assert!(cell.fleet.happenings_after(1).is_err());
    }
}
