//! Simulates migrations on copies of a fleet, for the migration planner. Such a copy is used only
//! to answer queries.

use super::candidates::MigrationCandidate;
use crate::fleet::admit::AdmissionRequest;
use crate::fleet::rules::Way;
use crate::fleet::rules::cost;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::Host;
use berth_model::availability::{HaPolicy, Mobility};
use berth_model::mobility::{DiskMove, MigrationMode, MigrationReason, Move};
use berth_model::{
    ContainerId, ContainerVm, DatastoreId, EndpointId, HostId, Rejection, Rule, VolumeId,
    VolumeWork,
};
use std::ops::Bound;
use std::sync::Arc;

impl Fleet {
    /// Applies the effect of a `Migrate` command to the planner's copy of the fleet.
    pub(crate) fn project_migrations(
        &mut self,
        moves: &[Move],
        disks: Option<DiskMove>,
        why: MigrationReason,
    ) -> Result<(), Rejection> {
        self.migrate(self.at_present(), moves, disks, why).map(|_| ())
    }

    /// Starts the move of a volume in the planner's copy of the fleet.
    pub(crate) fn project_volume_move(
        &mut self,
        id: VolumeId,
        to: DatastoreId,
    ) -> Result<(), Rejection> {
        self.start_volume_job(self.at_present(), id, VolumeWork::Move { to }).map(|_| ())
    }

    /// Applies the effect of a `DrainHost` command to the planner's copy of the fleet.
    pub(crate) fn project_drain(&mut self, host: HostId) {
        if self.drain_of(host).is_none() {
            // This fails only for a missing host.
            let _ = self.drain_host(self.at_present(), host);
        }
    }

    /// Returns the fleet as it will be once all open migrations have completed or been cancelled.
    pub(crate) fn settled(&self) -> Fleet {
        let (mut fleet, at) = (self.clone(), self.at_present());
        for open in self.migrations() {
            if let Some((_, Some(reservation))) = fleet.take_open(at, open.container)
                && open.cancelled.is_none()
            {
                fleet.switch_to_copies(at, (open.container, open.from), &open.copies);
                fleet.move_run_to(at, open.container, &reservation);
            }
        }
        fleet
    }

    /// Returns the fleet as it would be after the moves, if they are admitted. Ignores the
    /// migration limits.
    pub(crate) fn after_moves(&self, moves: &[Move]) -> Result<Fleet, Rejection> {
        self.after_moves_of_disks(moves, None)
    }

    pub(crate) fn after_moves_of_disks(
        &self,
        moves: &[Move],
        disks: Option<DiskMove>,
    ) -> Result<Fleet, Rejection> {
        let at = self.at_present();
        let admitted_moves = self.admit_moves(at, moves, disks)?;
        let mut fleet = self.clone();
        for admitted in admitted_moves {
            fleet.switch_to_copies(
                at,
                (admitted.candidate.vm.id, admitted.candidate.from),
                &admitted.copies,
            );
            fleet.move_run_to(at, admitted.candidate.vm.id, &admitted.reservation);
        }
        Ok(fleet)
    }

    /// Reserves capacity for a migrating VM on its target host, if that host admits the VM.
    /// `others` is the number of moves planned before this one, which keeps reservation ids
    /// distinct. `self` must not count the VM on its source host.
    pub(crate) fn project_capacity(
        &mut self,
        one: &MigrationCandidate,
        target: (HostId, MigrationMode),
        others: usize,
    ) -> bool {
        let reservation = self.build_target_reservation(self.at_present(), one, target, others);
        reservation.map(|(reservation, _)| self.hold(reservation, &one.matched, 0)).is_ok()
    }

    /// Returns the required rules that a container VM violates on its current host. Leaves the
    /// fleet unchanged.
    pub(crate) fn violated_by(&mut self, id: ContainerId) -> Vec<Arc<Rule>> {
        let candidate = self.migration_candidate(id).filter(|it| !it.matched.required.is_empty());
        let Some(one) = candidate else { return Vec::new() };
        self.count_at_source(&one, Way::Out);
        let rules = self.host(one.from).into_iter().flat_map(|host| self.violated_on(host, &one));
        let rules = rules.map(|matched| Arc::clone(&matched.rule)).collect();
        self.count_at_source(&one, Way::In);
        rules
    }

    /// Whether a ready task that moves live is closer to other replicas than its service prefers. A service that is
    /// still changing has no such task. Leaves the fleet unchanged.
    pub(crate) fn is_crowded(&mut self, id: ContainerId) -> bool {
        let task = self.container(id).filter(|vm| self.is_ready(vm)).and_then(ContainerVm::task);
        let service = task.and_then(|task| self.service(task.service)).filter(|it| {
            (2..=it.spec.replicas).contains(&self.ready_replicas(it.id))
                && !it.state().is_some_and(|state| state.is_running())
                && self.hold_on(&berth_model::Record::Service(it.id)).is_none()
        });
        let Some(one) = service.and_then(|_| self.migration_candidate(id)) else { return false };
        if HaPolicy::of(&one.vm.spec).mobility != Mobility::Live {
            return false;
        }
        self.count_at_source(&one, Way::Out);
        let is_crowded = self.host(one.from).is_some_and(|host| self.crowding(host, &one) > 0);
        self.count_at_source(&one, Way::In);
        is_crowded
    }

    /// Returns the cost of the spread preferences that a task would break on the host. `self` must not
    /// count the task on its source host.
    pub(crate) fn crowding(&self, host: &Host, one: &MigrationCandidate) -> u64 {
        let request = AdmissionRequest::start(&one.demand, None, one.delta)
            .by(one.vm.endpoint(), &one.matched);
        let rules =
            one.matched.preferred.iter().filter(|it| self.service_of_rule(it.rule.id).is_some());
        rules.map(|rule| u64::from(cost(rule, self.breaks_on(host, rule, &request)))).sum()
    }

    /// Returns the container VMs with an id above `id`, or all of them for `None`.
    pub(crate) fn containers_after(
        &self,
        id: Option<ContainerId>,
    ) -> impl Iterator<Item = &ContainerVm> {
        let range = (id.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.containers.range::<_, ContainerId>(range).map(|(_, vm)| vm.as_ref())
    }

    /// Returns a version that changes with every change of hosts, policies or rules.
    pub(crate) fn topology(&self) -> (u64, u64) {
        self.indexes.topology
    }

    pub(in crate::fleet) fn at_present(&self) -> ApplyContext {
        ApplyContext { index: self.index, time: self.time, endpoint: EndpointId::SYSTEM }
    }
}
