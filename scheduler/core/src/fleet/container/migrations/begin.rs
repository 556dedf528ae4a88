//! Applies `Migrate`: validates the moves again, reserves capacity on the targets and opens the
//! migration records.
//!
//! Guarantees: the moves of one command are accepted or rejected together, based on the state after
//! all of them have completed. `limits` has the concurrency limits.

use super::super::restarts::PAUSE_UNASKED_MS;
use super::candidates::{MigrationCandidate, immovable};
use super::copies::DiskTargets;
use crate::fleet::admit::invalid;
use crate::fleet::container::own_stop;
use crate::fleet::rules::{RuleMatch, least};
use crate::fleet::volume::mounts::datastores_of_vm;
use crate::fleet::{ApplyContext, Fleet, hash};
use berth_model::change::{Answer, Change};
use berth_model::command::Planned;
use berth_model::event::{FleetEventKind, Subject};
use berth_model::migration::{Copies, MigrationNumber};
use berth_model::mobility::{
    Cause, DiskMove, Migration, MigrationBlocker, MigrationMode, MigrationReason, Move,
};
use berth_model::{
    Bytes, ClusterId, ContainerId, ContainerVm, Demand, FeatureLevel, Filter, Host, HostId,
    MilliCpus, NumaNodes, Placement, PlacementRefusal, PlacementSpec, Rejection, Reservation,
    ReservationId, Resources, RuleKind, VmState, VolumeId,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A validated migration, with the reservation and the disk copies that it needs on the target.
pub(super) struct AdmittedMove {
    pub candidate: MigrationCandidate,
    pub mode: MigrationMode,
    pub reservation: Reservation,
    pub copies: Copies,
}

impl Fleet {
    pub(in crate::fleet) fn migrate(
        &mut self,
        at: ApplyContext,
        moves: &[Move],
        disks: Option<DiskMove>,
        reason: MigrationReason,
    ) -> Answer {
        let admitted = self.admit_moves(at, moves, disks)?;
        for AdmittedMove { candidate, reservation, .. } in &admitted {
            let to = self.host(reservation.place.host).map_or(candidate.cluster, |to| to.cluster);
            if to != candidate.cluster && !matches!(reason.cause, Cause::Operator | Cause::Drain) {
                if self.feature_level < FeatureLevel::HOST_GROUPS || reason.cause == Cause::MoveBack
                {
                    let rule =
                        "only an operator or a drain moves a container VM to another cluster";
                    return Err(invalid("migration cause", reason.cause.name(), rule));
                }
                if candidate.vm.spec.demand.cluster.is_some() {
                    return Err(immovable(&candidate.vm, MigrationBlocker::PinnedToCluster));
                }
            }
            match reason.cause {
                Cause::Operator | Cause::Drain => {}
                Cause::Balance | Cause::Rule | Cause::MoveBack => {
                    if ![candidate.cluster, to].iter().all(|it| self.allows_automatic_moves(*it)) {
                        return Err(immovable(&candidate.vm, MigrationBlocker::Disarmed));
                    }
                }
                Cause::Found => {
                    return Err(invalid(
                        "migration cause",
                        "found",
                        "this cause cannot be requested",
                    ));
                }
            }
        }
        self.check_limits(&admitted)?;
        let text = reason.text.chars().take(MigrationReason::TEXT_MAX).collect();
        let reason = MigrationReason { text, ..reason };
        let numbers = admitted.into_iter().map(|one| self.open_migration(at, one, reason.clone()));
        Ok(Change::MigrationsBegun { numbers: numbers.collect() })
    }

    /// Returns whether automatic migrations, which no operator requested, are allowed in the
    /// cluster.
    pub fn allows_automatic_moves(&self, cluster: ClusterId) -> bool {
        self.availability_policy(cluster).armed && !self.is_braked(cluster)
    }

    /// Rejects an operation on a migrating container VM. `what` completes the error message, for
    /// example "be paused".
    pub(in crate::fleet) fn check_not_migrating(
        &self,
        vm: &ContainerVm,
        what: &str,
    ) -> Result<(), Rejection> {
        match self.migration_of(vm.id) {
            Some(_) => Err(Rejection::Migrating { container: vm.name.clone(), what: what.into() }),
            None => Ok(()),
        }
    }

    /// Rejects a volume operation if any container VM that uses the volume is migrating.
    pub(in crate::fleet) fn check_volume_users_not_migrating(
        &self,
        id: VolumeId,
    ) -> Result<(), Rejection> {
        let what = "have a volume resized or run a volume job";
        let copying = self.migrations().filter(|open| open.copies.of_volume(id).is_some());
        let copying = copying.filter_map(|open| self.container(open.container));
        self.direct_users(id).chain(copying).try_for_each(|vm| self.check_not_migrating(vm, what))
    }

    /// Validates the moves of one command, except for the concurrency limits.
    pub(super) fn admit_moves(
        &self,
        at: ApplyContext,
        moves: &[Move],
        disks: Option<DiskMove>,
    ) -> Result<Vec<AdmittedMove>, Rejection> {
        let named: BTreeSet<ContainerId> = moves.iter().map(|one| one.container).collect();
        if named.len() != moves.len() || !(1..=Migration::AT_ONCE_MAX).contains(&moves.len()) {
            let rule = format!(
                "must be 1 to {}, each for a different container VM",
                Migration::AT_ONCE_MAX
            );
            return Err(invalid("number of moves", &moves.len().to_string(), &rule));
        }
        let checked = moves.iter().map(|one| self.check_single_move(at, *one));
        let mut waiting: Vec<(MigrationCandidate, HostId, MigrationMode)> =
            checked.collect::<Result<_, _>>()?;
        let stopping = waiting.iter().filter(|(_, _, mode)| *mode == MigrationMode::Cold);
        let stopping = stopping.map(|(candidate, ..)| &*candidate.vm);
        self.check_minimums(stopping).map_err(|(vm, why)| immovable(vm, why))?;
        if let Some(disks) = disks {
            let own = waiting.iter_mut().find(|(it, ..)| it.vm.id == disks.container);
            let Some((candidate, ..)) = own else {
                return Err(invalid(
                    "disk move",
                    &disks.container.short(),
                    "its container VM must migrate",
                ));
            };
            self.check_disk_move(&candidate.vm, disks)?;
            candidate.disk_move = Some(disks);
        }
        let has_one_target = moves.iter().all(|one| one.to == moves[0].to);
        MigrationCandidate::link(
            &mut Vec::from_iter(waiting.iter_mut().map(|it| &mut it.0)),
            has_one_target,
        );
        let mut after = self.without_candidates(waiting.iter().map(|(candidate, ..)| candidate));
        let mut admitted = Vec::new();
        while let Some((first, target, mode)) = waiting.first() {
            // A VM with a `near` rule is admissible on its target host only after the VM that it
            // must be near. So take the first move that is admissible now, instead of following the
            // request's order.
            let is_admissible =
                |(one, target, mode): &(MigrationCandidate, HostId, MigrationMode)| {
                    after
                        .build_target_reservation(at, one, (*target, *mode), admitted.len())
                        .is_ok()
                };
            let Some(position) = waiting.iter().position(is_admissible) else {
                after.build_target_reservation(at, first, (*target, *mode), admitted.len())?;
                break;
            };
            let (candidate, target, mode) = waiting.remove(position);
            let (reservation, copies) =
                after.build_target_reservation(at, &candidate, (target, mode), admitted.len())?;
            after.hold_for_migration(reservation.clone(), 0);
            admitted.push(AdmittedMove { candidate, mode, reservation, copies });
        }
        for AdmittedMove { candidate, .. } in admitted.iter().filter(|it| !it.candidate.is_at_rest)
        {
            let mut rules = candidate.matched.required.iter();
            if let Some(rule_match) = rules.find(|one| self.leaves_behind(&after, one, candidate)) {
                let rule = rule_match.rule.name.clone();
                return Err(immovable(&candidate.vm, MigrationBlocker::LeavesBehind { rule }));
            }
        }
        Ok(admitted)
    }

    /// Runs the checks that apply to a single move, independently of the other moves.
    fn check_single_move(
        &self,
        at: ApplyContext,
        one: Move,
    ) -> Result<(MigrationCandidate, HostId, MigrationMode), Rejection> {
        let vm = self.touchable(at, one.container)?;
        let target = self.host(one.to).ok_or(Rejection::NoSuchHost)?;
        let refuse = |why| immovable(vm, why);
        if one.manner == MigrationMode::Cold && self.is_at_rest(vm) {
            let mut candidate = self.stopped_candidate(vm).map_err(refuse)?;
            self.check_target_cluster(vm, target.cluster).map_err(refuse)?;
            candidate.demand.cluster = None;
            return Ok((candidate, one.to, one.manner));
        }
        if let Some(candidate) = self.candidate_in_place(vm, one) {
            return Ok((candidate, one.to, one.manner));
        }
        self.may_leave(vm).map_err(refuse)?;
        let mut candidate =
            self.migration_candidate(vm.id).ok_or_else(|| refuse(MigrationBlocker::NotRunning))?;
        if candidate.from == one.to {
            return Err(refuse(MigrationBlocker::AlreadyThere { host: target.facts.name.clone() }));
        }
        if target.cluster != candidate.cluster && self.feature_level >= FeatureLevel::TENANTS {
            self.check_target_cluster(vm, target.cluster).map_err(refuse)?;
            // Ignore the VM's current cluster pin. A pinned VM is re-pinned to the target host's
            // cluster when the migration completes.
            candidate.demand.cluster = None;
        }
        if one.manner == MigrationMode::Live {
            self.check_live_migratable(vm).map_err(refuse)?;
            self.check_migration_compatible(candidate.from, target).map_err(refuse)?;
        }
        Ok((candidate, one.to, one.manner))
    }

    /// Builds the reservation that holds capacity for a migrating VM on its target host. `self`
    /// must be a copy of the fleet that does not count the VM on its source host. `others` is the
    /// number of moves already admitted in this command.
    pub(super) fn build_target_reservation(
        &self,
        at: ApplyContext,
        one: &MigrationCandidate,
        (target, mode): (HostId, MigrationMode),
        others: usize,
    ) -> Result<(Reservation, Copies), Rejection> {
        let host = self.host(target).ok_or(Rejection::NoSuchHost)?;
        let targets = self.disk_targets(host, one, mode).map_err(|why| immovable(&one.vm, why))?;
        let DiskTargets { copies, disk, disks } = targets;
        let is_repinned = one.vm.spec.demand.cluster.is_some_and(|pin| pin != host.cluster);
        if one.is_at_rest && copies.is_empty() && !is_repinned {
            let why = match one.vm.state.charged() {
                Some(_) => MigrationBlocker::AlreadyThere { host: host.facts.name.clone() },
                None => MigrationBlocker::NotRunning,
            };
            return Err(immovable(&one.vm, why));
        }
        let id = ReservationId::of_migration(self.migrations.started_count + 1 + others as u64);
        if self.reservation(id).is_some() {
            return Err(Rejection::OtherReservation(id));
        }
        // Reserve disk space only for the disks that the migration copies, because the VM's
        // existing disks are already charged. Pin the reservation to the target host so that
        // failover planning does not move it, and give it the top priority so that it is not
        // preempted.
        let (run, own_labels) = match one.is_at_rest {
            true => (
                Demand { cpu: MilliCpus(0), memory: Bytes::ZERO, ..Demand::default() },
                BTreeMap::new(),
            ),
            false => (one.demand.clone(), one.vm.labels().clone()),
        };
        let demand = Demand {
            disk,
            disks,
            datastore: None,
            host: Some(target),
            priority: Demand::PRIORITY_MAX,
            ..run
        };
        let charge = if one.is_at_rest {
            Resources::default()
        } else {
            demand.charge(host.facts.vm_overhead)
        };
        let numa = self.choose_numa(host, &demand).unwrap_or(NumaNodes::NONE);
        let labels =
            BTreeMap::from([(Reservation::MIGRATION_OF.to_owned(), one.vm.id.to_string())]);
        let disks = copies.volumes.iter().map(|(_, datastore)| *datastore).collect();
        let reservation = Reservation {
            id,
            charge,
            wish: Arc::new(PlacementSpec { demand, labels: own_labels }),
            gang: None,
            place: Placement { host: target, numa, delta: copies.delta, disks },
            expires_at: None,
            meta: at.meta(one.vm.endpoint(), labels),
        };
        Ok((reservation, copies))
    }

    /// Checks that `host` admits the candidate, and chooses datastores for the disks that must be
    /// copied.
    fn disk_targets(
        &self,
        host: &Host,
        one: &MigrationCandidate,
        mode: MigrationMode,
    ) -> Result<DiskTargets, MigrationBlocker> {
        let transfer = self.disk_transfer(host, one, mode)?;
        let Some(transfer) = transfer else {
            let admitted =
                self.admit_candidate(host, one, one.load_basis()).map(|()| DiskTargets::default());
            return admitted.map_err(|refusal| self.refused_by(host, &one.vm, refusal));
        };
        let admitted = self.admits_with_copies(host, one, &transfer, one.load_basis());
        let targets = admitted.and_then(|()| self.place_copies(host, one, &transfer));
        targets
            .map_err(|refusal| MigrationBlocker::Refused { host: host.facts.name.clone(), refusal })
    }

    fn refused_by(
        &self,
        host: &Host,
        vm: &ContainerVm,
        refusal: PlacementRefusal,
    ) -> MigrationBlocker {
        let unreachable =
            datastores_of_vm(vm).into_iter().find(|id| !host.facts.datastores.contains_key(id));
        if let Some(datastore) = unreachable.filter(|_| refusal.filter() == Filter::Datastores) {
            let why = match self.feature_level >= FeatureLevel::HOST_GROUPS {
                true => {
                    "a live migration copies disks only between hosts with the label berth.mirrors, and a \
             cold one between hosts with berth.copies-disks; choose a host that can reach the datastore"
                }
                false => {
                    "disks are copied only by a live migration between hosts with the label \
              berth.mirrors; choose a host that can reach the datastore, or stop the container"
                }
            };
            return self.disk_stays(host, datastore, why.to_owned());
        }
        MigrationBlocker::Refused { host: host.facts.name.clone(), refusal }
    }

    /// Returns whether migrating the VM makes the VMs left on the source violate the rule. The
    /// placement filters check only the target host.
    fn leaves_behind(
        &self,
        after: &Fleet,
        rule_match: &RuleMatch,
        one: &MigrationCandidate,
    ) -> bool {
        let from = one.from;
        let (Some(before), Some(now)) = (self.group_of(rule_match), after.group_of(rule_match))
        else {
            return false;
        };
        match rule_match.kind() {
            RuleKind::Near { scope, .. } => {
                let bucket = self.host(from).and_then(|host| self.bucket(host, scope));
                let left = bucket.and_then(|bucket| now.tally(bucket));
                rule_match.peer && left.is_some_and(|left| left.peers == 0)
            }
            RuleKind::Spread { scope, max_skew } => self.level(scope).is_some_and(|level| {
                let fewest = |group| match self.feature_level >= FeatureLevel::VIOLATED_RULES {
                    true => self.least(rule_match, group, &self.admission_request(one)),
                    false => least(group, level),
                };
                let [before, now] =
                    [before, now].map(|group| group.highest().saturating_sub(fewest(Some(group))));
                let was_open = self.host_position(from).is_some_and(|stand| stand.open);
                was_open && now > before.max(*max_skew)
            }),
            RuleKind::Together { .. }
            | RuleKind::Apart { .. }
            | RuleKind::AtMost { .. }
            | RuleKind::Away { .. }
            | RuleKind::Hosts { .. }
            | RuleKind::Datastores { .. } => false,
        }
    }

    fn open_migration(
        &mut self,
        at: ApplyContext,
        admitted: AdmittedMove,
        reason: MigrationReason,
    ) -> MigrationNumber {
        let AdmittedMove {
            candidate: MigrationCandidate { vm, from, .. },
            mode,
            reservation,
            copies,
        } = admitted;
        let to = reservation.place.host;
        let migration = Migration { copies, ..self.new_record(at, &vm, [from, to], mode, reason) };
        let (number, spec_hash) = (migration.number, hash::placement_spec(&reservation.wish));
        self.hold_for_migration(reservation, spec_hash);
        // Record the reservation as the cluster's latest placement, so that placements decided
        // concurrently without seeing it are rejected. This cannot fail, because no placement is
        // newer than the current log index.
        let _ = self.record_placement(Planned { at: at.index, by: 0 }, to);
        if mode == MigrationMode::Cold && !self.is_at_rest(&vm) {
            self.order_stop(at, vm.id, true);
        }
        if mode == MigrationMode::Live {
            self.announce_everywhere(at, vm.id);
        }
        self.migrations.put_open(vm.id, Some(Arc::new(migration)));
        self.mark_host(from, at.index);
        self.mark_host(to, at.index);
        self.emit(at, vm.endpoint(), Subject::ContainerVm(vm.id), FleetEventKind::MigrationBegan);
        number
    }

    fn hold_for_migration(&mut self, reservation: Reservation, spec_hash: u64) {
        let matched = self.matched(reservation.meta.endpoint, &reservation.wish.labels);
        self.hold(reservation, &matched, spec_hash);
    }

    /// Builds a migration record with the next migration number.
    pub(super) fn new_record(
        &mut self,
        at: ApplyContext,
        vm: &ContainerVm,
        [from, to]: [HostId; 2],
        mode: MigrationMode,
        reason: MigrationReason,
    ) -> Migration {
        self.migrations.started_count += 1;
        let target = self.host(to).expect("the target host admitted the move or reported the VM");
        let limits = self.availability_policy(target.cluster).migration;
        Migration {
            number: MigrationNumber {
                incarnation: self.incarnation,
                count: self.migrations.started_count,
            },
            container: vm.id,
            name: vm.name.clone(),
            endpoint: vm.endpoint(),
            epoch: vm.epoch,
            cluster: target.cluster,
            from,
            to,
            manner: mode,
            reason,
            since: at.time,
            address: target.facts.stream_address.clone(),
            bandwidth: limits.bandwidth,
            seconds: limits.seconds,
            copies: Copies::default(),
            progress: None,
            cancelled: None,
            ended: None,
        }
    }

    /// Orders a run to stop with the signal and grace period from its spec.
    pub(super) fn order_stop(&mut self, at: ApplyContext, id: ContainerId, comes_back: bool) {
        self.change_container(at, id, |vm| {
            let order = own_stop(vm);
            if let VmState::Starting { stop, .. } | VmState::Running { stop, .. } = &mut vm.state {
                *stop = Some(order);
                vm.comes_back = comes_back;
                if comes_back {
                    vm.restarts.pause_ms = PAUSE_UNASKED_MS;
                }
            }
        });
    }
}
