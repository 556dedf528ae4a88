//! Explains a failed placement: the first refusal of every host, and a change that would help.
//!
//! Guarantees: the refusal counts add up to the number of hosts considered.
//!
//! Does not: count pending decisions. It describes only the given fleet.

use super::failover_capacity::FailoverCapacity;
use super::{PlacementQuery, datastore, relax};
use crate::fleet::Fleet;
use crate::fleet::rules::MatchedRules;
use berth_model::placement::explanation::{PlacementRefusal, Relaxation};
use berth_model::placement::reservation::Victim;
use berth_model::{Cluster, Explanation, Host};
use std::borrow::Cow;

/// Returns how many hosts each filter refused, the reasons for the first `hosts_max` hosts, and the
/// smallest change that would make the request fit. Call it when no host passes the filters.
pub fn explain(fleet: &Fleet, query: &PlacementQuery<'_>, hosts_max: usize) -> Explanation {
    explain_with(fleet, query, hosts_max, true)
}

/// Like [`explain`], but suggests nothing, and skips the hosts that the request could never use.
pub(crate) fn explain_briefly(fleet: &Fleet, query: &PlacementQuery<'_>) -> Explanation {
    let (matched, mut explanation) = (query.matched(fleet), Explanation::default());
    let mut judge = HostJudge::new(fleet, query, &matched);
    let hosts = fleet.hosts_in(fleet.admission_bound(&query.admission_request(&matched), None));
    for host in hosts.filter(|it| it.is_connected()) {
        if let Err(refusal) = judge.admit(host) {
            explanation.refuse(host.id, refusal);
        }
    }
    explanation
}

/// Like [`explain`]. Searches for the smallest change, which costs the most, only if `suggests`.
pub(crate) fn explain_with(
    fleet: &Fleet,
    query: &PlacementQuery<'_>,
    hosts_max: usize,
    suggests: bool,
) -> Explanation {
    let replaced_reservation = query.instead_of.filter(|id| fleet.reservation(*id).is_some());
    let fleet = match replaced_reservation {
        Some(id) => Cow::Owned(fleet.without(&[Victim::Reservation(id)])),
        None => Cow::Borrowed(fleet),
    };
    let matched = query.matched(&fleet);
    let mut explanation = Explanation::default();
    let mut judge = HostJudge::new(&fleet, query, &matched);
    // Leave hosts outside the endpoint's allowed clusters out of the report on why placement
    // failed.
    for host in fleet.hosts_allowed(query.endpoint) {
        if let Err(refusal) = judge.admit(host) {
            explanation.considered += 1;
            *explanation.refused.entry(refusal.filter()).or_default() += 1;
            if explanation.hosts.len() < hosts_max {
                explanation.hosts.push((host.id, refusal));
            }
        }
    }
    if !suggests {
        return explanation;
    }
    let needs_only_failover_capacity = judge.has_refused_for_failover
        && relax::fits_without_admission(&fleet, &query.admission_request(&matched));
    explanation.relaxation = if needs_only_failover_capacity {
        Some(Relaxation::WithoutAdmission)
    } else {
        let is_tracked = |it: &Cluster| FailoverCapacity::is_needed_for(&it.policy.admission);
        let checks_failover = query.is_under_admission() && fleet.clusters().any(is_tracked);
        relax::smallest(&fleet, query, &matched, checks_failover)
    };
    explanation
}

/// Checks hosts against the filters, and against the failover capacity of their clusters.
pub(super) struct HostJudge<'a> {
    fleet: &'a Fleet,
    query: &'a PlacementQuery<'a>,
    matched: &'a MatchedRules,
    failover: FailoverCapacity,
    has_refused_for_failover: bool,
}

impl<'a> HostJudge<'a> {
    pub fn new(fleet: &'a Fleet, query: &'a PlacementQuery<'a>, matched: &'a MatchedRules) -> Self {
        let failover = FailoverCapacity::default();
        HostJudge { fleet, query, matched, failover, has_refused_for_failover: false }
    }

    pub fn admit(&mut self, host: &Host) -> Result<(), PlacementRefusal> {
        let HostJudge { fleet, query, matched, .. } = *self;
        fleet.admit(host, &query.admission_request(matched))?;
        if query.is_under_admission() {
            self.failover.track(fleet, host.cluster);
        }
        if self.failover.is_empty() {
            return Ok(());
        }
        let Some(chosen) = datastore::choose(fleet, host, query, matched) else { return Ok(()) };
        let newcomer = query.newcomer(host.facts.vm_overhead, chosen.delta, &chosen.disks);
        let result = self.failover.admit(fleet, host, &newcomer);
        self.has_refused_for_failover |= result.is_err();
        result
    }
}
