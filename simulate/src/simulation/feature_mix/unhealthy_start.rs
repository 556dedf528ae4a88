//! Unhealthy starts: with an odd seed, something is already wrong when each round of operations begins.

use super::cell::Cell;
use super::clients::PlacementRequest;
use super::{Violation, nodes, properties, workload};
use berth_model::{Bytes, CommandBody, Demand, EndpointId, MilliCpus, PlacementSpec};
use berth_scheduler_core::planner::placing::PlaceMode;
use std::sync::Arc;

/// Injects one kind of fault. The operator leaves a dead or drained host alone for the rest of the round.
pub fn begin(cell: &mut Cell) -> Result<(), Violation> {
    let hosts = properties::failure_domain(cell);
    (cell.outages.lasting, cell.outages.failing) = Default::default();
    match cell.rng.within(0..5) {
        0 => {
            cell.count("starts with dead hosts");
            hosts.iter().for_each(|host| nodes::power_off(cell, *host));
            cell.outages.lasting.extend(hosts);
            nodes::detect(cell)
        }
        1 => {
            cell.count("starts with drained hosts");
            cell.outages.lasting.extend(&hosts);
            hosts.into_iter().try_for_each(|host| {
                cell.require(EndpointId::SYSTEM, CommandBody::DrainHost { host })
            })
        }
        2 => {
            cell.count("starts with full hosts");
            fill_hosts(cell)
        }
        3 => {
            cell.count("starts with a full datastore");
            super::host_groups::fill_datastore(cell, 0)
        }
        _ => {
            cell.count("starts with failing hosts");
            cell.outages.failing.extend(hosts);
            Ok(())
        }
    }
}

/// Reserves nearly all the memory that admission control allows.
fn fill_hosts(cell: &mut Cell) -> Result<(), Violation> {
    let fleet = Arc::clone(&cell.fleet);
    for gib in [4, 2, 1] {
        let memory = Bytes::gib(gib);
        let demand = Demand {
            cpu: MilliCpus(500),
            memory: Bytes(memory.0 / 2),
            machine_memory: Some(memory),
            ..Demand::default()
        };
        let spec = PlacementSpec { demand, ..PlacementSpec::default() };
        let fitting =
            fleet.hosts().filter(|it| cell.fleet.free_on_host(it).memory > memory).count();
        if fitting > 0 {
            PlacementRequest::new(cell, workload::TENANTS[1], spec, fitting as u64)
                .send(cell, PlaceMode::Hold { hold_ms: None })?;
        }
    }
    Ok(())
}
