//! Case `rack` of `berth bench failover`: the time needed to place all VMs of a failed rack again.
//!
//! The cell is one cluster, 85 % full. The benchmark measures the CPU time of applying commands and
//! planning, from the first `HostSilent` until the last container VM runs again. Does not: wait for
//! leases, log writes or boots; hosts report each start as successful immediately.

use crate::cell::{self, Cell};
use crate::clock;
use crate::engine::{Commits, EngineError};
use crate::failover::{FILL, Options};
use crate::report::BenchReport;
use crate::synthetic::{RACK_HOSTS, SyntheticCell};
use berth_model::availability::{Finding, Proof};
use berth_model::command::{CommandBody, Planned};
use berth_model::{Change, Fact, HostFacts, HostId, Strategy, VmState};
use berth_scheduler_core::planner::{PlanOutcome, Planner};
use std::collections::BTreeMap;

const CASE: &str = "rack";

pub fn run(
    report: &mut BenchReport,
    Options { hosts, vms, seed }: Options,
) -> Result<(), EngineError> {
    let synthetic_cell = SyntheticCell::new(hosts, vms, FILL, seed);
    let Some((_, first)) = synthetic_cell.hosts().next() else { return Ok(()) };
    let (cluster, datastores) = (first.cluster, first.datastores);
    let join = |(_, facts)| HostFacts {
        cluster: cluster.clone(),
        datastores: datastores.clone(),
        ..facts
    };
    let mut commits = Commits::founded(Cell::of(
        synthetic_cell.hosts().map(join),
        cell::policy(Strategy::Spread),
    ))?;
    let mut planner = Planner::default();
    for image in synthetic_cell.images().take(1) {
        commits.apply(CommandBody::RecordImage(Box::new(image)))?;
    }
    for number in 0..vms {
        commits.apply(CommandBody::CreateContainer(Box::new(synthetic_cell.container(number))))?;
    }
    settle(&mut commits, &mut planner)?;
    for number in 0..vms {
        commits.apply(CommandBody::StartContainer { id: synthetic_cell.container_id(number) })?;
    }
    settle(&mut commits, &mut planner)?;

    // Choose the hosts to fail. In a small cell, fail less than a whole rack, so that the remaining
    // hosts have capacity for the displaced VMs.
    let lost: Vec<HostId> = (0..RACK_HOSTS.min(hosts / 20)).map(cell::host_id).collect();
    let runs: usize = lost.iter().map(|host| commits.fleet().placed_on(*host).count()).sum();
    let started = clock::process_cpu();
    for host in &lost {
        commits.apply(CommandBody::HostSilent { host: *host })?;
    }
    let silences: Vec<u64> = commits.fleet().silences().map(|incident| incident.number).collect();
    for incident in silences {
        commits.apply(CommandBody::JudgeHost {
            incident,
            finding: Finding::Dead,
            evidence: Vec::new(),
        })?;
        commits.apply(CommandBody::FenceHost { incident })?;
        let fence = commits.fleet().incident(incident).and_then(|incident| incident.fence);
        if let Some((fence, datastore)) = fence.zip(datastores.keys().next()) {
            commits.apply(CommandBody::ConfirmFence {
                incident,
                fence,
                proof: Proof::LeaseEnded(*datastore),
            })?;
        }
    }
    let plans = settle(&mut commits, &mut planner)?;
    let took = clock::process_cpu().saturating_sub(started);
    report.figure(CASE, "hosts_lost", lost.len() as f64, "count");
    report.figure(CASE, "vms_lost", runs as f64, "count");
    report.figure(CASE, "plans", f64::from(plans), "count");
    report.figure(CASE, "decision_ms", clock::milliseconds(took), "ms");
    let fleet = commits.fleet();
    let left =
        lost.iter().flat_map(|host| fleet.placed_on(*host)).count() + fleet.recovering_count();
    let result = if left == 0 {
        Ok(format!("{runs} of {runs}"))
    } else {
        Err(format!("{left} of {runs} did not restart"))
    };
    report.check(CASE, "all_run_again", result);
    Ok(())
}

/// Plans and starts VMs until the planner has nothing left to place. Returns the number of planning
/// passes.
pub(crate) fn settle(commits: &mut Commits, planner: &mut Planner) -> Result<u32, EngineError> {
    let mut plans = 0;
    loop {
        let plan = planner.plan(&commits.snapshot(), 0);
        if plan.items.is_empty() {
            return Ok(plans);
        }
        plans += 1;
        let planned = Planned { at: plan.planned_at, by: 0 };
        let change = commits.apply(CommandBody::Place { planned, items: plan.items })?;
        let Change::Placed { items } = change else {
            return Err(EngineError::OddAnswer(Box::new(change)));
        };
        let fleet = commits.snapshot();
        planner.settle(plan.number, &PlanOutcome::Applied(&items), &fleet, 0);
        let mut reports: BTreeMap<HostId, Vec<Fact>> = BTreeMap::new();
        for vm in items.iter().flatten().filter_map(|id| fleet.container(*id)) {
            if let VmState::Starting { host, .. } = vm.state {
                let started =
                    Fact::VmStarted { container: vm.id, epoch: vm.epoch, started_at: fleet.time() };
                reports.entry(host).or_default().push(started);
            }
        }
        for (host, facts) in reports {
            commits.apply(CommandBody::Observe { host, facts })?;
        }
    }
}
