//! Compares the placement index with the full scan on random fleets, rules and operations, with
//! pending and committed decisions. Both must give the same result.

mod generators;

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
use generators::{host, rule, step};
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
    RemoveRule(u8),
    Policy(u8, ClusterPolicy),
    Quota(Quota),
    /// The clusters that `ENDPOINT` may use.
    Scope(BTreeSet<ClusterId>),
    Failover(ClusterId, Option<BTreeSet<ClusterId>>),
    /// Places this spec in the placement index, and leaves the decision uncommitted.
    Take(PlacementSpec),
    TakeDatastore(PlacementSpec),
    /// Applies all uncommitted placement decisions to the fleet.
    Commit,
    /// Discards all uncommitted placement decisions.
    Drop,
    Release(u8),
    Query(PlacementSpec),
}

/// The committed fleet, its placement index, and the fleet with all pending decisions applied
/// (`ahead`).
struct World {
    fleet: Fleet,
    ahead: Fleet,
    index: u64,
    placement_index: PlacementIndex,
    tickets: Vec<Ticket>,
    /// Commands of the uncommitted placement decisions. `Step::Commit` applies them to the fleet.
    pending: Vec<CommandBody>,
    reservations: u8,
}

fn apply(fleet: &mut Fleet, index: u64, body: CommandBody) -> Result<Change, String> {
    let command = Command { ..command(EndpointId::SYSTEM, body) };
    let result = fleet.apply(index, Timestamp(1_000_000 + index), command);
    result.map_err(|rejection| rejection.to_string())
}

impl World {
    /// Starts from a newly created cell if `is_current`, and otherwise from a cell as the first
    /// release created it.
    fn new(is_current: bool) -> World {
        let mut fleet = Fleet::default();
        apply(&mut fleet, 1, if is_current { found_cell() } else { bootstrap() }).unwrap();
        let policy = ClusterPolicy { strategy: Plan::Pack, ..ClusterPolicy::default() };
        let third = CommandBody::CreateCluster { id: THIRD, name: "third".to_owned(), policy };
        apply(&mut fleet, 2, third).unwrap();
        World {
            ahead: fleet.clone(),
            placement_index: PlacementIndex::new(Arc::new(fleet.clone())),
            fleet,
            index: 2,
            tickets: Vec::new(),
            pending: Vec::new(),
            reservations: 0,
        }
    }

    /// Applies a command to the fleet immediately, ahead of the pending decisions.
    fn change(&mut self, body: CommandBody) {
        self.index += 1;
        if apply(&mut self.fleet, self.index, body).is_err() {
            return;
        }
        self.placement_index.sync(&Arc::new(self.fleet.clone()));
        self.replay_pending();
    }

    /// Rebuilds `ahead` by applying the uncommitted placement commands to a copy of the fleet.
    /// Discards all of these commands if any is rejected.
    fn replay_pending(&mut self) {
        self.ahead = self.fleet.clone();
        let mut all = true;
        for body in &self.pending {
            all &= is_accepted(&apply(&mut self.ahead, self.index, body.clone()));
        }
        if !all {
            self.drop_pending();
        }
    }

    fn drop_pending(&mut self) {
        self.pending.clear();
        for ticket in self.tickets.drain(..) {
            self.placement_index.settle(ticket);
        }
        self.placement_index.sync(&Arc::new(self.fleet.clone()));
        self.ahead = self.fleet.clone();
    }

    fn commit(&mut self) {
        for body in std::mem::take(&mut self.pending) {
            self.index += 1;
            let result = apply(&mut self.fleet, self.index, body);
            assert!(is_accepted(&result), "{result:?}");
        }
        for ticket in self.tickets.drain(..) {
            self.placement_index.settle(ticket);
        }
        self.placement_index.sync(&Arc::new(self.fleet.clone()));
        self.ahead = self.fleet.clone();
    }

    fn take(&mut self, spec: PlacementSpec) -> Result<(), TestCaseError> {
        let id = ReservationId::from_bytes([self.reservations + 1; 16]);
        let query = PlacementQuery::hold(ENDPOINT, &spec).with_id(id.as_bytes());
        let Some(place) = self.check(&query)? else { return Ok(()) };
        if spec.demand.datastore.is_some_and(|id| self.fleet.datastore(id).is_none()) {
            return Ok(());
        }
        self.tickets.push(self.placement_index.take(&query, &place));
        self.reservations += 1;
        let body = reserve(self.reservations, &spec, place);
        self.index += 1;
        let result = apply(&mut self.ahead, self.index, body.clone());
        prop_assert!(is_accepted(&result), "{result:?} for {body:?}");
        self.pending.push(body);
        Ok(())
    }

    /// Records a pending datastore choice in the placement index only, and releases it immediately.
    fn take_datastore(&mut self, spec: &PlacementSpec) -> Result<(), TestCaseError> {
        let image = BTreeSet::from([store_id(100), store_id(101)]);
        let query = PlacementQuery::create(ENDPOINT, &spec.demand, &spec.labels, Some(&image));
        let Some(datastore) = self.placement_index.decide_datastore(&query) else { return Ok(()) };
        let ticket = self.placement_index.take_datastore(&query, datastore);
        self.placement_index.settle(ticket);
        self.placement_index.sync(&Arc::new(self.fleet.clone()));
        Ok(())
    }

    /// Asserts that the placement index and the full scan agree on `query`, and that they find a
    /// placement if and only if the placement filters admit some host.
    fn check(&mut self, query: &PlacementQuery<'_>) -> Result<Option<Placement>, TestCaseError> {
        let found = self.placement_index.decide(query);
        let expected = scan::decide(&self.ahead, self.placement_index.guides(), query);
        prop_assert_eq!(&found, &expected, "{:?}", query);
        let matched = query.matched(&self.ahead);
        let request = query.admission_request(&matched);
        let mut failover_capacity = if query.is_under_admission() {
            FailoverCapacity::of(&self.ahead)
        } else {
            FailoverCapacity::default()
        };
        let any = self.ahead.hosts().any(|host| {
            let Some(chosen) = datastore::choose(&self.ahead, host, query, &matched) else {
                return false;
            };
            let overhead = host.facts.vm_overhead;
            let newcomer = query.newcomer(overhead, chosen.delta, &chosen.disks);
            self.ahead.admit(host, &request).is_ok()
                && failover_capacity.admit(&self.ahead, host, &newcomer).is_ok()
        });
        let has_last_resort = self.placement_index.decide_last_resort(query).is_some();
        prop_assert_eq!(found.is_some() || has_last_resort, any);
        Ok(found)
    }

    fn check_all_query_kinds(&mut self, spec: &PlacementSpec) -> Result<(), TestCaseError> {
        let image = BTreeSet::from([store_id(100), store_id(102)]);
        self.check(&PlacementQuery::hold(ENDPOINT, spec))?;
        self.check(&PlacementQuery::hold(OTHER_ENDPOINT, spec))?;
        for endpoint in [ENDPOINT, OTHER_ENDPOINT] {
            let (index, query) = (&mut self.placement_index, PlacementQuery::hold(endpoint, spec));
            if let Some(sum) = index.sum_room(&query) {
                prop_assert_eq!(
                    sum.min(200),
                    index.try_room(&[query], 200, &|| false),
                    "{:?}",
                    query
                );
            }
        }
        let PlacementSpec { demand, labels } = spec;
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
        let volume =
            berth_model::DiskDemand { datastore: Some(store_id(100)), ..Default::default() };
        let with_volume = &berth_model::Demand { disks: vec![volume], ..demand.clone() };
        self.check_datastore(&PlacementQuery { demand: with_volume, ..create })?;
        self.check_datastore(&PlacementQuery { image: None, delta: Delta::Anywhere, ..create })
    }

    fn check_datastore(&mut self, query: &PlacementQuery<'_>) -> Result<(), TestCaseError> {
        let found: Option<DatastoreId> = self.placement_index.decide_datastore(query);
        prop_assert_eq!(found, scan::decide_datastore(&self.ahead, query), "{:?}", query);
        prop_assert_eq!(query.load, LoadBasis::Ever);
        let matched = query.matched(&self.ahead);
        let fits = |store: &berth_model::Datastore| {
            let request = PlacementQuery { delta: Delta::New(store.id), ..*query };
            let request = request.admission_request(&matched);
            (query.delta == Delta::Anywhere || query.delta == request.delta)
                && self.ahead.hosts().any(|host| self.ahead.admit(host, &request).is_ok())
        };
        prop_assert_eq!(found.is_some(), self.ahead.datastores().any(fits), "{:?}", query);
        Ok(())
    }
}

fn is_accepted(result: &Result<Change, String>) -> bool {
    match result {
        Ok(Change::Reserved { items }) => items.iter().all(Result::is_ok),
        Ok(_) | Err(_) => false,
    }
}

pub(super) fn reserve(n: u8, spec: &PlacementSpec, place: Placement) -> CommandBody {
    CommandBody::Reserve(Box::new(Reserve {
        planned: Planned::default(),
        wishes: vec![Arc::new(spec.clone())],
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
        Step::RemoveRule(n) => {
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
        Step::Take(placement_spec) => world.take(placement_spec)?,
        Step::TakeDatastore(placement_spec) => world.take_datastore(&placement_spec)?,
        Step::Commit => world.commit(),
        Step::Drop => world.drop_pending(),
        Step::Release(n) => {
            let ids = vec![ReservationId::from_bytes([n; 16])];
            world.change(CommandBody::Release { ids });
        }
        Step::Query(placement_spec) => world.check_all_query_kinds(&placement_spec)?,
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(192))]

    #[test]
    fn index_matches_full_scan(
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
fn room_for_predicts_how_many_requests_fit() {
    let mut cell = Cell::shared(5);
    let spec = PlacementSpec { demand: demand(), labels: BTreeMap::new() };
    let query = PlacementQuery::hold(ENDPOINT, &spec);
    let mut placement_index = PlacementIndex::new(Arc::new(cell.fleet.clone()));
    let room = placement_index.room_for(&query, 1000);
    let guides = Guides::learn(&cell.fleet);
    let mut placed = 0;
    while let Some(place) = scan::decide(&cell.fleet, &guides, &query) {
        placed += 1;
        cell.apply(reserve(placed, &spec, place)).unwrap();
    }
    assert_eq!(room, u64::from(placed));
    assert_eq!(placement_index.room_for(&query, 3), 3);
}
