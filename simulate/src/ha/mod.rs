//! `berth simulate ha`: high availability scenarios, checked against an expected outcome or the
//! recorded behaviour of a reference HA manager (the "peer").
//!
//! ```text
//!  scenario ─► operator ─► world: leader (fleet, planner, detector, mover)
//!                 │           │    and hosts (keeper, witness)
//!                 │           └─► events ─► verdict ◄─ expectation, or the peer's events
//!              translate
//! ```
//!
//! Guarantees: all decisions are made by the production code with its default timers. Every service
//! has the HA guarantee `exactly-one`. Nothing depends on a scenario's name. Time, VMs (a start
//! takes one second, a migration five), the network and one shared datastore are simulated.
//!
//! Does not: replicate or fail schedulers; `simulation` does.

mod expectation;
mod host;
mod leader;
mod operator;
mod scenario;
#[cfg(test)]
mod tests;
mod translate;
mod verdict;
mod world;

pub use scenario::{Event, Scenario};

use berth_model::Rejection;
use operator::Operator;
use scenario::Layout;
use serde::de::{Error as _, IgnoredAny};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[doc(hidden)]
pub use crate::compat::in_ha::*;

/// Time for which a scenario keeps running after its last round of commands.
const SETTLE_SECONDS: u64 = 600;

/// The result of one scenario.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ScenarioReport {
    pub scenario: String,
    pub verdict: ScenarioVerdict,
    /// The reason for the verdict. Empty if the scenario passed.
    pub reason: String,
    /// The host on which each service runs at the end, if any.
    #[serde(rename = "final")]
    pub at_the_end: BTreeMap<String, Option<String>>,
    /// The hosts that were fenced, each as the time in seconds at which fencing completed and the
    /// host name.
    pub fences: Vec<(u64, String)>,
    pub moves: usize,
    /// For each service, the seconds from the loss of its host until the service ran again. If a
    /// service lost a host several times, this is the longest recovery.
    pub recovery_seconds: BTreeMap<String, u64>,
    pub events: Vec<Event>,
    /// Whether the scenario was compared with a reference HA manager (the "peer"). If not, the
    /// `peer_*` fields are empty.
    #[serde(skip)]
    pub has_peer: bool,
    #[serde(skip)]
    pub peer_moves: usize,
    /// The reference HA manager's recovery time for each service after the same fault.
    #[serde(skip)]
    pub peer_recovery_seconds: BTreeMap<String, u64>,
}

/// Whether a scenario passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ScenarioVerdict {
    Pass,
    Fail,
    NotApplicable,
}

/// The reason why a scenario ends early.
#[derive(Debug, thiserror::Error)]
enum ScenarioError {
    /// A scenario command has no equivalent in berth.
    #[error("{0}")]
    Unsupported(String),
    #[error("{0}")]
    Broken(String),
    #[error("the fleet rejected a command: {0}")]
    Refused(#[from] Rejection),
}

/// Parses a scenario file. Each scenario must have exactly one of `expect` and `peer`.
pub fn read(text: &str) -> Result<Vec<Scenario>, serde_json::Error> {
    #[derive(Deserialize)]
    struct Outcome {
        name: String,
        expect: Option<IgnoredAny>,
        peer: Option<IgnoredAny>,
    }
    for Outcome { name, expect, peer } in serde_json::from_str::<Vec<Outcome>>(text)? {
        if expect.is_some() == peer.is_some() {
            let why = format!("scenario {name} needs exactly one of `expect` and `peer`");
            return Err(serde_json::Error::custom(why));
        }
    }
    serde_json::from_str(text)
}

pub fn run(scenario: &Scenario) -> ScenarioReport {
    let (mut events, mut layout, mut services) = (Vec::new(), Layout::new(), Vec::new());
    let played = Operator::new(scenario).and_then(|mut operator| {
        let played = play(&mut operator, scenario);
        (layout, services) = (operator.world.layout(), operator.services().cloned().collect());
        events = operator.world.events;
        played
    });
    let judged = played
        .and_then(|()| verdict::judge(scenario, &events, &layout).map_err(ScenarioError::Broken));
    let verdict = match &judged {
        Ok(()) => ScenarioVerdict::Pass,
        Err(ScenarioError::Unsupported(_)) => ScenarioVerdict::NotApplicable,
        Err(ScenarioError::Broken(_) | ScenarioError::Refused(_)) => ScenarioVerdict::Fail,
    };
    let fences = events.iter().filter(|event| event.what == "fenced");
    let mut report = ScenarioReport {
        scenario: scenario.name.clone(),
        verdict,
        reason: judged.err().map(|error| error.to_string()).unwrap_or_default(),
        at_the_end: services.into_iter().map(|name| (name.clone(), layout.remove(&name))).collect(),
        fences: fences.map(|event| (event.second, event.names.concat())).collect(),
        moves: verdict::moves(&events),
        recovery_seconds: BTreeMap::new(),
        events,
        has_peer: scenario.expect.is_none(),
        peer_moves: scenario.peer.moves,
        peer_recovery_seconds: BTreeMap::new(),
    };
    let theirs = verdict::losses(scenario, &scenario.peer.events);
    let mut ours = verdict::losses(scenario, &report.events);
    ours.sort_by_key(|loss| loss.seconds);
    for loss in ours {
        let Some(seconds) = loss.seconds else { continue };
        report.peer_recovery_seconds.remove(&loss.service);
        report.peer_recovery_seconds.extend(
            verdict::peer_time(&loss, &theirs)
                .map(|peer_seconds| (loss.service.clone(), peer_seconds)),
        );
        report.recovery_seconds.insert(loss.service, seconds);
    }
    report
}

/// Formats the reports as text: one line per scenario and per recovery, then the totals.
pub fn text(reports: &[ScenarioReport]) -> String {
    let width = reports.iter().map(|report| report.scenario.len()).max().unwrap_or(0);
    let (mut lines, mut compared, mut halved) = (Vec::new(), 0, 0);
    for report in reports {
        let ScenarioReport { scenario, moves, peer_moves, reason, .. } = report;
        let peer = |figure: String| {
            if report.has_peer { format!(" (peer {figure})") } else { String::new() }
        };
        lines.push(match report.verdict {
            ScenarioVerdict::Pass => {
                format!("{scenario:<width$}  pass, moves {moves}{}", peer(peer_moves.to_string()))
            }
            ScenarioVerdict::Fail => format!("{scenario:<width$}  FAILED: {reason}"),
            ScenarioVerdict::NotApplicable => {
                format!("{scenario:<width$}  not applicable: {reason}")
            }
        });
        for (service, seconds) in &report.recovery_seconds {
            let theirs = report.peer_recovery_seconds.get(service);
            compared += usize::from(theirs.is_some());
            halved += usize::from(theirs.is_some_and(|theirs| 2 * seconds <= *theirs));
            let theirs = theirs.map_or_else(|| "none".to_owned(), |seconds| format!("{seconds} s"));
            lines.push(format!(
                "{:<width$}    {service} runs again after {seconds} s{}",
                "",
                peer(theirs)
            ));
        }
    }
    let count = |verdict| reports.iter().filter(|report| report.verdict == verdict).count();
    let [pass, fail, unsupported] =
        [ScenarioVerdict::Pass, ScenarioVerdict::Fail, ScenarioVerdict::NotApplicable].map(count);
    let mut sums = format!("{pass} pass, {fail} fail, {unsupported} not applicable");
    if reports.iter().any(|report| report.has_peer) {
        sums += &format!("; {halved} of {compared} recoveries take at most half the peer's time");
    }
    lines.push(sums);
    lines.join("\n")
}

fn play(operator: &mut Operator<'_>, scenario: &Scenario) -> Result<(), ScenarioError> {
    let rounds = scenario.timetable();
    let end = rounds.last().map_or(0, |(second, _)| *second) + SETTLE_SECONDS;
    for (second, round) in rounds.into_iter().chain([(end, &[][..])]) {
        while operator.world.leader.now < second * 1000 {
            operator.tick()?;
        }
        operator.world.leader.fleet.check_invariants().map_err(ScenarioError::Broken)?;
        operator.execute(round)?;
    }
    Ok(())
}
