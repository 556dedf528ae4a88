//! Sets the cell's time back after a clock that was ahead has been corrected.
//!
//! Guarantees: nothing waits for the old time. An event that would be in the future is dated now, and a delay keeps its
//! remaining length. No revocation shrinks, and the start of a running volume job stays, because it identifies the job.

use super::{ApplyContext, Fleet, hash};
use berth_model::self_check::{CLOCK_TOLERANCE_MS, ClockJump};
use berth_model::system_vm::{IN_USE_LABEL, LEASE_MS};
use berth_model::{ContainerVm, HostState, Record, Setting, Timestamp, VmState};
use std::sync::Arc;

const JUMP_MIN_MS: u64 = 2 * 3_600_000;

#[derive(Clone, Copy)]
struct Rewind {
    from: Timestamp,
    to: Timestamp,
    /// Otherwise the clock may be behind now, so the ages and lifetimes of objects stay as they are.
    undoes_jump: bool,
}

impl Rewind {
    fn event(self, at: &mut Timestamp) {
        *at = self.to.min(*at);
    }

    fn creation(self, at: &mut Timestamp) {
        self.lifetime(at, &mut None);
    }

    fn deadline(self, at: &mut Timestamp) {
        at.0 = at.0.min(self.to.0.saturating_add(at.0.saturating_sub(self.from.0)));
    }

    /// The lifetime of an object from before the jump is correct already.
    fn lifetime(self, created_at: &mut Timestamp, expires_at: &mut Option<Timestamp>) {
        if self.undoes_jump && *created_at > self.to {
            *created_at = self.to;
            expires_at.iter_mut().for_each(|it| self.deadline(it));
        }
    }
}

/// Returns the records that `change` alters, after the change.
fn changed<'a, T: Clone + PartialEq + 'a>(
    all: impl Iterator<Item = &'a T>,
    change: impl Fn(&mut T),
) -> Vec<T> {
    let altered = |before: &T| {
        let mut after = before.clone();
        change(&mut after);
        (after != *before).then_some(after)
    };
    all.filter_map(altered).collect()
}

impl Fleet {
    /// Like [`Self::apply`], this is deterministic, and every replica calls it at the same index.
    pub fn rewind(&mut self, index: u64, to: Timestamp) {
        let jump = self.extension(&Record::Cell).clock_jump();
        let undoes_jump =
            (jump.from.0.saturating_sub(CLOCK_TOLERANCE_MS)..jump.to.0).contains(&to.0);
        let rewind = Rewind { from: self.time, to: to.min(self.time), undoes_jump };
        self.put_jump(ClockJump { reached: jump.reached.max(self.time), ..ClockJump::default() });
        (self.index, self.time) = (self.index.max(index), rewind.to);
        let at = self.at_present();
        self.rewind_workloads(at, rewind);
        self.rewind_hosts(at, rewind);
        self.rewind_volumes(at, rewind);
        self.migrations.rewind(rewind.to);
        for token in changed(self.tokens.stored(), |it| {
            rewind.lifetime(&mut it.meta.created_at, &mut it.expires_at)
        }) {
            self.tokens.put(token);
        }
        for (key, record) in self.keys.clone().iter().filter(|(_, it)| it.used_at > rewind.to) {
            self.keys.put(*key, super::keys::KeyRecord { used_at: rewind.to, ..record.clone() });
        }
        for (id, record) in self.departed.clone().iter().filter(|(_, it)| it.at > rewind.to) {
            self.departed.add(*id, super::Departed { at: rewind.to, ..record.clone() });
        }
        if undoes_jump && self.extension(&Record::Cell).recovered_from() > Some(rewind.to) {
            self.change_extension(at, Record::Cell, |it| it.set(Setting::RecoveredFrom(rewind.to)));
        }
    }

    /// Call this before the time advances to `to`. A jump is remembered for as long as it was wide.
    pub(super) fn note_jump(&mut self, to: Timestamp) {
        let step_ms = to.0.saturating_sub(self.time.0);
        if step_ms >= JUMP_MIN_MS {
            let last = self.extension(&Record::Cell).clock_jump();
            if to.0.saturating_sub(last.to.0) > last.to.0.saturating_sub(last.from.0) {
                self.put_jump(ClockJump { from: self.time, to, ..last });
            }
        }
    }

    fn put_jump(&mut self, jump: ClockJump) {
        if self.has_safeguards() {
            self.change_extension(self.at_present(), Record::Cell, |it| {
                it.set(Setting::ClockJump(jump))
            });
        }
    }

    fn rewind_workloads(&mut self, at: ApplyContext, rewind: Rewind) {
        for vm in changed(self.containers(), |it| rewind_vm(it, rewind)) {
            let Some(before) = self.container(vm.id).map(hash::container_creation) else {
                continue;
            };
            self.hash.take(before);
            self.hash.add(hash::container_creation(&vm));
            self.change_container(at, vm.id, |it| *it = vm);
        }
        for held in changed(self.reservations(), |it| {
            rewind.lifetime(&mut it.meta.created_at.clone(), &mut it.expires_at)
        }) {
            self.change_reservation(at, held.id, |it| it.expires_at = held.expires_at);
        }
        for service in changed(self.services.values().map(AsRef::as_ref), |it| {
            rewind.creation(&mut it.meta.created_at);
            rewind.event(&mut it.updated_at);
            it.rollout.iter_mut().for_each(|it| rewind.event(&mut it.started_at));
        }) {
            self.put_service(service);
        }
    }

    fn rewind_hosts(&mut self, at: ApplyContext, rewind: Rewind) {
        for host in changed(self.hosts(), |it| {
            let (HostState::Connected { since } | HostState::Silent { since }) = &mut it.state;
            rewind.event(since);
        }) {
            self.put_host(host);
        }
        for incident in changed(self.incidents(), |it| {
            let vms = it.casualties.values_mut().flat_map(|it| [&mut it.since, &mut it.decided]);
            let own = [&mut it.began, &mut it.found_at].into_iter().chain(&mut it.ended);
            own.chain(vms).for_each(|it| rewind.event(it));
        }) {
            self.change_incident(at, incident.number, |it| *it = incident);
        }
        for (record, mut extension) in self.extensions.clone() {
            let Some(mut rolling) = extension.rolling_maintenance().cloned() else { continue };
            rewind.event(&mut rolling.resumed_at);
            rolling.hosts.iter_mut().for_each(|it| rewind.event(&mut it.since));
            extension.set(Setting::RollingMaintenance(rolling.into()));
            self.put_extension(record, extension);
        }
    }

    fn rewind_volumes(&mut self, at: ApplyContext, rewind: Rewind) {
        for volume in changed(self.volumes(), |it| {
            rewind.creation(&mut it.meta.created_at);
            let is_idle = it.work().is_none();
            let ended = it.job.iter_mut().filter(|_| is_idle).map(|it| &mut it.since);
            ended.chain(it.backups.values_mut()).for_each(|it| rewind.event(it));
        }) {
            self.change_volume(at, volume.id, |it| *it = volume);
        }
        for (record, mut extension) in self.extensions.clone() {
            let Some(mut known) = extension.known_backups().cloned() else { continue };
            known.values_mut().for_each(|it| rewind.event(it));
            extension.set(Setting::KnownBackups(known.into()));
            self.put_extension(record, extension);
        }
    }
}

fn rewind_vm(vm: &mut ContainerVm, rewind: Rewind) {
    rewind.creation(&mut vm.meta.created_at);
    vm.restarts.due.iter_mut().for_each(|it| rewind.deadline(it));
    if let Some(mut task) = vm.task().copied() {
        task.ready_at.iter_mut().for_each(|it| rewind.event(it));
        task.drains_until.iter_mut().for_each(|it| rewind.deadline(it));
        vm.extension.set(Setting::Task(task));
        if let VmState::Exited { finished_at, .. } = &mut vm.state {
            rewind.event(finished_at);
        }
    }
    let until = Timestamp(rewind.to.0.saturating_add(LEASE_MS));
    if vm.is_in_use(until) {
        Arc::make_mut(&mut vm.spec).labels.insert(IN_USE_LABEL.to_owned(), until.0.to_string());
    }
}
