//! Checks the predictions of `explain`: the change that would admit a request, and the clusters
//! that have capacity for a container VM.

use crate::simulation::feature_mix::cell::Cell;
use crate::simulation::feature_mix::clients::PlacementRequest;
use crate::simulation::feature_mix::oracle::{Oracle, Request, Verdict};
use crate::simulation::feature_mix::{Violation, workload};
use berth_model::placement::explanation::Relaxation;
use berth_model::{Admission, ClusterPolicy, CommandBody, Demand, EndpointId, Host, Quota, Victim};
use berth_scheduler_core::placement::relocation::room_by_cluster;
use berth_scheduler_core::planner::placing::PlaceMode;
use std::sync::Arc;

const SYSTEM: EndpointId = EndpointId::SYSTEM;
const HOLD: PlaceMode = PlaceMode::Hold { hold_ms: None };

/// Reserves placements until a request is refused, applies the change that the refusal's
/// explanation suggests (a `Relaxation`), and retries the request.
pub fn relaxation(cell: &mut Cell) -> Result<(), Violation> {
    let (owner, spec) = (workload::tenant(cell), workload::placement_spec(cell));
    let mut request = PlacementRequest::new(cell, owner, spec, 6);
    let mut items = request.send(cell, HOLD)?.items.into_iter().zip(request.ids.clone());
    let Some((Err(_), id)) = items.find(|(item, _)| item.is_err()) else { return Ok(()) };
    request.ids = vec![id];
    let refusal = request.send(cell, PlaceMode::Decide)?.items.pop().and_then(Result::err);
    let Some(change) = refusal.and_then(|refusal| refusal.relaxation) else { return Ok(()) };
    if !relax(cell, owner, &mut Arc::make_mut(&mut request.spec).demand, &change)? {
        return Ok(());
    }
    cell.count("relaxations");
    match request.send(cell, HOLD)?.items.pop() {
        Some(Err(refusal)) => Err(format!("prediction: it does not fit with {change}: {refusal}")),
        Some(Ok(_)) | None => Ok(()),
    }
}

/// Applies the change to a request or quota that a refusal suggests. Returns false if the
/// suggestion is not specific enough to apply.
fn relax(
    cell: &mut Cell,
    owner: EndpointId,
    demand: &mut Demand,
    change: &Relaxation,
) -> Result<bool, Violation> {
    let fleet = Arc::clone(&cell.fleet);
    match change {
        Relaxation::LessCpu(amount) => demand.cpu -= *amount,
        Relaxation::LessMemory(amount) => {
            demand.machine_memory = demand.machine_memory.map(|memory| memory - *amount);
            demand.memory_reservation = demand.memory_reservation.min(demand.memory_class());
        }
        Relaxation::LessDisk(amount) => demand.disk -= *amount,
        Relaxation::LessReserved(amount) => demand.memory_reservation -= *amount,
        // Simulated requests need at most one unit of a host resource, so requesting less means
        // removing that resource from the demand.
        Relaxation::LessResource { name, .. } => drop(demand.resources.remove(name)),
        Relaxation::AnyHost => demand.host = None,
        Relaxation::AnyCluster => demand.cluster = None,
        Relaxation::AnyDatastore => demand.datastore = None,
        Relaxation::AnyNuma => demand.numa = None,
        Relaxation::WithoutNetwork(name) => drop(demand.networks.remove(name)),
        Relaxation::WithoutLabel { name } => drop(demand.host_labels.remove(name)),
        Relaxation::WithoutRule(name) => {
            let rule = fleet.rules().find(|rule| rule.name == *name);
            let rule = rule.ok_or_else(|| format!("prediction: there is no rule `{name}`"))?;
            cell.require(SYSTEM, CommandBody::RemoveRule { id: rule.id })?;
        }
        Relaxation::LargerQuota { amount, .. } => {
            // A simulated endpoint has a quota on at most one resource, so add the suggested
            // `amount` to whichever limit is set.
            let old = fleet.endpoint(owner).map(|it| it.quota.clone()).unwrap_or_default();
            let quota = Quota {
                cpu: old.cpu.map(|cpu| berth_model::MilliCpus(cpu.0 + amount)),
                memory: old.memory.map(|memory| berth_model::Bytes(memory.0 + amount)),
                containers: old.containers.map(|count| count + *amount as u32),
                disk: None,
            };
            let defaults = Default::default();
            cell.require(SYSTEM, CommandBody::ConfigureEndpoint { id: owner, defaults, quota })?;
        }
        Relaxation::WithoutAdmission => {
            for cluster in fleet.clusters() {
                let policy = ClusterPolicy { admission: Admission::Off, ..cluster.policy.clone() };
                cell.require(SYSTEM, CommandBody::SetPolicy { cluster: cluster.id, policy })?;
            }
        }
        Relaxation::OneMoreHost { .. } => return Ok(false),
    }
    Ok(true)
}

/// Checks that a cluster is reported to have capacity for a waiting container VM only if one of its
/// hosts would run the VM.
pub fn clusters(cell: &mut Cell) -> Result<(), Violation> {
    let (fleet, oracle) = (&*cell.fleet, Oracle::new(&cell.fleet));
    for vm in fleet.unplaced() {
        let oracle = oracle.without(&Vec::from_iter(vm.reservation.map(Victim::Reservation)));
        // `room_by_cluster` ignores the VM's cluster pin, disks and quota, so the oracle must
        // ignore them too.
        let (datastores, data) = Default::default();
        let request = Request { cluster: None, datastores, data, ..oracle.request(vm) };
        let refuses = |host: &Host| match fleet.host(host.id).map(|it| oracle.starts(&request, it))
        {
            Some(Verdict::No(reason)) => reason != "its quota",
            Some(Verdict::Yes | Verdict::Either) | None => false,
        };
        for (cluster, _) in room_by_cluster(fleet, vm).iter().filter(|(_, why)| why.is_none()) {
            cell.count("cluster comparisons");
            if fleet.hosts_of(*cluster).all(refuses) {
                return Err(format!("prediction: {cluster} is said to have room for {}", vm.name));
            }
        }
    }
    Ok(())
}
