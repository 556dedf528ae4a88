//! Migrations to another cluster, and the drain of a whole cluster.

use super::*;
use crate::mobility::{Leaving, Mover, Usage, drain_status, moves_for, moves_to_cluster};
use berth_model::mobility::MigrationMode::{Cold, Live};
use berth_model::mobility::{
    Cause, Migration, MigrationBlocker, MigrationMode, MigrationReason, Move,
};
use berth_model::{ClusterPolicy, ContainerSpec, Timestamp};

/// Plans and begins the migration of container 1, as `berth migrate --to-cluster` does.
fn begin(cell: &mut Cell, to: ClusterId, cold: bool) -> Result<(u8, MigrationMode), Rejection> {
    let moves = moves_to_cluster(&cell.fleet, vm_id(1), to, cold)?;
    let first = (moves[0].to.as_bytes()[0], moves[0].manner);
    let reason = MigrationReason::new(Cause::Operator, "asked");
    cell.apply_as_system(CommandBody::Migrate { moves, reason }).unwrap();
    Ok(first)
}

/// Completes all open migrations, as the nodes would.
fn complete(cell: &mut Cell) {
    let open: Vec<Migration> = cell.fleet.migrations().cloned().collect();
    for Migration { container, from, to, epoch, manner: mode, .. } in open {
        let (n, from, to) = (container.as_bytes()[0], from.as_bytes()[0], to.as_bytes()[0]);
        match mode {
            Live => cell.moved(n, to),
            Cold => {
                cell.exited(n, from, epoch, 143);
                cell.started(n, to, epoch.next())
            }
        };
    }
}

fn run_mover(cell: &mut Cell) {
    let mut mover = Mover::default();
    for _ in 0..8 {
        cell.time += 10_000;
        for proposal in mover.plan(&cell.fleet, &Usage::default(), Timestamp(cell.time)) {
            cell.apply_as_system(proposal.command()).unwrap();
        }
        complete(cell);
    }
}

fn blocker<T: std::fmt::Debug>(answer: Result<T, Rejection>) -> MigrationBlocker {
    let Err(Rejection::Immovable { why, .. }) = answer else { panic!("{answer:?}") };
    *why
}

fn pin_of(cell: &Cell, n: u8) -> Option<ClusterId> {
    cell.fleet.container(vm_id(n)).unwrap().spec.demand.cluster
}

fn set_cpu_model(cell: &mut Cell, cluster: ClusterId, model: &str) {
    let before = cell.fleet.cluster(cluster).unwrap().policy.clone();
    let policy = ClusterPolicy { cpu_model: model.to_owned(), ..before };
    cell.apply_as_system(CommandBody::SetPolicy { cluster, policy }).unwrap();
}

fn drain(to: Option<ClusterId>, move_pinned: bool) -> CommandBody {
    CommandBody::DrainCluster { cluster: CLUSTER, to, move_pinned }
}

#[test]
fn live_migration_copies_disks_to_target_cluster() {
    let mut cell = cell_of(&[1, 2, 3], Storage::PerCluster);
    cell.create_volume(new_volume(1, 101)).unwrap();
    cell.create_spec(1, 101, ContainerSpec { demand: pinned(CLUSTER), ..mounting(&[(1, true)]) });
    cell.run(1, 1);
    assert_eq!(begin(&mut cell, OTHER_CLUSTER, false), Ok((3, Live)));
    reload(&mut cell);
    assert_eq!(pin_of(&cell, 1), Some(CLUSTER));
    complete(&mut cell);
    assert_eq!((cell.host_of(1), cell.state_name(1)), (Some(3), "running"));
    assert_eq!((delta_of(&cell, 1), datastore_of_volume(&cell, 1)), (Some(102), Some(102)));
    assert_eq!(pin_of(&cell, 1), Some(OTHER_CLUSTER));
    reload(&mut cell);
}

#[test]
fn cross_cluster_migration_updates_existing_pin_but_adds_none() {
    for (mode, pin) in [(Live, None), (Cold, None), (Live, Some(CLUSTER)), (Cold, Some(CLUSTER))] {
        let mut cell = cell_of(&[1, 3, 5], Storage::Shared);
        cell.create(1, 100, Demand { cluster: pin, ..demand() });
        cell.run(1, 1);
        assert_eq!(begin(&mut cell, THIRD_CLUSTER, mode == Cold), Ok((5, mode)));
        complete(&mut cell);
        assert_eq!((cell.host_of(1), cell.state_name(1)), (Some(5), "running"));
        assert_eq!(
            (delta_of(&cell, 1), pin_of(&cell, 1)),
            (Some(100), pin.and(Some(THIRD_CLUSTER)))
        );
        reload(&mut cell);
    }
}

#[test]
fn failed_migration_keeps_old_cluster_pin() {
    let mut cell = cell_of(&[1, 3], Storage::Shared);
    cell.create(1, 100, pinned(CLUSTER));
    cell.run(1, 1);
    begin(&mut cell, OTHER_CLUSTER, false).unwrap();
    cell.stayed(1, 1);
    assert_eq!((cell.host_of(1), pin_of(&cell, 1)), (Some(1), Some(CLUSTER)));
}

#[test]
fn live_migration_requires_target_cpu_model_to_include_source_features() {
    let mut cell = cell_of(&[1, 3, 5], Storage::Shared);
    set_cpu_model(&mut cell, CLUSTER, "x86-64-v3");
    set_cpu_model(&mut cell, THIRD_CLUSTER, "x86-64-v4");
    cell.run(1, 1);
    let direct = blocker(cell.apply_as_system(migrate(&[(1, 3)], Live)));
    assert!(matches!(&direct, MigrationBlocker::OtherCpuModel { to, .. } if to == "side"));
    assert_eq!(blocker(begin(&mut cell, OTHER_CLUSTER, false)), direct);
    assert_eq!(begin(&mut cell, THIRD_CLUSTER, false), Ok((5, Live)));
    complete(&mut cell);
    assert_eq!(begin(&mut cell, OTHER_CLUSTER, true), Ok((3, Cold)));
}

#[test]
fn migration_to_unsuitable_cluster_is_refused_with_reason() {
    let mut cell = cell_of(&[1, 3, 5], Storage::PerCluster);
    allow(&mut cell, &[CLUSTER, OTHER_CLUSTER]);
    cell.create(1, 101, demand());
    assert_eq!(blocker(begin(&mut cell, OTHER_CLUSTER, false)), MigrationBlocker::NotRunning);
    cell.run(1, 1);
    let forbidden = MigrationBlocker::ClusterNotAllowed { cluster: "third".to_owned() };
    assert_eq!(blocker(begin(&mut cell, THIRD_CLUSTER, false)), forbidden);
    assert_eq!(blocker(cell.apply_as_system(migrate(&[(1, 5)], Live))), forbidden);
    let own = blocker(begin(&mut cell, CLUSTER, false));
    assert!(matches!(own, MigrationBlocker::AlreadyThere { .. }), "{own}");
    let planned = blocker(begin(&mut cell, OTHER_CLUSTER, true));
    for cold in [planned, blocker(cell.apply_as_system(migrate(&[(1, 3)], Cold)))] {
        assert!(cold.to_string().contains("host-3 cannot reach"), "{cold}");
    }
    let unknown = begin(&mut cell, ClusterId::from_bytes([9; 16]), false);
    assert!(matches!(unknown, Err(Rejection::NoSuchCluster(_))), "{unknown:?}");
}

#[test]
fn move_back_and_host_drain_stay_in_the_cluster() {
    let mut cell = cell_of(&[1, 3], Storage::Shared);
    cell.run(1, 1);
    let moves = vec![Move { container: vm_id(1), to: host_id(3), manner: Live }];
    let body = CommandBody::Migrate { moves, reason: MigrationReason::new(Cause::MoveBack, "") };
    let refusal = cell.apply_as_system(body).unwrap_err().to_string();
    assert!(refusal.contains("only an operator or a drain"), "{refusal}");
    assert!(moves_for(&cell.fleet, vm_id(1), None, false).is_err());
    cell.apply_as_system(CommandBody::DrainHost { host: host_id(1) }).unwrap();
    run_mover(&mut cell);
    assert_eq!(cell.host_of(1), Some(1));
}

#[test]
fn cross_cluster_migration_is_refused_below_feature_level_5() {
    let mut cell = Cell::new();
    cell.raise_level(FeatureLevel(4));
    [1, 3].into_iter().for_each(|n| cell.host(n, host_facts(n, Storage::Shared)));
    cell.run(1, 1);
    let (host, refusal) = ("host-3".to_owned(), PlacementRefusal::OtherCluster);
    let refused = MigrationBlocker::Refused { host, refusal };
    for mode in [Live, Cold] {
        assert_eq!(blocker(cell.apply_as_system(migrate(&[(1, 3)], mode))), refused);
    }
    assert!(matches!(begin(&mut cell, OTHER_CLUSTER, false), Err(Rejection::LevelTooLow { .. })));
}

#[test]
fn migration_counts_against_concurrency_limit_of_source_cluster() {
    let mut cell = cell_of(&[1, 2, 3, 5], Storage::Shared);
    cell.change_availability(|policy| policy.migration.per_cluster = 1);
    cell.run(1, 1);
    cell.run(2, 2);
    cell.apply_as_system(migrate(&[(1, 3)], Live)).unwrap();
    let second = blocker(cell.apply_as_system(migrate(&[(2, 5)], Live)));
    assert!(matches!(second, MigrationBlocker::Limit { most: 1, .. }), "{second}");
}

#[test]
fn cluster_drain_moves_vms_to_named_or_allowed_cluster() {
    for (to, allowed) in [(Some(THIRD_CLUSTER), &[][..]), (None, &[CLUSTER, THIRD_CLUSTER][..])] {
        let mut cell = cell_of(&[1, 2, 3, 5], Storage::PerCluster);
        allow(&mut cell, allowed);
        cell.change_availability(|policy| policy.move_back = true);
        for (n, host) in [(1, 1), (2, 1), (3, 2)] {
            cell.create(n, 101, demand());
            cell.run(n, host);
        }
        cell.apply_as_system(drain(to, false)).unwrap();
        reload(&mut cell);
        run_mover(&mut cell);
        let places = |cell: &Cell| [1, 2, 3].map(|n| (cell.host_of(n), delta_of(cell, n)));
        assert_eq!(places(&cell), [(Some(5), Some(103)); 3]);
        cell.apply_as_system(CommandBody::UndrainCluster { cluster: CLUSTER }).unwrap();
        assert_eq!(cell.fleet.homes().count(), 0, "nothing moves back between clusters");
    }
}

#[test]
fn cluster_drain_moves_pinned_containers_only_with_move_pinned() {
    let mut cell = cell_of(&[1, 3], Storage::Shared);
    cell.create(1, 100, pinned(CLUSTER));
    cell.run(1, 1);
    cell.run(2, 1);
    cell.apply_as_system(drain(None, false)).unwrap();
    run_mover(&mut cell);
    assert_eq!([1, 2].map(|n| cell.host_of(n)), [Some(1), Some(3)]);
    let left = drain_status(&cell.fleet, host_id(1), Timestamp(cell.time)).unwrap().left;
    let [(_, Leaving::Held(why))] = &left[..] else { panic!("{left:?}") };
    assert_eq!(blocker::<()>(Err(why.clone())), MigrationBlocker::PinnedToCluster);
    cell.apply_as_system(drain(None, true)).unwrap();
    run_mover(&mut cell);
    assert_eq!((cell.host_of(1), pin_of(&cell, 1)), (Some(3), Some(OTHER_CLUSTER)));
}

#[test]
fn cluster_drain_falls_back_to_cold_migration() {
    let mut cell = cell_of(&[1, 3], Storage::Shared);
    set_cpu_model(&mut cell, CLUSTER, "x86-64-v3");
    cell.run(1, 1);
    cell.apply_as_system(drain(None, false)).unwrap();
    run_mover(&mut cell);
    let modes: Vec<MigrationMode> = cell.fleet.ended_migrations().map(|it| it.manner).collect();
    assert_eq!((cell.host_of(1), modes), (Some(3), vec![Cold]));
}

#[test]
fn ending_cluster_drain_keeps_only_preexisting_host_maintenance() {
    let mut cell = cell_of(&[1, 2, 3], Storage::Shared);
    let maintenance = |cell: &Cell| cell.fleet.hosts().map(|it| it.maintenance).collect::<Vec<_>>();
    let undrain = || CommandBody::UndrainCluster { cluster: CLUSTER };
    set_maintenance(&mut cell, 2, true);
    cell.apply_as_system(drain(None, false)).unwrap();
    cell.apply_as_system(drain(Some(THIRD_CLUSTER), false)).unwrap();
    assert_eq!(maintenance(&cell), [true, true, false]);
    let removal = cell.apply_as_system(CommandBody::RemoveCluster { cluster: THIRD_CLUSTER });
    assert!(matches!(removal, Err(Rejection::InUse { .. })), "{removal:?}");
    reload(&mut cell);
    cell.apply_as_system(undrain()).unwrap();
    assert_eq!(maintenance(&cell), [false, true, false]);
    assert_eq!(cell.fleet.cluster(CLUSTER).unwrap().drain, None);
    assert_eq!(cell.fleet.drains().count(), 0, "maintenance without a drain moves no VM");
    assert_eq!(cell.apply_as_system(undrain()), Ok(Change::Nothing));
}

#[test]
fn cluster_drain_requires_existing_and_distinct_clusters() {
    let mut cell = cell_of(&[1], Storage::Shared);
    let unknown = ClusterId::from_bytes([9; 16]);
    for (body, text) in [
        (drain(Some(CLUSTER), false), "must be another cluster"),
        (drain(Some(unknown), false), "no cluster named"),
        (CommandBody::DrainCluster { cluster: unknown, to: None, move_pinned: true }, "no cluster"),
        (CommandBody::UndrainCluster { cluster: unknown }, "no cluster named"),
    ] {
        let refusal = cell.apply_as_system(body).unwrap_err().to_string();
        assert!(refusal.contains(text), "{refusal}");
    }
    assert_eq!(cell.fleet.drains().count(), 0);
}

#[test]
fn cluster_drain_keeps_a_shared_disk_shared() {
    let mut cell = cell_of(&[1, 2], Storage::PerCluster);
    cell.raise_level(FeatureLevel::SAFEGUARDS);
    // The host with only local storage and the local datastores would win a tie.
    for (n, stores) in [(3, &[3][..]), (4, &[4, 102]), (5, &[5, 102])] {
        let (datastores, cluster) = (storing(n, stores).datastores, "side".to_owned());
        cell.host(n, HostFacts { datastores, cluster, ..host_facts(n, Storage::PerCluster) });
    }
    cell.run_labelled(1, 1, 101, "");
    let drain = CommandBody::DrainCluster { cluster: CLUSTER, to: None, move_pinned: false };
    let preview = crate::whatif::preview(
        &Arc::new(cell.fleet),
        crate::whatif::PlannedOperation::Empty(drain, vec![host_id(1)]),
        &|| false,
    );
    assert_eq!(
        preview.unwrap().stages[0].fleet.container(vm_id(1)).unwrap().datastore,
        Some(store_id(102))
    );
}
