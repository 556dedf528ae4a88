//! `berth bench rules`: the cost of placement rules, and whether they are satisfied.
//!
//! For each kind of rule, the churn of `bench plan` runs on a separate cell with the same requests,
//! labels and departures, and one rule that covers all groups. A [`checker::Referee`] that shares
//! no code with the scheduler checks every placement. With `--trace huawei:…`, all requests of that
//! trace run in file order, with its NUMA widths and its three rules.

mod checker;
mod huawei;
mod kinds;

use crate::engine::EngineError;
use crate::mix::Workload;
use crate::plan::{Churn, Load};
use crate::report::BenchReport;
use crate::trace::{Source, Trace, TraceError};
use berth_model::{Permille, Strategy};
use checker::Referee;
use kinds::Kind;

const BENCH: &str = "rules";
const FILL: Permille = Permille(850);
/// Columns of the summary table. `ratio_to_plain` compares a rule's placement cost with the cost
/// without rules. A high ratio fails no check, because timings depend on the machine.
const COLUMNS: [&str; 5] =
    ["cpu_us_per_decision", "ratio_to_plain", "placed", "refused", "violations"];

#[derive(Clone, Debug)]
pub struct Options {
    pub hosts: u32,
    pub vms: u32,
    pub seed: u64,
    pub strategy: Strategy,
    /// Number of placement requests that are decided together and then applied to the fleet as one
    /// command.
    pub batch: u32,
    pub trace: Option<Source>,
}

#[derive(Debug, thiserror::Error)]
pub enum RulesError {
    #[error(transparent)]
    Trace(#[from] TraceError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("the {0} trace has no rules; use huawei:HOSTS,RACKS,REQUESTS or omit the trace")]
    NoRules(&'static str),
}

pub fn run(options: &Options) -> Result<BenchReport, RulesError> {
    match options.trace.as_ref().map(Source::read).transpose()? {
        None => by_kind(options),
        Some(Trace::Huawei(trace)) => Ok(huawei::run(&trace, options.batch, options.seed)?),
        Some(other @ (Trace::Azure(_) | Trace::Alibaba(_))) => {
            Err(RulesError::NoRules(other.name()))
        }
    }
}

fn by_kind(options: &Options) -> Result<BenchReport, RulesError> {
    let Options { hosts, vms, seed, strategy, batch, .. } = *options;
    let about = format!(
        "{hosts} hosts in racks of 16, {vms} container VMs in groups of ten, 85 % full, with \
         churn; strategy {strategy:?}, {batch} decisions per command; in memory, no log, no \
         network"
    );
    let mut report = BenchReport::new(BENCH, about);
    let mut plain = None;
    for kind in Kind::ALL {
        let case = kind.name();
        let mut workload = Workload::new(None, hosts, vms, FILL, strategy);
        workload.mix = workload.mix.labelled(kinds::labels);
        let load = Load { vms: vms.into(), batch: batch.into(), seed };
        let rules: Vec<_> = kind.rule().map(|rule| (case, rule)).into_iter().collect();
        let (measured, referee) =
            Churn::run_observed(workload, load, &rules, |fleet| Referee::new(kind, fleet))?;
        measured.add_figures(&mut report, case);
        let each = measured.cpu_us_per_decision();
        let plain = *plain.get_or_insert(each);
        report.figure(case, "ratio_to_plain", each / f64::max(plain, 1e-9), "times");
        report.figure(case, "placed", measured.spent.decisions as f64, "count");
        report.figure(case, "violations", referee.violations.len() as f64, "count");
        if kind == Kind::PreferredApart {
            report.figure(case, "unwanted_pairs", referee.unwanted as f64, "count");
        }
        measured.check(&mut report, case);
        let detail =
            "every placement checked when it was made, by code independent of the scheduler";
        report.check(case, "no_violation", crate::checks::none_of(&referee.violations, detail));
    }
    let cases: Vec<String> = Kind::ALL.iter().map(|kind| kind.name().to_owned()).collect();
    let table = report.table(&cases, &COLUMNS);
    report.note(&table);
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trace::generated;

    fn options() -> Options {
        let strategy = Strategy::Spread;
        Options { hosts: 64, vms: 640, seed: 1, strategy, batch: 20, trace: None }
    }

    #[test]
    fn no_rule_kind_is_violated_in_small_fleet() {
        for strategy in [Strategy::Pack, Strategy::Spread] {
            let report = run(&Options { strategy, ..options() }).unwrap();
            assert_eq!(report.failed(), 0, "{}", report.text());
            for kind in Kind::ALL {
                assert!(report.value(kind.name(), "placed").unwrap() > 300.0, "{}", report.text());
            }
        }
    }

    /// The racks differ in size, so the placement rules leave some VMs without a host. A request
    /// that finds no host at first may still be placed later.
    #[test]
    fn rule_checks_pass_when_unequal_racks_cause_refused_placements() {
        let report = run(&Options { hosts: 20, vms: 100, batch: 256, ..options() }).unwrap();
        assert_eq!(report.failed(), 0, "{}", report.text());
        assert!(report.value("spread", "refused").unwrap() > 0.0, "{}", report.text());
    }

    #[test]
    fn huawei_trace_rules_are_satisfied() {
        let huawei = generated::huawei(1);
        let trace = Some(huawei.source.clone());
        let report = run(&Options { trace, ..options() }).unwrap();
        assert_eq!(report.failed(), 0, "{}", report.text());
        for case in ["huawei-pack", "huawei-spread", "huawei-balance"] {
            let value = |figure| report.value(case, figure).unwrap();
            assert!(value("placed") > 100.0, "{}", report.text());
            assert!(value("refused_for_its_rule") > 0.0, "{}", report.text());
        }
        let azure = generated::azure(1);
        let trace = Some(azure.source.clone());
        assert!(matches!(run(&Options { trace, ..options() }), Err(RulesError::NoRules("azure"))));
    }
}
