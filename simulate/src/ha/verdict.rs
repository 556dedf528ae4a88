//! Decides whether a scenario passed, using its `expect` or the rules (a) to (e) of
//! `scenarios/README.md`.
//!
//! Guarantees: the verdict depends only on the scenario and on the data in the report. The events
//! of berth and of the reference HA manager are interpreted identically.

use super::scenario::{Event, HostOrder, Layout, Order, RuleKind, Scenario};

/// A service that lost its host: the host was disconnected or shut down while the service ran on
/// it, and the service was not migrated away.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    pub service: String,
    /// Time of the fault in seconds, and the affected host.
    fault: (u64, String),
    /// Seconds from the host's fault until the service restarted, or `None` if it never restarted.
    pub seconds: Option<u64>,
}

/// Returns an error that names the first violated verdict rule. `layout` lists the services that
/// run at the end.
pub fn judge(scenario: &Scenario, events: &[Event], layout: &Layout) -> Result<(), String> {
    check_fenced_before_restart(events).map_err(|why| format!("(a) {why}"))?;
    if let Some(expectation) = &scenario.expect {
        let mut required = scenario.enabled_rules().filter(|rule| rule.is_required());
        if let Some(rule) = required.find(|rule| !rule.holds(layout)) {
            return Err(format!("(b) rule {} is violated", rule.name));
        }
        return expectation.check(events, layout);
    }
    let theirs = peer_layout(scenario);
    if let Some(rule) =
        scenario.enabled_rules().find(|rule| rule.holds(&theirs) && !rule.holds(layout))
    {
        return Err(format!("(b) rule {} is violated, but the peer satisfies it", rule.name));
    }
    check_same_services_run(scenario, layout, &theirs).map_err(|why| format!("(c) {why}"))?;
    let (moves, peer_moves) = (moves(events), scenario.peer.moves);
    if moves > peer_moves {
        return Err(format!("(d) {moves} moves, but the peer needs only {peer_moves}"));
    }
    let theirs = losses(scenario, &scenario.peer.events);
    for loss in losses(scenario, events) {
        let Some(peer_seconds) = peer_time(&loss, &theirs) else { continue };
        if loss.seconds.is_none_or(|seconds| seconds > peer_seconds) {
            let Loss { service, fault: (second, host), .. } = loss;
            return Err(format!(
                "(e) {service} is not back {peer_seconds} s after {host} was lost at second {second}"
            ));
        }
    }
    Ok(())
}

pub fn moves(events: &[Event]) -> usize {
    events.iter().filter(|event| event.is_move()).count()
}

pub fn losses(scenario: &Scenario, events: &[Event]) -> Vec<Loss> {
    let mut losses = Vec::new();
    for (second, host) in faults(scenario) {
        let (before, after) =
            events.split_at(events.partition_point(|event| event.second < second));
        for (position, start) in before.iter().enumerate() {
            let Some(service) = start.names.first().filter(|_| start.started_on() == Some(host))
            else {
                continue;
            };
            let mut since = after.iter().filter(|event| event.has_subject(service)).peekable();
            let was_there = !before[position + 1..].iter().any(|event| event.has_subject(service));
            if was_there && !since.peek().is_some_and(|next| next.is_move()) {
                let again = since.find(|event| event.started_on().is_some());
                let seconds = again.map(|event| event.second - second);
                losses.push(Loss {
                    service: service.clone(),
                    fault: (second, host.clone()),
                    seconds,
                });
            }
        }
    }
    losses
}

/// Returns the reference HA manager's recovery time for the service and fault of `loss`. If the
/// fault did not hit that service under the reference manager, which ran it on another host,
/// returns the manager's longest recovery time for that fault.
pub fn peer_time(loss: &Loss, theirs: &[Loss]) -> Option<u64> {
    let same_fault = || theirs.iter().filter(|one| one.fault == loss.fault);
    match same_fault().find(|one| one.service == loss.service) {
        Some(same) => same.seconds,
        None => same_fault().filter_map(|one| one.seconds).max().filter(|_| loss.seconds.is_some()),
    }
}

fn faults(scenario: &Scenario) -> Vec<(u64, &String)> {
    use HostOrder::{Datastore, Network, Power, ShutDown};
    let mut faults = Vec::new();
    for (second, round) in scenario.timetable() {
        for order in round {
            if let Order::Host(
                host,
                Power(false) | Network(false) | Datastore(false) | ShutDown { .. },
            ) = order
            {
                faults.push((second, host));
            }
        }
    }
    faults
}

/// Checks that between two starts on different hosts, the service was stopped or migrated, or the
/// first host was fenced.
fn check_fenced_before_restart(events: &[Event]) -> Result<(), String> {
    for (position, start) in events.iter().enumerate() {
        let (Some(service), Some(new)) = (start.names.first(), start.started_on()) else {
            continue;
        };
        let is_start = |event: &Event| event.has_subject(service) && event.started_on().is_some();
        let Some(earlier) = events[..position].iter().rposition(is_start) else { continue };
        let Some(old) = events[earlier].started_on().filter(|old| *old != new) else { continue };
        let ends_old_run = |event: &Event| match event.what.as_str() {
            "fenced" => event.has_subject(old),
            "stopped" => event.names.iter().eq([service, old]),
            "migrate" => event.names.iter().eq([service, old, new]),
            _ => false,
        };
        if !events[earlier..position].iter().any(ends_old_run) {
            return Err(format!(
                "{service} starts on {new} at second {}, but {old} is not fenced",
                start.second
            ));
        }
    }
    Ok(())
}

/// Returns the final host of each running service under the reference HA manager. If a service has
/// no recorded final state, its last event determines whether it runs.
fn peer_layout(scenario: &Scenario) -> Layout {
    let peer = &scenario.peer;
    let runs = |service: &str| match peer.final_state.get(service) {
        Some(state) => state == "started",
        None => peer
            .events
            .iter()
            .rfind(|event| event.has_subject(service))
            .and_then(Event::started_on)
            .is_some(),
    };
    peer.final_node.clone().into_iter().filter(|(service, _)| runs(service)).collect()
}

/// Checks that each service that runs under the reference HA manager also runs in berth, on a host
/// with the same node-affinity priority as the manager's host. Together with the check of placement
/// rules (rule (b) of `scenarios/README.md`), this requires the exact host whenever rules or
/// priorities leave only one.
fn check_same_services_run(
    scenario: &Scenario,
    ours: &Layout,
    theirs: &Layout,
) -> Result<(), String> {
    for (service, their_host) in theirs {
        let host = ours.get(service).ok_or_else(|| format!("{service} is not running"))?;
        for rule in scenario.enabled_rules().filter(|rule| rule.services.contains(service)) {
            if let RuleKind::NodeAffinity { nodes, .. } = &rule.kind
                && nodes.get(host) != nodes.get(their_host)
            {
                return Err(format!(
                    "{service} is on {host}, which rule {} ranks differently from {their_host}",
                    rule.name
                ));
            }
        }
    }
    Ok(())
}
