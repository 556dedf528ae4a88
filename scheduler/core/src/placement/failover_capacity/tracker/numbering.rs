//! Assigns the restart planner's dense numbers to classes (container VMs with the same eligible
//! hosts), rule groups and rule scopes.

use super::super::subject::MemberSpec;
use super::{AdmissionModel, ClusterTracker};
use crate::fleet::Fleet;
use crate::fleet::rules::{Bucket, GroupKey, host_matches};
use berth_model::{DatastoreId, Host, HostId, RuleId, RuleKind, Scope};
use berth_scheduler_solvers::failover::{ANY_HOST, Slot, Vm};
use std::collections::{BTreeMap, BTreeSet};

/// All properties that determine which hosts may restart a container VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RestartClass {
    stores: Vec<DatastoreId>,
    host_labels: BTreeMap<String, String>,
    networks: BTreeSet<String>,
    /// Required host rules that select the container VM.
    rules: Vec<RuleId>,
    /// The group of each countable resource, with the amount.
    amounts: Vec<(u32, u64)>,
}

impl ClusterTracker {
    /// Converts a container VM or reservation to the restart planner's `Vm`. Assigns numbers to its
    /// set of eligible hosts and to its rule groups if they are new. Also returns its group in a `together host` rule.
    pub(super) fn vm(
        &mut self,
        fleet: &Fleet,
        newcomer: &MemberSpec<'_>,
    ) -> (Vm, Option<GroupKey>) {
        let demand = newcomer.room();
        let priority = newcomer.demand.priority;
        let hash = newcomer.seed;
        if matches!(self.model, AdmissionModel::Slots(_)) {
            return (Vm { demand, priority, hash, class: ANY_HOST, groups: Box::new([]) }, None);
        }
        let matched = fleet.matched(newcomer.endpoint, newcomer.labels);
        let resources = newcomer.demand.resources.iter().filter(|(_, amount)| **amount > 0);
        let amounts: Vec<_> =
            resources.map(|(name, amount)| (self.resource(fleet, name), *amount)).collect();
        let mut groups: Vec<u32> = amounts.iter().map(|(group, _)| *group).collect();
        let (mut rules, mut together) = (Vec::new(), None);
        for rule_match in matched.required.iter().filter(|rule_match| rule_match.subject) {
            match rule_match.kind() {
                RuleKind::Hosts { .. } => rules.push(rule_match.rule.id),
                RuleKind::Apart { scope, unless_same: None } => {
                    groups.extend(self.group(fleet, rule_match.key(), scope, 1));
                }
                RuleKind::AtMost { scope, count } => {
                    groups.extend(self.group(fleet, rule_match.key(), scope, *count));
                }
                RuleKind::Together { scope: Scope::Host } => together = Some(rule_match.key()),
                RuleKind::Apart { unless_same: Some(_), .. }
                | RuleKind::Together { .. }
                | RuleKind::Spread { .. }
                | RuleKind::Near { .. }
                | RuleKind::Away { .. }
                | RuleKind::Datastores { .. } => {}
            }
        }
        let class = RestartClass {
            stores: newcomer.stores(fleet),
            host_labels: newcomer.demand.host_labels.clone(),
            networks: newcomer.demand.networks.clone(),
            rules,
            amounts,
        };
        let class = self.class(fleet, class);
        (Vm { demand, priority, hash, class, groups: groups.into() }, together)
    }

    pub(super) fn next_class(&self) -> u32 {
        u32::try_from(self.classes.len() + self.bundles.classes.len())
            .expect("fewer classes than 2^32")
    }

    fn resource(&mut self, fleet: &Fleet, name: &str) -> u32 {
        if let Some(number) = self.resources.get(name) {
            return *number;
        }
        let number = self.new_group(fleet, &Scope::Host, 0);
        self.resources.insert(name.to_owned(), number);
        for (id, slot) in self.slots.clone() {
            fleet.host(id).into_iter().for_each(|host| self.set_supplies(host, slot));
        }
        number
    }

    /// Sets the host's countable resources, without those of its bound members.
    pub(super) fn set_supplies(&mut self, host: &Host, slot: Slot) {
        let Some(planner) = self.model.planner() else { return };
        for (name, group) in &self.resources {
            let members = self.on_host.get(&host.id).into_iter().flatten();
            let bound = members.filter_map(|key| self.bound_resources.get(key)?.get(name).copied());
            let total = host.facts.supply.resources.get(name).copied().unwrap_or(0);
            planner.set_supply(*group, slot, bound.fold(total, u64::saturating_sub));
        }
    }

    fn class(&mut self, fleet: &Fleet, class: RestartClass) -> u32 {
        if class == RestartClass::default() {
            return ANY_HOST;
        }
        if let Some(number) = self.classes.get(&class) {
            return *number;
        }
        let number = self.next_class();
        let allowed: Vec<bool> = self.hosts.iter().map(|id| allows(fleet, *id, &class)).collect();
        let allowed = |slot: Slot| allowed.get(slot as usize).copied().unwrap_or(false);
        if let Some(planner) = self.model.planner() {
            planner.set_class(number, allowed);
            class
                .amounts
                .iter()
                .for_each(|(group, amount)| planner.set_amount(*group, number, *amount));
        }
        self.classes.insert(class, number);
        number
    }

    fn group(&mut self, fleet: &Fleet, key: GroupKey, scope: &Scope, limit: u32) -> Option<u32> {
        if matches!(scope, Scope::Datastore) {
            return None;
        }
        if let Some(number) = self.groups.get(&(key.clone(), limit)) {
            return Some(*number);
        }
        let number = self.new_group(fleet, scope, limit);
        self.groups.insert((key, limit), number);
        Some(number)
    }

    fn new_group(&mut self, fleet: &Fleet, scope: &Scope, limit: u32) -> u32 {
        let scope_number = match self.scopes.get(scope) {
            Some(number) => *number,
            None => self.scope(fleet, scope),
        };
        let number = u32::try_from(self.groups.len() + self.resources.len())
            .expect("fewer groups than 2^32");
        if let Some(planner) = self.model.planner() {
            planner.set_group(number, scope_number, limit);
        }
        number
    }

    fn scope(&mut self, fleet: &Fleet, scope: &Scope) -> u32 {
        let number = u32::try_from(self.scopes.len()).expect("fewer scopes than 2^32");
        let mut numbers: BTreeMap<Bucket, u32> = BTreeMap::new();
        let bucket_of = |id: &HostId| {
            let bucket = fleet.host(*id).and_then(|host| fleet.bucket(host, scope))?;
            let next = u32::try_from(numbers.len()).expect("fewer buckets than hosts");
            Some(*numbers.entry(bucket).or_insert(next))
        };
        let buckets: Vec<Option<u32>> = self.hosts.iter().map(bucket_of).collect();
        let bucket = |slot: Slot| buckets.get(slot as usize).copied().flatten();
        if let Some(planner) = self.model.planner() {
            planner.set_scope(number, bucket);
        }
        self.scopes.insert(scope.clone(), number);
        number
    }
}

/// Whether the host is an eligible failover target for container VMs with the requirements in
/// `class`.
fn allows(fleet: &Fleet, id: HostId, class: &RestartClass) -> bool {
    let Some(host) = fleet.host(id) else { return false };
    let facts = &host.facts;
    let cluster = fleet.cluster(host.cluster).map_or("", |cluster| cluster.name.as_str());
    let is_satisfied = |id: &RuleId| match fleet.rule(*id).map(|rule| &rule.spec.kind) {
        Some(RuleKind::Hosts { within, not }) => host_matches(within, host, cluster) != *not,
        Some(
            RuleKind::Together { .. }
            | RuleKind::Apart { .. }
            | RuleKind::AtMost { .. }
            | RuleKind::Spread { .. }
            | RuleKind::Near { .. }
            | RuleKind::Away { .. }
            | RuleKind::Datastores { .. },
        )
        | None => true,
    };
    class.stores.iter().all(|store| facts.datastores.contains_key(store))
        && class.networks.iter().all(|network| facts.supply.networks.contains(network))
        && class.host_labels.iter().all(|(name, value)| facts.labels.get(name) == Some(value))
        && class.rules.iter().all(is_satisfied)
}
