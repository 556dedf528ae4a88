//! An independent checker of placement rules, implemented with simple maps.
//!
//! Guarantees: the checker shares no code with the engine. It observes every reservation and
//! release in order, and checks each placement against the state at the time when it was made. Does
//! not: report violations caused later by a VM's departure.

use super::kinds::{ANCHOR, AT_MOST, GROUP, Kind, MAX_SKEW, QUICK, ROLE, TIER};
use crate::engine::HeldPlacement;
use crate::observer::PlacementObserver;
use crate::synthetic::{FAST, FLASH, RACK};
use berth_model::{DatastoreId, HostId, PlacementSpec, ReservationId};
use berth_scheduler::Fleet;
use std::collections::{BTreeMap, BTreeSet};

/// The attributes of a host that the rules depend on.
#[derive(Clone, Debug)]
struct HostAttributes {
    rack: String,
    flash: bool,
}

/// The current placements of one group of VMs to which a rule applies.
#[derive(Clone, Debug, Default)]
struct GroupPlacements {
    hosts: BTreeMap<HostId, u32>,
    racks: BTreeMap<String, u32>,
    anchor_hosts: BTreeMap<HostId, u32>,
    anchor_racks: BTreeMap<String, u32>,
}

#[derive(Debug)]
pub struct Referee {
    kind: Kind,
    sites: BTreeMap<HostId, HostAttributes>,
    /// Number of racks in the cell.
    racks: usize,
    fast: BTreeSet<DatastoreId>,
    groups: BTreeMap<String, GroupPlacements>,
    placed: BTreeMap<ReservationId, (String, HostId, bool)>,
    pub violations: Vec<String>,
    /// Number of pairs of VMs in one group that share a host, in violation of the preferred
    /// anti-affinity rule.
    pub unwanted: u64,
}

impl Referee {
    pub fn new(kind: Kind, fleet: &Fleet) -> Referee {
        let sites: BTreeMap<HostId, HostAttributes> = fleet
            .hosts()
            .map(|host| {
                let level = |(level, _): &&(String, String)| level == RACK;
                let rack = host.facts.supply.domain.iter().find(level);
                let rack = rack.map(|(_, name)| name.clone()).unwrap_or_default();
                let flash = host.facts.labels.get(FLASH).is_some_and(|value| value == "yes");
                (host.id, HostAttributes { rack, flash })
            })
            .collect();
        let racks: BTreeSet<&String> = sites.values().map(|site| &site.rack).collect();
        let racks = racks.len();
        let fast = fleet.datastores().filter(|store| store.class == FAST).map(|store| store.id);
        Referee {
            kind,
            racks,
            fast: fast.collect(),
            sites,
            groups: BTreeMap::new(),
            placed: BTreeMap::new(),
            violations: Vec::new(),
            unwanted: 0,
        }
    }

    /// Describes the rule violation, if any, that the placement `held` causes, given the existing
    /// placements of its VM group (`present`).
    fn judge(
        &self,
        spec: &PlacementSpec,
        present: &GroupPlacements,
        site: &HostAttributes,
        held: &HeldPlacement,
    ) -> Option<String> {
        let host = held.place.host;
        let here = present.hosts.get(&host).copied().unwrap_or(0);
        let in_rack = present.racks.get(&site.rack).copied().unwrap_or(0);
        let is = |label: &str, value: &str| spec.labels.get(label).is_some_and(|is| is == value);
        let anchor = is(ROLE, ANCHOR);
        let is_violated = match self.kind {
            Kind::Plain | Kind::PreferredApart => false,
            Kind::Apart => here > 0,
            Kind::Together => in_rack == 0 && !present.racks.is_empty(),
            Kind::Spread => {
                let some_rack_is_empty = present.racks.len() < self.racks;
                let least = if some_rack_is_empty { 0 } else { least(&present.racks) };
                in_rack + 1 > least + MAX_SKEW
            }
            Kind::Near => !anchor && !present.anchor_racks.contains_key(&site.rack),
            Kind::Away if anchor => here > 0,
            Kind::Away => present.anchor_hosts.contains_key(&host),
            Kind::AtMost => here >= AT_MOST,
            Kind::Hosts => is(TIER, QUICK) && !site.flash,
            Kind::Datastores => {
                let mut disks = held.place.delta.iter().chain(&held.place.disks);
                is(TIER, QUICK) && !disks.all(|disk| self.fast.contains(disk))
            }
        };
        is_violated
            .then(|| format!("{} on {host} beside {here} and {in_rack} in its rack", held.id))
    }
}

impl PlacementObserver for Referee {
    fn held(&mut self, spec: &PlacementSpec, held: &HeldPlacement) {
        let group = spec.labels.get(GROUP).cloned().unwrap_or_default();
        let host = held.place.host;
        let Some(site) = self.sites.get(&host).cloned() else {
            self.violations.push(format!("{host} does not exist"));
            return;
        };
        let present = self.groups.get(&group).cloned().unwrap_or_default();
        let violation = self.judge(spec, &present, &site, held);
        self.violations.extend(violation);
        let anchor = spec.labels.get(ROLE).is_some_and(|role| role == ANCHOR);
        let present = self.groups.entry(group.clone()).or_default();
        let here = present.hosts.entry(host).or_default();
        if self.kind == Kind::PreferredApart {
            self.unwanted += u64::from(*here);
        }
        *here += 1;
        *present.racks.entry(site.rack.clone()).or_default() += 1;
        if anchor {
            *present.anchor_hosts.entry(host).or_default() += 1;
            *present.anchor_racks.entry(site.rack).or_default() += 1;
        }
        self.placed.insert(held.id, (group, host, anchor));
    }

    fn ended(&mut self, id: ReservationId) {
        let Some((group, host, anchor)) = self.placed.remove(&id) else { return };
        let (Some(present), Some(site)) = (self.groups.get_mut(&group), self.sites.get(&host))
        else {
            return;
        };
        decrement(&mut present.hosts, &host);
        decrement(&mut present.racks, &site.rack);
        if anchor {
            decrement(&mut present.anchor_hosts, &host);
            decrement(&mut present.anchor_racks, &site.rack);
        }
        if present.hosts.is_empty() {
            self.groups.remove(&group);
        }
    }
}

fn least(counts: &BTreeMap<String, u32>) -> u32 {
    counts.values().copied().min().unwrap_or(0)
}

/// Decrements a count, and removes the entry when it reaches zero.
fn decrement<K: Ord + Clone>(counts: &mut BTreeMap<K, u32>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Commits;
    use crate::rules::kinds::labels;
    use crate::synthetic::SyntheticCell;
    use berth_model::{NumaNodes, Permille, Placement, Strategy};

    /// Places consecutive requests on the hosts with the given indexes, and returns the number of
    /// violations of the rule `kind`.
    fn check(kind: Kind, hosts: &[usize]) -> usize {
        let cell = SyntheticCell::new(64, 640, Permille(850), 1).cell(Strategy::Spread);
        let fleet = Commits::new(cell).unwrap();
        let ids: Vec<HostId> = fleet.fleet().hosts().map(|host| host.id).collect();
        let slow = fleet.fleet().datastores().find(|store| store.class.is_empty()).unwrap().id;
        let mut referee = Referee::new(kind, fleet.fleet());
        for (number, host) in (0_u64..).zip(hosts) {
            let spec = PlacementSpec { labels: labels(number), ..PlacementSpec::default() };
            let host = ids[*host];
            let place =
                Placement { host, numa: NumaNodes::NONE, delta: Some(slow), disks: Vec::new() };
            let id = ReservationId::from_bytes(u128::from(number).to_be_bytes());
            referee.held(&spec, &HeldPlacement { id, place });
        }
        referee.violations.len()
    }

    #[test]
    fn checker_detects_violation_of_each_rule_kind_at_placement_time() {
        assert_eq!(check(Kind::Plain, &[0, 0, 0]), 0);
        assert_eq!(check(Kind::Apart, &[0, 1, 0]), 1);
        assert_eq!(check(Kind::Together, &[0, 15, 16]), 1);
        assert_eq!(check(Kind::Spread, &[0, 16, 32, 1]), 1);
        assert_eq!(check(Kind::Spread, &[0, 16, 32, 48, 1]), 0);
        assert_eq!(check(Kind::Near, &[0, 15, 16]), 1);
        assert_eq!(check(Kind::Away, &[0, 1, 1, 0]), 1);
        assert_eq!(check(Kind::AtMost, &[0, 0, 0]), 1);
        assert_eq!(check(Kind::Hosts, &[0, 1]), 1);
        assert_eq!(check(Kind::Datastores, &[0]), 1);
        assert_eq!(check(Kind::PreferredApart, &[0, 0]), 0);
    }

    #[test]
    fn ended_placement_does_not_count_against_anti_affinity_rule() {
        let cell = SyntheticCell::new(2, 20, Permille(850), 1).cell(Strategy::Spread);
        let fleet = Commits::new(cell).unwrap();
        let host = fleet.fleet().hosts().next().unwrap().id;
        let mut referee = Referee::new(Kind::Apart, fleet.fleet());
        for number in 0_u8..2 {
            let spec = PlacementSpec { labels: labels(number.into()), ..PlacementSpec::default() };
            let place = Placement { host, numa: NumaNodes::NONE, delta: None, disks: Vec::new() };
            let id = ReservationId::from_bytes([number; 16]);
            referee.held(&spec, &HeldPlacement { id, place });
            referee.ended(id);
        }
        assert!(referee.violations.is_empty() && referee.groups.is_empty());
    }
}
