//! Drains: emptying a host for maintenance or before it is powered off. A VM is called frozen if it
//! was stopped for its host's shutdown and is due to restart afterwards.
//!
//! ```text
//!  DrainHost ────► in maintenance, `mobility` moves the VMs ─── maintenance ends ────────┬─► ended
//!  ShutDownHost ─► as above, or the VMs are stopped ── maintenance ends or host is back ─┘
//!                                                      then frozen VMs start
//! ```
//!
//! Guarantees: a frozen container VM is stopped, so it never fails over. A start, stop or removal
//! in the meantime takes precedence.
//!
//! Does not: move anything, or power off a host.

use super::super::removal::is_connected;
use super::super::restarts::PAUSE_UNASKED_MS;
use crate::fleet::admit::invalid;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::Record;
use berth_model::SettingKind;
use berth_model::availability::{HaPolicy, ShutdownPolicy};
use berth_model::change::{Answer, Change};
use berth_model::event::{FleetEventKind, Subject};
use berth_model::mobility::{Cause, Drain, Migration, Shutdown};
use berth_model::{ContainerId, FeatureLevel, HostId, Rejection, VmState};

impl Fleet {
    /// Starts draining the host. If the host was being shut down, the drain replaces the shutdown,
    /// and the VMs that were stopped for it start on other hosts.
    pub(in crate::fleet) fn drain_host(&mut self, at: ApplyContext, host: HostId) -> Answer {
        self.begin_drain(at, host, None)
    }

    pub(in crate::fleet) fn shut_down_host(
        &mut self,
        at: ApplyContext,
        id: HostId,
        reboot: bool,
        policy: Option<ShutdownPolicy>,
    ) -> Answer {
        let host = self.host(id).ok_or(Rejection::NoSuchHost)?;
        if !is_connected(&host.state) {
            let rule = "its node must be connected; drain or fence an unresponsive host instead";
            return Err(invalid("host to shut down", &host.facts.name, rule));
        }
        let policy = match policy.unwrap_or(self.availability_policy(host.cluster).shutdown) {
            ShutdownPolicy::Conditional if reboot => ShutdownPolicy::Freeze,
            ShutdownPolicy::Conditional | ShutdownPolicy::Failover => ShutdownPolicy::Failover,
            policy @ (ShutdownPolicy::Freeze | ShutdownPolicy::Migrate) => policy,
        };
        let earlier = self.shutdown_of(id).map(|earlier| earlier.keeps_maintenance);
        let keeps_maintenance = earlier.unwrap_or(host.maintenance);
        let boot_id = host.facts.boot_id.clone();
        self.begin_drain(at, id, Some(Shutdown { policy, boot_id, keeps_maintenance }))
    }

    fn begin_drain(
        &mut self,
        at: ApplyContext,
        host: HostId,
        shutdown: Option<Shutdown>,
    ) -> Answer {
        self.end_hold(at, Record::Host(host));
        if self.drain_of(host).is_some_and(|drain| drain.shutdown == shutdown) {
            return Ok(Change::Nothing);
        }
        self.set_maintenance(at, host, true)?;
        self.migrations.put_drain(host, Some(Drain { since: at.time, shutdown }));
        self.emit_cell_event(at, Subject::Host(host), FleetEventKind::DrainBegan);
        let incoming: Vec<ContainerId> =
            self.migrations_to(host).map(|one| one.container).collect();
        for id in incoming {
            self.mark_migration_cancelled(at, id, "its target is being emptied");
        }
        let here: Vec<ContainerId> = self.placed_on(host).map(|vm| vm.id).collect();
        here.into_iter().for_each(|id| self.apply_shutdown_policy(at, id));
        self.wake_frozen(Some(host));
        Ok(Change::HostChanged { host })
    }

    /// Keeps the host in maintenance after its shutdown. Returns whether that is a change.
    pub(in crate::fleet) fn keep_after_shutdown(&mut self, host: HostId) -> bool {
        let mut drain = self.drain_of(host).cloned();
        let shutdown = drain.as_mut().and_then(|it| it.shutdown.as_mut());
        shutdown.is_some_and(|it| !std::mem::replace(&mut it.keeps_maintenance, true))
            && self.migrations.put_drain(host, drain).is_some()
    }

    /// Whether the host shuts down, and its container VMs restart on other hosts.
    pub(crate) fn is_handing_over(&self, host: HostId) -> bool {
        self.shutdown_of(host).is_some_and(|it| it.policy == ShutdownPolicy::Failover)
    }

    fn shutdown_of(&self, host: HostId) -> Option<&Shutdown> {
        self.drain_of(host)?.shutdown.as_ref()
    }

    /// Stops the VM if its host is shutting down with a policy other than `Migrate`.
    pub(super) fn apply_shutdown_policy(&mut self, at: ApplyContext, id: ContainerId) {
        let Some(vm) = self.container(id) else { return };
        let (VmState::Starting { host, stop: None, .. }
        | VmState::Running { host, stop: None, .. }) = vm.state
        else {
            return;
        };
        let fails_over = match self.shutdown_of(host).map(|shutdown| shutdown.policy) {
            None | Some(ShutdownPolicy::Migrate) => return,
            Some(ShutdownPolicy::Freeze | ShutdownPolicy::Conditional) => false,
            Some(ShutdownPolicy::Failover) => HaPolicy::of(&vm.spec).fails_over,
        };
        let epoch = vm.epoch;
        self.order_stop(at, id, fails_over);
        if !fails_over {
            self.migrations.put_frozen(id, Some((host, epoch)));
        }
    }

    /// Ends a host's planned shutdown if the host has rebooted or reconnected. Called when a node
    /// registers or reports changed facts.
    pub(in crate::fleet) fn end_shutdown(
        &mut self,
        at: ApplyContext,
        id: HostId,
        was_silent: bool,
    ) {
        let (Some(host), Some(shutdown)) = (self.host(id), self.shutdown_of(id)) else { return };
        if !was_silent && host.facts.boot_id == shutdown.boot_id {
            return;
        }
        let (cluster, is_kept) = (host.cluster, shutdown.keeps_maintenance);
        // A rolling maintenance that has taken the host since the shutdown returns it to service.
        let maintenance =
            is_kept || self.has_safeguards() && self.hand_over_to_rolling(at, cluster, id, false);
        self.end_drain(id);
        // Cannot fail, because the host exists.
        let _ = self.set_maintenance(at, id, maintenance);
    }

    pub(in crate::fleet) fn end_drain(&mut self, host: HostId) {
        self.end_hold(self.at_present(), Record::Host(host));
        if self.migrations.put_drain(host, None).is_some() {
            self.wake_frozen(Some(host));
        }
    }

    /// Cleans up after a removed host: no VM moves back to it, and the VMs that were stopped for
    /// its shutdown start on other hosts.
    pub(in crate::fleet) fn forget_drain(&mut self, host: HostId) {
        self.end_drain(host);
        let away = self.homes().filter(|(_, home)| *home == host).map(|(id, _)| id);
        let away: Vec<ContainerId> = away.collect();
        away.into_iter().for_each(|id| self.migrations.put_home(id, None));
    }

    /// Queues the VMs that were stopped for a host shutdown, to be considered for a restart after
    /// the current command. `None` selects all hosts.
    pub(in crate::fleet) fn wake_frozen(&mut self, host: Option<HostId>) {
        let frozen = self.migrations.frozen.iter();
        let frozen = frozen.filter(|(_, (on, _))| host.is_none_or(|host| host == *on));
        self.migrations.due.extend(frozen.map(|(id, _)| *id));
    }

    /// Cancels the restart of a VM that was stopped for a host shutdown, so that it stays down when
    /// the host returns. Used when a client stops the VM, for example.
    pub(in crate::fleet) fn unfreeze(&mut self, id: ContainerId) {
        self.migrations.put_frozen(id, None);
        if self.container(id).is_some_and(|vm| {
            vm.extension.admitted().is_none() && vm.extension.quota_claim().is_some()
        }) {
            self.change_container(self.at_present(), id, |vm| {
                vm.extension.remove(SettingKind::QuotaClaim)
            });
        }
    }

    /// Restarts a VM that was stopped for a host shutdown, once its run has ended and the shutdown
    /// is over.
    pub(super) fn thaw(&mut self, at: ApplyContext, id: ContainerId) {
        let Some(&(host, _)) = self.migrations.frozen.get(&id) else { return };
        let has_ended = self.container(id).is_some_and(|vm| vm.state.charged().is_none());
        if !has_ended || self.shutdown_of(host).is_some() || self.roll_call.is_some() {
            return;
        }
        // The start fails if another container took its volume or port
        // during the host's shutdown. If only the original host refuses the VM, the VM waits for
        // another host.
        let outcome = self.start_container(at, id);
        if outcome.is_ok() {
            self.change_container(at, id, |vm| vm.restarts.pause_ms = PAUSE_UNASKED_MS);
            self.mark_admitted(at, id);
            let _ = self.start_on(at, id, host, false);
        } else if let Err(refused) = outcome
            && self.has_safeguards()
            && self.container(id).is_some_and(|vm| vm.task().is_none() && vm.has_ended())
        {
            self.change_container(at, id, |vm| vm.restarts.pause_ms = PAUSE_UNASKED_MS);
            self.fail_restart(at, id, &refused);
        }
        self.unfreeze(id);
    }

    /// Drops obsolete records that a VM must restart after a host shutdown or move back to its
    /// original host.
    pub(super) fn prune_return_state(&mut self, id: ContainerId) {
        let (frozen, home) = (self.migrations.frozen.get(&id), self.migrations.homes.get(&id));
        if frozen.is_none() && home.is_none() {
            return;
        }
        let (frozen, home) = (frozen.copied(), home.copied());
        let vm = self.container(id);
        let (has_ended, host) = match vm.map(|vm| &vm.state) {
            Some(VmState::Starting { host, .. } | VmState::Running { host, .. }) => {
                (false, Some(*host))
            }
            Some(VmState::Exited { .. }) => (true, None),
            Some(VmState::Waiting { .. }) => return self.unfreeze(id),
            Some(VmState::Pending { .. } | VmState::Created | VmState::Removing { .. }) | None => {
                self.unfreeze(id);
                return self.migrations.put_home(id, None);
            }
        };
        let run = vm.filter(|vm| !vm.comes_back).map(|vm| vm.epoch);
        if has_ended || host == home {
            self.migrations.put_home(id, None);
        }
        match frozen {
            Some((_, epoch)) if run != Some(epoch) => self.unfreeze(id),
            Some(_) if has_ended => {
                self.migrations.due.insert(id);
            }
            Some(_) | None => {}
        }
    }

    /// Records the host to which a VM should move back after a drain has migrated it away. If
    /// several drains moved the VM in turn, keeps the first drained host. A migration for any other
    /// cause clears the record.
    pub(super) fn note_home(&mut self, migration: &Migration) {
        let Migration { container, cluster, from, .. } = *migration;
        let runs = self.container(container).is_some_and(|vm| {
            matches!(vm.state, VmState::Starting { .. } | VmState::Running { .. })
        });
        let returns = migration.reason.cause == Cause::Drain
            && runs
            && self.availability_policy(cluster).move_back
            && (self.feature_level < FeatureLevel::TENANTS
                || self.host(from).is_none_or(|host| host.cluster == cluster));
        let home = self.migrations.homes.get(&container).copied().unwrap_or(from);
        self.migrations.put_home(container, returns.then_some(home));
    }
}
