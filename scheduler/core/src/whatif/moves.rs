//! Where everything on some hosts would go, one after the other.
//!
//! A loss follows the restart plan of [`failover_capacity`]: its order, its hosts; what the plan finds no place for
//! is tried as any request. A drain takes the more
//! important first, then the older, and each decision is the mirror's best. Either counts those
//! before it; what moves does not count where it was.

use crate::fleet::Fleet;
use crate::placement::failover_capacity::{self, MemberKey};
use crate::placement::{Delta, PlacementIndex, PlacementQuery, explain};
use berth_model::availability::HaPolicy;
use berth_model::cluster::Admission;
use berth_model::command::{Command, CommandBody, Planned, Principal, Reserve, ReserveItem};
use berth_model::report::Fact;
use berth_model::{
    ClusterId, ClusterPolicy, ContainerId, ContainerVm, Demand, EndpointId, Exit, Explanation,
    HostId, Placement, PlacementSpec, RequestId, ReservationId, Victim,
};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Moves {
    /// Index of the fleet that this is true of.
    pub revision_index: u64,
    /// In the order in which they are decided.
    pub moves: Vec<Move>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    pub subject: MoveSubject,
    pub from: HostId,
    /// Where to, or why nowhere.
    pub to: Result<Placement, Box<Explanation>>,
}

/// Identifies a container VM or reservation that has to move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveSubject {
    ContainerVm(ContainerId),
    /// Reservations are not moved. The owner requests a new one, which would get this placement.
    Reservation(ReservationId),
}

impl MoveSubject {
    fn of(key: MemberKey) -> Option<MoveSubject> {
        match key {
            MemberKey::Placed(Victim::ContainerVm(id)) => Some(MoveSubject::ContainerVm(id)),
            MemberKey::Placed(Victim::Reservation(id)) => Some(MoveSubject::Reservation(id)),
            MemberKey::Ticket(_) => None,
        }
    }
}

/// The hosts are gone.
pub(super) fn lose(fleet: &Arc<Fleet>, hosts: &[HostId]) -> Moves {
    let mut ahead = ProjectedFleet::of(fleet);
    for host in hosts {
        ahead.apply(CommandBody::HostSilent { host: *host });
    }
    // What is kept for a loss is kept for this.
    for cluster in fleet.clusters() {
        if cluster.policy.admission != Admission::Off {
            let policy = ClusterPolicy { admission: Admission::Off, ..cluster.policy.clone() };
            ahead.apply(CommandBody::SetPolicy { cluster: cluster.id, policy });
        }
    }
    let lost: BTreeSet<HostId> = hosts.iter().copied().collect();
    let plan = failover_capacity::restart_plan(fleet, &lost);
    let turn: BTreeMap<MoveSubject, (usize, Option<HostId>)> = plan
        .into_iter()
        .enumerate()
        .filter_map(|(turn, (key, _, to))| Some((MoveSubject::of(key)?, (turn, to))))
        .collect();
    let mut moves = movers(fleet, hosts);
    // What the plan leaves out cannot be moved; it comes last, and its explanation says why.
    moves.sort_by_key(|mover| turn.get(&mover.subject).map_or(usize::MAX, |(turn, _)| *turn));
    for mover in &mut moves {
        if let Some((_, Some(to))) = turn.get(&mover.subject) {
            mover.planned = Some(*to);
        }
        mover.lost_in = fleet.host(mover.from).map(|host| host.cluster);
        if let MoveSubject::ContainerVm(id) = mover.subject
            && let Some(vm) = fleet.container(id)
            && let Ok(next) = ahead.fleet.next_datastore(vm, &HaPolicy::of(&vm.spec), mover.from)
            && vm.datastore != Some(next)
        {
            // Its delta disk is lost too, and is replaced by an empty one.
            (mover.delta, mover.planned) = (Delta::Placed(next), None);
        }
    }
    Moves { revision_index: fleet.index(), moves: ahead.place_all(moves) }
}

/// The host takes nothing new, and what is there leaves.
pub(super) fn drain(fleet: &Arc<Fleet>, host: HostId) -> Moves {
    let mut ahead = ProjectedFleet::of(fleet);
    ahead.apply(CommandBody::SetMaintenance { host, maintenance: true });
    let moves = movers(fleet, &[host]);
    Moves { revision_index: fleet.index(), moves: ahead.place_all(moves) }
}

/// Loses one host in a copy of the fleet and starts what ran there elsewhere: the mirror of what is
/// left, and how many found no place.
pub(super) fn after_loss(fleet: &Arc<Fleet>, host: HostId) -> (PlacementIndex, u64) {
    let mut ahead = ProjectedFleet::of(fleet);
    ahead.apply(CommandBody::HostSilent { host });
    let mut homeless = 0;
    let mut mirror = ahead.emptied(&movers(fleet, &[host]));
    for mover in movers(fleet, &[host]) {
        let ask = mover.ask();
        match mirror.decide(&ask) {
            Some(place) => {
                // Never settled: it stays taken as long as the mirror lives.
                let _ticket = mirror.take(&ask, &place);
            }
            None => homeless += 1,
        }
    }
    (mirror, homeless)
}

/// A container VM or reservation that needs another host.
struct Evacuee {
    subject: MoveSubject,
    from: HostId,
    endpoint: EndpointId,
    wish: Arc<PlacementSpec>,
    delta: Delta,
    /// How the container VM's end is told to the copy.
    ended: Option<Fact>,
    /// Where the restart plan has it.
    planned: Option<HostId>,
    /// See [`PlacementQuery::lost_in`].
    lost_in: Option<ClusterId>,
}

impl Evacuee {
    fn of_container(vm: &ContainerVm, from: HostId, fleet: &Fleet) -> Option<Evacuee> {
        let datastore = vm.datastore?;
        // Pinned to a host that it has to leave, it goes nowhere, which the explanation says.
        let wish = PlacementSpec { demand: vm.spec.demand.clone(), labels: vm.labels().clone() };
        let exit = Exit { code: 255, oom_killed: false, error: String::new() };
        let (container, epoch, finished_at) = (vm.id, vm.epoch, fleet.time());
        Some(Evacuee {
            subject: MoveSubject::ContainerVm(vm.id),
            from,
            endpoint: vm.endpoint(),
            wish: Arc::new(wish),
            delta: Delta::Placed(datastore),
            ended: Some(Fact::VmExited { container, epoch, exit, finished_at }),
            planned: None,
            lost_in: None,
        })
    }

    fn ask(&self) -> PlacementQuery<'_> {
        let PlacementSpec { demand, labels } = &*self.wish;
        PlacementQuery {
            delta: self.delta,
            lost_in: self.lost_in,
            ..PlacementQuery::run(self.endpoint, demand, labels, None)
        }
    }
}

/// What is on these hosts, in the order in which it is decided.
fn movers(fleet: &Fleet, hosts: &[HostId]) -> Vec<Evacuee> {
    let mut found = Vec::new();
    let reservations = fleet.reservations_by_host();
    for host in hosts {
        for vm in fleet.placed_on(*host) {
            let key = (
                Reverse(vm.spec.demand.priority),
                vm.meta.created,
                MoveSubject::ContainerVm(vm.id),
            );
            found.extend(Evacuee::of_container(vm, *host, fleet).map(|mover| (key, mover)));
        }
        let held = fleet.host(*host).map_or(&[][..], |host| reservations.on(host));
        for held in held.iter().filter(|held| !held.is_for_migration()) {
            let subject = MoveSubject::Reservation(held.id);
            let key = (Reverse(held.wish.demand.priority), held.meta.created, subject);
            let mover = Evacuee {
                subject,
                from: *host,
                endpoint: held.meta.endpoint,
                wish: Arc::clone(&held.wish),
                delta: held.wish.demand.datastore.map_or(Delta::Anywhere, Delta::New),
                ended: None,
                planned: None,
                lost_in: None,
            };
            found.push((key, mover));
        }
    }
    found.sort_by_key(|(key, _)| *key);
    found.into_iter().map(|(_, mover)| mover).collect()
}

/// A copy of the fleet to which the simulated moves are applied.
struct ProjectedFleet {
    fleet: Fleet,
}

impl ProjectedFleet {
    fn of(fleet: &Fleet) -> Self {
        Self { fleet: fleet.clone() }
    }

    fn apply(&mut self, body: CommandBody) {
        let command = Command {
            principal: Principal::Local,
            endpoint: EndpointId::SYSTEM,
            request: RequestId::from_bytes([0; 16]),
            traceparent: None,
            key: None,
            deadline: None,
            condition: None,
            body,
        };
        // What is rejected changes nothing: a host that is unknown is not lost.
        let _ = self.fleet.apply(self.fleet.index() + 1, self.fleet.time(), command);
    }

    /// Takes the movers away from where they are; the mirror of what is left.
    fn emptied(&mut self, movers: &[Evacuee]) -> PlacementIndex {
        let mut held = Vec::new();
        for mover in movers {
            match (&mover.subject, &mover.ended) {
                (MoveSubject::Reservation(id), _) => held.push(*id),
                (MoveSubject::ContainerVm(_), Some(fact)) => {
                    let facts = vec![fact.clone()];
                    self.apply(CommandBody::Observe { host: mover.from, facts });
                }
                (MoveSubject::ContainerVm(_), None) => {}
            }
        }
        if !held.is_empty() {
            self.apply(CommandBody::Release { ids: held });
        }
        PlacementIndex::new(Arc::new(self.fleet.clone()))
    }

    fn place_all(&mut self, movers: Vec<Evacuee>) -> Vec<Move> {
        let mut mirror = self.emptied(&movers);
        let mut moves = Vec::with_capacity(movers.len());
        for mover in movers {
            let ask = mover.ask();
            let planned =
                mover.planned.map(|host| Demand { host: Some(host), ..ask.demand.clone() });
            let found = match &planned {
                Some(demand) => mirror.decide(&PlacementQuery { demand, ..ask }),
                None => mirror.decide_at_home(&ask),
            };
            let to = match found {
                Some(place) => {
                    let _ticket = mirror.take(&ask, &place);
                    self.hold(&mover, moves.len(), &place);
                    Ok(place)
                }
                None => Err(Box::new(explain(&self.fleet, &ask, Explanation::HOSTS_MAX))),
            };
            moves.push(Move { subject: mover.subject, from: mover.from, to });
        }
        moves
    }

    /// Counts a move in the copy, for explanations of those after it. Its disks are where they
    /// were.
    fn hold(&mut self, mover: &Evacuee, number: usize, place: &Placement) {
        let PlacementSpec { demand, labels } = &*mover.wish;
        let demand = Demand {
            disk: berth_model::Bytes::ZERO,
            disks: Vec::new(),
            datastore_labels: Default::default(),
            datastore: None,
            ..demand.clone()
        };
        let mut id = [0xff; 16];
        id[8..].copy_from_slice(&(number as u64).to_be_bytes());
        let item = ReserveItem {
            id: ReservationId::from_bytes(id),
            wish: 0,
            endpoint: mover.endpoint,
            place: Placement { delta: None, disks: Vec::new(), ..place.clone() },
            hold_ms: None,
            victims: Vec::new(),
        };
        let wish = Arc::new(PlacementSpec { demand, labels: labels.clone() });
        let planned = Planned { at: self.fleet.index(), by: 0 };
        let reserve = Reserve { planned, wishes: vec![wish], items: vec![item], gang: None };
        self.apply(CommandBody::Reserve(Box::new(reserve)));
    }
}
