//! Applies `Migrate`: validates the moves again, reserves capacity on the targets and opens the
//! migration records.
//!
//! Guarantees: the moves of one command are accepted or rejected together, based on the state after
//! all of them have completed. Concurrency limits are enforced. Only a group of VMs that rules keep
//! together may exceed a limit, and only if no other migration counts against it.

use super::super::restarts::PAUSE_UNASKED_MS;
use super::candidates::{MigrationCandidate, immovable};
use super::copies::DiskTargets;
use crate::fleet::admit::{LoadBasis, invalid};
use crate::fleet::container::own_stop;
use crate::fleet::rules::{RuleMatch, least};
use crate::fleet::volume::mounts::datastores_of_vm;
use crate::fleet::{ApplyContext, Fleet, hash};
use berth_model::change::{Answer, Change};
use berth_model::command::Planned;
use berth_model::event::{FleetEventKind, Subject};
use berth_model::migration::{Copies, MigrationNumber};
use berth_model::mobility::{Cause, Manner, Migration, MigrationBlocker, MigrationReason, Move};
use berth_model::{
    ClusterId, ContainerId, ContainerVm, DatastoreId, Demand, FeatureLevel, Filter, Host, HostId,
    NumaNodes, Placement, PlacementRefusal, PlacementSpec, Rejection, Reservation, ReservationId,
    RuleKind, VmState, VolumeId,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// An admitted move and the capacity that it needs.
pub(super) struct AdmittedMove {
    pub traveller: MigrationCandidate,
    pub manner: Manner,
    pub room: Reservation,
    pub copies: Copies,
}

/// A resource that only a limited number of migrations may use at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum MigrationLimit {
    Host(HostId),
    Datastore(DatastoreId),
    Cluster(ClusterId),
}

impl Fleet {
    pub(in crate::fleet) fn migrate(
        &mut self,
        at: ApplyContext,
        moves: &[Move],
        reason: MigrationReason,
    ) -> Answer {
        let passages = self.admit_moves(at, moves)?;
        for AdmittedMove { traveller, room, .. } in &passages {
            let leaves =
                self.host(room.place.host).is_some_and(|to| to.cluster != traveller.cluster);
            if leaves && !matches!(reason.cause, Cause::Operator | Cause::Drain) {
                let rule = "only an operator or a drain moves a container VM to another cluster";
                return Err(invalid("migration cause", reason.cause.name(), rule));
            }
            match reason.cause {
                Cause::Operator | Cause::Drain => {}
                Cause::Balance | Cause::Rule | Cause::MoveBack => {
                    if !self.moves_unasked(traveller.cluster) {
                        return Err(immovable(&traveller.vm, MigrationBlocker::Disarmed));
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
        self.check_limits(&passages)?;
        let text = reason.text.chars().take(MigrationReason::TEXT_MAX).collect();
        let reason = MigrationReason { text, ..reason };
        let numbers = passages.into_iter().map(|one| self.open_migration(at, one, reason.clone()));
        Ok(Change::MigrationsBegun { numbers: numbers.collect() })
    }

    /// Returns whether automatic migrations, which no operator requested, are allowed in the
    /// cluster.
    pub fn moves_unasked(&self, cluster: ClusterId) -> bool {
        self.availability_policy(cluster).armed && !self.is_braked(cluster)
    }

    /// Rejects an operation on a migrating container VM. `what` completes the error message, for
    /// example "be paused".
    pub(in crate::fleet) fn check_at_rest(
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
    pub(in crate::fleet) fn check_users_at_rest(&self, id: VolumeId) -> Result<(), Rejection> {
        let what = "have a volume resized or run a volume job";
        self.direct_users(id).try_for_each(|vm| self.check_at_rest(vm, what))
    }

    /// Validates the moves of one command, except for the concurrency limits.
    pub(super) fn admit_moves(
        &self,
        at: ApplyContext,
        moves: &[Move],
    ) -> Result<Vec<AdmittedMove>, Rejection> {
        let named: BTreeSet<ContainerId> = moves.iter().map(|one| one.container).collect();
        if named.len() != moves.len() || !(1..=Migration::AT_ONCE_MAX).contains(&moves.len()) {
            let rule = format!(
                "must be 1 to {}, each for a different container VM",
                Migration::AT_ONCE_MAX
            );
            return Err(invalid("number of moves", &moves.len().to_string(), &rule));
        }
        let leaving = moves.iter().map(|one| self.leaving(at, *one));
        let mut waiting: Vec<_> = leaving.collect::<Result<_, _>>()?;
        let has_one_target = moves.iter().all(|one| one.to == moves[0].to);
        MigrationCandidate::link(
            &mut Vec::from_iter(waiting.iter_mut().map(|it| &mut it.0)),
            has_one_target,
        );
        let mut after = self.lifted(waiting.iter().map(|(traveller, ..)| traveller));
        let mut passages = Vec::new();
        while let Some((first, target, manner)) = waiting.first() {
            // A VM with a `near` rule can be admitted only after its peer, so search for an
            // admissible move.
            let is_taken = |(one, target, manner): &(MigrationCandidate, HostId, Manner)| {
                after.room_for(at, one, (*target, *manner), passages.len()).is_ok()
            };
            let Some(position) = waiting.iter().position(is_taken) else {
                after.room_for(at, first, (*target, *manner), passages.len())?;
                break;
            };
            let (traveller, target, manner) = waiting.remove(position);
            let (room, copies) =
                after.room_for(at, &traveller, (target, manner), passages.len())?;
            after.hold(room.clone(), &traveller.matched, 0);
            passages.push(AdmittedMove { traveller, manner, room, copies });
        }
        for AdmittedMove { traveller, .. } in &passages {
            let mut rules = traveller.matched.required.iter();
            if let Some(spoken) = rules.find(|one| self.leaves_behind(&after, one, traveller)) {
                let rule = spoken.rule.name.clone();
                return Err(immovable(&traveller.vm, MigrationBlocker::LeavesBehind { rule }));
            }
        }
        Ok(passages)
    }

    /// Runs the checks that apply to a single move, independently of the other moves.
    fn leaving(
        &self,
        at: ApplyContext,
        one: Move,
    ) -> Result<(MigrationCandidate, HostId, Manner), Rejection> {
        let vm = self.touchable(at, one.container)?;
        let target = self.host(one.to).ok_or(Rejection::NoSuchHost)?;
        let refuse = |why| immovable(vm, why);
        self.may_leave(vm).map_err(refuse)?;
        let mut traveller =
            self.migration_candidate(vm.id).ok_or_else(|| refuse(MigrationBlocker::NotRunning))?;
        if traveller.from == one.to {
            return Err(refuse(MigrationBlocker::AlreadyThere { host: target.facts.name.clone() }));
        }
        if target.cluster != traveller.cluster && self.feature_level >= FeatureLevel::TENANTS {
            self.check_target_cluster(vm, target.cluster).map_err(refuse)?;
            // The VM is pinned to the target's cluster on arrival.
            traveller.demand.cluster = None;
        }
        if one.manner == Manner::Live {
            self.is_undisturbed(vm).map_err(refuse)?;
            self.are_alike(traveller.from, target).map_err(refuse)?;
        }
        Ok((traveller, one.to, one.manner))
    }

    /// Builds the target reservation for a candidate. `self` must be a copy of the fleet that does
    /// not count the candidate at its source. `others` is the number of moves already admitted in
    /// this command.
    pub(super) fn room_for(
        &self,
        at: ApplyContext,
        one: &MigrationCandidate,
        (target, manner): (HostId, Manner),
        others: usize,
    ) -> Result<(Reservation, Copies), Rejection> {
        let host = self.host(target).ok_or(Rejection::NoSuchHost)?;
        let stowage =
            self.disk_targets(host, one, manner).map_err(|why| immovable(&one.vm, why))?;
        let DiskTargets { copies, disk, disks } = stowage;
        let id = ReservationId::of_migration(self.migrations.begun + 1 + others as u64);
        if self.reservation(id).is_some() {
            return Err(Rejection::OtherReservation(id));
        }
        // Reserve disk space only for copies, because the VM's disks are already charged. The host
        // pin keeps restart plans from moving the reservation, and the top priority prevents its
        // preemption.
        let demand = Demand {
            disk,
            disks,
            datastore: None,
            host: Some(target),
            priority: Demand::PRIORITY_MAX,
            ..one.demand.clone()
        };
        let numa = self.choose_numa(host, &demand).unwrap_or(NumaNodes::NONE);
        let mark = BTreeMap::from([(Reservation::MIGRATION_OF.to_owned(), one.vm.id.to_string())]);
        let disks = copies.volumes.iter().map(|(_, datastore)| *datastore).collect();
        let room = Reservation {
            id,
            charge: demand.charge(host.facts.vm_overhead),
            wish: Arc::new(PlacementSpec { demand, labels: one.vm.labels().clone() }),
            gang: None,
            place: Placement { host: target, numa, delta: copies.delta, disks },
            expires_at: None,
            meta: at.meta(one.vm.endpoint(), mark),
        };
        Ok((room, copies))
    }

    /// Checks that `host` admits the candidate, and chooses datastores for the disks that must be
    /// copied.
    fn disk_targets(
        &self,
        host: &Host,
        one: &MigrationCandidate,
        manner: Manner,
    ) -> Result<DiskTargets, MigrationBlocker> {
        let luggage = if manner == Manner::Live { self.disk_transfer(host, one)? } else { None };
        let Some(luggage) = luggage else {
            let taken = self.takes(host, one, LoadBasis::Now).map(|()| DiskTargets::default());
            return taken.map_err(|refusal| self.refused_by(host, &one.vm, refusal));
        };
        let taken = self.admits_with_copies(host, one, &luggage, LoadBasis::Now);
        let stowed = taken.and_then(|()| self.place_copies(host, one, &luggage));
        stowed
            .map_err(|refusal| MigrationBlocker::Refused { host: host.facts.name.clone(), refusal })
    }

    fn refused_by(
        &self,
        host: &Host,
        vm: &ContainerVm,
        refusal: PlacementRefusal,
    ) -> MigrationBlocker {
        let beyond =
            datastores_of_vm(vm).into_iter().find(|id| !host.facts.datastores.contains_key(id));
        if let Some(datastore) = beyond.filter(|_| refusal.filter() == Filter::Datastores) {
            let why = "disks are copied only by a live migration between hosts with the label \
                 berth.mirrors; choose a host that can reach the datastore, or stop the container";
            return self.disk_stays(host, datastore, why.to_owned());
        }
        MigrationBlocker::Refused { host: host.facts.name.clone(), refusal }
    }

    /// Returns whether the VM's departure violates the rule for the VMs that stay. The filters
    /// check only the target host.
    fn leaves_behind(&self, after: &Fleet, spoken: &RuleMatch, one: &MigrationCandidate) -> bool {
        let from = one.from;
        let (Some(before), Some(now)) = (self.group_of(spoken), after.group_of(spoken)) else {
            return false;
        };
        match spoken.kind() {
            RuleKind::Near { scope, .. } => {
                let bucket = self.host(from).and_then(|host| self.bucket(host, scope));
                let left = bucket.and_then(|bucket| now.tally(bucket));
                spoken.peer && left.is_some_and(|left| left.peers == 0)
            }
            RuleKind::Spread { scope, max_skew } => self.level(scope).is_some_and(|level| {
                let fewest = |group| match self.feature_level >= FeatureLevel::VIOLATED_RULES {
                    true => self.least(spoken, group, &self.admission_request(one)),
                    false => least(group, level),
                };
                let [before, now] =
                    [before, now].map(|group| group.highest().saturating_sub(fewest(Some(group))));
                let was_open = self.stand(from).is_some_and(|stand| stand.open);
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

    /// Returns whether the host and cluster limits allow another migration from `host`, regardless
    /// of the target.
    pub(crate) fn has_turn(&self, host: &Host) -> bool {
        let limits = self.availability_policy(host.cluster).migration;
        let near = self.migrations().filter(|one| self.touches(one, host.cluster));
        let own = self.migrations().filter(|one| one.from == host.id || one.to == host.id);
        near.count() < limits.per_cluster as usize && own.count() < limits.per_host as usize
    }

    /// Whether the migration leaves or enters the cluster.
    fn touches(&self, migration: &Migration, cluster: ClusterId) -> bool {
        migration.cluster == cluster
            || self.host(migration.from).is_some_and(|from| from.cluster == cluster)
    }

    /// Returns the limits that a migration counts against. A migration between clusters counts
    /// against both clusters.
    fn gates(
        &self,
        vm: &ContainerVm,
        cluster: ClusterId,
        ends: [HostId; 2],
    ) -> Vec<MigrationLimit> {
        let hosts = ends.iter().filter_map(|id| self.host(*id));
        let hosts = hosts.filter(|_| self.feature_level >= FeatureLevel::TENANTS);
        let clusters: BTreeSet<ClusterId> =
            hosts.map(|host| host.cluster).chain([cluster]).collect();
        let datastores = datastores_of_vm(vm).into_iter().map(MigrationLimit::Datastore);
        let limits = ends.map(MigrationLimit::Host).into_iter().chain(datastores);
        limits.chain(clusters.into_iter().map(MigrationLimit::Cluster)).collect()
    }

    fn check_limits(&self, passages: &[AdmittedMove]) -> Result<(), Rejection> {
        let mut passing: BTreeMap<MigrationLimit, u32> = BTreeMap::new();
        for open in self.migrations() {
            let Some(vm) = self.container(open.container) else { continue };
            for gate in self.gates(vm, open.cluster, [open.from, open.to]) {
                *passing.entry(gate).or_default() += 1;
            }
        }
        let are_one = passages.len() > 1 && {
            let first = passages[0].traveller.vm.id;
            let mut companions = self.rack_move_members(first);
            if self.feature_level >= FeatureLevel::VIOLATED_RULES {
                companions.extend(self.bound_to(first, None));
            }
            passages.iter().all(|one| companions.contains(&one.traveller.vm.id))
        };
        let busy: BTreeSet<MigrationLimit> = passing.keys().copied().collect();
        for AdmittedMove { traveller, room, .. } in passages {
            let MigrationCandidate { vm, cluster, from, .. } = traveller;
            let limits = self.availability_policy(*cluster).migration;
            for gate in self.gates(vm, *cluster, [*from, room.place.host]) {
                let count = passing.entry(gate).or_default();
                *count += 1;
                let most = match gate {
                    MigrationLimit::Host(_) => limits.per_host,
                    MigrationLimit::Datastore(_) => limits.per_datastore,
                    MigrationLimit::Cluster(_) => limits.per_cluster,
                };
                if *count > most && (busy.contains(&gate) || !are_one) {
                    return Err(immovable(
                        vm,
                        MigrationBlocker::Limit { what: self.name_of(gate), most },
                    ));
                }
            }
        }
        Ok(())
    }

    fn name_of(&self, gate: MigrationLimit) -> String {
        let (kind, name) = match gate {
            MigrationLimit::Host(id) => ("host", self.host(id).map(|host| &host.facts.name)),
            MigrationLimit::Datastore(id) => {
                ("datastore", self.datastore(id).map(|store| &store.name))
            }
            MigrationLimit::Cluster(id) => {
                ("cluster", self.cluster(id).map(|cluster| &cluster.name))
            }
        };
        format!("{kind} {}", name.map_or("", String::as_str))
    }

    fn open_migration(
        &mut self,
        at: ApplyContext,
        passage: AdmittedMove,
        reason: MigrationReason,
    ) -> MigrationNumber {
        let AdmittedMove {
            traveller: MigrationCandidate { vm, from, matched, .. },
            manner,
            room,
            copies,
        } = passage;
        let to = room.place.host;
        let migration =
            Migration { copies, ..self.new_record(at, &vm, [from, to], manner, reason) };
        let (number, wish) = (migration.number, hash::placement_spec(&room.wish));
        self.hold(room, &matched, wish);
        // Cannot fail, because no placement is newer than this index. Recording it rejects
        // concurrent plans that have not seen the reservation.
        let _ = self.record_placement(Planned { at: at.index, by: 0 }, to);
        if manner == Manner::Cold {
            self.order_stop(at, vm.id, true);
        }
        self.migrations.put_open(vm.id, Some(Arc::new(migration)));
        self.mark_host(from, at.index);
        self.mark_host(to, at.index);
        self.emit(at, vm.endpoint(), Subject::ContainerVm(vm.id), FleetEventKind::MigrationBegan);
        number
    }

    /// Builds a migration record with the next migration number.
    pub(super) fn new_record(
        &mut self,
        at: ApplyContext,
        vm: &ContainerVm,
        [from, to]: [HostId; 2],
        manner: Manner,
        reason: MigrationReason,
    ) -> Migration {
        self.migrations.begun += 1;
        let target = self.host(to).expect("the target admitted it, or told of it");
        let limits = self.availability_policy(target.cluster).migration;
        Migration {
            number: MigrationNumber { incarnation: self.incarnation, count: self.migrations.begun },
            container: vm.id,
            name: vm.name.clone(),
            endpoint: vm.endpoint(),
            epoch: vm.epoch,
            cluster: target.cluster,
            from,
            to,
            manner,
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
