//! Tests that the cluster and quota invariants detect violations. The fleet refuses to commit a
//! violation, so each test pairs the result of a valid command with a state that would have
//! forbidden the command.

use super::super::super::fixture as first;
use super::super::layout::{CELL_WIDE, Layout, cluster_id, datastore_id};
use super::super::{fixture, tenants::SECOND_TENANT};
use super::{Step, clusters, quotas};
use crate::cell::host_id;
use crate::synthetic;
use berth_model::availability::Proof;
use berth_model::command::{Planned, Principal};
use berth_model::{
    Change, ClusterId, Command, CommandBody, ContainerId, EndpointId, EndpointPolicy, Fact,
    NetworkId, RequestId, Timestamp,
};
use berth_scheduler::Fleet;
use berth_scheduler_core::planner::Planner;
use std::sync::Arc;

const LAYOUT: Layout = Layout { clusters: 2, hosts: 2, has_cell_wide: true };
const VM: ContainerId = ContainerId::from_bytes([1; 32]);

fn command(endpoint: EndpointId, body: CommandBody) -> Command {
    Command::new(Principal::Local, endpoint, RequestId::from_bytes([0; 16]), body)
}

/// Returns the fleet after applying a command one second later.
fn with_as(fleet: &Fleet, endpoint: EndpointId, body: CommandBody) -> Fleet {
    let (mut fleet, index) = (fleet.clone(), fleet.index() + 1);
    fleet.apply(index, Timestamp(index * 1000), command(endpoint, body)).unwrap();
    fleet
}

fn with(fleet: &Fleet, body: CommandBody) -> Fleet {
    with_as(fleet, EndpointId::SYSTEM, body)
}

fn with_policy(fleet: &Fleet, policy: EndpointPolicy) -> Fleet {
    let (endpoint, policy) = (SECOND_TENANT, Box::new(policy));
    with(fleet, CommandBody::SetEndpointPolicy { endpoint, policy, image_store: None })
}

fn with_image(fleet: &Fleet) -> Fleet {
    let image = Box::new(synthetic::image(datastore_id(CELL_WIDE)));
    with_as(fleet, SECOND_TENANT, CommandBody::RecordImage(image))
}

/// Returns a fleet of two clusters with one host each.
fn cell() -> Fleet {
    let founded = with(&Fleet::default(), fixture::bootstrap_command(&LAYOUT));
    (0..2).fold(founded, |fleet, number| {
        let facts = Box::new(fixture::host(number, &LAYOUT));
        with(&fleet, CommandBody::HostSeen { host: host_id(number), facts })
    })
}

/// Returns the fleet before and after the planner's next placement.
fn placement(mut fleet: Fleet) -> (Fleet, Fleet) {
    for _ in 0..60 {
        let plan = Planner::default().plan(&Arc::new(fleet.clone()), fleet.time().0);
        if !plan.items.is_empty() {
            let planned = Planned { at: plan.planned_at, by: 0 };
            let after = with(&fleet, CommandBody::Place { planned, items: plan.items });
            return (fleet, after);
        }
        fleet = with(&fleet, CommandBody::Release { ids: Vec::new() });
    }
    panic!("nothing was placed: {:?}", fleet.container(VM));
}

/// Returns the fleet before and after the first start of a container VM on the cell-wide datastore.
fn start(pin: Option<ClusterId>) -> (Fleet, Fleet) {
    let mut new = fixture::container(VM, fixture::SECOND_TENANTS_VMS.start);
    (new.spec.demand.cluster, new.spec.demand.datastore) = (pin, Some(datastore_id(CELL_WIDE)));
    let create = CommandBody::CreateContainer(Box::new(new));
    let (_, created) = placement(with_as(&with_image(&cell()), SECOND_TENANT, create));
    placement(with(&created, CommandBody::StartContainer { id: VM }))
}

#[track_caller]
fn check(before: &Fleet, after: &Fleet, expected: Option<&str>) {
    let command = &command(EndpointId::SYSTEM, CommandBody::Release { ids: Vec::new() });
    let step = Step { before, after, index: 1, command, answer: &Ok(Change::Nothing), events: &[] };
    let found = clusters::check(&step).or_else(|| quotas::check(&step));
    match found.as_ref().zip(expected) {
        Some((found, expected)) => assert!(found.contains(expected), "{found}"),
        None => assert_eq!(found.as_deref(), expected),
    }
}

#[test]
fn vm_start_outside_allowed_clusters_of_endpoint_is_detected() {
    let (before, after) = start(Some(cluster_id(0)));
    let only = |number| {
        let clusters = [cluster_id(number)].into();
        with_policy(&before, EndpointPolicy { clusters, ..EndpointPolicy::default() })
    };
    check(&only(0), &after, None);
    check(&only(1), &after, Some("outside the clusters of its endpoint"));
}

#[test]
fn vm_start_that_drops_or_changes_cluster_pin_is_detected() {
    let (before, after) = start(Some(cluster_id(0)));
    check(&before, &after, None);
    check(&before, &start(None).1, Some("changed its pin"));
    check(&before, &start(Some(cluster_id(1))).1, Some("changed its pin"));
}

#[test]
fn failover_to_excluded_cluster_is_detected() {
    let (_, fleet) = start(None);
    let vm = fleet.container(VM).unwrap();
    let (host, _) = vm.state.charged().unwrap();
    let started = Fact::VmStarted { container: VM, epoch: vm.epoch, started_at: fleet.time() };
    let fleet = with(&fleet, CommandBody::Observe { host, facts: vec![started] });
    let fleet = with(&fleet, CommandBody::HostSilent { host });
    let incident = fleet.incident_of(host).unwrap().number;
    let (before, after) =
        placement(with(&fleet, CommandBody::DeclareDead { incident, proof: Proof::Operator }));
    let cluster = fleet.host(host).unwrap().cluster;
    let limited = |clusters| with(&before, CommandBody::SetFailoverClusters { cluster, clusters });
    check(&limited(None), &after, None);
    check(&limited(Some(LAYOUT.cluster_ids().collect())), &after, None);
    check(&limited(Some([].into())), &after, Some("the policy excludes"));
}

#[test]
fn image_or_network_over_quota_is_detected() {
    let (before, none) = (cell(), EndpointPolicy::default);
    let network = first::network(NetworkId::from_bytes([1; 32]), 0);
    let grown = with_as(&with_image(&before), SECOND_TENANT, network);
    let policies = [
        EndpointPolicy { max_images: Some(0), ..none() },
        EndpointPolicy { max_image_bytes: Some(berth_model::Bytes(1)), ..none() },
        EndpointPolicy { max_networks: Some(0), ..none() },
    ];
    for policy in policies {
        let after = with_policy(&grown, policy);
        check(&before, &after, Some("more than its quota"));
        // Lowering a quota below the existing usage is not a violation.
        check(&grown, &after, None);
    }
}
