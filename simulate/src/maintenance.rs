//! `berth bench maintenance`: a rolling reboot in simulated time, with the default limit and with one
//! host at a time.
//!
//! The cell is one cluster, 60 % full, that tolerates the loss of a rack. The production planner and
//! apply decide every step. The leader is replaced halfway.
//!
//! Does not: run VMs or hosts. A migration takes [`MIGRATION_MS`], and a reboot [`REBOOT_MS`].

use crate::cell::{self, Cell};
use crate::checks::none_of;
use crate::engine::{Commits, EngineError};
use crate::lost_rack::settle;
use crate::report::BenchReport;
use crate::synthetic::{RACK, SyntheticCell};
use berth_model::migration::MigrationCost;
use berth_model::rolling::{HostPhase, HostStep, RollingOptions, RollingState, RollingStep};
use berth_model::{
    Admission, ClusterId, ClusterPolicy, CommandBody, Fact, HostId, Permille, Strategy, Timestamp,
};
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::mobility::{Mover, Usage};
use berth_scheduler_core::planner::Planner;

const FILL: Permille = Permille(600);
const TICK_MS: u64 = 5000;
const MIGRATION_MS: u64 = 5000;
const REBOOT_MS: u64 = 120_000;
const SPEEDUP_MIN: f64 = 5.0;

#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub hosts: u32,
    pub vms: u32,
    pub seed: u64,
}

pub fn run(options: Options) -> BenchReport {
    let Options { hosts, vms, .. } = options;
    let about = format!(
        "{hosts} hosts in one cluster that tolerates the loss of a rack, {vms} container VMs; \
         simulated time, with {} s for a migration and {} s for a reboot",
        MIGRATION_MS / 1000,
        REBOOT_MS / 1000
    );
    let mut report = BenchReport::new("maintenance", about);
    if let Err(error) = compare(&mut report, options) {
        report.check("all", "commands_accepted", Err(error.to_string()));
    }
    report
}

fn compare(report: &mut BenchReport, options: Options) -> Result<(), EngineError> {
    let (fleet, cluster) = filled(options)?;
    let serial = reboot(report, "serial", (&fleet, cluster), 1)?;
    let speedup =
        serial / reboot(report, "parallel", (&fleet, cluster), RollingOptions::DEFAULT.parallel)?;
    report.figure("parallel", "speedup", speedup, "times");
    let detail = format!("{speedup:.1} times as fast; the goal is {SPEEDUP_MIN}");
    report.check(
        "parallel",
        "fast_enough",
        if speedup >= SPEEDUP_MIN { Ok(detail) } else { Err(detail) },
    );
    Ok(())
}

fn filled(Options { hosts, vms, seed }: Options) -> Result<(Fleet, ClusterId), EngineError> {
    let synthetic = SyntheticCell::new(hosts, vms, FILL, seed).with_clusters(1).equipped();
    let policy = cell::policy(Strategy::Spread);
    let cell = Cell::of(synthetic.hosts().map(|(_, facts)| facts), policy.clone());
    let mut commits = Commits::founded(cell)?;
    start_vms(&mut commits, &synthetic, vms)?;
    let cluster = commits.fleet().clusters().next().expect("the cell has a cluster").id;
    let policy =
        ClusterPolicy { admission: Admission::DomainFailure { level: RACK.to_owned() }, ..policy };
    commits.apply(CommandBody::SetPolicy { cluster, policy })?;
    Ok((commits.fleet().clone(), cluster))
}

pub(crate) fn start_vms(
    commits: &mut Commits,
    synthetic: &SyntheticCell,
    vms: u32,
) -> Result<(), EngineError> {
    for image in synthetic.images() {
        commits.apply(CommandBody::RecordImage(Box::new(image)))?;
    }
    let mut planner = Planner::default();
    for number in 0..vms {
        commits.apply(CommandBody::CreateContainer(Box::new(synthetic.container(number))))?;
    }
    settle(commits, &mut planner)?;
    for number in 0..vms {
        commits.apply(CommandBody::StartContainer { id: synthetic.container_id(number) })?;
    }
    settle(commits, &mut planner).map(drop)
}

/// Reboots every host, and returns the simulated hours that this took.
fn reboot(
    report: &mut BenchReport,
    case: &str,
    (fleet, cluster): (&Fleet, ClusterId),
    parallel: u32,
) -> Result<f64, EngineError> {
    let (mut commits, mut mover, mut now) =
        (Commits::from_fleet(fleet.clone()), Mover::default(), fleet.time());
    let hosts: Vec<HostId> = fleet.hosts().map(|host| host.id).collect();
    let (half, options) =
        (hosts[hosts.len() / 2], RollingOptions { parallel, ..RollingOptions::DEFAULT });
    let step = RollingStep::Start { hosts, options, reopens_first: false };
    commits.apply_at(now, CommandBody::RollMaintenance { cluster, step })?;
    let (mut most, mut problems) = (0, Vec::new());
    loop {
        now.0 += TICK_MS;
        let before = commits.snapshot();
        let rolling = before.rolling_maintenance(cluster).expect("it was started");
        if rolling.state != RollingState::Running {
            problems.extend((rolling.state != RollingState::Done).then(|| rolling.reason.clone()));
            break;
        }
        most = most.max(rolling.active().count());
        if rolling.host(half).is_some_and(|it| it.phase == HostPhase::Drained) {
            mover = Mover::default();
        }
        let claimed = rolling.active().filter(|host| host.phase.is_claimed());
        problems.extend(
            claimed
                .filter(|it| !before.is_empty_host(it.id))
                .map(|it| format!("{} is not empty", it.id)),
        );
        for command in reports(&before, cluster, now) {
            commits.apply_at(now, command)?;
        }
        for step in mover.plan_rolling(commits.fleet(), now) {
            commits.apply_at(now, step)?;
        }
        for proposal in mover.plan(commits.fleet(), &Usage::default(), now) {
            commits.apply_at(now, proposal.command())?;
        }
    }
    let (after, hours) = (commits.fleet(), (now.0 - fleet.time().0) as f64 / 3_600_000.0);
    let untouched =
        after.hosts().filter(|host| host.maintenance || host.facts.boot_id != "rebooted");
    problems
        .extend(untouched.map(|host| format!("{} was not rebooted and returned", host.facts.name)));
    problems.extend(
        (after.counts() != fleet.counts()).then(|| "a container VM has stopped".to_owned()),
    );
    report.figure(case, "hours", hours, "h");
    report.figure(case, "hosts_at_once", most as f64, "count");
    report.figure(case, "migrations", after.ended_migration_count() as f64, "count");
    report.check(case, "all_rebooted", none_of(&problems, "every host, while it was empty"));
    Ok(hours)
}

/// Returns what the nodes and the rebooting tool report at `now`.
fn reports(fleet: &Fleet, cluster: ClusterId, now: Timestamp) -> Vec<CommandBody> {
    let finished = fleet.migrations().filter(|open| open.since.0 + MIGRATION_MS <= now.0);
    let moved = finished.map(|open| {
        let (container, number) = (open.container, open.number);
        let fact = match open.cancelled.clone() {
            Some(reason) => Fact::VmStayed { container, number, reason },
            None => Fact::VmMoved { container, number, cost: MigrationCost::default() },
        };
        CommandBody::Observe { host: open.from, facts: vec![fact] }
    });
    let mut commands: Vec<CommandBody> = moved.collect();
    for own in fleet.rolling_maintenance(cluster).into_iter().flat_map(|rolling| rolling.active()) {
        let (host, worker) = (own.id, "reboot".to_owned());
        let step =
            |step| CommandBody::RollMaintenance { cluster, step: RollingStep::Host { host, step } };
        if own.phase == HostPhase::Drained {
            commands.extend([step(HostStep::Claim { worker }), CommandBody::HostSilent { host }]);
        } else if own.phase == HostPhase::Working
            && own.since.0 + REBOOT_MS <= now.0
            && let Some(record) = fleet.host(host)
        {
            let mut facts = Box::new((*record.facts).clone());
            facts.boot_id = "rebooted".to_owned();
            commands
                .extend([CommandBody::HostSeen { host, facts }, step(HostStep::Finish { worker })]);
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rolling_reboot_is_five_times_as_fast_as_one_host_at_a_time() {
        let report = run(Options { hosts: 96, vms: 576, seed: 1 });
        assert_eq!(report.failed(), 0, "{}", report.text());
        assert_eq!(report.value("serial", "hosts_at_once"), Some(1.0));
    }
}
