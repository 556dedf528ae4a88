//! Tests of the assignment diff against a simulated host, driven by random events.

use super::*;
use berth_model::container::{ContainerSpec, NetworkMode};
use berth_model::{Bytes, Demand, EndpointId, Generation, ImageId, MilliCpus};
use proptest::prelude::*;
use std::collections::BTreeSet;

const STORE: DatastoreId = DatastoreId::from_bytes([9; 16]);

fn container(number: u8) -> ContainerId {
    ContainerId::from_bytes([number; 32])
}

fn run_order() -> RunOrder {
    let demand = Demand {
        cpu: MilliCpus(1000),
        memory: Bytes::mib(64),
        disk: Bytes::gib(1),
        ..Demand::default()
    };
    let spec = ContainerSpec {
        image: ImageId::from_bytes([1; 32]),
        image_reference: "busybox".into(),
        entrypoint: vec![],
        command: vec!["true".into()],
        environment: vec![],
        working_directory: String::new(),
        user: String::new(),
        hostname: String::new(),
        domain_name: String::new(),
        tty: false,
        open_stdin: false,
        stdin_once: false,
        stop_signal: 15,
        stop_timeout_seconds: None,
        demand,
        network: NetworkMode::None,
        auto_remove: false,
        volumes: vec![],
        exposed_ports: vec![],
        extra_hosts: vec![],
        dns: vec![],
        dns_search: vec![],
        shm_size: Bytes::mib(64),
        labels: BTreeMap::new(),
        confinement: None,
        restart: Default::default(),
        health: None,
        log: Default::default(),
        docker_request: String::new(),
    };
    RunOrder {
        name: "name".into(),
        spec: spec.into(),
        image_datastore: STORE,
        cpu_model: "Nehalem".into(),
        numa: vec![],
        endpoint: EndpointId::SYSTEM,
        ran: false,
    }
}

fn stop_order(grace: u32) -> StopOrder {
    StopOrder { signal: 15, grace_seconds: Some(grace) }
}

/// The scheduler's desired state for one container, without the details of the order.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Desired {
    Nothing,
    Run,
    RunAnew,
    Pause,
    Stop(u32),
    Discard,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Desired(u8, Desired),
    /// The container's process exits by itself.
    Ends(u8),
    Settle,
    NodeRestarts,
    SessionLost,
    SessionOpens,
}

/// The simulated state that survives a node restart: the datastore and the hypervisor processes.
#[derive(Default)]
struct World {
    alive: BTreeMap<ContainerId, Epoch>,
    exits: BTreeSet<(ContainerId, Epoch)>,
    ever_started: BTreeSet<(ContainerId, Epoch)>,
    reported: BTreeSet<(ContainerId, Epoch)>,
    gone: BTreeSet<ContainerId>,
    frozen: BTreeSet<ContainerId>,
}

#[derive(Default)]
struct Host {
    world: World,
    local: BTreeMap<ContainerId, LocalVm>,
    assignment: Assignment,
    epochs: BTreeMap<ContainerId, Epoch>,
    in_session: bool,
}

impl Host {
    fn set_desired(&mut self, number: u8, desired: Desired) {
        let id = container(number);
        let discarding =
            self.assignment.vms.get(&id).is_some_and(|order| order.want == Want::Discard);
        if discarding || self.world.gone.contains(&id) {
            return;
        }
        let epoch = self.epochs.entry(id).or_insert(Epoch(1));
        if desired == Desired::RunAnew {
            *epoch = epoch.next();
        }
        let want = match desired {
            Desired::Nothing => {
                self.assignment.vms.remove(&id);
                return;
            }
            Desired::Run | Desired::RunAnew => Want::Run(Box::new(run_order())),
            Desired::Pause => Want::Pause(Box::new(run_order())),
            Desired::Stop(grace) => {
                Want::Stop { run: Box::new(run_order()), order: stop_order(grace) }
            }
            Desired::Discard => Want::Discard,
        };
        self.assignment.vms.insert(id, VmOrder { epoch: *epoch, datastore: STORE, want });
        self.assignment.generation = Generation(self.assignment.generation.0 + 1);
    }

    fn ends(&mut self, id: ContainerId) {
        if let Some(epoch) = self.world.alive.remove(&id) {
            self.world.exits.insert((id, epoch));
            self.world.reported.insert((id, epoch));
            self.local.insert(id, LocalVm::Ended { epoch, told: true });
        }
    }

    fn restart(&mut self) {
        let adopt = |(id, epoch): (&ContainerId, &Epoch)| {
            (*id, LocalVm::Run { epoch: *epoch, ending: StopSent::Adopted })
        };
        self.local = self.world.alive.iter().map(adopt).collect();
        self.world.reported.clear();
        self.in_session = false;
    }

    fn steps(&self) -> Vec<DiffStep> {
        diff(&self.local, self.in_session.then_some(&self.assignment))
    }

    fn settle(&mut self) {
        for step in self.steps() {
            self.execute(step);
        }
    }

    fn execute(&mut self, step: DiffStep) {
        match step {
            DiffStep::Start { container, epoch, .. } => {
                assert!(!self.world.alive.contains_key(&container), "two runs of {container}");
                if self.world.exits.contains(&(container, epoch)) {
                    self.world.reported.insert((container, epoch));
                    self.local.insert(container, LocalVm::Ended { epoch, told: true });
                    return;
                }
                let first = self.world.ever_started.insert((container, epoch));
                assert!(first, "{container} started twice under {epoch}");
                let later = |(id, e): &(ContainerId, Epoch)| *id == container && *e > epoch;
                assert!(!self.world.ever_started.iter().any(later), "the epoch decreased");
                self.world.alive.insert(container, epoch);
                self.world.frozen.remove(&container);
                self.local.insert(container, LocalVm::Run { epoch, ending: StopSent::NotAsked });
            }
            DiffStep::Stop { container, order } => {
                self.record_stop(container, StopSent::Stopping(order))
            }
            DiffStep::Freeze { container, frozen: true } => {
                self.world.frozen.insert(container);
                self.record_stop(container, StopSent::Frozen);
            }
            DiffStep::Freeze { container, frozen: false } => {
                self.world.frozen.remove(&container);
                self.record_stop(container, StopSent::NotAsked);
            }
            DiffStep::Kill { container } => self.record_stop(container, StopSent::Killed),
            DiffStep::Discard { container, .. } => {
                assert!(!self.world.alive.contains_key(&container), "a running VM was discarded");
                self.world.gone.insert(container);
                self.local.insert(container, LocalVm::Discarded { told: true });
            }
            DiffStep::ReportExit { container, epoch } => {
                self.world.reported.insert((container, epoch));
                self.local.insert(container, LocalVm::Ended { epoch, told: true });
            }
            DiffStep::ReportDiscarded { container } => {
                self.local.insert(container, LocalVm::Discarded { told: true });
            }
            DiffStep::Forget { container } => {
                self.local.remove(&container);
            }
        }
    }

    fn record_stop(&mut self, container: ContainerId, stop: StopSent) {
        let Some(LocalVm::Run { ending, .. }) = self.local.get_mut(&container) else {
            panic!("a stop was ordered for a VM that is not running");
        };
        assert_ne!(*ending, stop, "the same stop order was sent twice");
        *ending = stop;
    }

    /// Ends every run that was ordered to stop.
    fn finish_stopping_runs(&mut self) {
        let is_stopping = |(id, state): (&ContainerId, &LocalVm)| match state {
            LocalVm::Run {
                ending: StopSent::NotAsked | StopSent::Adopted | StopSent::Frozen,
                ..
            }
            | LocalVm::Ended { .. }
            | LocalVm::Discarding
            | LocalVm::Discarded { .. } => None,
            LocalVm::Run { ending: StopSent::Stopping(_) | StopSent::Killed, .. } => Some(*id),
        };
        for id in self.local.iter().filter_map(is_stopping).collect::<Vec<_>>() {
            self.ends(id);
        }
    }

    fn event(&mut self, event: Event) {
        match event {
            Event::Desired(number, desired) => self.set_desired(number, desired),
            Event::Ends(number) => self.ends(container(number)),
            Event::Settle => self.settle(),
            Event::NodeRestarts => self.restart(),
            Event::SessionLost => self.in_session = false,
            Event::SessionOpens => self.in_session = true,
        }
    }

    fn check_settled(&self) {
        for (id, order) in &self.assignment.vms {
            let here = self.world.alive.get(id);
            let reported = self.world.reported.contains(&(*id, order.epoch));
            match &order.want {
                Want::Run(_) | Want::Pause(_) => {
                    assert!(here == Some(&order.epoch) || (here.is_none() && reported), "{id:?}");
                    let frozen = self.world.frozen.contains(id);
                    let wanted = matches!(order.want, Want::Pause(_));
                    assert!(
                        here.is_none() || frozen == wanted,
                        "{id:?} has the wrong pause state: frozen is {frozen}"
                    );
                }
                Want::Stop { .. } => assert!(here.is_none() && reported, "{id:?} still runs"),
                Want::Discard => assert!(here.is_none() && self.world.gone.contains(id)),
                Want::Send { .. } | Want::Receive { .. } => {}
            }
        }
        for id in self.world.alive.keys() {
            assert!(self.assignment.vms.contains_key(id), "{id:?} is running but not assigned");
        }
    }
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let desired = prop_oneof![
        Just(Desired::Nothing),
        Just(Desired::Run),
        Just(Desired::RunAnew),
        Just(Desired::Pause),
        (0_u32..3).prop_map(Desired::Stop),
        Just(Desired::Discard),
    ];
    let event = prop_oneof![
        4 => (0_u8..4, desired).prop_map(|(number, desired)| Event::Desired(number, desired)),
        2 => (0_u8..4).prop_map(Event::Ends),
        4 => Just(Event::Settle),
        1 => Just(Event::NodeRestarts),
        1 => Just(Event::SessionLost),
        3 => Just(Event::SessionOpens),
    ];
    prop::collection::vec(event, 0..60)
}

proptest! {
    #[test]
    fn host_converges_to_assignment_after_any_events(events in events()) {
        let mut host = Host::default();
        for event in events {
            host.event(event);
        }
        host.in_session = true;
        for _ in 0..8 {
            host.settle();
            host.finish_stopping_runs();
        }
        prop_assert_eq!(host.steps(), vec![]);
        host.check_settled();
    }

    #[test]
    fn diff_is_empty_until_session_receives_first_assignment(events in events()) {
        let mut host = Host::default();
        for event in events {
            host.event(event);
        }
        host.in_session = false;
        prop_assert_eq!(host.steps(), vec![]);
    }

    #[test]
    fn executed_steps_are_not_repeated(events in events()) {
        let mut host = Host::default();
        for event in events {
            host.event(event);
        }
        host.in_session = true;
        // Execute the diff's steps twice, because a run may have to be adopted or started before it
        // can be stopped.
        host.settle();
        host.settle();
        let taken: Vec<_> = host.steps().iter().filter_map(DiffStep::name).collect();
        prop_assert!(taken.is_empty(), "{:?}", taken);
    }
}

fn check(local: LocalVm, want: Want, epoch: u64) -> Vec<DiffStep> {
    let order = VmOrder { epoch: Epoch(epoch), datastore: STORE, want };
    let vms = BTreeMap::from([(container(1), order)]);
    let assignment = Assignment { generation: Generation(1), vms };
    diff(&BTreeMap::from([(container(1), local)]), Some(&assignment))
}

#[test]
fn older_run_is_killed_before_newer_run_starts() {
    let run = Want::Run(Box::new(run_order()));
    let older = LocalVm::Run { epoch: Epoch(1), ending: StopSent::NotAsked };
    assert_eq!(check(older, run.clone(), 2), [DiffStep::Kill { container: container(1) }]);
    let dying = LocalVm::Run { epoch: Epoch(1), ending: StopSent::Killed };
    assert_eq!(check(dying, run.clone(), 2), []);
    let ended = LocalVm::Ended { epoch: Epoch(1), told: true };
    assert!(matches!(check(ended, run, 2)[..], [DiffStep::Start { epoch: Epoch(2), .. }]));
}

#[test]
fn order_with_stale_epoch_is_ignored() {
    let run = Want::Run(Box::new(run_order()));
    let newer = LocalVm::Run { epoch: Epoch(3), ending: StopSent::NotAsked };
    assert_eq!(check(newer, run.clone(), 2), []);
    assert_eq!(check(LocalVm::Ended { epoch: Epoch(3), told: false }, run, 2), []);
}

#[test]
fn exit_unknown_to_current_session_is_reported() {
    let run = Want::Run(Box::new(run_order()));
    let unreported = LocalVm::Ended { epoch: Epoch(2), told: false };
    let report = DiffStep::ReportExit { container: container(1), epoch: Epoch(2) };
    assert_eq!(check(unreported, run, 2), [report]);
}

#[test]
fn changed_stop_order_is_sent_to_stopping_run() {
    let stop = Want::Stop { run: Box::new(run_order()), order: stop_order(1) };
    let slow = LocalVm::Run { epoch: Epoch(1), ending: StopSent::Stopping(stop_order(60)) };
    let sooner = DiffStep::Stop { container: container(1), order: stop_order(1) };
    assert_eq!(check(slow, stop, 1), [sooner]);
}
