//! Applies the steps of a cluster's [rolling maintenance](berth_model::rolling).
//!
//! Guarantees: only an empty host in maintenance can be claimed, by one worker at a time, and only
//! while no other host has become unresponsive. At most `parallel` hosts are active when a drain starts.
//!
//! Does not: choose the next hosts, or watch the timeouts. `mobility::rolling` does both.

use crate::fleet::admit::invalid;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::{Answer, Change};
use berth_model::event::Subject;
use berth_model::rolling::{
    HostPhase, HostStep, RollingHost, RollingMaintenance, RollingOptions, RollingState, RollingStep,
};
use berth_model::{ChangedPart, ClusterId, Host, HostId, HostState, Record, Rejection, Setting};
use std::collections::BTreeSet;
use std::sync::Arc;

/// These two texts are stored, so they must not be reworded.
const UNDRAINED: &str = "it was returned to service before its turn had ended";
const RESTORED: &str = "the cell was restored from a backup, which may lack the latest steps";

impl Fleet {
    /// Returns the cluster's current or last rolling maintenance.
    pub fn rolling_maintenance(&self, cluster: ClusterId) -> Option<&RollingMaintenance> {
        self.extension(&Record::Cluster(cluster)).rolling_maintenance()
    }

    /// Whether no container VM runs on the host or is migrating to it.
    pub fn is_empty_host(&self, host: HostId) -> bool {
        self.placed_on(host).next().is_none() && self.migrations_to(host).next().is_none()
    }

    /// Returns a host of the cluster that has become unresponsive during the maintenance, although no
    /// tool has claimed it.
    pub(crate) fn lost_during(
        &self,
        cluster: ClusterId,
        rolling: &RollingMaintenance,
    ) -> Option<&Host> {
        let silent = self.silences().filter(|incident| incident.cluster == cluster);
        silent.filter_map(|incident| self.host(incident.host)).find(|host| {
            let is_expected = match rolling.host(host.id) {
                Some(own) if own.phase.is_active() => own.phase.is_claimed(),
                Some(_) | None => host.maintenance,
            };
            !is_expected
                && matches!(host.state, HostState::Silent { since } if since > rolling.resumed_at)
        })
    }

    pub(in crate::fleet) fn roll_maintenance(
        &mut self,
        at: ApplyContext,
        cluster: ClusterId,
        step: RollingStep,
    ) -> Answer {
        self.cluster(cluster).ok_or_else(|| Rejection::NoSuchCluster(cluster.to_string()))?;
        self.atomically(|fleet| {
            let mut rolling = match (&step, fleet.rolling_maintenance(cluster)) {
                (RollingStep::Start { .. }, Some(old)) if !old.has_ended() => {
                    return Err(conflict(
                        "the cluster already has a rolling maintenance; resume or cancel it",
                    ));
                }
                (RollingStep::Start { hosts, options, reopens_first }, _) => {
                    fleet.new_rolling(at, cluster, hosts, *options, *reopens_first)?
                }
                (_, Some(rolling)) => rolling.clone(),
                (_, None) => {
                    return Err(conflict("the cluster has no rolling maintenance; start one"));
                }
            };
            let closed: Vec<HostId> = rolling.active().map(|host| host.id).collect();
            fleet.take_step(at, cluster, &mut rolling, step)?;
            if !rolling.has_ended() && rolling.hosts.iter().all(|host| host.phase.has_ended()) {
                set_state(&mut rolling, RollingState::Done, "");
            }
            let reopens = |host: &&RollingHost| {
                closed.contains(&host.id)
                    && !host.phase.is_active()
                    && host.phase != HostPhase::Failed
                    && !host.keeps_maintenance
            };
            let reopened: Vec<HostId> =
                rolling.hosts.iter().filter(reopens).map(|it| it.id).collect();
            let change = fleet.put_rolling(at, cluster, rolling);
            reopened.into_iter().for_each(|host| fleet.reopen(at, host));
            Ok(change)
        })
    }

    fn new_rolling(
        &self,
        at: ApplyContext,
        cluster: ClusterId,
        hosts: &[HostId],
        options: RollingOptions,
        reopens_first: bool,
    ) -> Result<RollingMaintenance, Rejection> {
        check_parallel(options.parallel)?;
        let mut seen = BTreeSet::new();
        for id in hosts {
            let host = self.host(*id).ok_or(Rejection::NoSuchHost)?;
            if host.cluster != cluster || !seen.insert(id) {
                return Err(invalid(
                    "host to maintain",
                    &host.facts.name,
                    "must be in the cluster, and listed once",
                ));
            }
        }
        let pending = |id: &HostId| RollingHost {
            id: *id,
            phase: HostPhase::Pending,
            since: at.time,
            keeps_maintenance: !(reopens_first && hosts.first() == Some(id)),
            worker: String::new(),
            reason: String::new(),
        };
        Ok(RollingMaintenance {
            options,
            state: RollingState::Running,
            reason: String::new(),
            started_at: at.time,
            resumed_at: at.time,
            hosts: hosts.iter().map(pending).collect(),
        })
    }

    fn take_step(
        &mut self,
        at: ApplyContext,
        cluster: ClusterId,
        rolling: &mut RollingMaintenance,
        step: RollingStep,
    ) -> Result<(), Rejection> {
        match step {
            RollingStep::Start { .. } => {}
            RollingStep::Host { host, step } => self.step_host(at, cluster, rolling, host, step)?,
            RollingStep::Cancel if rolling.has_ended() => {}
            RollingStep::Change { .. } | RollingStep::Stop { .. } if rolling.has_ended() => {
                return Err(conflict("the rolling maintenance has ended; start a new one"));
            }
            RollingStep::Cancel => {
                set_state(rolling, RollingState::Cancelled, "");
                let unclaimed =
                    |host: &&mut RollingHost| host.phase.is_active() && !host.phase.is_claimed();
                rolling
                    .hosts
                    .iter_mut()
                    .filter(unclaimed)
                    .for_each(|host| set_phase(host, HostPhase::Pending, at));
            }
            RollingStep::Stop { reason } => stop(rolling, &reason),
            RollingStep::Change { paused, parallel } => {
                rolling.options.parallel = parallel.unwrap_or(rolling.options.parallel);
                check_parallel(rolling.options.parallel)?;
                match (paused, rolling.state == RollingState::Running) {
                    (Some(true), true) => set_state(rolling, RollingState::Paused, ""),
                    (Some(false), false) => {
                        set_state(rolling, RollingState::Running, "");
                        rolling.resumed_at = at.time;
                        let failed =
                            rolling.hosts.iter_mut().filter(|it| it.phase == HostPhase::Failed);
                        failed.for_each(|host| self.retry_host(at, host));
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    fn step_host(
        &mut self,
        at: ApplyContext,
        cluster: ClusterId,
        rolling: &mut RollingMaintenance,
        id: HostId,
        step: HostStep,
    ) -> Result<(), Rejection> {
        use HostPhase::{Done, Drained, Draining, Failed, Pending, Returning, Skipped, Working};
        let name = self.host(id).map_or_else(|| id.to_string(), |host| host.facts.name.clone());
        let Some(position) = rolling.hosts.iter().position(|host| host.id == id) else {
            return Err(conflict(format!("{name} is not part of the rolling maintenance")));
        };
        let is_ready = self.is_empty_host(id) && self.host(id).is_some_and(Host::is_connected);
        let (has_ended, mut host) = (rolling.has_ended(), rolling.hosts[position].clone());
        match (host.phase, step) {
            (Pending, HostStep::Drain) => {
                self.check_running(cluster, rolling)?;
                if rolling.active().count() >= rolling.options.parallel as usize {
                    return Err(conflict("the limit of hosts out of service is reached"));
                }
                let own = self.host(id).ok_or(Rejection::NoSuchHost)?;
                host.keeps_maintenance &= own.maintenance;
                if self.drain_of(id).is_none() {
                    self.drain_host(at, id)?;
                }
                set_phase(&mut host, Draining, at);
            }
            (Draining, HostStep::Offer) if is_ready => set_phase(&mut host, Drained, at),
            (Drained, HostStep::Claim { worker }) if is_ready => {
                self.check_running(cluster, rolling)?;
                set_phase(&mut host, Working, at);
                host.worker = worker;
            }
            (Working, HostStep::Finish { worker }) if worker == host.worker => {
                set_phase(&mut host, Returning, at)
            }
            // A worker repeats a request whose response was lost.
            (Working, HostStep::Claim { worker })
            | (Returning | Done, HostStep::Finish { worker })
            | (Failed, HostStep::Fail { worker: Some(worker), .. })
                if worker == host.worker => {}
            (Returning, HostStep::Release) if is_ready => set_phase(&mut host, Done, at),
            (phase, HostStep::Fail { worker, reason })
                if worker
                    .as_ref()
                    .map_or(phase.is_active(), |it| phase == Working && *it == host.worker) =>
            {
                stop(rolling, &format!("host {name}: {reason}"));
                set_phase(&mut host, Failed, at);
                host.reason = cut(&reason);
            }
            (Working | Failed, HostStep::Retry) if !has_ended => self.retry_host(at, &mut host),
            (Done | Skipped, HostStep::Skip) => {}
            (phase, HostStep::Skip) => {
                host.keeps_maintenance |= phase.is_claimed();
                set_phase(&mut host, Skipped, at);
            }
            (phase, _) => {
                let by = if phase.is_claimed() {
                    format!(", claimed by {}", host.worker)
                } else {
                    String::new()
                };
                let ready = if phase == Drained && !is_ready {
                    ", but is unresponsive or not empty"
                } else {
                    ""
                };
                let phase = phase.name();
                return Err(conflict(format!(
                    "{name} is in the phase {phase}{by}{ready}; read the rolling maintenance again"
                )));
            }
        }
        rolling.hosts[position] = host;
        Ok(())
    }

    fn check_running(
        &self,
        cluster: ClusterId,
        rolling: &RollingMaintenance,
    ) -> Result<(), Rejection> {
        if rolling.state != RollingState::Running {
            return Err(conflict(format!("the rolling maintenance is {}", rolling.state.name())));
        }
        match self.lost_during(cluster, rolling) {
            Some(host) => Err(conflict(format!("host {} is unresponsive", host.facts.name))),
            None => Ok(()),
        }
    }

    /// A host that is back in service waits for its turn again, because its drain needs capacity.
    fn retry_host(&mut self, at: ApplyContext, host: &mut RollingHost) {
        let is_closed = self.host(host.id).is_some_and(|it| it.maintenance);
        let drains =
            is_closed && (self.drain_of(host.id).is_some() || self.drain_host(at, host.id).is_ok());
        set_phase(host, if drains { HostPhase::Draining } else { HostPhase::Pending }, at);
        host.worker.clear();
    }

    /// Returns a host to service, unless its whole cluster is drained.
    fn reopen(&mut self, at: ApplyContext, id: HostId) {
        let cluster = self.host(id).and_then(|host| self.cluster(host.cluster));
        if cluster.is_some_and(|cluster| cluster.drain.is_none()) {
            // This fails for a host below the cluster's CPU level, which stays in maintenance.
            let _ = self.set_maintenance(at, id, false);
        }
    }

    /// Whether the host is in maintenance only for its turn in a rolling maintenance.
    pub(super) fn is_closed_by_rolling(&self, host: &Host) -> bool {
        let own = self.rolling_maintenance(host.cluster).and_then(|rolling| rolling.host(host.id));
        own.is_some_and(|it| it.phase.is_active() && !it.keeps_maintenance)
    }

    /// At the end of a cluster's drain or a shutdown, leaves an active host to the rolling maintenance. Returns
    /// whether the host is active.
    pub(in crate::fleet) fn hand_over_to_rolling(
        &mut self,
        at: ApplyContext,
        cluster: ClusterId,
        id: HostId,
        keeps_maintenance: bool,
    ) -> bool {
        self.change_active_host(at, cluster, id, |rolling, position| {
            rolling.hosts[position].keeps_maintenance = keeps_maintenance;
        })
    }

    /// Stops the rolling maintenance if an active host has left maintenance.
    pub(super) fn fail_undrained_host(&mut self, at: ApplyContext, id: HostId) {
        let Some((cluster, name)) = self.host(id).map(|it| (it.cluster, it.facts.name.clone()))
        else {
            return;
        };
        self.change_active_host(at, cluster, id, |rolling, position| {
            stop(rolling, &format!("host {name}: {UNDRAINED}"));
            set_phase(&mut rolling.hosts[position], HostPhase::Failed, at);
            rolling.hosts[position].reason = UNDRAINED.to_owned();
        });
    }

    fn change_active_host(
        &mut self,
        at: ApplyContext,
        cluster: ClusterId,
        id: HostId,
        change: impl FnOnce(&mut RollingMaintenance, usize),
    ) -> bool {
        let Some(rolling) = self.rolling_maintenance(cluster) else { return false };
        let position = rolling.hosts.iter().position(|it| it.id == id && it.phase.is_active());
        let Some(position) = position else { return false };
        let mut rolling = rolling.clone();
        change(&mut rolling, position);
        self.put_rolling(at, cluster, rolling);
        true
    }

    pub(in crate::fleet) fn stop_rolling_after_restore(&mut self) {
        for cluster in self.clusters.keys().copied().collect::<Vec<_>>() {
            if let Some(mut rolling) = self.rolling_maintenance(cluster).cloned() {
                stop(&mut rolling, RESTORED);
                self.store_rolling(cluster, rolling);
            }
        }
    }

    fn put_rolling(
        &mut self,
        at: ApplyContext,
        cluster: ClusterId,
        rolling: RollingMaintenance,
    ) -> Change {
        if self.rolling_maintenance(cluster) == Some(&rolling) {
            return Change::Nothing;
        }
        self.store_rolling(cluster, rolling);
        self.emit_cell_change(at, Subject::Cluster(cluster), ChangedPart::RollingMaintenance);
        Change::SettingsChanged
    }

    fn store_rolling(&mut self, cluster: ClusterId, rolling: RollingMaintenance) {
        let record = Record::Cluster(cluster);
        let mut extension = self.extension(&record).clone();
        extension.set(Setting::RollingMaintenance(Arc::new(rolling)));
        self.put_extension(record, extension);
    }
}

fn conflict(text: impl Into<String>) -> Rejection {
    Rejection::RollingConflict(text.into())
}

fn check_parallel(parallel: u32) -> Result<(), Rejection> {
    if (1..=RollingOptions::PARALLEL_MAX).contains(&parallel) {
        return Ok(());
    }
    let rule = format!("1 to {}", RollingOptions::PARALLEL_MAX);
    Err(invalid("number of hosts at once", &parallel.to_string(), &rule))
}

/// Keeps the first reason if the maintenance has already stopped.
fn stop(rolling: &mut RollingMaintenance, reason: &str) {
    if matches!(rolling.state, RollingState::Running | RollingState::Paused) {
        set_state(rolling, RollingState::Stopped, reason);
    }
}

fn set_state(rolling: &mut RollingMaintenance, state: RollingState, reason: &str) {
    (rolling.state, rolling.reason) = (state, cut(reason));
}

fn set_phase(host: &mut RollingHost, phase: HostPhase, at: ApplyContext) {
    (host.phase, host.since) = (phase, at.time);
    host.reason.clear();
}

fn cut(reason: &str) -> String {
    reason.chars().take(RollingMaintenance::REASON_MAX).collect()
}
