//! Compares the placement index with the full scan on random fleets, rules and operations, with
//! pending and committed decisions. Both must give the same result.

mod drawing;

use super::super::failover_capacity::FailoverCapacity;
use super::super::{
    Delta, Guides, LoadBasis, PlacementIndex, PlacementQuery, Ticket, datastore, scan,
};
use crate::fleet::Fleet;
use crate::fleet::testing::*;
use berth_model::change::Change;
use berth_model::cluster::{ClusterPolicy, Strategy as Plan};
use berth_model::command::{Command, CommandBody, NewRule, Planned, Reserve, ReserveItem};
use berth_model::endpoint::Quota;
use berth_model::placement::reservation::{Placement, PlacementSpec};
use berth_model::placement::rule::RuleSpec;
use berth_model::{
    ClusterId, DatastoreId, EndpointId, EndpointPolicy, HostFacts, ReservationId, RuleId, Timestamp,
};
use drawing::{host, rule, step};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const THIRD: ClusterId = ClusterId::from_bytes([3; 16]);
const CLUSTERS: [&str; 3] = ["main", "side", "third"];

/// One operation of a random test sequence.
#[derive(Clone, Debug)]
enum Step {
    Host(u8, Box<HostFacts>),
    Silent(u8),
    Maintenance(u8, bool),
    Rule(u8, RuleSpec),
    Forget(u8),
    Policy(u8, ClusterPolicy),
    Quota(Quota),
    /// The clusters that `ENDPOINT` may use.
    Scope(BTreeSet<ClusterId>),
    Failover(ClusterId, Option<BTreeSet<ClusterId>>),
    /// Makes a decision and leaves it pending.
    Take(PlacementSpec),
    TakeDatastore(PlacementSpec),
    /// Commits all pending decisions.
    Commit,
    /// Drops all pending decisions.
    Drop,
    Release(u8),
    Ask(PlacementSpec),
}

/// The committed fleet, its placement index, and the fleet with all pending decisions applied
/// (`ahead`).
struct World {
    fleet: Fleet,
    ahead: Fleet,
    index: u64,
    mirror: PlacementIndex,
    tickets: Vec<Ticket>,
    /// Commands of the pending decisions, applied on commit.
    coming: Vec<CommandBody>,
    reservations: u8,
}

fn apply(fleet: &mut Fleet, index: u64, body: CommandBody) -> Result<Change, String> {
    let command = Command { ..command(EndpointId::SYSTEM, body) };
    let answer = fleet.apply(index, Timestamp(1_000_000 + index), command);
    answer.map_err(|rejection| rejection.to_string())
}

impl World {
    /// Starts from a newly created cell if `is_current`, and otherwise from a cell as the first
    /// release created it.
    fn new(now: bool) -> World {
        let mut fleet = Fleet::default();
        apply(&mut fleet, 1, if now { found_cell() } else { bootstrap() }).unwrap();
        let policy = ClusterPolicy { strategy: Plan::Pack, ..ClusterPolicy::default() };
        let third = CommandBody::CreateCluster { id: THIRD, name: "third".to_owned(), policy };
        apply(&mut fleet, 2, third).unwrap();
        World {
            ahead: fleet.clone(),
            mirror: PlacementIndex::new(Arc::new(fleet.clone())),
            fleet,
            index: 2,
            tickets: Vec::new(),
            coming: Vec::new(),
            reservations: 0,
        }
    }

    /// Applies a command to the fleet immediately, ahead of the pending decisions.
    fn change(&mut self, body: CommandBody) {
        self.index += 1;
        if apply(&mut self.fleet, self.index, body).is_err() {
            return;
        }
        self.mirror.sync(&Arc::new(self.fleet.clone()));
        self.look_ahead();
    }

    /// Recomputes `ahead`. Drops all pending decisions if any of them would be rejected.
    fn look_ahead(&mut self) {
        self.ahead = self.fleet.clone();
        let mut all = true;
        for body in &self.coming {
            all &= is_taken(&apply(&mut self.ahead, self.index, body.clone()));
        }
        if !all {
            self.drop_coming();
        }
    }

    fn drop_coming(&mut self) {
        self.coming.clear();
        for ticket in self.tickets.drain(..) {
            self.mirror.settle(ticket);
        }
        self.mirror.sync(&Arc::new(self.fleet.clone()));
        self.ahead = self.fleet.clone();
    }

    fn commit(&mut self) {
        for body in std::mem::take(&mut self.coming) {
            self.index += 1;
            let answer = apply(&mut self.fleet, self.index, body);
            assert!(is_taken(&answer), "{answer:?}");
        }
        for ticket in self.tickets.drain(..) {
            self.mirror.settle(ticket);
        }
        self.mirror.sync(&Arc::new(self.fleet.clone()));
        self.ahead = self.fleet.clone();
    }

    fn take(&mut self, wish: PlacementSpec) -> Result<(), TestCaseError> {
        let id = ReservationId::from_bytes([self.reservations + 1; 16]);
        let ask = PlacementQuery::hold(ENDPOINT, &wish).with_id(id.as_bytes());
        let Some(place) = self.check(&ask)? else { return Ok(()) };
        if wish.demand.datastore.is_some_and(|id| self.fleet.datastore(id).is_none()) {
            return Ok(());
        }
        self.tickets.push(self.mirror.take(&ask, &place));
        self.reservations += 1;
        let body = reserve(self.reservations, &wish, place);
        self.index += 1;
        let answer = apply(&mut self.ahead, self.index, body.clone());
        prop_assert!(is_taken(&answer), "{answer:?} for {body:?}");
        self.coming.push(body);
        Ok(())
    }

    /// Takes a datastore ticket in the index only, and releases it immediately.
    fn take_datastore(&mut self, wish: &PlacementSpec) -> Result<(), TestCaseError> {
        let image = BTreeSet::from([store_id(100), store_id(101)]);
        let ask = PlacementQuery::create(ENDPOINT, &wish.demand, &wish.labels, Some(&image));
        let Some(datastore) = self.mirror.decide_datastore(&ask) else { return Ok(()) };
        let ticket = self.mirror.take_datastore(&ask, datastore);
        self.mirror.settle(ticket);
        self.mirror.sync(&Arc::new(self.fleet.clone()));
        Ok(())
    }

    /// Asserts that the index and the scan agree, and find a placement exactly if the filters admit
    /// some host.
    fn check(&mut self, ask: &PlacementQuery<'_>) -> Result<Option<Placement>, TestCaseError> {
        let found = self.mirror.decide(ask);
        let expected = scan::decide(&self.ahead, self.mirror.guides(), ask);
        prop_assert_eq!(&found, &expected, "{:?}", ask);
        let matched = ask.matched(&self.ahead);
        let wish = ask.wish(&matched);
        let mut keeping = if ask.is_under_admission() {
            FailoverCapacity::of(&self.ahead)
        } else {
            FailoverCapacity::default()
        };
        let any = self.ahead.hosts().any(|host| {
            let Some(chosen) = datastore::choose(&self.ahead, host, ask, &matched) else {
                return false;
            };
            let overhead = host.facts.vm_overhead;
            let newcomer = ask.newcomer(overhead, chosen.delta, &chosen.disks);
            self.ahead.admit(host, &wish).is_ok()
                && keeping.admit(&self.ahead, host, &newcomer).is_ok()
        });
        prop_assert_eq!(found.is_some(), any);
        Ok(found)
    }

    fn ask_all_ways(&mut self, wish: &PlacementSpec) -> Result<(), TestCaseError> {
        let image = BTreeSet::from([store_id(100), store_id(102)]);
        self.check(&PlacementQuery::hold(ENDPOINT, wish))?;
        self.check(&PlacementQuery::hold(OTHER_ENDPOINT, wish))?;
        let PlacementSpec { demand, labels } = wish;
        let start = PlacementQuery::start(ENDPOINT, demand, labels, Some(&image), store_id(100));
        self.check(&start)?;
        self.check(&PlacementQuery { recovers: true, ..start })?;
        for home in [CLUSTER, THIRD] {
            self.check(&PlacementQuery { recovers: true, lost_in: Some(home), ..start })?;
        }
        self.check(&PlacementQuery::start(ENDPOINT, demand, labels, None, store_id(101)))?;
        self.check(&PlacementQuery::run(ENDPOINT, demand, labels, Some(&image)))?;
        let create = PlacementQuery::create(ENDPOINT, demand, labels, Some(&image));
        self.check(&create)?;
        self.check_datastore(&create)?;
        self.check_datastore(&PlacementQuery { image: None, delta: Delta::Anywhere, ..create })
    }

    fn check_datastore(&mut self, ask: &PlacementQuery<'_>) -> Result<(), TestCaseError> {
        let found: Option<DatastoreId> = self.mirror.decide_datastore(ask);
        prop_assert_eq!(found, scan::decide_datastore(&self.ahead, ask), "{:?}", ask);
        prop_assert_eq!(ask.load, LoadBasis::Ever);
        Ok(())
    }
}

fn is_taken(answer: &Result<Change, String>) -> bool {
    match answer {
        Ok(Change::Reserved { items }) => items.iter().all(Result::is_ok),
        Ok(_) | Err(_) => false,
    }
}

pub(super) fn reserve(n: u8, wish: &PlacementSpec, place: Placement) -> CommandBody {
    CommandBody::Reserve(Box::new(Reserve {
        planned: Planned::default(),
        wishes: vec![Arc::new(wish.clone())],
        items: vec![ReserveItem {
            id: ReservationId::from_bytes([n; 16]),
            wish: 0,
            endpoint: ENDPOINT,
            place,
            hold_ms: None,
            victims: Vec::new(),
        }],
        gang: None,
    }))
}

fn run(world: &mut World, step: Step) -> Result<(), TestCaseError> {
    match step {
        Step::Host(n, facts) => world.change(CommandBody::HostSeen { host: host_id(n), facts }),
        Step::Silent(n) => world.change(CommandBody::HostSilent { host: host_id(n) }),
        Step::Maintenance(n, maintenance) => {
            world.change(CommandBody::SetMaintenance { host: host_id(n), maintenance });
        }
        Step::Rule(n, spec) => {
            let id = RuleId::from_bytes([n; 16]);
            if world.fleet.rule(id).is_some() {
                world.change(CommandBody::ReplaceRule { id, spec });
            } else {
                let (name, labels) = (format!("rule-{n}"), BTreeMap::new());
                world.change(CommandBody::CreateRule(Box::new(NewRule { id, name, spec, labels })));
            }
        }
        Step::Forget(n) => {
            world.change(CommandBody::RemoveRule { id: RuleId::from_bytes([n; 16]) })
        }
        Step::Policy(n, policy) => {
            let cluster = ClusterId::from_bytes([n; 16]);
            world.change(CommandBody::SetPolicy { cluster, policy });
        }
        Step::Quota(quota) => world.change(CommandBody::ConfigureEndpoint {
            id: ENDPOINT,
            defaults: Default::default(),
            quota,
        }),
        Step::Scope(clusters) => world.change(CommandBody::SetEndpointPolicy {
            endpoint: ENDPOINT,
            policy: Box::new(EndpointPolicy { clusters, ..EndpointPolicy::default() }),
            image_store: None,
        }),
        Step::Failover(cluster, clusters) => {
            world.change(CommandBody::SetFailoverClusters { cluster, clusters });
        }
        Step::Take(wish) => world.take(wish)?,
        Step::TakeDatastore(wish) => world.take_datastore(&wish)?,
        Step::Commit => world.commit(),
        Step::Drop => world.drop_coming(),
        Step::Release(n) => {
            let ids = vec![ReservationId::from_bytes([n; 16])];
            world.change(CommandBody::Release { ids });
        }
        Step::Ask(wish) => world.ask_all_ways(&wish)?,
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(192))]

    #[test]
    fn the_mirror_answers_as_the_plain_scan_does(
        hosts in prop::collection::vec(host(), 1..10),
        rules in prop::collection::vec(rule(), 0..4),
        steps in prop::collection::vec(step(), 1..60),
        now in any::<bool>(),
    ) {
        let mut world = World::new(now);
        for (n, facts) in hosts {
            run(&mut world, Step::Host(n, facts))?;
        }
        for (n, rule) in (1..).zip(rules) {
            run(&mut world, Step::Rule(n, rule))?;
        }
        for step in steps {
            run(&mut world, step)?;
        }
    }
}

/// Compares `room_for` with the number of requests that the full scan can place in sequence.
#[test]
fn room_for_more_is_what_then_fits() {
    let mut cell = Cell::shared(5);
    let wish = PlacementSpec { demand: demand(), labels: BTreeMap::new() };
    let ask = PlacementQuery::hold(ENDPOINT, &wish);
    let mut mirror = PlacementIndex::new(Arc::new(cell.fleet.clone()));
    let room = mirror.room_for(&ask, 1000);
    let guides = Guides::learn(&cell.fleet);
    let mut placed = 0;
    while let Some(place) = scan::decide(&cell.fleet, &guides, &ask) {
        placed += 1;
        cell.apply(reserve(placed, &wish, place)).unwrap();
    }
    assert_eq!(room, u64::from(placed));
    assert_eq!(mirror.room_for(&ask, 3), 3);
}
