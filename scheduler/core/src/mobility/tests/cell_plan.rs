//! Tests of balancing across clusters, of storage balancing, and of moves to a datastore.

use super::*;
use berth_model::cell_balancing::CellBalancing;
use berth_model::disk_copy::COPIES_DISKS_LABEL;
use berth_model::migration::{MIRRORS_LABEL, MOVES_DISKS_LABEL};
use berth_model::mobility::{DiskMove, MigrationReason};
use berth_model::volume::{DEFAULT_STORE, KNOWN, StorePlace};
use berth_model::{
    Admission, Bytes, ClusterPolicy, ContainerSpec, DatastoreFault, Demand, HostFacts, Record,
    Setting, VolumeWork, Want,
};

use BalancingMode::{Advise, Automatic, Off};

/// Hosts below 10 are in `main`, and the others in `side`.
fn host_facts(n: u8, datastores: &[u8]) -> HostFacts {
    let mut facts = migrating(switched(n, storing(n, datastores)));
    facts.cluster = if n < 10 { "main" } else { "side" }.to_owned();
    facts.labels.extend(
        [MIRRORS_LABEL, MOVES_DISKS_LABEL, COPIES_DISKS_LABEL]
            .map(|it| (it.to_owned(), KNOWN.to_owned())),
    );
    facts
}

impl World {
    /// Two hosts of `main` that reach the datastores 100 and 101. Each VM takes a quarter of a host.
    fn of_two_hosts(vms: &[(u8, &str)]) -> World {
        let mut world = World::new(2, vms);
        world.report_use(10, false);
        world.cell.apply_as_system(set_store(DEFAULT_STORE, Some(any_datastore()))).unwrap();
        world.cell.time += 60_000;
        world
    }

    fn with_side(mut self, datastores: [u8; 2]) -> World {
        for (n, datastore) in [11, 12].into_iter().zip(datastores) {
            self.cell.host(n, host_facts(n, &[datastore]));
        }
        self.cell.time += 60_000;
        self
    }

    fn set_modes(&mut self, modes: [BalancingMode; 2]) {
        for (id, mode) in [CLUSTER, OTHER_CLUSTER].into_iter().zip(modes) {
            let settings =
                CellBalancing { clusters: mode, storage: mode, ..CellBalancing::DEFAULT };
            let (record, set) = (Record::Cluster(id), Setting::CellBalancing(settings).into());
            self.cell
                .apply_as_system(CommandBody::ChangeSettings { record, set, remove: Vec::new() })
                .unwrap();
        }
    }

    /// Reports the used GiB of datastore 100, which has 100.
    fn report_use(&mut self, used: u64, is_slow: bool) {
        for n in 1..=2 {
            let mut facts = host_facts(n, &[100, 101]);
            facts.datastores.get_mut(&store_id(100)).unwrap().free = Bytes::gib(100 - used);
            facts.labels.extend(is_slow.then(|| problem_label(100, DatastoreFault::Slow)));
            self.cell.host(n, facts);
        }
    }

    fn add_volumes(&mut self, sizes: &[u64]) {
        for (n, gib) in (1..).zip(sizes) {
            let (size, epoch) = (Bytes::gib(*gib), Some(berth_model::Epoch(1)));
            let new = berth_model::command::NewVolume { size, epoch, ..new_volume(n, 100) };
            self.cell.create_volume(new).unwrap();
        }
    }

    fn cell_plan(&self) -> Vec<PlannedMove> {
        plan_cell(&self.cell.fleet, &self.usage, self.now(), &|| false)
    }

    fn planned_volumes(&self) -> Vec<u8> {
        let number = |one: PlannedMove| {
            if let Route::Volume { volume, .. } = one.route {
                Some(volume.as_bytes()[0])
            } else {
                None
            }
        };
        self.cell_plan().into_iter().filter_map(number).collect()
    }

    fn in_side(&self) -> usize {
        self.hosts().iter().filter(|host| **host > 10).count()
    }

    fn move_disks(&mut self, with_volumes: bool) -> Result<(), Rejection> {
        let disks = DiskMove { container: vm_id(1), to: store_id(101), with_volumes };
        let moves = moves_to_datastore(&self.cell.fleet, disks, (None, None), false)?;
        let reason = MigrationReason::new(Cause::Operator, "");
        self.cell.apply_as_system(CommandBody::MigrateDisks { moves, reason, disks }).map(drop)
    }

    fn delta_of(&self, n: u8) -> u8 {
        self.cell.fleet.container(vm_id(n)).unwrap().datastore.unwrap().as_bytes()[0]
    }
}

const SIX: [(u8, &str); 6] = [(1, ""), (1, ""), (1, ""), (2, ""), (2, ""), (2, "")];

#[test]
fn new_cluster_is_filled_only_if_both_clusters_are_automatic() {
    let mut world = World::of_two_hosts(&SIX).with_side([110, 110]);
    let plan = world.cell_plan();
    assert_eq!(plan.iter().map(|one| one.load[1]).collect::<Vec<_>>(), [625_000, 500_000, 375_000]);
    assert_eq!(
        (plan[0].reason.as_str(), plan[0].cost),
        ("main is at 75 % and side at 0 %", Bytes::gib(2))
    );
    for (modes, planned) in
        [([Automatic, Off], 0), ([Automatic, Advise], 3), ([Advise, Automatic], 3)]
    {
        world.set_modes(modes);
        world.advance(200);
        assert_eq!((world.cell_plan().len(), world.in_side()), (planned, 0), "{modes:?}");
    }
    world.set_modes([Automatic; 2]);
    world.advance(55);
    assert_eq!(world.in_side(), 0, "the imbalance must persist");
    world.advance(7200);
    assert_eq!((world.in_side(), world.causes()), (3, vec![Cause::Balance; 3]));
}

#[test]
fn balancing_keeps_pins_rules_failover_and_the_brake() {
    let crosses = |world: &World| {
        world.cell_plan().iter().filter(|one| matches!(one.route, Route::Clusters { .. })).count()
    };
    let local = World::of_two_hosts(&SIX).with_side([111, 112]);
    assert_eq!(crosses(&local), 0, "no VM could fail over from a local datastore");

    let mut world = World::of_two_hosts(&[]).with_side([110, 110]);
    for n in 1..=4 {
        let pinned = Demand { cluster: Some(CLUSTER), disk: Bytes::gib(1), ..demand() };
        world.cell.create_spec(n, 100, spec(pinned));
        world.cell.run(n, 1 + n % 2);
    }
    assert_eq!(crosses(&world), 0);
    let moves = vec![berth_model::mobility::Move {
        container: vm_id(1),
        to: host_id(11),
        manner: MigrationMode::Live,
    }];
    let forced = CommandBody::Migrate { moves, reason: MigrationReason::new(Cause::Balance, "") };
    assert!(world.cell.apply_as_system(forced).unwrap_err().to_string().contains("pinned"));

    world.cell.run_under(5, 1, "berth.ha.move=never");
    world.cell.run_under(6, 2, "app=db");
    assert_eq!(crosses(&world), 1);
    world.cell.change_availability(|policy| policy.armed = false);
    assert_eq!(crosses(&world), 0);
    world.cell.change_availability(|policy| policy.armed = true);
    world.apply(prefer("app=db", 2));
    assert_eq!(crosses(&world), 0);
}

#[test]
fn spread_rule_is_repaired_in_a_new_cluster() {
    let mut world = World::of_two_hosts(&[(1, "app=web"), (2, "app=web")]);
    world.apply(rule(1, "app=web", RuleKind::Spread { scope: Scope::Cluster, max_skew: 1 }));
    let mut world = world.with_side([110, 110]);
    assert_eq!(world.cell.fleet.broken_rules().len(), 1);
    world.set_modes([Automatic; 2]);
    world.advance(600);
    assert_eq!((world.causes(), world.cell.fleet.broken_rules()), (vec![Cause::Rule], Vec::new()));
}

#[test]
fn failover_capacity_is_restored_and_the_target_keeps_its_own() {
    let mut world = World::of_two_hosts(&SIX).with_side([110, 110]);
    let tolerate = |world: &mut World, cluster| {
        let policy = world.cell.fleet.cluster(cluster).unwrap().policy.clone();
        // A `pack` cluster takes no part in levelling, so only the failover capacity causes moves.
        let (admission, strategy) =
            (Admission::HostFailures { count: 1 }, berth_model::Strategy::Pack);
        let policy = ClusterPolicy { admission, strategy, ..policy };
        world.cell.apply_as_system(CommandBody::SetPolicy { cluster, policy }).unwrap();
    };
    tolerate(&mut world, CLUSTER);
    let reasons: Vec<String> = world.cell_plan().into_iter().map(|one| one.reason).collect();
    assert_eq!(reasons, ["main lacks its failover capacity"; 2]);
    for n in 7..=9 {
        world.cell.apply(new_image(&["busybox:latest"], 110)).unwrap();
        world.cell.create_spec(n, 110, spec(demand()));
        world.cell.run(n, 11 + n % 2);
    }
    tolerate(&mut world, OTHER_CLUSTER);
    assert_eq!(world.cell_plan(), [], "one move is possible, but would not be enough");
}

#[test]
fn full_datastore_gives_the_fewest_bytes() {
    let mut world = World::of_two_hosts(&[]);
    world.add_volumes(&[40, 30, 12, 4, 9]);
    world.report_use(95, false);
    assert_eq!(world.planned_volumes(), [3, 4]);
    world.advance(100);
    assert_eq!(world.cell.fleet.busy_volumes().count(), 0, "the default mode only advises");
    world.set_modes([Automatic; 2]);
    world.advance(600);
    let moving = world.cell.fleet.busy_volumes().map(|it| (it.id, it.work().cloned()));
    let expected = [3, 4].map(|n| (volume_id(n), Some(VolumeWork::Move { to: store_id(101) })));
    assert_eq!(moving.collect::<Vec<_>>(), expected, "no further move starts meanwhile");
}

#[test]
fn full_datastore_gives_the_delta_disk_of_a_stopped_container() {
    let mut world = World::of_two_hosts(&[(1, "")]);
    world.cell.exited(1, 1, berth_model::Epoch(1), 0);
    world.report_use(81, false);
    let [planned] = &world.cell_plan()[..] else { panic!("{:?}", world.cell_plan()) };
    world.cell.apply_as_system(planned.command.clone()).unwrap();
    assert_eq!(
        world.cell.fleet.offline_copy_of(vm_id(1)).unwrap().copies.delta,
        Some(store_id(101))
    );
}

#[test]
fn storage_balancing_keeps_fixed_stores_rules_and_hosts() {
    let mut world = World::of_two_hosts(&[]);
    world.add_volumes(&[20]);
    let spec = ContainerSpec { labels: labels("app=db"), ..mounting(&[(1, true)]) };
    world.cell.create_spec(1, 100, spec);
    world.report_use(85, false);
    assert_eq!(world.planned_volumes(), [1]);

    let place = StorePlace::Datastore { datastore: store_id(100), folder: "main".to_owned() };
    world.cell.apply_as_system(set_store(DEFAULT_STORE, Some(place))).unwrap();
    assert_eq!(world.planned_volumes(), [0; 0]);
    world.cell.apply_as_system(set_store(DEFAULT_STORE, Some(any_datastore()))).unwrap();

    let mut third = host_facts(3, &[100]);
    third.datastores.get_mut(&store_id(100)).unwrap().free = Bytes::gib(15);
    world.cell.host(3, third.clone());
    assert_eq!(world.planned_volumes(), [0; 0], "host 3 does not reach the other datastore");
    third.datastores.extend(host_facts(3, &[101]).datastores);
    world.cell.host(3, third);
    assert_eq!(world.planned_volumes(), [1]);

    world.apply(rule(1, "app=db", RuleKind::Together { scope: Scope::Datastore }));
    assert_eq!(world.planned_volumes(), [0; 0]);
}

#[test]
fn steady_growth_causes_a_move_and_one_large_write_does_not() {
    for (samples, planned) in [([50, 52, 54, 56], 1), ([20, 20, 56, 56], 0)] {
        let mut world = World::of_two_hosts(&[]);
        world.add_volumes(&[20]);
        for used in samples {
            world.report_use(used, false);
            world.cell.time += 1_200_000;
            world.usage.note_datastores(&world.cell.fleet, Timestamp(world.cell.time));
        }
        assert_eq!(world.planned_volumes().len(), planned, "{samples:?}");
    }
}

#[test]
fn slow_datastore_gives_one_running_disk_at_a_time() {
    let mut world = World::of_two_hosts(&[(1, ""), (2, "")]);
    world.set_modes([Automatic; 2]);
    world.report_use(10, true);
    world.advance(290);
    assert_eq!(world.causes(), []);
    world.advance(200);
    assert_eq!([1, 2].map(|n| world.delta_of(n)), [101, 100]);
    world.report_use(10, false);
    world.advance(3600);
    assert_eq!(world.causes(), [Cause::Balance]);
}

#[test]
fn migration_moves_the_disks_and_the_image_to_a_named_datastore() {
    let mut world = World::of_two_hosts(&[]);
    world.add_volumes(&[5]);
    world.cell.create_spec(1, 100, mounting(&[(1, true)]));

    world.cell.run(1, 1);
    let charged = |world: &World| {
        [100, 101].map(|n| world.cell.fleet.datastore(store_id(n)).unwrap().charged)
    };

    world.move_disks(false).unwrap();
    assert_eq!(charged(&world), [Bytes::gib(15), Bytes::gib(10)]);
    world.cell.stayed(1, 1);
    assert_eq!((world.delta_of(1), charged(&world)), (100, [Bytes::gib(15), Bytes::ZERO]));
    let order = &crate::assignment::assignment_for(&world.cell.fleet, host_id(2)).vms[&vm_id(1)];
    assert_eq!((order.datastore, &order.want), (store_id(101), &Want::Discard));
    world.cell.discarded(1, 2);

    world.move_disks(true).unwrap();
    world.cell.moved(1, 2);
    let fleet = &world.cell.fleet;
    assert_eq!(
        (world.delta_of(1), fleet.volume(volume_id(1)).unwrap().datastore()),
        (101, Some(store_id(101)))
    );
    assert!(fleet.image(ENDPOINT, IMAGE).unwrap().datastores.contains(&store_id(101)));
    assert!(world.move_disks(true).unwrap_err().to_string().contains("already on it"));
}

#[test]
fn disk_move_needs_a_target_host_that_supports_it() {
    let mut world = World::of_two_hosts(&[(1, "")]);
    let mut old = host_facts(2, &[100, 101]);
    old.labels.remove(MOVES_DISKS_LABEL);
    world.cell.host(2, old);
    assert!(world.move_disks(false).unwrap_err().to_string().contains("install the same"));
    world.cell.host(2, host_facts(2, &[100]));
    assert!(world.move_disks(false).unwrap_err().to_string().contains("other than its own"));
}

#[test]
fn balancing_leaves_the_target_cluster_room_for_the_loss_of_a_host() {
    let vms = [1, 1, 1, 1, 2, 2, 2, 2].map(|host| (host, ""));
    let mut world = World::of_two_hosts(&vms).with_side([100, 100]);
    for (n, host) in [(21, 11), (22, 12)] {
        world.cell.run_under(n, host, "");
    }
    let plan =
        plan_cell(&world.cell.fleet, &Usage::default(), Timestamp(world.cell.time), &|| false);
    assert_eq!(plan.iter().filter(|it| matches!(it.route, Route::Clusters { .. })).count(), 2);
}

#[test]
fn container_larger_than_the_load_of_its_cluster_does_not_break_the_plan() {
    let mut world = World::of_two_hosts(&[(1, ""), (1, "")]).with_side([110, 110]);
    let large = Demand { cpu: berth_model::MilliCpus::whole(3), disk: Bytes::gib(1), ..demand() };
    world.cell.create_spec(3, 100, spec(large));
    world.cell.run(3, 2);
    world.apply(CommandBody::SetMaintenance { host: host_id(2), maintenance: true });
    assert!(!world.cell_plan().is_empty());
}
