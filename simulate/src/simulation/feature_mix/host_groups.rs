//! The operations on groups of hosts: drains of a rack, labels, admission control for a fault domain,
//! rolling maintenance with its tool, balancing of clusters and datastores, moves of disks, and disk limits. They
//! join the random requests in a run's last round.

use super::cell::Cell;
use super::coverage::Occasion;
use super::topology::FAST;
use super::{Violation, nodes, properties};
use berth_model::availability::BalancingMode;
use berth_model::cell_balancing::CellBalancing;
use berth_model::container::disk_limits::DiskLimits;
use berth_model::mobility::{Cause, DiskMove, MigrationReason};
use berth_model::rolling::{HostPhase, HostStep, RollingOptions, RollingState, RollingStep};
use berth_model::{
    Admission, ClusterId, ClusterPolicy, CommandBody, EndpointId, HostId, Record, Setting,
    Timestamp,
};
use berth_scheduler_core::mobility::{EvacuationStep, moves_to_datastore, plan_evacuation};
use std::sync::Arc;

pub fn act(cell: &mut Cell) -> Result<(), Violation> {
    let fleet = Arc::clone(&cell.fleet);
    let Some(cluster) = cell.pick(fleet.clusters()) else { return Ok(()) };
    let command = match cell.rng.within(0..26) {
        16..20 => {
            let settings = CellBalancing {
                clusters: BalancingMode::Automatic,
                storage: BalancingMode::Automatic,
                ..CellBalancing::DEFAULT
            };
            let (record, set) =
                (Record::Cluster(cluster.id), Setting::CellBalancing(settings).into());
            CommandBody::ChangeSettings { record, set, remove: Vec::new() }
        }
        20..23 => return disk_move(cell).map_or(Ok(()), |it| cell.require(EndpointId::SYSTEM, it)),
        23 | 24 => return fill_datastore(cell, 5),
        25.. => {
            let Some(endpoint) = cell.pick(fleet.endpoints()) else { return Ok(()) };
            let limits = DiskLimits::from_rates([Some(1 << 20), None, Some(100), None]);
            let (record, set) = (Record::Endpoint(endpoint.id), Setting::DiskLimits(limits).into());
            CommandBody::ChangeSettings { record, set, remove: Vec::new() }
        }
        0 => {
            let hosts = properties::failure_domain(cell);
            hosts.iter().for_each(|host| cell.record_coverage_on(Occasion::Drain, *host));
            CommandBody::DrainHosts { hosts: hosts.into_iter().collect() }
        }
        1 => {
            let value = cell.rng.permille(500).then(|| FAST.1.to_owned());
            let hosts = properties::failure_domain(cell).into_iter().collect();
            CommandBody::ChangeHosts {
                hosts,
                maintenance: None,
                labels: [(FAST.0.to_owned(), value)].into(),
            }
        }
        2 | 3 => {
            let level = if cell.rng.permille(700) { "rack" } else { "zone" }.to_owned();
            let policy = ClusterPolicy {
                admission: Admission::DomainFailure { level },
                ..cluster.policy.clone()
            };
            CommandBody::SetPolicy { cluster: cluster.id, policy }
        }
        choice => {
            let step = match choice {
                4..10 => {
                    let options = RollingOptions {
                        parallel: cell.rng.within(1..4) as u32,
                        timeout_seconds: 60,
                        settle_seconds: cell.rng.within(0..2) as u32,
                        uses_failover_capacity: cell.rng.permille(500),
                    };
                    let hosts = fleet.hosts_of(cluster.id).map(|host| host.id).collect();
                    RollingStep::Start { hosts, options, reopens_first: false }
                }
                10 => RollingStep::Cancel,
                _ => RollingStep::Change { paused: Some(choice == 11), parallel: None },
            };
            CommandBody::RollMaintenance { cluster: cluster.id, step }
        }
    };
    cell.apply(command).map(drop)
}

/// Returns a possible move of a random container VM's disks.
pub fn disk_move(cell: &mut Cell) -> Option<CommandBody> {
    let fleet = Arc::clone(&cell.fleet);
    let (vm, to) = cell.pick(fleet.containers()).zip(cell.pick(fleet.datastores()))?;
    let disks = DiskMove { container: vm.id, to: to.id, with_volumes: cell.rng.permille(500) };
    let moves = moves_to_datastore(&fleet, disks, (None, None), cell.rng.permille(300)).ok()?;
    let reason = MigrationReason::new(Cause::Operator, "");
    Some(CommandBody::MigrateDisks { moves, reason, disks })
}

/// Makes the hosts of a datastore report that only `percent` of it is free.
pub fn fill_datastore(cell: &mut Cell, percent: u64) -> Result<(), Violation> {
    let fleet = Arc::clone(&cell.fleet);
    let Some(datastore) = cell.pick(fleet.datastores()) else { return Ok(()) };
    for host in fleet.hosts_at(datastore.id).filter(|it| it.is_connected()) {
        if cell.outages.dead_hosts.contains(&host.id) {
            continue;
        }
        let mut facts = nodes::reported_facts(host);
        facts
            .datastores
            .entry(datastore.id)
            .and_modify(|it| it.free = berth_model::Bytes(it.capacity.0 * percent / 100));
        drop(cell.apply(CommandBody::HostSeen { host: host.id, facts })?);
    }
    Ok(())
}

/// Applies the moves of automatic storage balancing.
pub fn balance_storage(cell: &mut Cell, commands: Vec<CommandBody>) -> Result<(), Violation> {
    commands.into_iter().try_for_each(|command| {
        cell.count("moves of storage balancing");
        cell.require(EndpointId::SYSTEM, command)
    })
}

/// Starts the moves of the stored objects of drained clusters, as the leader's controller does.
pub fn evacuate(cell: &mut Cell) -> Result<(), Violation> {
    let fleet = Arc::clone(&cell.fleet);
    for cluster in fleet.clusters() {
        for (_, step) in plan_evacuation(&cell.fleet, cluster.id, Timestamp(cell.now)) {
            if let EvacuationStep::Start(command) = step {
                cell.count("evacuated objects");
                cell.require(EndpointId::SYSTEM, *command)?;
            }
        }
    }
    Ok(())
}

/// Runs one tick of the tool, which reboots each host that it can claim.
pub fn run_tool(cell: &mut Cell) -> Result<(), Violation> {
    let fleet = Arc::clone(&cell.fleet);
    for cluster in fleet.clusters().map(|cluster| cluster.id) {
        let Some(rolling) = fleet.rolling_maintenance(cluster) else { continue };
        for host in rolling.active() {
            let worker = "tool".to_owned();
            if host.phase == HostPhase::Working {
                if !cell.fault(150) {
                    nodes::power_on(cell, host.id)?;
                }
                cell.require(
                    EndpointId::SYSTEM,
                    step(cluster, host.id, HostStep::Finish { worker }),
                )?;
            } else if host.phase == HostPhase::Drained
                && rolling.state == RollingState::Running
                && cell.apply(step(cluster, host.id, HostStep::Claim { worker }))?.is_ok()
            {
                nodes::power_off(cell, host.id);
            }
        }
    }
    Ok(())
}

/// Applies the leader's steps.
pub fn advance(cell: &mut Cell, steps: Vec<CommandBody>) -> Result<(), Violation> {
    for step in steps {
        let CommandBody::RollMaintenance { cluster, .. } = step else { continue };
        let is_running = cell.fleet.rolling_maintenance(cluster).is_some_and(|it| !it.has_ended());
        // An earlier step of the same plan may have completed the maintenance.
        if let (Err(why), true) = (cell.apply(step)?, is_running) {
            return Err(format!("agreement: apply rejects a step of a rolling maintenance: {why}"));
        }
    }
    Ok(())
}

/// A claimed host is empty and in maintenance, after every command.
pub fn check_claims(cell: &Cell) -> Result<(), Violation> {
    let fleet = &*cell.fleet;
    let all = fleet.clusters().filter_map(|cluster| fleet.rolling_maintenance(cluster.id));
    let claimed = all.flat_map(|rolling| &rolling.hosts).filter(|host| host.phase.is_claimed());
    for host in claimed.filter_map(|host| fleet.host(host.id)) {
        cell.count("claimed hosts");
        if !host.maintenance || fleet.placed_on(host.id).next().is_some() {
            return Err(format!("safety: the claimed {} is in use", host.facts.name));
        }
    }
    Ok(())
}

/// In a steady state, no rolling maintenance is still running.
pub fn check_settled(cell: &Cell) -> Result<(), Violation> {
    for cluster in cell.fleet.clusters() {
        let Some(rolling) = cell.fleet.rolling_maintenance(cluster.id) else { continue };
        cell.count("ends of rolling maintenance");
        if rolling.state == RollingState::Running {
            return Err(format!(
                "progress: at {:?}, {} still has {rolling:?}",
                Timestamp(cell.now),
                cluster.name
            ));
        }
    }
    Ok(())
}

fn step(cluster: ClusterId, host: HostId, step: HostStep) -> CommandBody {
    CommandBody::RollMaintenance { cluster, step: RollingStep::Host { host, step } }
}
