//! The operations of a cell with several clusters: a second tenant, quotas, cluster limits,
//! failover policy, relocation, and migrations and drains between clusters.
//!
//! Guarantees: the fault-free phase ends cluster drains, but keeps all quotas and limits. The cell
//! must recover within those limits.

use super::super::fixture as first;
use super::super::rng::SimRng;
use super::fixture;
use super::layout::{self, FIRST_LOCAL, Layout};
use super::world::OutageContext;
use crate::cell::ENDPOINT;
use crate::synthetic;
use berth_model::command::{NewImage, RemovedImage};
use berth_model::endpoint::EndpointDefaults;
use berth_model::mobility::{Cause, MigrationReason};
use berth_model::{
    Bytes, ClusterId, CommandBody, ContainerId, ContainerVm, EndpointId, EndpointPolicy, ImageId,
    MilliCpus, NetworkId, Quota, VmState,
};
use berth_node_base::clock::Millis;
use berth_scheduler::Fleet;
use berth_scheduler_core::mobility::moves_to_cluster;
use berth_scheduler_core::placement::relocation;
use std::collections::BTreeSet;

pub const SECOND_TENANT: EndpointId = EndpointId::from_bytes([2; 16]);
const ROUND_MS: Millis = 2_000;

/// A command and the endpoint on whose behalf it is sent.
pub type Request = (EndpointId, CommandBody);

/// Returns the requests to send in this tick.
pub fn turn(fleet: &Fleet, context: &mut OutageContext) -> Vec<Request> {
    let mut requests = Vec::new();
    if !context.layout.is_multi_cluster() {
        return requests;
    }
    if context.now.is_multiple_of(ROUND_MS) {
        let drained = fleet.clusters().filter(|it| it.drain.is_some());
        for cluster in drained.map(|it| it.id) {
            if context.is_calm || context.rng.permille(150) {
                requests.push((EndpointId::SYSTEM, CommandBody::UndrainCluster { cluster }));
            }
        }
        if !context.is_calm {
            requests.extend(relocations(fleet));
            requests.extend(supply(fleet, context));
        }
    }
    if context.fault_chance(40) {
        requests.extend(random_command(fleet, context).map(|body| (EndpointId::SYSTEM, body)));
    }
    if context.fault_chance(30) {
        let tenant = any_tenant(&mut context.rng);
        requests.push((tenant, image_or_network(fleet, tenant, &mut context.rng)));
    }
    requests
}

/// Returns the commands that relocate VMs' disks to other datastores, at the same points as the
/// real API: before a VM's first start, and after the planner finds no host for that start.
fn relocations(fleet: &Fleet) -> impl Iterator<Item = Request> {
    fleet.containers().filter_map(|vm| {
        let was_refused = matches!(vm.state, VmState::Waiting { refused: Some(_), .. });
        let relocation = relocation::for_start(fleet, vm, was_refused)?;
        Some((vm.endpoint(), CommandBody::Relocate(Box::new(relocation))))
    })
}

/// Creates, starts and replaces the second tenant's container VMs. Each may be pinned to a cluster
/// or a local datastore.
fn supply(fleet: &Fleet, context: &mut OutageContext) -> Vec<Request> {
    let OutageContext { layout, rng, .. } = context;
    let supply = |number| {
        let name = fixture::name(number);
        if let Some(vm) = fleet.containers_of(SECOND_TENANT).find(|vm| vm.name == name) {
            if vm.state == VmState::Created {
                // Delay the VM's first start, so that its cluster may fail or be drained in the
                // meantime, which forces its disks to be relocated.
                return rng.permille(250).then_some(CommandBody::StartContainer { id: vm.id });
            }
            // Remove the VM occasionally, so that its replacement is subject to the current quota
            // and cluster limits.
            let remove = CommandBody::RemoveContainer { id: vm.id, force: true };
            return rng.permille(30).then_some(remove);
        }
        let mut new = fixture::container(ContainerId::random(rng.source()), number);
        let demand = &mut new.spec.demand;
        match rng.within(0..6) {
            0 | 1 => demand.cluster = Some(any_cluster(layout, rng)),
            2 => {
                let host = rng.within(0..layout.hosts as u64) as usize;
                demand.datastore = Some(layout::datastore_id(FIRST_LOCAL + host));
            }
            _ => {}
        }
        Some(CommandBody::CreateContainer(Box::new(new)))
    };
    fixture::SECOND_TENANTS_VMS.filter_map(supply).map(|body| (SECOND_TENANT, body)).collect()
}

fn random_command(fleet: &Fleet, context: &mut OutageContext) -> Option<CommandBody> {
    let OutageContext { layout, rng, .. } = context;
    let cluster = any_cluster(layout, rng);
    Some(match rng.within(0..12) {
        0..2 => set_policy(any_tenant(rng), layout, rng),
        2..4 => set_quota(fleet, any_tenant(rng), rng),
        4..6 => {
            let clusters = rng.permille(700).then(|| some_clusters(layout, rng));
            CommandBody::SetFailoverClusters { cluster, clusters }
        }
        6 => {
            let to = rng.permille(300).then(|| any_cluster(layout, rng));
            CommandBody::DrainCluster { cluster, to, move_pinned: rng.permille(500) }
        }
        _ => {
            let vms: Vec<&ContainerVm> = fleet.containers().collect();
            let moves = moves_to_cluster(fleet, rng.pick(&vms)?.id, cluster, rng.permille(300));
            let reason = MigrationReason::new(Cause::Operator, "");
            CommandBody::Migrate { moves: moves.ok()?, reason }
        }
    })
}

/// Returns a command that sets a random endpoint policy. The image limits allow for the one image
/// that each tenant starts with.
pub fn set_policy(endpoint: EndpointId, layout: &Layout, rng: &mut SimRng) -> CommandBody {
    let is_limited = rng.permille(if endpoint == ENDPOINT { 300 } else { 700 });
    let policy = EndpointPolicy {
        clusters: if is_limited { some_clusters(layout, rng) } else { BTreeSet::new() },
        max_images: Some(rng.within(1..4) as u32),
        max_image_bytes: Some(Bytes::mib(rng.within(4..16))),
        max_networks: Some(rng.within(0..3) as u32),
        ..EndpointPolicy::default()
    };
    CommandBody::SetEndpointPolicy { endpoint, policy: Box::new(policy), image_store: None }
}

/// Returns a command that sets the endpoint's quota for one resource to about its current usage, or
/// removes the quota.
fn set_quota(fleet: &Fleet, id: EndpointId, rng: &mut SimRng) -> CommandBody {
    let (used, mut quota) = (fleet.usage(id), Quota::default());
    let less = rng.within(0..2);
    match rng.within(0..6) {
        0 => quota.containers = Some(used.containers.saturating_sub(less as u32)),
        1 => quota.cpu = Some(MilliCpus(used.cpu.0.saturating_sub(less))),
        2 => quota.memory = Some(Bytes(used.memory.0.saturating_sub(less))),
        3 => quota.disk = Some(Bytes(used.disk.0.saturating_sub(less))),
        _ => {}
    }
    CommandBody::ConfigureEndpoint { id, defaults: EndpointDefaults::default(), quota }
}

/// Creates or removes an image or a network. No container VM uses them.
fn image_or_network(fleet: &Fleet, tenant: EndpointId, rng: &mut SimRng) -> CommandBody {
    let number = rng.within(0..2) as usize;
    if rng.permille(500) {
        return match fleet.network_named(tenant, first::NETWORKS[number]) {
            Some(network) => CommandBody::RemoveNetwork { id: network.id },
            None => first::network(NetworkId::random(rng.source()), number),
        };
    }
    let (id, references) = (ImageId::from_bytes([number as u8 + 2; 32]), Vec::new());
    if fleet.image(tenant, id).is_some() {
        let removed = RemovedImage { id, references, whole: true, force: false };
        return CommandBody::RemoveImage(Box::new(removed));
    }
    let image = synthetic::image(layout::datastore_id(layout::shared_in(0)));
    CommandBody::RecordImage(Box::new(NewImage { id, references, ..image }))
}

fn any_tenant(rng: &mut SimRng) -> EndpointId {
    if rng.permille(500) { ENDPOINT } else { SECOND_TENANT }
}

fn any_cluster(layout: &Layout, rng: &mut SimRng) -> ClusterId {
    layout::cluster_id(rng.within(0..layout.clusters as u64) as usize)
}

fn some_clusters(layout: &Layout, rng: &mut SimRng) -> BTreeSet<ClusterId> {
    layout.cluster_ids().filter(|_| rng.permille(600)).collect()
}
