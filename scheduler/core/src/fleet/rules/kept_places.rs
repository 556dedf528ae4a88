//! The places that lost container VMs keep under `apart`, `at-most` and `away` rules.
//!
//! Rules do not count a VM in the restart queue, because it has no host. If another VM took its place
//! in a fault domain or cluster, the rule could refuse the restart. The planners therefore check other
//! requests against a copy of the fleet that counts each lost VM on its lost host.

use super::counts::Way;
use super::{MatchedRules, RuleMatch};
use crate::fleet::Fleet;
use crate::fleet::admit::AdmissionRequest;
use berth_model::{ContainerVm, HostId, RuleKind, Scope, VmState};

impl RuleMatch {
    /// Whether the rule limits how many VMs share a host, fault domain or cluster.
    pub(crate) fn limits_sharing(&self) -> bool {
        use RuleKind::{Apart, AtMost, Away};
        matches!(self.kind(), Apart { .. } | AtMost { .. } | Away { .. })
            && self.scope() != Some(&Scope::Datastore)
    }
}

impl Fleet {
    /// Whether the VM was lost with its host, and its restart has not been placed or refused.
    fn keeps_place(&self, vm: &ContainerVm) -> bool {
        matches!(vm.state, VmState::Exited { .. } | VmState::Waiting { refused: None, .. })
            && self.is_recovering(vm.id)
    }

    /// Whether a lost host shares a bucket with `host` under one of these rules. If not, no place is kept there.
    pub(crate) fn may_keep_place_on(&self, host: HostId, matched: &MatchedRules) -> bool {
        let limits = matched.required.iter().filter(|it| it.limits_sharing());
        limits.filter_map(RuleMatch::scope).any(|scope| {
            let bucket = |id| self.bucket(self.host(id)?, scope);
            let mut incidents = self.recovering().filter_map(|vm| self.casualty(vm.id));
            incidents.any(|(incident, _)| bucket(incident.host) == bucket(host))
        })
    }

    /// Whether a placement on `host` obeys the request's `apart`, `at-most` and `away` rules.
    pub(crate) fn is_within_limits(&self, host: HostId, request: &AdmissionRequest<'_>) -> bool {
        let mut limits = request.matched.required.iter().filter(|it| it.limits_sharing());
        self.host(host).is_some_and(|host| limits.all(|it| self.breaks_on(host, it, request) == 0))
    }

    /// Whether a VM kept a place in `older`, and keeps it no longer.
    pub(crate) fn has_freed_kept_place(&self, older: &Fleet) -> bool {
        let is_kept = |id| self.container(id).is_some_and(|vm| self.keeps_place(vm));
        older.recovering().any(|vm| older.keeps_place(vm) && !is_kept(vm.id))
    }

    /// Returns a copy whose rules count the lost VMs of at least this priority, or `None` if no rule
    /// limits such a VM.
    pub(crate) fn with_kept_places(&self, priority: i16) -> Option<Fleet> {
        let mut copy = None;
        for vm in self.recovering().filter(|it| it.spec.demand.priority >= priority) {
            let mut required = self.matched(vm.endpoint(), vm.labels()).required;
            required.retain(RuleMatch::limits_sharing);
            if !required.is_empty()
                && self.keeps_place(vm)
                && let Some((incident, _)) = self.casualty(vm.id)
            {
                let matched = MatchedRules { required, preferred: Vec::new() };
                copy.get_or_insert_with(|| self.clone()).count_on_host(
                    &matched,
                    incident.host,
                    Way::In,
                );
            }
        }
        copy
    }
}
