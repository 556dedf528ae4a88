//! Places all requests of the Huawei trace in order, with all its rules and without departures.
//!
//! Guarantees: each refusal is verified with a full scan, and classified by its cause: a rule, the
//! NUMA binding, or a lack of capacity. At the end, rules and capacity are rechecked from the
//! placements alone.

use super::BENCH;
use crate::cell::{self, Cell, ENDPOINT};
use crate::checks::{none_of, over_capacity};
use crate::engine::{Commits, Engine, EngineError, HeldPlacement};
use crate::report::BenchReport;
use crate::trace::huawei::{Grouped, Huawei, RACK, Request};
use berth_model::placement::rule::Term;
use berth_model::{
    Demand, Host, HostId, PlacementSpec, RuleKind, RuleSpec, Scope, Selector, Strategy, Strength,
};
use berth_scheduler::Fleet;
use berth_scheduler_core::placement::{Guides, PlacementQuery, scan};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const GROUP: &str = "group";
const KEEP: &str = "keep";
const DOMAIN: &str = "domain";

/// The reason why a placement was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    /// The request would have fit on a host if its placement rule were ignored.
    Rule,
    /// The request would have fit on a host only if both its placement rule and its NUMA binding
    /// were ignored.
    Numa,
    Room,
}

impl Reason {
    const ALL: [(Reason, &'static str); 3] = [
        (Reason::Rule, "refused_for_its_rule"),
        (Reason::Numa, "refused_for_numa"),
        (Reason::Room, "refused_for_room"),
    ];
}

pub fn run(trace: &Huawei, batch: u32, seed: u64) -> Result<BenchReport, EngineError> {
    let about = format!(
        "the Huawei trace: {} requests in file order on {} hosts with two NUMA nodes, with \
         affinity, anti-affinity and fault domains; in memory, no log, no network",
        trace.requests.len(),
        trace.hosts.len()
    );
    let mut report = BenchReport::new(BENCH, about);
    for (strategy, case) in [
        (Strategy::Pack, "huawei-pack"),
        (Strategy::Spread, "huawei-spread"),
        (Strategy::Balance, "huawei-balance"),
    ] {
        Replay::new(trace, strategy, seed)?.run(batch)?.report(&mut report, case);
    }
    Ok(report)
}

struct Replay<'a> {
    trace: &'a Huawei,
    engine: Engine,
    /// The placed requests and their hosts, in file order.
    placed: Vec<(Request, HostId)>,
    reasons: BTreeMap<Reason, u64>,
    wrong_refusals: Vec<String>,
}

impl<'a> Replay<'a> {
    fn new(trace: &'a Huawei, strategy: Strategy, seed: u64) -> Result<Self, EngineError> {
        let facts = trace.hosts.iter().map(|host| host.facts());
        let mut engine = Engine::new(Cell::of(facts, cell::policy(strategy)), seed)?;
        for (name, spec) in rules() {
            engine.commits().add_rule(name, spec)?;
        }
        let (placed, reasons, wrong_refusals) = Default::default();
        Ok(Replay { trace, engine, placed, reasons, wrong_refusals })
    }

    fn run(mut self, batch: u32) -> Result<Self, EngineError> {
        let batch = usize::try_from(batch.max(1)).unwrap_or(1);
        let trace = self.trace;
        for requests in trace.requests.chunks(batch) {
            let specs: Vec<_> = requests.iter().map(placement_spec).collect();
            let before = self.engine.commits().snapshot();
            let held = self.engine.place(&specs)?;
            let hosts = held.iter().map(|held| held.as_ref().map(|held| held.place.host));
            let places = requests.iter().zip(hosts);
            self.placed.extend(places.filter_map(|(request, host)| Some((*request, host?))));
            if held.iter().any(Option::is_none) {
                let trial = Commits::from_fleet(Arc::unwrap_or_clone(before));
                self.classify_refusals(trial, &specs, &held)?;
            }
        }
        Ok(self)
    }

    fn classify_refusals(
        &mut self,
        mut trial: Commits,
        specs: &[Arc<PlacementSpec>],
        held: &[Option<HeldPlacement>],
    ) -> Result<(), EngineError> {
        for (spec, held) in specs.iter().zip(held) {
            if let Some(held) = held {
                trial.hold(spec, held)?;
                continue;
            }
            let fits = |spec: &PlacementSpec| {
                let query = PlacementQuery::hold(ENDPOINT, spec);
                scan::decide(trial.fleet(), &Guides::default(), &query)
            };
            if let Some(place) = fits(spec) {
                self.wrong_refusals
                    .push(format!("{} could have taken a refused request", place.host));
            }
            let mut unconstrained =
                PlacementSpec { demand: spec.demand.clone(), labels: BTreeMap::new() };
            let reason = if fits(&unconstrained).is_some() {
                Reason::Rule
            } else {
                unconstrained.demand = Demand { numa: None, ..unconstrained.demand };
                if fits(&unconstrained).is_some() { Reason::Numa } else { Reason::Room }
            };
            *self.reasons.entry(reason).or_default() += 1;
        }
        Ok(())
    }

    fn report(&self, report: &mut BenchReport, case: &str) {
        let (fleet, spent) = (self.engine.fleet(), self.engine.spent);
        let each = spent.cpu().as_secs_f64() * 1e6 / spent.decisions.max(1) as f64;
        report.figure(case, "cpu_us_per_decision", each, "us");
        report.figure(case, "placed", spent.decisions as f64, "count");
        report.figure(case, "refused", spent.refused as f64, "count");
        for (reason, name) in Reason::ALL {
            let count = self.reasons.get(&reason).copied().unwrap_or(0);
            report.figure(case, name, count as f64, "count");
        }
        let violations = violations(fleet, &self.placed);
        report.figure(case, "violations", violations.len() as f64, "count");
        let detail = "groups recounted from the placements";
        report.check(case, "no_violation", none_of(&violations, detail));
        let over = over_capacity(fleet);
        let detail = "hosts and their NUMA nodes recounted at the end";
        report.check(case, "nothing_over_capacity", none_of(&over, detail));
        let invariants = fleet.check_invariants();
        report.check(case, "invariants", invariants.map(|()| "at the end".to_owned()));
        let detail = "a full scan also found no host for any refused request";
        report.check(case, "refusals_are_right", none_of(&self.wrong_refusals, detail));
        let answered = spent.decisions + spent.refused == self.trace.requests.len() as u64;
        let detail = format!("{} placed, {} refused", spent.decisions, spent.refused);
        report.check(case, "all_answered", if answered { Ok(detail) } else { Err(detail) });
    }
}

fn placement_spec(request: &Request) -> Arc<PlacementSpec> {
    let label = |name: &str, value: String| (name.to_owned(), value);
    let labels = match request.rule {
        None => BTreeMap::new(),
        Some(Grouped::Affinity { group }) => BTreeMap::from([
            label(KEEP, "together".to_owned()),
            label(GROUP, format!("affinity-{group}")),
        ]),
        Some(Grouped::AntiAffinity { group }) => BTreeMap::from([
            label(KEEP, "apart".to_owned()),
            label(GROUP, format!("anti-affinity-{group}")),
        ]),
        Some(Grouped::FaultDomain { group, domain }) => BTreeMap::from([
            label(KEEP, "domains".to_owned()),
            label(GROUP, format!("fault-domain-{group}")),
            label(DOMAIN, domain.to_string()),
        ]),
    };
    Arc::new(PlacementSpec { demand: request.demand(), labels })
}

fn rules() -> [(&'static str, RuleSpec); 3] {
    let rack = || Scope::Domain(RACK.to_owned());
    let rule = |keep: &str, kind: RuleKind| {
        let term = Term::In(KEEP.to_owned(), BTreeSet::from([keep.to_owned()]));
        let selector = Selector { terms: vec![term] };
        RuleSpec { selector, each: Some(GROUP.to_owned()), strength: Strength::Required, kind }
    };
    let unless_same = Some(DOMAIN.to_owned());
    [
        ("affinity", rule("together", RuleKind::Together { scope: rack() })),
        ("anti-affinity", rule("apart", RuleKind::Apart { scope: Scope::Host, unless_same: None })),
        ("fault-domain", rule("domains", RuleKind::Apart { scope: rack(), unless_same })),
    ]
}

/// Returns the rule violations, computed from the trace's own group fields rather than from berth's
/// labels and rules.
fn violations(fleet: &Fleet, placed: &[(Request, HostId)]) -> Vec<String> {
    let rack_of = |host: &Host| {
        host.facts
            .supply
            .domain
            .iter()
            .find(|(level, _)| level == RACK)
            .map(|(_, rack)| rack.clone())
    };
    let mut racks: BTreeMap<u64, BTreeSet<Option<String>>> = BTreeMap::new();
    let mut hosts: BTreeMap<(u64, HostId), u32> = BTreeMap::new();
    let mut domains: BTreeMap<(u64, Option<String>), BTreeSet<u64>> = BTreeMap::new();
    for (request, host) in placed {
        let rack = fleet.host(*host).and_then(rack_of);
        match request.rule {
            None => {}
            Some(Grouped::Affinity { group }) => {
                racks.entry(group).or_default().insert(rack);
            }
            Some(Grouped::AntiAffinity { group }) => {
                *hosts.entry((group, *host)).or_default() += 1;
            }
            Some(Grouped::FaultDomain { group, domain }) => {
                domains.entry((group, rack)).or_default().insert(domain);
            }
        }
    }
    let split = racks.into_iter().filter(|(_, racks)| racks.len() > 1);
    let split = split.map(|(group, racks)| format!("group {group} is in {} racks", racks.len()));
    let shared = hosts.into_iter().filter(|(_, count)| *count > 1);
    let shared = shared.map(|((group, host), count)| format!("{count} of group {group} on {host}"));
    let mixed = domains.into_iter().filter(|(_, domains)| domains.len() > 1);
    let mixed = mixed.map(|((group, _), domains)| {
        format!("{} domains of group {group} in one rack", domains.len())
    });
    split.chain(shared).chain(mixed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trace::generated;

    #[test]
    fn each_kind_of_rule_violation_is_detected() {
        let trace = generated::huawei(1).records;
        let replay = Replay::new(&trace, Strategy::Pack, 1).unwrap();
        let fleet = replay.engine.fleet();
        let hosts: Vec<HostId> = fleet.hosts().map(|host| host.id).collect();
        let request = |rule| Request { rule: Some(rule), ..trace.requests[0] };
        let check = |rule: [Grouped; 2], at: [usize; 2]| {
            let placed = [(request(rule[0]), hosts[at[0]]), (request(rule[1]), hosts[at[1]])];
            violations(fleet, &placed).len()
        };
        let racks: Vec<&str> = trace.hosts.iter().map(|host| host.rack.as_str()).collect();
        let other = racks.iter().position(|rack| *rack != racks[0]).unwrap();
        let same = (1..racks.len()).find(|at| racks[*at] == racks[0]).unwrap();
        let affinity = Grouped::Affinity { group: 1 };
        assert_eq!(check([affinity; 2], [0, same]), 0);
        assert_eq!(check([affinity; 2], [0, other]), 1);
        let apart = Grouped::AntiAffinity { group: 1 };
        assert_eq!(check([apart; 2], [0, same]), 0);
        assert_eq!(check([apart; 2], [0, 0]), 1);
        let domain = |domain| Grouped::FaultDomain { group: 1, domain };
        assert_eq!(check([domain(1), domain(1)], [0, same]), 0);
        assert_eq!(check([domain(1), domain(2)], [0, same]), 1);
        assert_eq!(check([domain(1), domain(2)], [0, other]), 0);
    }
}
