//! The container VMs that must migrate together, because required rules bind them to each other.

use crate::fleet::Fleet;
use crate::fleet::rules::{Bucket, RuleMatch};
use berth_model::{ContainerId, Host, HostId, RuleKind, Scope};
use std::collections::BTreeSet;

impl Fleet {
    /// Returns the VM and all VMs of its cluster that required rules keep on the same host,
    /// directly or transitively.
    pub fn companions(&self, id: ContainerId) -> BTreeSet<ContainerId> {
        self.affinity_closure(id, Self::hosts_of_affinity_group)
    }

    /// Like [`Self::companions`], but also includes the VMs that required rules keep in the same
    /// fault domain.
    pub(crate) fn rack_move_members(&self, id: ContainerId) -> BTreeSet<ContainerId> {
        self.affinity_closure(id, |fleet, rule, from| {
            let RuleKind::Together { scope: scope @ Scope::Domain(_) } = rule.kind() else {
                return fleet.hosts_of_affinity_group(rule, from);
            };
            let Some((group, from)) = fleet.group_of(rule).zip(fleet.host(from)) else {
                return Vec::new();
            };
            let has_any = |host: &&Host| {
                fleet.bucket(host, scope).is_some_and(|bucket| group.subjects_in(bucket) > 0)
            };
            fleet.hosts_of(from.cluster).filter(has_any).map(|host| host.id).collect()
        })
    }

    /// Returns the VM and all VMs of its cluster that `together` or `near` rules keep in the same
    /// bucket (such as a host or fault domain), directly or transitively. With a `target`, ignores
    /// rules under which that host is in the VM's current bucket.
    pub(crate) fn bound_to(&self, id: ContainerId, target: Option<&Host>) -> BTreeSet<ContainerId> {
        self.affinity_closure(id, |fleet, rule, from| {
            let scope = rule.scope().filter(|_| rule.attracts());
            let Some((scope, from)) = scope.zip(fleet.host(from)) else { return Vec::new() };
            let bucket = fleet.bucket(from, scope);
            if bucket.is_none() || target.is_some_and(|to| fleet.bucket(to, scope) == bucket) {
                return Vec::new();
            }
            if *scope == Scope::Host {
                return vec![from.id];
            }
            let hosts = fleet.hosts_of(from.cluster).filter(|it| fleet.bucket(it, scope) == bucket);
            hosts.map(|host| host.id).collect()
        })
    }

    fn affinity_closure(
        &self,
        id: ContainerId,
        hosts_of: impl Fn(&Fleet, &RuleMatch, HostId) -> Vec<HostId>,
    ) -> BTreeSet<ContainerId> {
        let mut found = BTreeSet::from([id]);
        if self.groups.is_empty() {
            return found;
        }
        let (mut next, mut visited) = (vec![id], BTreeSet::new());
        while let Some(id) = next.pop() {
            let Some(vm) = self.container(id) else { continue };
            let Some((from, _)) = vm.state.charged() else { continue };
            for rule in &self.matched(vm.endpoint(), vm.labels()).required {
                let key = rule.key();
                let hosts = hosts_of(self, rule, from).into_iter();
                let hosts = hosts.filter(|host| visited.insert((key.clone(), *host)));
                for other in hosts.flat_map(|host| self.placed_on(host)) {
                    let theirs = self.matched(other.endpoint(), other.labels());
                    if theirs.required.iter().any(|one| one.key() == key) && found.insert(other.id)
                    {
                        next.push(other.id);
                    }
                }
            }
        }
        found
    }

    /// For a VM on `from`, returns the current hosts of the other VMs that the affinity rule
    /// requires to share a host with that VM.
    fn hosts_of_affinity_group(&self, rule: &RuleMatch, from: HostId) -> Vec<HostId> {
        let Some(group) = self.group_of(rule) else { return Vec::new() };
        let cluster_of = |id| self.host(id).map(|host| host.cluster);
        if matches!(rule.kind(), RuleKind::Together { scope: Scope::Host }) {
            let hosts = group.buckets().map(|(bucket, _)| HostId::from_bytes(bucket.0));
            return hosts.filter(|host| cluster_of(*host) == cluster_of(from)).collect();
        }
        let is_near = matches!(rule.kind(), RuleKind::Near { scope: Scope::Host, .. });
        let here = group.tally(Bucket::host(from));
        let are_both = here.is_some_and(|tally| tally.subjects > 0 && tally.peers > 0);
        if is_near && are_both { vec![from] } else { Vec::new() }
    }
}
