//! Measures one placement from request to response, without network and disk. A placement worker
//! decides and encodes, one fleet decodes and applies, and the worker settles and responds.
//! Reservations are released as others arrive, which keeps the cell about 80 % full.
//!
//! `cargo run --release -p berth-scheduler --example placement_worker -- [HOSTS] [ITEMS A REQUEST] [REQUESTS AT
//! A TIME] [ITEMS IN ALL]`

#![expect(clippy::print_stdout, reason = "prints its measurements")]
#![expect(clippy::disallowed_methods, reason = "measures time")]

use berth_model::cluster::ClusterPolicy;
use berth_model::cluster::host::{Accelerator, Supply};
use berth_model::command::{Bootstrap, Command, CommandBody, Principal};
use berth_model::endpoint::EndpointDefaults;
use berth_model::placement::reservation::PlacementSpec;
use berth_model::{
    Bytes, CellId, ClusterId, Demand, EndpointId, HostFacts, HostId, MilliCpus, Permille,
    RequestId, ReservationId, Resources, Timestamp,
};
use berth_scheduler::Fleet;
use berth_scheduler_core::fleet::format;
use berth_scheduler_core::planner::placing::{
    Now, PlaceBatch, PlaceItemRequest, PlaceMode, PlacementWorker, ReserveOutcome, WorkerLimits,
};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

const ENDPOINT: EndpointId = EndpointId::from_bytes([1; 16]);

fn main() {
    let numbers: Vec<usize> =
        std::env::args().skip(1).filter_map(|text| text.parse().ok()).collect();
    let number = |position: usize, default| numbers.get(position).copied().unwrap_or(default);
    let (hosts, items) = (number(0, 1000).max(1), number(1, 1000).max(1));
    let (requests, all) = (number(2, 4).max(1), number(3, 400_000));
    let mut world = World::new(hosts, items, requests);
    // Eight reservations averaging 8 CPUs and 32 GiB fill a host with 64 CPUs and 256 GiB.
    let full = hosts * 8 * 4 / 5;
    while world.alive.len() < full {
        world.round(0);
    }
    world.times = Times::default();
    let mut done = 0;
    while done < all {
        let count = world.round(full);
        done += count;
    }
    let per = |time: Duration| time.as_nanos() as f64 / 1000.0 / done as f64;
    let Times { submit, turn, decode, apply, publish, settle, bytes } = world.times;
    println!(
        "{hosts} hosts, {requests} requests of {items}: {:.2} us an item at the desk (submit \
         {:.2}, turn {:.2}, settle {:.2}); {:.2} at a replica (decode {:.2}, apply {:.2}, publish \
         {:.2}); {} bytes an item",
        per(submit + turn + settle),
        per(submit),
        per(turn),
        per(settle),
        per(decode + apply + publish),
        per(decode),
        per(apply),
        per(publish),
        bytes / done,
    );
}

#[derive(Default)]
struct Times {
    submit: Duration,
    turn: Duration,
    decode: Duration,
    apply: Duration,
    publish: Duration,
    settle: Duration,
    bytes: usize,
}

struct World {
    fleet: Fleet,
    published: Arc<Fleet>,
    worker: PlacementWorker<usize>,
    specs: Vec<Arc<PlacementSpec>>,
    items: usize,
    requests: usize,
    last: u64,
    index: u64,
    alive: VecDeque<ReservationId>,
    times: Times,
}

impl World {
    fn new(hosts: usize, items: usize, requests: usize) -> World {
        let mut fleet = Fleet::default();
        let policy = ClusterPolicy { cpu_overcommit: Permille(1000), ..ClusterPolicy::default() };
        let bootstrap = Bootstrap {
            cell: CellId::from_bytes([9; 16]),
            clusters: vec![(ClusterId::from_bytes([1; 16]), "main".to_owned(), policy)],
            endpoints: vec![(ENDPOINT, "default".to_owned(), EndpointDefaults::default())],
        };
        let mut index = 1;
        let first = command(CommandBody::Bootstrap(bootstrap));
        fleet.apply(index, Timestamp(1), first).expect("bootstrap");
        for n in 0..hosts {
            index += 1;
            let host = HostId::from_bytes(id(n as u64));
            let seen = CommandBody::HostSeen { host, facts: Box::new(facts(n)) };
            fleet.apply(index, Timestamp(1), command(seen)).expect("host");
        }
        let shape = |cpus| {
            let demand = Demand {
                cpu: MilliCpus::whole(cpus),
                machine_memory: Some(Bytes::gib(4 * cpus)),
                ..Demand::default()
            };
            Arc::new(PlacementSpec { demand, labels: BTreeMap::new() })
        };
        World {
            published: Arc::new(fleet.clone()),
            fleet,
            worker: PlacementWorker::new(WorkerLimits::new(1, 1 << 20, None)),
            specs: [4, 8, 12].map(shape).into(),
            items,
            requests,
            last: 0,
            index,
            alive: VecDeque::new(),
            times: Times::default(),
        }
    }

    /// Submits, decides, commits and answers one round of requests, then releases the oldest
    /// reservations in excess of `keep` (none if `keep` is 0). Returns the number of items placed.
    fn round(&mut self, keep: usize) -> usize {
        let batches: Vec<PlaceBatch> = (0..self.requests).map(|_| self.next_batch()).collect();
        let now = Now { ms: 0, leader: Timestamp(1) };
        let times = &mut self.times;
        let started = Instant::now();
        for (reply, batches) in batches.into_iter().enumerate() {
            self.worker.submit(batches, reply, 1_000_000, 0);
        }
        times.submit += started.elapsed();
        let mut placed_count = 0;
        while self.worker.jobs() > 0 {
            let started = Instant::now();
            self.worker.turn(&self.published, now);
            let proposals = self.worker.take_proposals();
            times.turn += started.elapsed();
            let mut answers = Vec::new();
            for proposal in proposals {
                times.bytes += proposal.bytes.len();
                let started = Instant::now();
                let command = format::decode_command(&proposal.bytes)
                    .expect("the worker encoded this command");
                let decoded = Instant::now();
                self.index += 1;
                let answer = self.fleet.apply(self.index, Timestamp(1), command);
                times.decode += decoded - started;
                times.apply += decoded.elapsed();
                answers.push((
                    proposal.number,
                    ReserveOutcome::Answered { index: self.index, answer },
                ));
            }
            let started = Instant::now();
            self.published = Arc::new(self.fleet.clone());
            times.publish += started.elapsed();
            let started = Instant::now();
            for (number, outcome) in answers {
                self.worker.settle(number, outcome, &self.published, now);
            }
            let done = self.worker.take_done();
            times.settle += started.elapsed();
            while let Some(task) = self.worker.next_explanation() {
                self.worker.explained(&task.run());
            }
            for (_, answer) in done {
                for placed in answer.expect("an answer").items.into_iter().flatten() {
                    placed_count += 1;
                    self.alive.extend(placed.reservation);
                }
            }
        }
        let excess = if keep == 0 { 0 } else { self.alive.len().saturating_sub(keep) };
        let ids = self.alive.drain(..excess).collect();
        self.index += 1;
        let release = command(CommandBody::Release { ids });
        self.fleet.apply(self.index, Timestamp(1), release).expect("released");
        self.published = Arc::new(self.fleet.clone());
        placed_count
    }

    fn next_batch(&mut self) -> PlaceBatch {
        let shape = self.specs[(self.last % 3) as usize].clone();
        let items = (0..self.items).map(|_| {
            self.last += 1;
            PlaceItemRequest {
                wish: 0,
                endpoint: ENDPOINT,
                id: ReservationId::from_bytes(id(self.last)),
            }
        });
        PlaceBatch {
            principal: Principal::Local,
            request_id: RequestId::from_bytes([1; 16]),
            traceparent: None,
            items: items.collect(),
            wishes: vec![shape],
            gang: None,
            mode: PlaceMode::Hold { hold_ms: None },
            explain_hosts: 0,
        }
    }
}

/// Hashes `n` into an id, so that ids are spread over the key space like random ids.
fn id(n: u64) -> [u8; 16] {
    let mut bytes = [7; 16];
    bytes[..8].copy_from_slice(&n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
    bytes[8..].copy_from_slice(&n.to_be_bytes());
    bytes
}

fn command(body: CommandBody) -> Command {
    Command::new(Principal::Local, EndpointId::SYSTEM, RequestId::from_bytes([0; 16]), body)
}

fn facts(n: usize) -> HostFacts {
    HostFacts {
        name: format!("host-{n}"),
        cluster: "main".to_owned(),
        capacity: Resources { cpu: MilliCpus::whole(64), memory: Bytes::gib(256) },
        accelerator: Accelerator::Simulated,
        vm_overhead: Bytes::ZERO,
        datastores: BTreeMap::new(),
        stream_address: "127.0.0.1:1".to_owned(),
        boot_id: String::new(),
        kernel: String::new(),
        hypervisor: String::new(),
        build: String::new(),
        labels: BTreeMap::new(),
        supply: Supply {
            domain: vec![("rack".to_owned(), format!("r{:05}", n / 40))],
            ..Supply::default()
        },
    }
}
