//! Failover to another cluster, and what-if queries for the loss of a whole cluster.

use super::*;
use crate::whatif::{WhatIfQuery, WhatIfResult, answer};
use berth_model::availability::{Finding, Proof};
use berth_model::{ContainerSpec, Epoch};

fn fail_over_to(clusters: Option<&[ClusterId]>) -> CommandBody {
    let clusters = clusters.map(|ids| ids.iter().copied().collect());
    CommandBody::SetFailoverClusters { cluster: CLUSTER, clusters }
}

/// The host on which each container of `main` would restart if all its hosts were lost.
fn after_loss_of_main(cell: &Cell) -> Vec<Option<u8>> {
    let query = WhatIfQuery::LoseHosts { hosts: vec![host_id(1), host_id(2)] };
    let result = answer(&Arc::new(cell.fleet.clone()), &query);
    let WhatIfResult::Moves(mut found) = result else { panic!("{result:?}") };
    found.moves.sort_by_key(|it| it.subject);
    found.moves.iter().map(|it| Some(it.to.as_ref().ok()?.host.as_bytes()[0])).collect()
}

#[test]
fn failover_prefers_own_cluster_over_emptier_cluster() {
    let mut cell = cell_of(&[1, 2, 3], Storage::Shared);
    for (n, host) in [(1, 1), (2, 1), (3, 2), (4, 2), (5, 2)] {
        cell.run(n, host);
    }
    cell.lose(1);
    plan(&mut cell);
    assert_eq!(
        [1, 2].map(|n| cell.host_of(n)),
        [Some(2), Some(3)],
        "host 2 has capacity for only one VM"
    );
}

#[test]
fn failover_follows_cluster_policy_and_waits_for_fence() {
    let cases = [(None, Some(3)), (Some(&[THIRD_CLUSTER][..]), Some(5)), (Some(&[][..]), None)];
    for (clusters, expected) in cases {
        let mut cell = cell_of(&[1, 2, 3, 5], Storage::Shared);
        cell.apply_as_system(fail_over_to(clusters)).unwrap();
        set_maintenance(&mut cell, 2, true);
        cell.run(1, 1);
        // Run a VM on host 5, so that failover would choose the emptier host 3 if no failover
        // clusters were set.
        cell.run(2, 5);
        let incident = cell.fence(1, Finding::Dead);
        plan(&mut cell);
        assert_eq!(cell.host_of(1), Some(1), "the fence is not confirmed");
        cell.confirm(incident, Proof::LeaseEnded(store_id(100)));
        reload(&mut cell);
        if clusters.is_some() {
            let (host, refusal) = (host_id(3), PlacementRefusal::OtherCluster);
            let forced = cell.place(1, Decision::Host { host, epoch: Epoch(2) });
            assert_eq!(forced, Err(Rejection::HostRefuses { host, refusal }));
        }
        plan(&mut cell);
        assert_eq!(cell.host_of(1), expected, "{clusters:?}");
        set_maintenance(&mut cell, 2, false);
        plan(&mut cell);
        assert_eq!(cell.host_of(1), expected.or(Some(2)));
        assert_eq!(cell.fleet.container(vm_id(1)).unwrap().epoch, Epoch(2));
    }
}

#[test]
fn failover_respects_pins_and_endpoints_clusters() {
    let mut cell = cell_of(&[1, 2, 3, 5], Storage::Shared);
    allow(&mut cell, &[CLUSTER, THIRD_CLUSTER]);
    set_maintenance(&mut cell, 2, true);
    cell.create(1, 100, pinned(CLUSTER));
    cell.run(1, 1);
    cell.run(2, 1);
    cell.lose(1);
    // The planner refuses the first container, which must not keep it from placing the second.
    plan(&mut cell);
    plan(&mut cell);
    assert_eq!([1, 2].map(|n| cell.host_of(n)), [None, Some(5)]);
}

#[test]
fn containers_of_lost_cluster_restart_concurrently() {
    let mut cell = cell_of(&[1, 3], Storage::Shared);
    cell.run(1, 1);
    cell.run(2, 1);
    cell.lose(1);
    plan(&mut cell);
    assert_eq!([1, 2].map(|n| cell.host_of(n)), [Some(3), Some(3)]);
}

#[test]
fn failover_cluster_must_exist_and_cannot_be_removed_while_listed() {
    let mut cell = cell_of(&[1], Storage::Shared);
    let unknown = ClusterId::from_bytes([9; 16]);
    let of_unknown = CommandBody::SetFailoverClusters { cluster: unknown, clusters: None };
    for body in [fail_over_to(Some(&[unknown])), of_unknown] {
        assert_eq!(cell.apply_as_system(body), Err(Rejection::NoSuchCluster(unknown.to_string())));
    }
    cell.apply_as_system(fail_over_to(Some(&[CLUSTER, OTHER_CLUSTER]))).unwrap();
    assert_eq!(cell.apply_as_system(fail_over_to(Some(&[OTHER_CLUSTER]))), Ok(Change::Nothing));
    let remove = || CommandBody::RemoveCluster { cluster: OTHER_CLUSTER };
    assert!(matches!(cell.apply_as_system(remove()), Err(Rejection::InUse { .. })));
    cell.apply_as_system(fail_over_to(None)).unwrap();
    cell.apply_as_system(remove()).unwrap();
}

#[test]
fn what_if_cluster_loss_follows_failover_policy() {
    let mut cell = cell_of(&[1, 2, 3, 5], Storage::Shared);
    cell.create(3, 100, pinned(CLUSTER));
    for (n, host) in [(1, 1), (2, 2), (3, 1)] {
        cell.run(n, host);
    }
    assert_eq!(after_loss_of_main(&cell), [Some(3), Some(5), None]);
    cell.apply_as_system(fail_over_to(Some(&[THIRD_CLUSTER]))).unwrap();
    assert_eq!(after_loss_of_main(&cell), [Some(5), Some(5), None]);
    cell.apply_as_system(fail_over_to(Some(&[]))).unwrap();
    assert_eq!(after_loss_of_main(&cell), [None; 3]);
}

#[test]
fn what_if_loss_of_cluster_storage_restarts_only_vms_with_expendable_disks() {
    let mut cell = cell_of(&[1, 2, 3], Storage::PerCluster);
    cell.run_labelled(1, 1, 101, "berth.ha.delta=expendable");
    cell.run_labelled(2, 2, 101, "berth.ha.delta=kept");
    cell.create_volume(new_volume(1, 101)).unwrap();
    let labels = labels("berth.ha.delta=expendable");
    cell.create_spec(3, 101, ContainerSpec { labels, ..mounting(&[(1, true)]) });
    cell.run(3, 1);
    assert_eq!(after_loss_of_main(&cell), [Some(3), None, None]);
}
