//! Move groups: container VMs that migrate together (usually just one), and their possible targets.
//!
//! Guarantees: a host that is refused here would also be refused by `apply`, or is excluded by a
//! label.
//!
//! Does not: guarantee the reverse. Members are checked one by one, and `apply` validates them
//! together.

use crate::fleet::admit::LoadBasis;
use crate::fleet::rules::{MatchedRules, cost, host_breaks};
use crate::fleet::{ClusterLoad, DiskTransfer, Fleet, MigrationCandidate, immovable};
use crate::placement::{Guides, PlacementQuery, scan};
use berth_model::availability::{HaPolicy, Mobility};
use berth_model::mobility::{DiskMove, MigrationBlocker, MigrationMode, Move};
use berth_model::{
    ClusterId, ContainerId, ContainerVm, Explanation, Host, HostId, PlacementRefusal, Rejection,
    Resources, RuleId, RuleKind,
};
use std::collections::BTreeSet;

/// A search of other clusters may end once it has examined this many hosts.
const ENOUGH_HOSTS: usize = 64;

/// The initiator of a move, which determines the allowed migration modes and targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MoveInitiator {
    /// An operator requested the migration of one VM, and the VMs that rules bind to it move along.
    Operator { cold: bool },
    /// A host is being drained. VMs that cannot migrate live fall back to cold migration.
    Drain,
    /// The planner chose the migration by itself. It is cold only if a VM's label requires that,
    /// and targets only hosts on which no rule would force the VMs to move again.
    Automatic,
    /// Like `Automatic`, for a move to another cluster or datastore, which may copy disks.
    Copying,
}

/// Container VMs that migrate together.
#[derive(Debug)]
pub(super) struct MoveGroup {
    /// The container VMs that migrate together. The first is the VM whose migration was requested
    /// or planned.
    members: Vec<MoveGroupMember>,
    initiator: MoveInitiator,
    /// A copy of the fleet in which placement rules do not count this group's VMs on their current
    /// hosts.
    without_members: Fleet,
}

/// One container VM of a move group.
#[derive(Debug)]
struct MoveGroupMember {
    candidate: MigrationCandidate,
    /// The least disruptive migration mode that the VM allows, regardless of the target.
    mode: Result<MigrationMode, MigrationBlocker>,
    fails_back: bool,
}

/// The cost of the preferred rules that a placement violates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Penalty {
    pub all: u64,
    /// The cost of only the violated preferred rules that select hosts, summed over the VMs that
    /// have failback enabled.
    pub hosts: u64,
    /// The cost of only the spread preferences of services.
    pub spread: u64,
}

impl Penalty {
    pub fn is_within(self, other: Penalty) -> bool {
        self.all <= other.all && self.hosts <= other.hosts && self.spread <= other.spread
    }
}

/// A host that admits the group, and the moves to it.
#[derive(Debug)]
pub(super) struct MoveTarget {
    pub host: HostId,
    /// The migrations for those VMs of the group that are not already on the target host.
    pub moves: Vec<Move>,
    pub penalty: Penalty,
    /// The required rules that the group's first VM would still violate on the target host.
    pub violated: Vec<RuleId>,
    /// Number of VMs in the group whose disks must be copied because the target host cannot reach
    /// them. They count twice for a host without shared storage, where they could not fail over.
    copies: usize,
    /// Whether the host is a reserved failover host.
    is_reserved: bool,
    /// The host's score under the cluster's placement strategy. Lower is better.
    score: u64,
}

/// The targets and refusals among the hosts that a search has examined.
#[derive(Default)]
struct TargetSearch {
    examined: usize,
    found: Vec<MoveTarget>,
    refusals: Explanation,
    /// The first obstacle, and the index in the group's `members` of the VM that has it.
    blocked: Option<(usize, MigrationBlocker)>,
}

/// The reason why one host is not a valid target.
enum TargetRefusal {
    Refused(PlacementRefusal),
    /// The VM at this index in the group's `members` cannot migrate to the host.
    Blocked(usize, MigrationBlocker),
}

impl MoveTarget {
    /// Builds a migration target for a group of VMs that go to different hosts. `host` is the first
    /// VM's target host. Preferred rules are ignored.
    pub fn spread_over_hosts(host: HostId, moves: Vec<Move>) -> MoveTarget {
        MoveTarget {
            host,
            moves,
            penalty: Penalty::default(),
            violated: Vec::new(),
            copies: 0,
            is_reserved: false,
            score: 0,
        }
    }

    /// Returns a sort key for the quality of this target host: violated required rules, cold
    /// migrations, use of a failover host, disk copies, penalty from preferred rules, and number of moves. Lower is better.
    /// Targets with equal keys are interchangeable, so the planner does not wait for a busy target
    /// if an equal one is free.
    pub fn class(&self) -> (usize, usize, bool, usize, u64, usize) {
        let cold = self.moves.iter().filter(|one| one.manner == MigrationMode::Cold).count();
        (
            self.violated.len(),
            cold,
            self.is_reserved,
            self.copies,
            self.penalty.all,
            self.moves.len(),
        )
    }
}

impl MoveGroup {
    /// Builds the group of a container VM and the VMs that must move with it. Returns `None` if the
    /// VM is not on a host.
    pub fn of(fleet: &Fleet, id: ContainerId, initiator: MoveInitiator) -> Option<MoveGroup> {
        let others = fleet.companions(id).into_iter().filter(|other| *other != id);
        let mut candidates = vec![fleet.migration_candidate(id)?];
        candidates.extend(others.filter_map(|other| fleet.migration_candidate(other)));
        let without_members = fleet.without_candidates(&candidates);
        // Skip a `near` rule if the VM that it refers to is in this group. That VM migrates too,
        // but the check of each VM by itself would not count it on the target host.
        let rules = candidates.iter().flat_map(|one| &one.matched.required);
        let is_near = |kind: &RuleKind| matches!(kind, RuleKind::Near { .. });
        let peers = rules.filter(|rule_match| rule_match.peer && is_near(rule_match.kind()));
        let internal_near_rules: Vec<_> =
            peers.filter(|_| candidates.len() > 1).map(|one| one.key()).collect();

        let member = |mut candidate: MigrationCandidate| {
            candidate
                .matched
                .required
                .retain(|rule_match| !internal_near_rules.contains(&rule_match.key()));
            let mode = migration_mode(fleet, &candidate.vm, initiator);
            MoveGroupMember {
                mode,
                fails_back: HaPolicy::of(&candidate.vm.spec).fails_back,
                candidate,
            }
        };
        Some(MoveGroup {
            members: candidates.into_iter().map(member).collect(),
            initiator,
            without_members,
        })
    }

    pub fn first(&self) -> &MigrationCandidate {
        &self.members[0].candidate
    }

    /// Makes the migration of the first VM move its disks.
    pub fn move_disks(&mut self, disks: Option<DiskMove>) {
        self.members[0].candidate.disk_move = disks;
    }

    /// Lets the group leave the clusters to which its VMs are pinned.
    pub fn ignore_cluster_pins(&mut self) {
        self.members.iter_mut().for_each(|member| member.candidate.demand.cluster = None);
    }

    pub fn is_copying(&self) -> bool {
        self.initiator == MoveInitiator::Copying
    }

    pub fn ids(&self) -> impl Iterator<Item = ContainerId> {
        self.members.iter().map(|member| member.candidate.vm.id)
    }

    /// Returns the cost of the preferred rules that the group's VMs violate on their current hosts.
    pub fn penalty(&self) -> Penalty {
        self.penalty_at(|member| self.without_members.host(member.from))
    }

    /// Returns the migrations that bring all VMs of the group to `host`, and the cost of the
    /// preferred rules that they would violate there. Returns `None` if the host refuses the group.
    pub fn to(&self, host: &Host, load: LoadBasis) -> Option<(Vec<Move>, Penalty)> {
        let moves = self.screen(host, load).ok()?;
        Some((moves, self.penalty_at(|_| Some(host))))
    }

    /// Returns the group's migrations to a host that an operator named. Does not run the placement
    /// filters; the caller must check that the host admits the VMs.
    pub fn moves_to_named_host(&self, host: HostId) -> Result<Vec<Move>, Rejection> {
        let away = self.members.iter().filter(|member| member.candidate.from != host);
        away.map(|MoveGroupMember { candidate, mode, .. }| {
            let mode = mode.clone().map_err(|why| immovable(&candidate.vm, why))?;
            Ok(Move { container: candidate.vm.id, to: host, manner: mode })
        })
        .collect()
    }

    /// Returns the valid target hosts in the group's cluster that pass `is_wanted`, best first.
    /// `failed_target`, the target of a failed migration, sorts last among targets of equal
    /// quality. Returns an error instead of an empty list.
    pub fn targets(
        &self,
        is_wanted: impl Fn(&Host) -> bool,
        failed_target: Option<HostId>,
    ) -> Result<Vec<MoveTarget>, Rejection> {
        let hosts = self.without_members.hosts_of(self.first().cluster);
        self.targets_among(hosts.filter(|host| is_wanted(host)), failed_target)
    }

    /// Like [`Self::targets`], for hosts of any cluster.
    pub fn targets_among<'a>(
        &self,
        hosts: impl Iterator<Item = &'a Host>,
        failed_target: Option<HostId>,
    ) -> Result<Vec<MoveTarget>, Rejection> {
        let mut search = TargetSearch::default();
        self.examine(hosts, &mut search);
        self.ranked(search, failed_target)
    }

    /// Like [`Self::targets`], but searches the cluster `to`, or else the other clusters that the
    /// group's endpoint may use. Clusters that reach the delta disk come first, and then the emptiest.
    /// The search ends early once the remaining clusters can offer no better [`MoveTarget::class`].
    pub fn targets_in_other_clusters(
        &mut self,
        to: Option<ClusterId>,
        move_pinned: bool,
        failed_target: Option<HostId>,
    ) -> Result<Vec<MoveTarget>, Rejection> {
        for MoveGroupMember { candidate, .. } in &mut self.members {
            if candidate.demand.cluster.take().is_some() && !move_pinned {
                return Err(immovable(&candidate.vm, MigrationBlocker::PinnedToCluster));
            }
            let allowed = to
                .map_or(Ok(()), |to| self.without_members.check_target_cluster(&candidate.vm, to));
            allowed.map_err(|why| immovable(&candidate.vm, why))?;
        }
        let (fleet, first) = (&self.without_members, self.first());
        let is_wanted = |id: &ClusterId| to.map_or(*id != first.cluster, |to| to == *id);
        let clusters = fleet.clusters_of(first.vm.endpoint()).map(|it| it.id).filter(is_wanted);
        let sharing = first.vm.datastore.into_iter().flat_map(|delta| fleet.clusters_at(delta));
        let sharing: BTreeSet<ClusterId> = sharing.collect();
        let mut clusters: Vec<ClusterId> = clusters.collect();
        clusters.sort_by_cached_key(|id| (!sharing.contains(id), fullness(fleet, *id), *id));
        let mut search = TargetSearch::default();
        for cluster in clusters {
            let is_ideal = |target: &MoveTarget| {
                self.is_ideal(target) && (target.copies == 0 || !sharing.contains(&cluster))
            };
            if search.examined >= ENOUGH_HOSTS && search.found.iter().any(is_ideal) {
                break;
            }
            self.examine(fleet.hosts_of(cluster), &mut search);
        }
        self.ranked(search, failed_target)
    }

    /// Whether a target violates no rule, and takes every VM live that allows it.
    fn is_ideal(&self, target: &MoveTarget) -> bool {
        let (violated, cold, is_reserved, _, penalty, _) = target.class();
        let always_cold =
            self.members.iter().filter(|it| it.mode == Ok(MigrationMode::Cold)).count();
        violated == 0 && !is_reserved && penalty == 0 && cold <= always_cold
    }

    fn examine<'a>(&self, hosts: impl Iterator<Item = &'a Host>, search: &mut TargetSearch) {
        let (fleet, guides) = (&self.without_members, Guides::default());
        let TargetSearch { examined, found, refusals, blocked } = search;
        for host in hosts {
            *examined += 1;
            match self.screen(host, LoadBasis::Now) {
                Ok(moves) if moves.is_empty() => {}
                Ok(moves) => {
                    let score = scan::fill_score(fleet, &guides, host, self.charge_on(host)).key();
                    let penalty = self.penalty_at(|_| Some(host));
                    let needs_copy = |one: &&MoveGroupMember| {
                        let own = moves.iter().find(|it| it.container == one.candidate.vm.id);
                        own.is_some_and(|it| {
                            matches!(
                                fleet.disk_transfer(host, &one.candidate, it.manner),
                                Ok(Some(_))
                            )
                        })
                    };
                    let is_shared = |id| fleet.datastore(id).is_some_and(|it| it.hosts.len() > 1);
                    let weight = |_| {
                        if host.facts.datastores.keys().copied().any(is_shared) { 1 } else { 2 }
                    };
                    let copies = self.members.iter().filter(needs_copy).map(weight).sum();
                    let violated = fleet.violated_on(host, self.first());
                    let violated = violated.iter().map(|it| it.rule.id).collect();
                    found.push(MoveTarget {
                        host: host.id,
                        moves,
                        penalty,
                        violated,
                        copies,
                        score,
                        is_reserved: fleet.is_reserved_for_failover(host),
                    });
                }
                Err(TargetRefusal::Refused(refusal)) => refusals.refuse(host.id, refusal),
                Err(TargetRefusal::Blocked(position, why)) => {
                    blocked.get_or_insert((position, why));
                }
            }
        }
    }

    /// Returns the targets that a search has found, best first, or the reason why it has none.
    fn ranked(
        &self,
        TargetSearch { mut found, refusals, blocked, .. }: TargetSearch,
        failed_target: Option<HostId>,
    ) -> Result<Vec<MoveTarget>, Rejection> {
        if found.is_empty() {
            let (position, why) = blocked.unwrap_or((0, MigrationBlocker::Nowhere(refusals)));
            return Err(immovable(&self.members[position].candidate.vm, why));
        }
        found
            .sort_by_key(|one| (one.class(), Some(one.host) == failed_target, one.score, one.host));
        Ok(found)
    }

    fn screen(&self, host: &Host, load: LoadBasis) -> Result<Vec<Move>, TargetRefusal> {
        let fleet = &self.without_members;
        let (mut moves, mut stopping) = (Vec::new(), Vec::new());
        for (position, MoveGroupMember { candidate, mode, .. }) in self.members.iter().enumerate() {
            if candidate.from != host.id {
                let mode = mode.clone().map_err(|why| TargetRefusal::Blocked(position, why))?;
                let compatible = fleet.check_migration_compatible(candidate.from, host);
                let (mode, transfer) = self
                    .copies_to(host, candidate, (mode, compatible.is_ok()))
                    .map_err(|why| TargetRefusal::Blocked(position, why))?;
                let admitted = match &transfer {
                    Some(transfer) => fleet.admits_with_copies(host, candidate, transfer, load),
                    None => fleet.admit_candidate(host, candidate, load),
                };
                if host.cluster != candidate.cluster
                    && transfer.is_none()
                    && (mode == MigrationMode::Cold || compatible.is_err())
                    && let Some(why) = fleet.unreached_disk(host, &candidate.vm)
                {
                    // A cold migration would copy the disks, so the obstacle to a live one is the reason.
                    let copies_cold = matches!(
                        fleet.disk_transfer(host, candidate, MigrationMode::Cold),
                        Ok(Some(_))
                    );
                    let why = compatible.err().filter(|_| copies_cold).unwrap_or(why);
                    return Err(TargetRefusal::Blocked(position, why));
                }
                admitted.map_err(TargetRefusal::Refused)?;
                let mode = match (mode, compatible) {
                    (MigrationMode::Cold, _) | (MigrationMode::Live, Ok(())) => mode,
                    (MigrationMode::Live, Err(_)) if self.initiator == MoveInitiator::Drain => {
                        MigrationMode::Cold
                    }
                    (MigrationMode::Live, Err(why)) => {
                        return Err(TargetRefusal::Blocked(position, why));
                    }
                };
                if mode == MigrationMode::Cold {
                    stopping.push(&*candidate.vm);
                    let spared = fleet.check_minimums(stopping.iter().copied());
                    spared.map_err(|(_, why)| TargetRefusal::Blocked(position, why))?;
                }
                moves.push(Move { container: candidate.vm.id, to: host.id, manner: mode });
            }
            if matches!(self.initiator, MoveInitiator::Automatic | MoveInitiator::Copying) {
                fleet.check_stable_target(host, candidate).map_err(TargetRefusal::Refused)?;
            }
        }
        if load == LoadBasis::Now && moves.len() > 1 {
            let (needed, free) = (self.charge_on(host), fleet.free_on_host(host));
            if needed.cpu > free.cpu {
                return Err(TargetRefusal::Refused(PlacementRefusal::CpuShort {
                    needed: needed.cpu,
                    free: free.cpu,
                }));
            }
            if needed.memory > free.memory {
                let (needed, free) = (needed.memory, free.memory);
                return Err(TargetRefusal::Refused(PlacementRefusal::MemoryShort { needed, free }));
            }
        }
        Ok(moves)
    }

    /// Returns the mode of a VM's migration to `host`, and the disks that it copies. A cold copy keeps the
    /// VM down while it lasts, so only an operator or the drain of a cluster starts one.
    fn copies_to(
        &self,
        host: &Host,
        candidate: &MigrationCandidate,
        (mode, is_compatible): (MigrationMode, bool),
    ) -> Result<(MigrationMode, Option<DiskTransfer>), MigrationBlocker> {
        let copies = |mode| Ok((mode, self.without_members.disk_transfer(host, candidate, mode)?));
        let leaves_cluster =
            self.initiator == MoveInitiator::Drain && host.cluster != candidate.cluster;
        match mode {
            MigrationMode::Live if is_compatible && self.initiator != MoveInitiator::Automatic => {
                let live: Result<_, MigrationBlocker> = copies(MigrationMode::Live);
                let is_possible =
                    live.as_ref().map_or_else(|why| why.is_transient(), |(_, it)| it.is_some());
                let cold = (leaves_cluster && !is_possible).then(|| copies(MigrationMode::Cold));
                cold.filter(|cold| !matches!(cold, Ok((_, None)))).unwrap_or(live)
            }
            MigrationMode::Live | MigrationMode::Cold if leaves_cluster => {
                copies(MigrationMode::Cold)
            }
            MigrationMode::Cold if matches!(self.initiator, MoveInitiator::Operator { .. }) => {
                copies(mode)
            }
            MigrationMode::Live | MigrationMode::Cold => Ok((mode, None)),
        }
    }

    /// Returns the resources that `host` would allocate for the group's VMs that are not already
    /// there.
    fn charge_on(&self, host: &Host) -> Resources {
        let away = self.members.iter().filter(|member| member.candidate.from != host.id);
        let charges = away.map(|member| member.candidate.demand.charge(host.facts.vm_overhead));
        charges.fold(Resources::default(), |sum, charge| sum + charge)
    }

    fn penalty_at<'a>(&self, host_of: impl Fn(&MigrationCandidate) -> Option<&'a Host>) -> Penalty {
        let mut penalty = Penalty::default();
        for MoveGroupMember { candidate, fails_back, .. } in &self.members {
            let MigrationCandidate { vm, demand, matched, .. } = candidate;
            let Some(host) = host_of(candidate).filter(|_| !matched.preferred.is_empty()) else {
                continue;
            };
            let query = PlacementQuery::run(vm.endpoint(), demand, vm.labels(), None);
            penalty.all += u64::from(scan::penalty(&self.without_members, host, &query, matched));
            penalty.spread += self.without_members.crowding(host, candidate);
            if *fails_back {
                penalty.hosts += host_penalty(&self.without_members, matched, host);
            }
        }
        penalty
    }
}

/// Returns the allocated share of a cluster's CPU or memory, whichever is higher, in millionths.
pub(super) fn fullness(fleet: &Fleet, cluster: ClusterId) -> u64 {
    let ClusterLoad { limit, charged, .. } = fleet.load_of_cluster(cluster);
    larger_share(charged, limit)
}

pub(super) fn larger_share(part: Resources, all: Resources) -> u64 {
    millionths(part.cpu.0, all.cpu.0).max(millionths(part.memory.0, all.memory.0))
}

pub(super) fn millionths(part: u64, all: u64) -> u64 {
    let share = (u128::from(part) * 1_000_000).checked_div(all.into());
    share.and_then(|share| share.try_into().ok()).unwrap_or(u64::MAX)
}

/// Returns the total cost of the preferred host rules that `host` violates.
pub(super) fn host_penalty(fleet: &Fleet, matched: &MatchedRules, host: &Host) -> u64 {
    let cluster = fleet.cluster(host.cluster).map_or("", |cluster| cluster.name.as_str());
    let rules = matched.preferred.iter();
    rules
        .map(|rule_match| u64::from(cost(rule_match, host_breaks(rule_match, host, cluster))))
        .sum()
}

/// Returns the migration mode (live or cold) for a container VM, regardless of the target, or the
/// reason why the VM cannot move.
pub(super) fn migration_mode(
    fleet: &Fleet,
    vm: &ContainerVm,
    initiator: MoveInitiator,
) -> Result<MigrationMode, MigrationBlocker> {
    fleet.may_leave(vm)?;
    let mode = match (initiator, HaPolicy::of(&vm.spec).mobility) {
        (MoveInitiator::Operator { cold: true }, _)
        | (MoveInitiator::Operator { .. }, Mobility::Cold) => {
            return Ok(MigrationMode::Cold);
        }
        (
            MoveInitiator::Drain | MoveInitiator::Automatic | MoveInitiator::Copying,
            Mobility::Never,
        ) => {
            return Err(MigrationBlocker::Never);
        }
        (
            MoveInitiator::Drain | MoveInitiator::Automatic | MoveInitiator::Copying,
            Mobility::Cold,
        ) => MigrationMode::Cold,
        (MoveInitiator::Operator { .. }, Mobility::Never) | (_, Mobility::Live) => {
            MigrationMode::Live
        }
    };
    // Only a cold migration requested by an operator may interrupt a pause or a volume job.
    fleet.check_live_migratable(vm).map(|()| mode)
}
