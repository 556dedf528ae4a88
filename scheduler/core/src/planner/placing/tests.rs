//! Scenarios with several placement workers, one per replica. Their commands reach one log in any
//! order.

mod confirming;
mod failures;
mod random;
mod waiting;

use super::*;
use crate::fleet::testing::*;
use crate::fleet::{Fleet, format};
use berth_model::cluster::ClusterPolicy;
use berth_model::command::{CommandBody, Principal};
use berth_model::{
    Admission, Bytes, Demand, EndpointId, FeatureLevel, Filter, GangId, MilliCpus, Permille,
    PlacementSpec, Rejection, RequestId, ReservationId, Timestamp,
};
use std::sync::Arc;

type TestWorker = PlacementWorker<&'static str>;

struct World {
    cell: Cell,
    workers: Vec<TestWorker>,
    /// `Reserve` commands that were proposed but not yet applied, each with the index of its
    /// placement worker, in the order of proposal.
    log: Vec<(usize, ReserveProposal)>,
    answers: Vec<FinishedJob<&'static str>>,
    ms: u64,
    last_id: u8,
}

impl World {
    /// Creates `hosts` hosts with 4 CPUs and 4 GiB each, and `workers` placement workers.
    fn new(hosts: u8, workers: u64) -> World {
        let limits =
            |replica| WorkerLimits { confirms: true, ..WorkerLimits::new(replica, 1 << 20, None) };
        World {
            cell: Cell::shared(hosts),
            workers: (1..=workers).map(|replica| PlacementWorker::new(limits(replica))).collect(),
            log: Vec::new(),
            answers: Vec::new(),
            ms: 1000,
            last_id: 0,
        }
    }

    fn now(&self) -> Now {
        Now { ms: self.ms, leader: Timestamp(self.cell.time) }
    }

    fn new_request(&mut self, items: usize, demand: Demand) -> PlaceBatch {
        let labels = Default::default();
        let items = (0..items).map(|_| {
            self.last_id += 1;
            let id = ReservationId::from_bytes([self.last_id; 16]);
            PlaceItemRequest { wish: 0, endpoint: ENDPOINT, id }
        });
        PlaceBatch {
            principal: Principal::Local,
            request_id: RequestId::from_bytes([1; 16]),
            traceparent: None,
            items: items.collect(),
            wishes: vec![Arc::new(PlacementSpec { demand, labels })],
            gang: None,
            mode: PlaceMode::Hold { hold_ms: None },
            explain_hosts: 4,
        }
    }

    fn submit(&mut self, worker: usize, name: &'static str, request: PlaceBatch) {
        let deadline = self.ms + 10_000;
        self.workers[worker].submit(request, name, deadline, 0);
    }

    fn wait(&mut self, worker: usize, name: &'static str, request: PlaceBatch, ms: u64) {
        let (deadline, until) = (self.ms + 100_000, self.ms + ms);
        self.workers[worker].submit(request, name, deadline, until);
    }

    /// Runs one turn of a worker on the latest fleet, including its confirmations and explanations.
    fn turn(&mut self, worker: usize) {
        let (fleet, now) = (Arc::new(self.cell.fleet.clone()), self.now());
        let one = &mut self.workers[worker];
        one.turn(&fleet, now);
        while one.wants_confirmation() {
            one.confirm(&Ok(()));
            one.turn(&fleet, now);
        }
        while let Some(task) = one.next_explanation() {
            one.explained(&task.run());
        }
        self.log.extend(one.take_proposals().into_iter().map(|proposal| (worker, proposal)));
        self.answers.extend(one.take_done());
    }

    /// Applies the in-flight command at `position` and reports the outcome to its worker.
    fn deliver(&mut self, position: usize) {
        let (worker, proposal) = self.log.remove(position);
        let command = format::decode_command(&proposal.bytes).unwrap();
        let answer = self.cell.apply_command(command);
        let (fleet, now) = (Arc::new(self.cell.fleet.clone()), self.now());
        let outcome = ReserveOutcome::Answered { index: self.cell.index, answer };
        self.workers[worker].settle(proposal.number, outcome, &fleet, now);
    }

    /// Alternately runs the placement workers and applies their commands, until no command is in
    /// flight.
    fn run(&mut self) {
        for _ in 0..1000 {
            for worker in 0..self.workers.len() {
                self.turn(worker);
            }
            if self.log.is_empty() {
                return;
            }
            self.deliver(0);
        }
        panic!("the workers never become idle: {:?}", self.workers);
    }

    fn answer(&mut self, name: &str) -> Result<PlaceAnswer, PlaceFailure> {
        let position = self.answers.iter().position(|(reply, _)| *reply == name);
        let position = position.unwrap_or_else(|| panic!("no answer to {name}"));
        self.answers.remove(position).1
    }

    fn is_answered(&self, name: &str) -> bool {
        self.answers.iter().any(|(reply, _)| *reply == name)
    }

    fn hosts_of(&mut self, name: &str) -> Vec<u8> {
        let answer = self.answer(name).unwrap();
        let host = |item: &Result<PlacedItem, _>| item.as_ref().unwrap().place.host.as_bytes()[0];
        answer.items.iter().map(host).collect()
    }

    fn release(&mut self, id: ReservationId) {
        self.cell.apply(CommandBody::Release { ids: vec![id] }).unwrap();
    }

    fn held(&self) -> usize {
        self.cell.fleet.reservations().count()
    }

    fn counts(&mut self) -> WorkerCounts {
        self.workers.iter_mut().map(PlacementWorker::take_counts).fold(
            WorkerCounts::default(),
            |sum, one| WorkerCounts {
                decided: sum.decided + one.decided,
                held: sum.held + one.held,
                told: sum.told + one.told,
                refused: sum.refused + one.refused,
                conflicts: sum.conflicts + one.conflicts,
            },
        )
    }
}

/// A demand for one CPU and no disk. Four fit on a host.
fn small() -> Demand {
    Demand { disk: Bytes::ZERO, ..demand() }
}

/// A demand that fills a host.
fn full_host() -> Demand {
    Demand { cpu: MilliCpus::whole(4), ..small() }
}

#[test]
fn reservation_is_reported_only_after_apply() {
    let mut world = World::new(2, 1);
    let request = world.new_request(1, small());
    world.submit(0, "one", request.clone());
    world.turn(0);
    assert!(!world.is_answered("one"));
    world.deliver(0);
    world.turn(0);
    let answer = world.answer("one").unwrap();
    assert_eq!(answer.revision_index, world.cell.index);
    let placed = answer.items[0].as_ref().unwrap();
    assert_eq!(placed.reservation, Some(request.items[0].id));
    let held = world.cell.fleet.reservation(request.items[0].id).unwrap();
    assert_eq!(held.place, placed.place);
    assert_eq!(world.workers[0].jobs(), 0);
}

#[test]
fn concurrent_requests_share_one_command() {
    let mut world = World::new(2, 1);
    for name in ["a", "b", "c"] {
        let request = world.new_request(2, small());
        world.submit(0, name, request);
    }
    world.turn(0);
    assert_eq!(world.log.len(), 1);
    world.run();
    assert_eq!(world.hosts_of("a"), [1, 2]);
    assert_eq!(world.hosts_of("c"), [1, 2]);
    assert_eq!(world.held(), 6);
}

#[test]
fn in_flight_decisions_count_against_capacity() {
    let mut world = World::new(1, 1);
    for name in ["a", "b"] {
        let request = world.new_request(2, small());
        world.submit(0, name, request);
        world.turn(0);
    }
    assert_eq!(world.log.len(), 2);
    let request = world.new_request(1, small());
    world.submit(0, "late", request);
    world.turn(0);
    // The request does not fit, but the in-flight commands that hold the capacity could still fail.
    // So it is answered only after their outcome is known.
    assert!(!world.is_answered("late"));
    world.run();
    assert_eq!(world.held(), 4);
    let answer = world.answer("late").unwrap();
    let explanation = answer.items[0].as_ref().unwrap_err();
    assert_eq!(explanation.refused.get(&Filter::Capacity), Some(&1));
    assert_eq!(world.counts().conflicts, 0);
}

#[test]
fn competing_workers_conflict_but_never_oversubscribe() {
    let mut world = World::new(2, 2);
    for (worker, name) in [(0, "left"), (1, "right")] {
        let request = world.new_request(5, small());
        world.submit(worker, name, request);
        world.turn(worker);
    }
    assert_eq!(world.log.len(), 2);
    world.run();
    assert_eq!(world.held(), 8);
    let held = |answer: PlaceAnswer| answer.items.iter().filter(|item| item.is_ok()).count();
    let (left, right) = (world.answer("left").unwrap(), world.answer("right").unwrap());
    assert_eq!((held(left), held(right)), (5, 3));
    let counts = world.counts();
    assert!(counts.conflicts > 0, "{counts:?}");
    assert_eq!((counts.held, counts.refused), (8, 2));
}

#[test]
fn gang_is_reserved_atomically() {
    let mut world = World::new(2, 1);
    let gang = |number: u8| Some(GangId::from_bytes([number; 16]));
    let fits = PlaceBatch { gang: gang(1), ..world.new_request(6, small()) };
    world.submit(0, "fits", fits);
    let too_large = PlaceBatch { gang: gang(2), ..world.new_request(3, small()) };
    world.submit(0, "torn", too_large);
    let rest = world.new_request(2, small());
    world.submit(0, "rest", rest);
    world.run();
    assert_eq!(world.hosts_of("fits").len(), 6);
    let answer = world.answer("torn").unwrap();
    assert_eq!((answer.blocker, answer.items.len()), (Some(0), 3));
    assert!(answer.items.iter().all(Result::is_err));
    assert_eq!(world.hosts_of("rest").len(), 2);
    assert_eq!(world.held(), 8);
}

#[test]
fn gang_reserves_nothing_after_losing_race_to_other_worker() {
    let mut world = World::new(2, 2);
    let gang = Some(GangId::from_bytes([1; 16]));
    let team = PlaceBatch { gang, ..world.new_request(5, small()) };
    world.submit(0, "team", team);
    world.turn(0);
    let other = world.new_request(4, small());
    world.submit(1, "other", other);
    world.turn(1);
    world.deliver(1);
    world.run();
    assert_eq!(world.hosts_of("other").len(), 4);
    let answer = world.answer("team").unwrap();
    // The gang's refusal is explained for its fifth item, assuming that the first four items take
    // the remaining capacity.
    assert_eq!(answer.blocker, Some(4));
    let explanation = answer.items[0].as_ref().unwrap_err();
    assert_eq!(explanation.refused.get(&Filter::Capacity), Some(&2));
    assert_eq!(world.held(), 4);
    assert!(world.counts().conflicts >= 1);
}

#[test]
fn dry_run_returns_placements_without_reserving() {
    let mut world = World::new(1, 1);
    let dry = PlaceBatch { mode: PlaceMode::Decide, ..world.new_request(5, small()) };
    world.submit(0, "dry", dry);
    world.turn(0);
    assert!(world.log.is_empty());
    let answer = world.answer("dry").unwrap();
    assert_eq!(answer.revision_index, world.cell.index);
    assert_eq!(answer.items.iter().filter(|item| item.is_ok()).count(), 4);
    assert!(answer.items[0].as_ref().unwrap().reservation.is_none());
    // The dry run's first four items use up the host's capacity, although they are not reserved, so
    // the fifth is refused.
    let explanation = answer.items[4].as_ref().unwrap_err();
    assert_eq!(explanation.refused.get(&Filter::Capacity), Some(&1));
    assert_eq!(explanation.considered, 1);
    let real = world.new_request(4, small());
    world.submit(0, "real", real);
    world.run();
    assert_eq!(world.hosts_of("real"), [1; 4]);
}

#[test]
fn refusals_of_a_dry_run_count_earlier_items_without_applying_them_again() {
    // The first item of each pair fits. The second just fails to fit after all earlier items.
    let visits = |pairs: u64| {
        let mut world = World::new(1, 1);
        let mut dry = world.new_request(2 * pairs as usize, small());
        let sizes = (1..=pairs).flat_map(|placed| [1, 4001 - placed]);
        let demands = sizes.map(|cpu| Demand {
            cpu: MilliCpus(cpu),
            memory: Bytes::mib(6),
            machine_memory: Some(Bytes::mib(8)),
            ..small()
        });
        dry.wishes =
            demands.map(|demand| Arc::new(PlacementSpec { demand, labels: [].into() })).collect();
        dry.items.iter_mut().zip(0..).for_each(|(item, position)| item.wish = position);
        world.submit(0, "dry", PlaceBatch { mode: PlaceMode::Decide, ..dry });
        let ((), visits) = crate::fleet::count_visits(|| world.turn(0));
        for (position, pair) in world.answer("dry").unwrap().items.chunks(2).enumerate() {
            let explanation = pair[1].as_ref().unwrap_err();
            assert!(pair[0].is_ok());
            assert_eq!(explanation.refused, [(Filter::Capacity, 1)].into(), "{position}");
            assert_eq!(explanation.relaxation.is_some(), position < 64, "{position}");
        }
        visits
    };
    let (few, many) = (visits(30), visits(120));
    assert!(many <= 4 * few, "{few}, then {many}");
}

#[test]
fn later_refusals_of_larger_items_reuse_the_counts_of_a_smaller_item() {
    let visits = |items: u64| {
        let mut world = World::new(40, 1);
        let mut dry = world.new_request(items as usize, small());
        let demands = (0..items).map(|more| Demand { cpu: MilliCpus(5000 + more), ..small() });
        dry.wishes =
            demands.map(|demand| Arc::new(PlacementSpec { demand, labels: [].into() })).collect();
        dry.items.iter_mut().zip(0..).for_each(|(item, position)| item.wish = position);
        world.submit(0, "dry", PlaceBatch { mode: PlaceMode::Decide, ..dry });
        let ((), visits) = crate::fleet::count_visits(|| world.turn(0));
        for (position, item) in world.answer("dry").unwrap().items.iter().enumerate() {
            let explanation = item.as_ref().unwrap_err();
            assert_eq!(explanation.refused, [(Filter::Capacity, 40)].into(), "{position}");
            assert_eq!(explanation.hosts.is_empty(), position >= 64, "{position}");
        }
        visits
    };
    // A further item scores each of the 48 leaves of the placement index once.
    assert!(visits(200) - visits(100) <= 100 * 48);
}

#[test]
fn repeated_request_returns_existing_reservation() {
    let mut world = World::new(1, 2);
    let request = world.new_request(1, full_host());
    world.submit(0, "first", request.clone());
    world.run();
    let first = world.answer("first").unwrap();
    world.submit(1, "again", request);
    world.run();
    assert_eq!(world.answer("again").unwrap().items, first.items);
    assert_eq!(world.held(), 1);
}

#[test]
fn invalid_requests_are_rejected() {
    let mut world = World::new(1, 1);
    let mut no_such_shape = world.new_request(1, small());
    no_such_shape.items[0].wish = 7;
    world.submit(0, "shape", no_such_shape);
    let mut unknown_endpoint = world.new_request(1, small());
    unknown_endpoint.items[0].endpoint = EndpointId::from_bytes([77; 16]);
    world.submit(0, "nobody", unknown_endpoint);
    world.run();
    let shape = world.answer("shape");
    assert!(matches!(shape, Err(PlaceFailure::Rejected(Rejection::Invalid { .. }))), "{shape:?}");
    assert_eq!(world.answer("nobody"), Err(PlaceFailure::Rejected(Rejection::NoSuchEndpoint)));
    let mut worker: TestWorker = PlacementWorker::new(WorkerLimits::new(1, 1 << 20, Some(1000)));
    for (name, hold_ms, is_valid) in
        [("forever", None, false), ("long", Some(1001), false), ("short", Some(1000), true)]
    {
        let request =
            PlaceBatch { mode: PlaceMode::Hold { hold_ms }, ..world.new_request(1, small()) };
        worker.submit(request, name, 10_000, 0);
        assert_eq!(worker.take_done().is_empty(), is_valid, "{name}");
    }
}

#[test]
fn empty_request_is_answered_and_abandoned_job_is_dropped() {
    let mut world = World::new(1, 1);
    let nothing = world.new_request(0, small());
    world.submit(0, "nothing", nothing);
    world.turn(0);
    assert_eq!(world.answer("nothing").unwrap().items, []);
    let taken = world.new_request(1, full_host());
    world.submit(0, "taken", taken);
    world.run();
    let waiting = world.new_request(1, full_host());
    world.wait(0, "gone", waiting, 5000);
    world.run();
    world.workers[0].retain(|name| *name != "gone");
    assert_eq!(world.workers[0].jobs(), 0);
    assert!(!world.workers[0].has_parked_attempts());
}

#[test]
fn commands_respect_item_and_byte_limits() {
    let mut world = World::new(1, 1);
    world.workers[0] = PlacementWorker::new(WorkerLimits {
        batch_items: 2,
        ..WorkerLimits::new(1, 1 << 20, None)
    });
    let request = world.new_request(4, small());
    world.submit(0, "four", request);
    world.turn(0);
    assert_eq!(world.log.len(), 2);
    world.run();
    assert_eq!(world.hosts_of("four"), [1; 4]);
    world.workers[0] = PlacementWorker::new(WorkerLimits {
        command_bytes: 200,
        ..WorkerLimits::new(1, 1 << 20, None)
    });
    let gang = Some(GangId::from_bytes([1; 16]));
    let large =
        PlaceBatch { gang, ..world.new_request(3, Demand { cpu: MilliCpus(1), ..small() }) };
    world.cell.host(2, facts(2, "main", &[100]));
    world.submit(0, "large", large);
    world.run();
    assert_eq!(world.answer("large"), Err(PlaceFailure::TooLarge));
}

#[test]
fn lower_priority_reservation_is_preempted_if_policy_allows() {
    let mut world = World::new(1, 1);
    let low = world.new_request(1, full_host());
    world.submit(0, "low", low.clone());
    world.run();
    let high = Demand { priority: 5, ..full_host() };
    let dry = PlaceBatch { mode: PlaceMode::Decide, ..world.new_request(1, high.clone()) };
    world.submit(0, "before", dry.clone());
    world.run();
    assert!(world.answer("before").unwrap().items[0].is_err());
    let once = Permille(1000);
    let policy = ClusterPolicy {
        preemption: true,
        cpu_overcommit: once,
        disk_overcommit: once,
        ..ClusterPolicy::default()
    };
    world.cell.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy }).unwrap();
    world.submit(0, "dry", dry);
    world.run();
    let predicted = world.answer("dry").unwrap().items.remove(0).unwrap();
    assert_eq!(predicted.victims, [berth_model::Victim::Reservation(low.items[0].id)]);
    assert_eq!(world.held(), 1);
    let real = world.new_request(1, high);
    world.submit(0, "real", real.clone());
    world.run();
    let placed = world.answer("real").unwrap().items.remove(0).unwrap();
    assert_eq!(placed.victims, predicted.victims);
    assert!(world.cell.fleet.reservation(low.items[0].id).is_none());
    assert!(world.cell.fleet.reservation(real.items[0].id).is_some());
}

#[test]
fn dry_run_with_many_different_refusals_by_admission_control_is_rejected_early() {
    let mut world = World::new(20, 1);
    let mut policy = world.cell.fleet.cluster(CLUSTER).unwrap().policy.clone();
    policy.admission = Admission::HostFailures { count: 1 };
    world.cell.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy }).unwrap();
    let full = world.new_request(19, full_host());
    world.submit(0, "full", full);
    world.run();
    assert_eq!(world.held(), 19);
    let one = PlaceBatch { mode: PlaceMode::Decide, ..world.new_request(1, small()) };
    let mut answer = |count: u32, is_distinct: bool| {
        let spec_index = |n| if is_distinct { n } else { 0 };
        let items =
            (0..count).map(|n| PlaceItemRequest { wish: spec_index(n), ..one.items[0] }).collect();
        let demand = |n: u32| Demand { memory: Bytes(small().memory.0 + u64::from(n)), ..small() };
        let spec = |n| Arc::new(PlacementSpec { demand: demand(n), labels: Default::default() });
        world.submit(
            0,
            "dry",
            PlaceBatch { items, wishes: (0..count).map(spec).collect(), ..one.clone() },
        );
        world.run();
        world.answer("dry").map(|it| it.items.iter().filter(|item| item.is_err()).count())
    };
    assert_eq!(answer(20, true), Ok(20));
    assert_eq!(answer(20_000, false), Ok(20_000));
    // Each item is refused on the one free host, and once more in the search for a preemption.
    let Err(PlaceFailure::Rejected(rejection)) = answer(20_000, true) else { panic!("answered") };
    assert!(rejection.to_string().ends_with("send at most the first 8192 at once"), "{rejection}");
}

#[test]
fn concurrent_workers_preserve_failover_capacity() {
    let mut world = World::new(2, 2);
    let mut policy = world.cell.fleet.cluster(CLUSTER).unwrap().policy.clone();
    policy.admission = Admission::HostFailures { count: 1 };
    world.cell.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy }).unwrap();
    // Each request takes three of a host's four CPUs. With two hosts, admitting both requests would
    // leave no capacity for a failover.
    let demand = Demand { cpu: MilliCpus::whole(3), ..small() };
    for (worker, name) in [(0, "one"), (1, "other")] {
        let request = world.new_request(1, demand.clone());
        world.submit(worker, name, request);
    }
    world.run();
    assert_eq!(world.held(), 1);
    let refused = ["one", "other"].map(|name| world.answer(name).unwrap().items[0].is_err());
    assert_eq!(refused.iter().filter(|refused| **refused).count(), 1);
    assert_eq!(world.counts().conflicts, 1);
}
