//! Move groups: container VMs that migrate together (usually just one), and their possible targets.
//!
//! Guarantees: a host that is refused here would also be refused by `apply`, or is excluded by a
//! label.
//!
//! Does not: guarantee the reverse. Members are checked one by one, and `apply` validates them
//! together.

use crate::fleet::admit::LoadBasis;
use crate::fleet::rules::{MatchedRules, cost, host_breaks};
use crate::fleet::{Fleet, MigrationCandidate, immovable};
use crate::placement::{Guides, PlacementQuery, scan};
use berth_model::availability::{HaPolicy, Mobility};
use berth_model::mobility::{Manner, MigrationBlocker, Move};
use berth_model::{
    ClusterId, ContainerId, ContainerVm, Explanation, Host, HostId, PlacementRefusal, Rejection,
    Resources, RuleId, RuleKind,
};

/// The initiator of a move, which determines the allowed migration modes and targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MoveInitiator {
    /// An operator requested the migration of one member of the group.
    Named { cold: bool },
    /// A drain. Members that cannot migrate live fall back to cold migration.
    Drain,
    /// An automatic move. It is cold only if a label requires that, and targets only hosts from
    /// which no rule would move the group again.
    Unasked,
}

/// Container VMs that migrate together.
#[derive(Debug)]
pub(super) struct MoveGroup {
    /// The first member is the container VM for which the group was built.
    members: Vec<MoveGroupMember>,
    licence: MoveInitiator,
    /// A copy of the fleet in which rules do not count the group's members.
    lifted: Fleet,
}

/// One container VM of a move group.
#[derive(Debug)]
struct MoveGroupMember {
    traveller: MigrationCandidate,
    /// The least disruptive migration mode that the VM allows, regardless of the target.
    manner: Result<Manner, MigrationBlocker>,
    fails_back: bool,
}

/// The cost of the preferred rules that a placement violates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Penalty {
    pub all: u64,
    /// The cost of preferred host rules only, summed over the members that fail back.
    pub hosts: u64,
}

/// A host that admits the group, and the moves to it.
#[derive(Debug)]
pub(super) struct MoveTarget {
    pub host: HostId,
    /// Moves for the members that are not already on the host.
    pub moves: Vec<Move>,
    pub penalty: Penalty,
    /// The required rules that the group's first member would still violate on the host.
    pub violated: Vec<RuleId>,
    /// Number of members whose disks must be copied.
    copies: usize,
    /// The host's score under the cluster's placement strategy. Lower is better.
    score: u64,
}

/// The reason why one host is not a valid target.
enum TargetRefusal {
    Refused(PlacementRefusal),
    /// The member at this position cannot migrate to the host.
    Held(usize, MigrationBlocker),
}

impl MoveTarget {
    /// Builds the target of a group that is spread over several hosts. `host` is the first member's
    /// target. Preferred rules are ignored.
    pub fn of_convoy(host: HostId, moves: Vec<Move>) -> MoveTarget {
        MoveTarget {
            host,
            moves,
            penalty: Penalty::default(),
            violated: Vec::new(),
            copies: 0,
            score: 0,
        }
    }

    /// Returns the target's quality class. Lower is better. Targets of equal class are
    /// interchangeable, so the planner does not wait for a busy target if another of its class is
    /// free.
    pub fn class(&self) -> (usize, usize, usize, u64, usize) {
        let cold = self.moves.iter().filter(|one| one.manner == Manner::Cold).count();
        (self.violated.len(), cold, self.copies, self.penalty.all, self.moves.len())
    }
}

impl MoveGroup {
    /// Builds the group of a container VM and the VMs that must move with it. Returns `None` if the
    /// VM is not on a host.
    pub fn of(fleet: &Fleet, id: ContainerId, licence: MoveInitiator) -> Option<MoveGroup> {
        let others = fleet.companions(id).into_iter().filter(|other| *other != id);
        let mut travellers = vec![fleet.migration_candidate(id)?];
        travellers.extend(others.filter_map(|other| fleet.migration_candidate(other)));
        let lifted = fleet.lifted(&travellers);
        // Skip `near` rules whose peer is in the group: the peer moves too, but is not counted when
        // each member is checked alone.
        let rules = travellers.iter().flat_map(|one| &one.matched.required);
        let is_near = |kind: &RuleKind| matches!(kind, RuleKind::Near { .. });
        let peers = rules.filter(|spoken| spoken.peer && is_near(spoken.kind()));
        let company: Vec<_> = peers.filter(|_| travellers.len() > 1).map(|one| one.key()).collect();

        let member = |mut traveller: MigrationCandidate| {
            traveller.matched.required.retain(|spoken| !company.contains(&spoken.key()));
            let manner = manner_of(fleet, &traveller.vm, licence);
            MoveGroupMember {
                manner,
                fails_back: HaPolicy::of(&traveller.vm.spec).fails_back,
                traveller,
            }
        };
        Some(MoveGroup { members: travellers.into_iter().map(member).collect(), licence, lifted })
    }

    pub fn first(&self) -> &MigrationCandidate {
        &self.members[0].traveller
    }

    pub fn ids(&self) -> impl Iterator<Item = ContainerId> {
        self.members.iter().map(|member| member.traveller.vm.id)
    }

    /// Returns the group's penalty on its current hosts.
    pub fn penalty(&self) -> Penalty {
        self.penalty_at(|member| self.lifted.host(member.from))
    }

    /// Returns the moves that bring all members to `host` and the group's penalty there, or `None`
    /// if the host refuses the group.
    pub fn to(&self, host: &Host, load: LoadBasis) -> Option<(Vec<Move>, Penalty)> {
        let moves = self.screen(host, load).ok()?;
        Some((moves, self.penalty_at(|_| Some(host))))
    }

    /// Returns the moves to a host that an operator named. The caller must have the fleet check
    /// that the host admits them.
    pub fn sent_to(&self, host: HostId) -> Result<Vec<Move>, Rejection> {
        let away = self.members.iter().filter(|member| member.traveller.from != host);
        away.map(|MoveGroupMember { traveller, manner, .. }| {
            let manner = manner.clone().map_err(|why| immovable(&traveller.vm, why))?;
            Ok(Move { container: traveller.vm.id, to: host, manner })
        })
        .collect()
    }

    /// Returns the valid targets among the cluster's hosts that pass `is_wanted`, best first.
    /// `failed_target` sorts last within its class. Returns an error instead of an empty list.
    pub fn targets(
        &self,
        is_wanted: impl Fn(&Host) -> bool,
        shunned: Option<HostId>,
    ) -> Result<Vec<MoveTarget>, Rejection> {
        let hosts = self.lifted.hosts_of(self.first().cluster);
        self.best_of(hosts.filter(|host| is_wanted(host)), shunned)
    }

    /// Like [`Self::targets`], but searches the cluster `to`, or else all other clusters that the
    /// group's endpoint may use.
    pub fn targets_abroad(
        &mut self,
        to: Option<ClusterId>,
        move_pinned: bool,
        shunned: Option<HostId>,
    ) -> Result<Vec<MoveTarget>, Rejection> {
        for MoveGroupMember { traveller, .. } in &mut self.members {
            if traveller.demand.cluster.take().is_some() && !move_pinned {
                return Err(immovable(&traveller.vm, MigrationBlocker::PinnedToCluster));
            }
            let allowed =
                to.map_or(Ok(()), |to| self.lifted.check_target_cluster(&traveller.vm, to));
            allowed.map_err(|why| immovable(&traveller.vm, why))?;
        }
        let (fleet, first) = (&self.lifted, self.first());
        let is_wanted = |id: &ClusterId| to.map_or(*id != first.cluster, |to| to == *id);
        let clusters = fleet.clusters_of(first.vm.endpoint()).map(|it| it.id).filter(is_wanted);
        self.best_of(clusters.flat_map(|cluster| fleet.hosts_of(cluster)), shunned)
    }

    fn best_of<'a>(
        &self,
        hosts: impl Iterator<Item = &'a Host>,
        shunned: Option<HostId>,
    ) -> Result<Vec<MoveTarget>, Rejection> {
        let (fleet, guides) = (&self.lifted, Guides::default());
        let (mut found, mut nowhere, mut held) = (Vec::new(), Explanation::default(), None);
        for host in hosts {
            match self.screen(host, LoadBasis::Now) {
                Ok(moves) if moves.is_empty() => {}
                Ok(moves) => {
                    let score = scan::fill_score(fleet, &guides, host, self.charge_on(host)).key();
                    let penalty = self.penalty_at(|_| Some(host));
                    let is_laden = |one: &&MoveGroupMember| {
                        matches!(fleet.disk_transfer(host, &one.traveller), Ok(Some(_)))
                    };
                    let copies = self.members.iter().filter(is_laden).count();
                    let violated = fleet.violated_on(host, self.first());
                    let violated = violated.iter().map(|it| it.rule.id).collect();
                    found.push(MoveTarget {
                        host: host.id,
                        moves,
                        penalty,
                        violated,
                        copies,
                        score,
                    });
                }
                Err(TargetRefusal::Refused(refusal)) => nowhere.refuse(host.id, refusal),
                Err(TargetRefusal::Held(position, why)) => held = held.or(Some((position, why))),
            }
        }
        if found.is_empty() {
            let (position, why) = held.unwrap_or((0, MigrationBlocker::Nowhere(nowhere)));
            return Err(immovable(&self.members[position].traveller.vm, why));
        }
        found.sort_by_key(|one| (one.class(), Some(one.host) == shunned, one.score, one.host));
        Ok(found)
    }

    fn screen(&self, host: &Host, load: LoadBasis) -> Result<Vec<Move>, TargetRefusal> {
        let fleet = &self.lifted;
        let mut moves = Vec::new();
        for (position, MoveGroupMember { traveller, manner, .. }) in self.members.iter().enumerate()
        {
            if traveller.from != host.id {
                let manner = manner.clone().map_err(|why| TargetRefusal::Held(position, why))?;
                let alike = fleet.are_alike(traveller.from, host);
                let luggage = match manner == Manner::Live && self.licence != MoveInitiator::Unasked
                {
                    true if alike.is_ok() => fleet.disk_transfer(host, traveller),
                    true | false => Ok(None),
                };
                let taken = match luggage.map_err(|why| TargetRefusal::Held(position, why))? {
                    Some(luggage) => fleet.admits_with_copies(host, traveller, &luggage, load),
                    None => fleet.takes(host, traveller, load),
                };
                let copies_nothing = manner == Manner::Cold || alike.is_err();
                if host.cluster != traveller.cluster
                    && copies_nothing
                    && let Some(why) = fleet.unreached_disk(host, &traveller.vm)
                {
                    return Err(TargetRefusal::Held(position, why));
                }
                taken.map_err(TargetRefusal::Refused)?;
                let manner = match (manner, alike) {
                    (Manner::Cold, _) | (Manner::Live, Ok(())) => manner,
                    (Manner::Live, Err(_)) if self.licence == MoveInitiator::Drain => Manner::Cold,
                    (Manner::Live, Err(why)) => return Err(TargetRefusal::Held(position, why)),
                };
                moves.push(Move { container: traveller.vm.id, to: host.id, manner });
            }
            if self.licence == MoveInitiator::Unasked {
                fleet.check_stable_target(host, traveller).map_err(TargetRefusal::Refused)?;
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

    /// Returns the total charge on `host` of the members that are not already there.
    fn charge_on(&self, host: &Host) -> Resources {
        let away = self.members.iter().filter(|member| member.traveller.from != host.id);
        let charges = away.map(|member| member.traveller.demand.charge(host.facts.vm_overhead));
        charges.fold(Resources::default(), |sum, charge| sum + charge)
    }

    fn penalty_at<'a>(&self, host_of: impl Fn(&MigrationCandidate) -> Option<&'a Host>) -> Penalty {
        let mut penalty = Penalty::default();
        for MoveGroupMember { traveller, fails_back, .. } in &self.members {
            let MigrationCandidate { vm, demand, matched, .. } = traveller;
            let Some(host) = host_of(traveller).filter(|_| !matched.preferred.is_empty()) else {
                continue;
            };
            let ask = PlacementQuery::run(vm.endpoint(), demand, vm.labels(), None);
            penalty.all += u64::from(scan::penalty(&self.lifted, host, &ask, matched));
            if *fails_back {
                penalty.hosts += host_penalty(&self.lifted, matched, host);
            }
        }
        penalty
    }
}

/// Returns the total cost of the preferred host rules that `host` violates.
pub(super) fn host_penalty(fleet: &Fleet, matched: &MatchedRules, host: &Host) -> u64 {
    let cluster = fleet.cluster(host.cluster).map_or("", |cluster| cluster.name.as_str());
    let rules = matched.preferred.iter();
    rules.map(|spoken| u64::from(cost(spoken, host_breaks(spoken, host, cluster)))).sum()
}

/// Returns the migration mode (live or cold) for a container VM, regardless of the target, or the
/// reason why the VM cannot move.
pub(super) fn manner_of(
    fleet: &Fleet,
    vm: &ContainerVm,
    licence: MoveInitiator,
) -> Result<Manner, MigrationBlocker> {
    fleet.may_leave(vm)?;
    let manner = match (licence, HaPolicy::of(&vm.spec).mobility) {
        (MoveInitiator::Named { cold: true }, _)
        | (MoveInitiator::Named { .. }, Mobility::Cold) => {
            return Ok(Manner::Cold);
        }
        (MoveInitiator::Drain | MoveInitiator::Unasked, Mobility::Never) => {
            return Err(MigrationBlocker::Never);
        }
        (MoveInitiator::Drain | MoveInitiator::Unasked, Mobility::Cold) => Manner::Cold,
        (MoveInitiator::Named { .. }, Mobility::Never) | (_, Mobility::Live) => Manner::Live,
    };
    // Only a cold migration requested by an operator may interrupt a pause or a volume job.
    fleet.is_undisturbed(vm).map(|()| manner)
}
