//! No mass restarts. The HA circuit breaker (brake) engages when more than half of a cluster's
//! hosts become unresponsive within a minute. It stays engaged until at most half are unresponsive
//! or an operator releases it. While it is engaged, or the cluster's failover is disarmed, no VM in
//! the cluster is fenced or moved automatically. A host without a fault of its own loses no VM,
//! whatever happens to the leader.

use super::super::world::OutageContext;
use super::Step;
use berth_model::availability::Proof;
use berth_model::command::Principal;
use berth_model::mobility::Cause;
use berth_model::{ClusterId, CommandBody, HostState};
use berth_node_base::clock::Millis;

const WINDOW_MS: Millis = 60_000;

/// The time at which an operator last released the HA circuit breaker, and thereby accepted any
/// fencing that follows.
pub type Memory = Option<Millis>;

pub fn check(step: &Step<'_>, released: &mut Memory, context: &OutageContext) -> Option<String> {
    context.layout.cluster_ids().find_map(|cluster| check_cluster(step, cluster, released, context))
}

fn check_cluster(
    step: &Step<'_>,
    cluster: ClusterId,
    released: &mut Memory,
    context: &OutageContext,
) -> Option<String> {
    let Step { before, after, command, .. } = *step;
    let now = context.now;
    let too_many = |from: Millis| {
        let lost = after.hosts_of(cluster).filter(|host| match host.state {
            HostState::Silent { since } => !host.maintenance && since.0 >= from,
            HostState::Connected { .. } => false,
        });
        2 * lost.count() > after.hosts_of(cluster).count()
    };
    // The power-off of a host in maintenance does not engage a brake that an operator has released.
    let is_new_silence = after.silences().any(|it| {
        let is_planned = after.host(it.host).is_some_and(|host| host.maintenance);
        it.cluster == cluster && before.incident(it.number).is_none() && !is_planned
    });
    if is_new_silence && !after.is_braked(cluster) && too_many(now.saturating_sub(WINDOW_MS)) {
        return Some(
            "most hosts became unresponsive at once, but the brake did not engage".to_owned(),
        );
    }
    if before.is_braked(cluster) && !after.is_braked(cluster) {
        if matches!(command.body, CommandBody::ReleaseBrake { .. })
            && command.principal == Principal::Local
        {
            *released = Some(now);
        } else if too_many(0) {
            return Some("the brake was released while most hosts are unresponsive".to_owned());
        }
    }
    let is_held = before.is_braked(cluster) || !before.availability_policy(cluster).armed;
    if let CommandBody::Migrate { moves, reason } = &command.body
        && is_held
        && moves.iter().any(|one| after.host(one.to).is_some_and(|to| to.cluster == cluster))
        && step.answer.is_ok()
        && ![Cause::Operator, Cause::Drain].contains(&reason.cause)
    {
        return Some(format!("moves for {} began against the brake", reason.cause.name()));
    }
    let is_recent = |then: Option<Millis>| then.is_some_and(|then| now <= then + WINDOW_MS);
    let incidents = after.silences().chain(after.datastore_losses());
    incidents.filter(|incident| incident.cluster == cluster).find_map(|incident| {
        let had = before.incident(incident.number).map_or(0, |earlier| earlier.casualties.len());
        if incident.casualties.len() == had || incident.off == Some(Proof::Operator) {
            return None;
        }
        let name = &incident.host_name;
        if is_held {
            return Some(format!("{name} was fenced against the brake"));
        }
        let has_cause =
            is_recent(context.last_fault_at.get(&incident.host).copied()) || is_recent(*released);
        (!has_cause).then(|| format!("{name} was fenced although it had no fault"))
    })
}
