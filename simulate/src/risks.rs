//! `berth bench risks`: the time to assess the protection of all container VMs.
//!
//! The cell is 60 % full, and has racks and zones. The cases differ in its clusters and their admission control.

use crate::clock;
use crate::engine::{Commits, EngineError};
use crate::maintenance::{Options, start_vms};
use crate::report::BenchReport;
use crate::synthetic::{RACK, SyntheticCell};
use berth_model::{Admission, ClusterPolicy, CommandBody, Permille, Strategy};
use berth_scheduler::protection::assess;
use berth_scheduler_core::whatif::protection::Outcome;

const FILL: Permille = Permille(600);

pub fn run(Options { hosts, vms, seed }: Options) -> BenchReport {
    let about = format!(
        "{hosts} hosts, {vms} container VMs; the loss of each host, rack, zone and cluster"
    );
    let mut report = BenchReport::new("risks", about);
    let cell = SyntheticCell::new(hosts, vms, FILL, seed).equipped();
    let cases = [
        ("default", cell.clone(), Admission::Off),
        ("tolerate-host", cell.clone(), Admission::HostFailures { count: 1 }),
        ("one-cluster", cell.with_clusters(1), Admission::DomainFailure { level: RACK.to_owned() }),
    ];
    for (case, cell, admission) in cases {
        if let Err(error) = measure(&mut report, case, (&cell, vms), &admission) {
            report.check(case, "commands_accepted", Err(error.to_string()));
        }
    }
    report
}

fn measure(
    report: &mut BenchReport,
    case: &str,
    (cell, vms): (&SyntheticCell, u32),
    admission: &Admission,
) -> Result<(), EngineError> {
    let mut commits = Commits::founded(cell.cell(Strategy::Spread))?;
    start_vms(&mut commits, cell, vms)?;
    for cluster in commits.snapshot().clusters() {
        let policy = ClusterPolicy { admission: admission.clone(), ..cluster.policy.clone() };
        commits.apply(CommandBody::SetPolicy { cluster: cluster.id, policy })?;
    }
    let (fleet, began, cpu) = (commits.snapshot(), clock::now(), clock::process_cpu());
    let protection = assess(&fleet, &|| false);
    report.figure(case, "assessment_ms", clock::milliseconds(began.elapsed()), "ms");
    report.figure(
        case,
        "cpu_ms",
        clock::milliseconds(clock::process_cpu().saturating_sub(cpu)),
        "ms",
    );
    report.figure(case, "outcomes", protection.vms.values().flatten().count() as f64, "count");
    let of_hosts = protection.vms.values().filter_map(|outcomes| outcomes.first());
    let protected = of_hosts.filter(|(_, outcome)| *outcome == Outcome::Restarts).count();
    let detail = format!("{protected} of {vms}");
    report.check(
        case,
        "all_survive_a_host",
        if protected == vms as usize { Ok(detail) } else { Err(detail) },
    );
    Ok(())
}
