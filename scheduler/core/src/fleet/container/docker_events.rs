//! The log behind `docker events`, including recent history.
//!
//! Guarantees: the log has no gaps and follows the order of the Raft log, however quickly objects
//! change. The oldest events are dropped beyond [`DOCKER_EVENTS_MAX`] events or [`TEXT_MAX`] bytes of
//! client-supplied text. It is part of snapshots, like `events`.
//!
//! Does not: store events of objects that belong to no endpoint.

use crate::fleet::event_reserve::EventReserve;
use crate::fleet::events::Compacted;
use crate::fleet::hash::{self, HashSum};
use crate::fleet::{ApplyContext, Fleet};
use berth_model::{
    ContainerId, ContainerVm, DockerAction, DockerEvent, DockerEventBody, DockerEventSubject,
    EndpointId, Epoch, Exit, FeatureLevel, FleetEventKind, Health, NetworkId, Subject, Timestamp,
    VmState,
};
use imbl::Vector;
use std::collections::BTreeSet;
use std::sync::Arc;

pub(in crate::fleet) const DOCKER_EVENTS_MAX: usize = 8192;
/// Maximum total bytes of names, labels and commands in the Docker event log. Limiting the number
/// of events is not enough, because clients can make these strings long.
const TEXT_MAX: usize = 16 << 20;
pub(in crate::fleet) const SIGKILL: u8 = 9;

/// The recent Docker events of all endpoints.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::fleet) struct DockerEventLog {
    /// Events in log index order. Each is in an `Arc`, because modifying a cloned fleet copies
    /// whole chunks of the vector.
    ring: Vector<Arc<DockerEvent>>,
    /// Raft log index of the newest event that was evicted to keep the event log within its limits.
    dropped: u64,
    /// Total bytes of client-supplied text, limited by [`TEXT_MAX`].
    text: usize,
    hash: HashSum,
    pub reserve: EventReserve<Arc<DockerEvent>>,
}

impl DockerEventLog {
    pub fn from_parts(ring: Vec<DockerEvent>, dropped: u64) -> Self {
        let mut log = Self { dropped, reserve: EventReserve::empty(dropped), ..Self::default() };
        ring.into_iter().for_each(|event| log.push(event));
        log
    }

    fn push(&mut self, event: DockerEvent) {
        self.hash.add(hash::auxiliary_entry(&event));
        self.text += event.told.text_bytes();
        self.ring.push_back(Arc::new(event));
    }

    /// Drops and returns the oldest event, if the log is over a limit.
    fn pop_excess(&mut self) -> Option<Arc<DockerEvent>> {
        if self.ring.len() <= DOCKER_EVENTS_MAX && self.text <= TEXT_MAX {
            return None;
        }
        let oldest = self.ring.pop_front()?;
        self.text -= oldest.told.text_bytes();
        self.hash.take(hash::auxiliary_entry(&oldest));
        self.dropped = oldest.index;
        Some(oldest)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &DockerEvent> {
        self.ring.iter().map(AsRef::as_ref)
    }

    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    pub fn hash(&self) -> HashSum {
        self.hash
    }
}

impl Fleet {
    /// Returns the Docker events of all endpoints after `index`, in order. Fails if any of them was
    /// dropped.
    pub fn all_docker_events_after(
        &self,
        index: u64,
    ) -> Result<impl Iterator<Item = &DockerEvent>, Compacted> {
        let log = &self.docker_events;
        if index < log.dropped {
            return Err(Compacted { oldest: log.dropped });
        }
        let first = log.ring.iter().rposition(|event| event.index <= index);
        let first = first.map_or(0, |last| last + 1);
        Ok(log.ring.focus().narrow(first..).into_iter().map(AsRef::as_ref))
    }

    /// Returns all retained Docker events of one endpoint, oldest first. Includes events that were
    /// dropped from the shared log but remain in the endpoint's own buffer.
    pub fn docker_events_of(&self, owner: EndpointId) -> impl Iterator<Item = &DockerEvent> {
        let reserved = self.docker_events.reserve.of(owner).map(AsRef::as_ref);
        reserved.chain(self.docker_events.iter().filter(move |event| event.endpoint == owner))
    }

    /// Returns one endpoint's Docker events after `index`. Fails if any of them was dropped.
    pub fn docker_events_after(
        &self,
        owner: EndpointId,
        index: u64,
    ) -> Result<Vec<&DockerEvent>, Compacted> {
        if let Ok(shared) = self.all_docker_events_after(index) {
            return Ok(shared.filter(|event| event.endpoint == owner).collect());
        }
        let oldest = self.docker_events.reserve.dropped(owner);
        if index < oldest {
            return Err(Compacted { oldest });
        }
        Ok(self.docker_events_of(owner).filter(|event| event.index > index).collect())
    }

    /// Returns the exit code of the container's run with the epoch `run`, if that run's `Died`
    /// event is still in the Docker event log.
    pub fn end_of_run(&self, id: ContainerId, run: Epoch) -> Option<i32> {
        self.docker_events.ring.iter().rev().find_map(|event| {
            let DockerAction::Died { epoch, code, .. } = event.told.deed else { return None };
            let of =
                matches!(&event.told.subject, DockerEventSubject::Container { id: of, .. } if *of == id);
            (of && epoch == run).then_some(code)
        })
    }

    /// Returns the events in the Docker event log that all endpoints share, oldest first.
    pub fn all_docker_events(&self) -> impl Iterator<Item = &DockerEvent> {
        self.docker_events.iter()
    }

    pub(in crate::fleet) fn emit_docker_event(
        &mut self,
        at: ApplyContext,
        endpoint: EndpointId,
        body: DockerEventBody,
    ) {
        if endpoint != EndpointId::SYSTEM {
            self.docker_events.push(DockerEvent {
                index: at.index,
                at: at.time,
                endpoint,
                told: body,
            });
        }
        while let Some(oldest) = self.docker_events.pop_excess() {
            if self.feature_level < FeatureLevel::TENANTS {
                self.docker_events.reserve.skip(&oldest);
            } else if self.endpoints.contains_key(&oldest.endpoint) {
                self.docker_events.reserve.keep(oldest.endpoint, oldest);
            }
        }
    }

    pub(in crate::fleet) fn emit_container_event(
        &mut self,
        at: ApplyContext,
        vm: &ContainerVm,
        action: DockerAction,
    ) {
        if vm.endpoint() == EndpointId::SYSTEM || vm.spec.is_file_server() || vm.is_builder() {
            return;
        }
        self.emit_docker_event(
            at,
            vm.endpoint(),
            DockerEventBody { subject: container_subject(vm), deed: action },
        );
    }

    /// Emits the Docker events for the change between two successive states of a container VM.
    pub(in crate::fleet) fn emit_actions(
        &mut self,
        at: ApplyContext,
        before: &ContainerVm,
        after: &ContainerVm,
    ) {
        if after.endpoint() == EndpointId::SYSTEM {
            return;
        }
        for (network, action) in network_actions(before, after) {
            let (name, container) = (self.name_of_network(network), Some(after.id));
            let is_external = self.is_external(network);
            let subject =
                DockerEventSubject::Network { id: network, name, container, outer: is_external };
            self.emit_docker_event(at, after.endpoint(), DockerEventBody { subject, deed: action });
        }
        // Warn that guest writes may be lost only if the data outlives the run. A container that is
        // being removed and writes to no volume affects only its delta disk, which is deleted
        // anyway.
        let keeps_data =
            !matches!(after.state, VmState::Removing { .. }) || after.spec.writes_volume();
        if exit_between(&before.state, &after.state).is_some_and(Exit::may_have_lost_writes)
            && keeps_data
            && self.feature_level >= FeatureLevel::FLUSH_EVENTS
        {
            let subject = Subject::ContainerVm(after.id);
            self.emit(at, after.endpoint(), subject, FleetEventKind::WritesMayBeLost);
            self.emit_container_event(at, after, DockerAction::WritesMayBeLost);
        }
        for action in actions_between(before, after, at.time) {
            self.emit_container_event(at, after, action);
        }
    }
}

/// Builds the event subject for a container: its id, name, image, network kind and labels.
fn container_subject(vm: &ContainerVm) -> DockerEventSubject {
    DockerEventSubject::Container {
        id: vm.id,
        name: vm.name.clone(),
        image: vm.spec.image_reference.clone(),
        network: vm.spec.network.kind(),
        labels: vm.spec.labels.clone(),
    }
}

/// Returns whether Docker's `destroy` event was emitted for the container: its VM has stopped and
/// its name is free.
pub(in crate::fleet) fn is_reported_destroyed(state: &VmState) -> bool {
    matches!(state, VmState::Removing { charge: None, .. })
}

fn actions_between(before: &ContainerVm, after: &ContainerVm, now: Timestamp) -> Vec<DockerAction> {
    let mut actions = Vec::new();
    if before.name != after.name {
        actions.push(DockerAction::Renamed { before: before.name.clone() });
    }
    // Emit no `Updated` event if the spec changed because a volume moved, the VM was pinned to
    // another cluster, or the networks changed. Network changes have their own events.
    let is_moved = before.spec.demand.disks != after.spec.demand.disks
        || before.spec.demand.cluster != after.spec.demand.cluster
        || before.spec.network != after.spec.network;
    if !Arc::ptr_eq(&before.spec, &after.spec) && !is_moved {
        actions.push(DockerAction::Updated);
    }
    if let Some(signal) = newly_signalled(&before.state, &after.state) {
        actions.push(DockerAction::Signalled { signal });
    }
    let ran = matches!(before.state, VmState::Running { .. });
    if matches!(after.state, VmState::Running { .. }) && !ran {
        actions.push(DockerAction::Started);
    }
    if ran && before.epoch == after.epoch && before.is_paused() != after.is_paused() {
        match &after.state {
            VmState::Running { .. } if after.is_paused() => actions.push(DockerAction::Paused),
            VmState::Running { .. } => actions.push(DockerAction::Unpaused),
            // The paused VM has stopped running, which emits no `Unpaused` event.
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
        actions.push(DockerAction::Checked(health));
    }
    if let Some(exit) = exit_between(&before.state, &after.state) {
        push_exit_actions(&mut actions, before, exit, now);
    }
    if is_reported_destroyed(&after.state) && !is_reported_destroyed(&before.state) {
        actions.push(DockerAction::Removed);
    }
    actions
}

/// Returns the network connect and disconnect events for this change of a running VM.
fn network_actions(before: &ContainerVm, after: &ContainerVm) -> Vec<(NetworkId, DockerAction)> {
    let is_ending = |state: &VmState| matches!(state, VmState::Removing { charge: Some(_), .. });
    let ran = matches!(before.state, VmState::Running { .. }) || is_ending(&before.state);
    let runs = matches!(after.state, VmState::Running { .. }) || ran && is_ending(&after.state);
    let networks = |vm: &ContainerVm, runs: bool| -> BTreeSet<NetworkId> {
        let attachments = vm.spec.network.attachments().filter(|_| runs);
        let nics = attachments.into_iter().flat_map(|attachments| &attachments.nics);
        nics.map(|nic| nic.network).collect()
    };
    let (had, has) = (networks(before, ran), networks(after, runs));
    let left = had.difference(&has).map(|network| (*network, DockerAction::Disconnected));
    left.chain(has.difference(&had).map(|network| (*network, DockerAction::Connected))).collect()
}

fn push_exit_actions(
    actions: &mut Vec<DockerAction>,
    before: &ContainerVm,
    exit: &Exit,
    now: Timestamp,
) {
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
        actions.push(DockerAction::OutOfMemory);
    }
    actions.push(DockerAction::Died { epoch: before.epoch, code: exit.code, lasted_ms });
    if stop.is_some_and(|stop| stop.signal != SIGKILL) {
        actions.push(DockerAction::Stopped);
    }
}

/// Returns the exit status if this state change ended a running process.
fn exit_between<'a>(before: &VmState, after: &'a VmState) -> Option<&'a Exit> {
    let ran = matches!(
        before,
        VmState::Running { .. } | VmState::Removing { charge: Some(_), exit: None, .. }
    );
    match after {
        VmState::Exited { exit, .. } if ran => Some(exit),
        VmState::Waiting { ended: Some(run), .. } if ran => Some(&run.exit),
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

/// Returns the signal if this state change ordered a stop or a forced removal.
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

    fn event_summary(cell: &Cell, after: u64) -> String {
        let all = cell.fleet.all_docker_events_after(after).unwrap();
        let words = all.map(|event| {
            let action = &event.told.deed;
            if let DockerAction::Died { code, .. } = action {
                format!("died{code}")
            } else if let DockerAction::Signalled { signal } = action {
                format!("signal{signal}")
            } else if let DockerAction::Checked(health) = action {
                health.name().to_owned()
            } else if let DockerAction::Renamed { before } = action {
                format!("renamed:{before}")
            } else {
                format!("{action:?}").to_lowercase()
            }
        });
        words.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn lifecycle_events_are_logged_in_order() {
        let mut cell = Cell::shared(1);
        let epoch = cell.run(1, 1);
        assert_eq!(event_summary(&cell, 0), "created started");
        let since = cell.index;
        let order = Some(StopOrder { signal: 15, grace_seconds: Some(1) });
        cell.apply(CommandBody::StopContainer { id: vm_id(1), order }).unwrap();
        cell.exited(1, 1, epoch, 143);
        cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: false }).unwrap();
        cell.discarded(1, 1);
        assert_eq!(event_summary(&cell, since), "signal15 died143 stopped removed");
    }

    #[test]
    fn forced_removal_is_logged_after_vm_stops() {
        let mut cell = Cell::shared(1);
        let epoch = cell.run(1, 1);
        let since = cell.index;
        cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: true }).unwrap();
        assert_eq!(event_summary(&cell, since), "signal9");
        cell.exited(1, 1, epoch, 137);
        cell.discarded(1, 1);
        assert_eq!(event_summary(&cell, since), "signal9 died137 removed");
    }

    #[test]
    fn pause_rename_and_health_changes_are_logged() {
        let mut cell = Cell::shared(1);
        let epoch = cell.run(1, 1);
        let since = cell.index;
        for paused in [true, false] {
            cell.apply(CommandBody::PauseContainer { id: vm_id(1), paused }).unwrap();
        }
        cell.apply(CommandBody::RenameContainer { id: vm_id(1), name: "new".into() }).unwrap();
        cell.observe(1, Fact::VmChecked { container: vm_id(1), epoch, health: Health::Unhealthy });
        assert_eq!(event_summary(&cell, since), "paused unpaused renamed:vm-1 unhealthy");
    }

    /// Adds an event to the log and discards the events that this evicts. This matches a feature
    /// level at which endpoints have no buffers for evicted events.
    fn record(log: &mut DockerEventLog, event: DockerEvent) {
        log.push(event);
        while let Some(oldest) = log.pop_excess() {
            log.reserve.skip(&oldest);
        }
    }

    #[test]
    fn text_size_limit_evicts_oldest_events() {
        let mut log = DockerEventLog::default();
        let mut cell = Cell::shared(1);
        cell.run(1, 1);
        let mut one = cell.fleet.all_docker_events().next().unwrap().clone();
        one.told.deed = DockerAction::PathRead { path: "x".repeat(TEXT_MAX / 4) };
        for index in 1..=9 {
            record(&mut log, DockerEvent { index, ..one.clone() });
        }
        assert_eq!((log.iter().len(), log.dropped()), (3, 6));
        let copy = DockerEventLog::from_parts(log.iter().cloned().collect(), log.dropped());
        assert_eq!(copy, log);
    }

    #[test]
    fn reading_evicted_events_fails() {
        let mut log = DockerEventLog::default();
        let mut cell = Cell::shared(1);
        cell.run(1, 1);
        let one = cell.fleet.all_docker_events().next().unwrap().clone();
        for index in 1..=DOCKER_EVENTS_MAX as u64 + 2 {
            record(&mut log, DockerEvent { index, ..one.clone() });
        }
        let copy = DockerEventLog::from_parts(log.iter().cloned().collect(), log.dropped());
        assert_eq!(copy, log);
        cell.fleet.docker_events = log;
        assert_eq!(cell.fleet.all_docker_events_after(2).unwrap().count(), DOCKER_EVENTS_MAX);
        assert!(cell.fleet.all_docker_events_after(1).is_err());
    }
}
