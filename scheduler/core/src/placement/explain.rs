//! Why there is no place: every host's first refusal, and what would help.
//!
//! Guarantees: counts of all hosts; they add up to the hosts that were asked. Does not: count what is
//! on its way; it speaks of the fleet that it is given.

use super::failover_capacity::FailoverCapacity;
use super::{PlacementQuery, datastore, relax};
use crate::fleet::Fleet;
use crate::fleet::rules::MatchedRules;
use berth_model::placement::explanation::{PlacementRefusal, Relaxation};
use berth_model::placement::reservation::Victim;
use berth_model::{Explanation, Host};
use std::borrow::Cow;

/// How many hosts each filter refused, the reasons of the first `hosts_max` of them, and the
/// smallest change that would let the request in. To be asked when no host passes.
pub fn explain(fleet: &Fleet, ask: &PlacementQuery<'_>, hosts_max: usize) -> Explanation {
    let taken_over = ask.instead_of.filter(|id| fleet.reservation(*id).is_some());
    let fleet = match taken_over {
        Some(id) => Cow::Owned(fleet.without(&[Victim::Reservation(id)])),
        None => Cow::Borrowed(fleet),
    };
    let matched = ask.matched(&fleet);
    let wish = ask.wish(&matched);
    let mut explanation = Explanation::default();
    let mut keeping = if ask.is_under_admission() {
        FailoverCapacity::of(&fleet)
    } else {
        FailoverCapacity::default()
    };
    let mut kept_from = 0_u32;
    // Hosts outside the endpoint's clusters are not its concern.
    for host in fleet.hosts().filter(|host| fleet.allows_cluster(ask.endpoint, host.cluster)) {
        let judged = fleet.admit(host, &wish).and_then(|()| {
            let judged = kept(&mut keeping, &fleet, host, ask, &matched);
            kept_from += u32::from(judged.is_err());
            judged
        });
        if let Err(refusal) = judged {
            explanation.considered += 1;
            *explanation.refused.entry(refusal.filter()).or_default() += 1;
            if explanation.hosts.len() < hosts_max {
                explanation.hosts.push((host.id, refusal));
            }
        }
    }
    explanation.relaxation = if kept_from > 0 {
        // Some host passes every filter but this one.
        Some(Relaxation::WithoutAdmission)
    } else {
        relax::smallest(&fleet, ask, &matched, !keeping.is_empty())
    };
    explanation
}

/// Whether what the host's cluster keeps for restarts would still be there.
fn kept(
    keeping: &mut FailoverCapacity,
    fleet: &Fleet,
    host: &Host,
    ask: &PlacementQuery<'_>,
    matched: &MatchedRules,
) -> Result<(), PlacementRefusal> {
    if keeping.is_empty() {
        return Ok(());
    }
    let Some(chosen) = datastore::choose(fleet, host, ask, matched) else { return Ok(()) };
    let newcomer = ask.newcomer(host.facts.vm_overhead, chosen.delta, &chosen.disks);
    keeping.admit(fleet, host, &newcomer)
}
