//! The CPU level of a cluster, and hosts below it.
//!
//! Invariant: a host below its cluster's level is in maintenance, so no placement or migration chooses it. A new
//! host below the level is refused. With the model `auto` the level rises to that of the weakest host, and falls
//! to it only while no other host runs anything.

use crate::fleet::admit::invalid;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::cluster::cpu::{CPU_LEVEL_LABEL, CpuLevel, split_flags};
use berth_model::event::{FleetEventKind, Subject};
use berth_model::{Cluster, ClusterId, FeatureLevel, Host, HostFacts, HostId, Rejection};

impl Fleet {
    /// Why the host cannot run the guests of its cluster, and what to do about it.
    pub fn cpu_mismatch(&self, host: &Host) -> Option<String> {
        mismatch(self.cluster_with_level(host.cluster)?, &host.facts)
    }

    /// Refuses a host that is new to the cluster and below a level that cannot fall. During a roll call it is
    /// admitted, into maintenance: the cell must hear what runs there.
    pub(in crate::fleet) fn check_joining_cpu(
        &self,
        id: HostId,
        cluster: ClusterId,
        facts: &HostFacts,
    ) -> Result<(), Rejection> {
        let is_new =
            self.roll_call.is_none() && self.host(id).is_none_or(|host| host.cluster != cluster);
        let Some(cluster) = self.cluster_with_level(cluster).filter(|_| is_new) else {
            return Ok(());
        };
        match mismatch(cluster, facts) {
            Some(rule) if !self.may_lower(cluster, id) => {
                Err(invalid("host of this cluster", &facts.name, &rule))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// The host is new to its cluster, or has another level than before.
    pub(in crate::fleet) fn host_cpu_changed(&mut self, at: ApplyContext, id: HostId) {
        let Some(host) = self.host(id).filter(|host| host.facts.cpu_level().is_some()) else {
            return;
        };
        let Some(cluster) = self.cluster_with_level(host.cluster) else { return };
        if self.cpu_mismatch(host).is_none() {
            self.raise_cpu_level(at, cluster.id);
        } else if self.may_lower(cluster, id) {
            self.follow_weakest_host(at, cluster.id);
        } else {
            // The host exists, and maintenance can always begin.
            let _ = self.set_maintenance(at, id, true);
        }
    }

    /// Raises the level of a cluster with the model `auto` if all its hosts have a higher one.
    pub(in crate::fleet) fn raise_cpu_level(&mut self, at: ApplyContext, id: ClusterId) {
        let cluster = self.cluster_with_level(id).filter(|one| one.has_auto_cpu());
        let Some(level) = cluster.and_then(Cluster::cpu_level) else { return };
        if self.host_cpu_levels(id).all(|own| own > level) {
            self.follow_weakest_host(at, id);
        }
    }

    /// Prepares a cluster whose model was changed, or refuses a level that a host in service lacks.
    pub(in crate::fleet) fn adopt_cpu_model(&self, cluster: &mut Cluster) -> Result<(), Rejection> {
        if self.feature_level < FeatureLevel::CPU_LEVELS {
            return Ok(());
        }
        let is_auto = cluster.has_auto_cpu();
        put_level(cluster, self.host_cpu_levels(cluster.id).min().filter(|_| is_auto));
        let mut in_service = self.hosts_of(cluster.id).filter(|host| !host.maintenance);
        let Some(host) = in_service.find(|host| mismatch(cluster, &host.facts).is_some()) else {
            return Ok(());
        };
        let (name, own) = (&host.facts.name, host.facts.cpu_level().unwrap_or_default());
        let rule =
            format!("host {name} supports only {own}; choose that level, or drain the host first");
        Err(invalid("cpu model", &cluster.policy.cpu_model, &rule))
    }

    fn follow_weakest_host(&mut self, at: ApplyContext, id: ClusterId) {
        let (Some(before), Some(level)) = (self.cluster(id), self.host_cpu_levels(id).min()) else {
            return;
        };
        let mut cluster = before.clone();
        put_level(&mut cluster, Some(level));
        cluster.meta.modified = at.index;
        self.put_cluster(cluster);
        let hosts: Vec<HostId> = self.hosts_of(id).map(|host| host.id).collect();
        hosts.into_iter().for_each(|host| self.mark_host(host, at.index));
        self.emit_cell_event(at, Subject::Cluster(id), FleetEventKind::Changed);
    }

    fn may_lower(&self, cluster: &Cluster, weak: HostId) -> bool {
        let is_busy = |host: &Host| host.id != weak && self.placed_on(host.id).next().is_some();
        cluster.has_auto_cpu() && !self.hosts_of(cluster.id).any(is_busy)
    }

    fn host_cpu_levels(&self, cluster: ClusterId) -> impl Iterator<Item = CpuLevel> {
        self.hosts_of(cluster).filter_map(|host| host.facts.cpu_level())
    }

    fn cluster_with_level(&self, id: ClusterId) -> Option<&Cluster> {
        self.cluster(id).filter(|_| self.feature_level >= FeatureLevel::CPU_LEVELS)
    }
}

fn mismatch(cluster: &Cluster, host: &HostFacts) -> Option<String> {
    let (level, own, name) = (cluster.cpu_level()?, host.cpu_level()?, &cluster.name);
    let flags = split_flags(&cluster.policy.cpu_model).1;
    (own < level).then(|| {
        format!(
            "its CPU is {own}, but cluster {name} runs guests at {level}; move the host to \
             another cluster, or run `berth policy set {name} --cpu-model {own}{flags}`"
        )
    })
}

fn put_level(cluster: &mut Cluster, level: Option<CpuLevel>) {
    let labels = &mut cluster.meta.labels;
    match level {
        Some(level) => labels.insert(CPU_LEVEL_LABEL.to_owned(), level.name().to_owned()),
        None => labels.remove(CPU_LEVEL_LABEL),
    };
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::assignment::run_order;
    use crate::fleet::testing::*;
    use CpuLevel::{V2, V3, V4};
    use berth_model::CommandBody;
    use berth_model::change::Answer;
    use berth_model::cluster::ClusterPolicy;
    use berth_model::cluster::cpu::{AUTO, CPU_VENDOR_LABEL};
    use berth_model::cluster::host::Accelerator;

    fn facts_with(n: u8, level: CpuLevel) -> HostFacts {
        let mut facts = HostFacts { accelerator: Accelerator::Kvm, ..Cell::mobile_facts(n) };
        facts.labels.insert(CPU_LEVEL_LABEL.to_owned(), level.name().to_owned());
        facts
    }

    fn join(cell: &mut Cell, n: u8, level: CpuLevel) -> Answer {
        let facts = Box::new(facts_with(n, level));
        cell.apply(CommandBody::HostSeen { host: host_id(n), facts })
    }

    fn set_model(cell: &mut Cell, model: &str) -> Answer {
        let before = cell.fleet.cluster(CLUSTER).unwrap().policy.clone();
        let policy = ClusterPolicy { cpu_model: model.to_owned(), ..before };
        cell.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy })
    }

    /// With the model `auto`, and a host for each level.
    fn cell(levels: &[CpuLevel]) -> Cell {
        let mut cell = Cell::mobile(1);
        set_model(&mut cell, AUTO).unwrap();
        for (n, level) in (1..).zip(levels) {
            join(&mut cell, n, *level).unwrap();
        }
        cell
    }

    fn level(cell: &Cell) -> Option<CpuLevel> {
        cell.fleet.cluster(CLUSTER).unwrap().cpu_level()
    }

    fn model_on(cell: &Cell, host: u8) -> String {
        let vm = cell.fleet.container(vm_id(1)).unwrap();
        run_order(&cell.fleet, host_id(host), vm).unwrap().cpu_model
    }

    #[test]
    fn an_idle_cluster_takes_the_best_level_of_all_its_hosts_in_any_order() {
        for (levels, model) in [
            (&[V4][..], "x86-64-v4"),
            (&[V4, V3, V4], "x86-64-v3"),
            (&[V3, V4], "x86-64-v3"),
            (&[V2, V4], "Nehalem"),
            (&[V4, V2], "Nehalem"),
        ] {
            let mut cell = cell(levels);
            cell.run(1, 1);
            assert_eq!(model_on(&cell, 1), model, "{levels:?}");
        }
    }

    #[test]
    fn flags_follow_any_model_and_can_set_nothing_else() {
        let mut cell = cell(&[V3]);
        cell.run(1, 1);
        for (model, given) in [
            ("auto,+ssbd,+md-clear", "x86-64-v3,+ssbd,+md-clear"),
            ("x86-64-v2,+aes", "Nehalem,+aes"),
            ("EPYC,-sse4a", "EPYC,-sse4a"),
        ] {
            set_model(&mut cell, model).unwrap();
            assert_eq!(model_on(&cell, 1), given);
        }
        for model in ["auto,", "auto,+", ",+aes", "auto,aes", "auto,+aes=off", "x86-64-v4,+aes"] {
            set_model(&mut cell, model).unwrap_err();
        }
    }

    #[test]
    fn a_weaker_host_is_refused_by_a_busy_cluster_until_the_level_is_lowered() {
        let mut cell = cell(&[V3]);
        cell.run(1, 1);
        let refused = join(&mut cell, 2, V2).unwrap_err().to_string();
        assert!(refused.contains("its CPU is x86-64-v2, but cluster"), "{refused}");
        assert!(refused.ends_with("--cpu-model x86-64-v2`"), "{refused}");
        assert_eq!(level(&cell), Some(V3));
        set_model(&mut cell, "x86-64-v2").unwrap();
        join(&mut cell, 2, V2).unwrap();
        let refused = set_model(&mut cell, "x86-64-v3").unwrap_err().to_string();
        assert!(refused.contains("host host-2 supports only x86-64-v2"), "{refused}");
    }

    #[test]
    fn a_host_that_comes_back_weaker_stays_in_maintenance_while_it_is() {
        let mut cell = cell(&[V4, V4]);
        cell.run(1, 1);
        join(&mut cell, 2, V3).unwrap();
        let host = cell.fleet.host(host_id(2)).unwrap();
        assert!(host.maintenance && cell.fleet.cpu_mismatch(host).is_some());
        assert_eq!([model_on(&cell, 1), model_on(&cell, 2)], ["x86-64-v4", "x86-64-v3"]);
        let reopen = || CommandBody::SetMaintenance { host: host_id(2), maintenance: false };
        assert!(cell.apply(reopen()).unwrap_err().to_string().contains("its CPU is x86-64-v3"));
        join(&mut cell, 2, V4).unwrap();
        cell.apply(reopen()).unwrap();
    }

    #[test]
    fn the_level_rises_when_the_weakest_host_is_removed() {
        let mut cell = cell(&[V4, V2]);
        cell.silence(2);
        assert_eq!(level(&cell), Some(V2));
        cell.apply(CommandBody::RemoveHost { host: host_id(2) }).unwrap();
        assert_eq!(level(&cell), Some(V4));
    }

    #[test]
    fn a_cluster_with_a_named_model_keeps_it() {
        let mut cell = Cell::mobile(1);
        join(&mut cell, 1, V4).unwrap();
        cell.run(1, 1);
        join(&mut cell, 2, V2).unwrap();
        assert_eq!((level(&cell), model_on(&cell, 1).as_str()), (None, "Nehalem"));
    }

    #[test]
    fn no_live_migration_crosses_cpu_vendors() {
        let mut cell = cell(&[V3]);
        for (n, vendor) in [(1, "GenuineIntel"), (2, "GenuineIntel"), (3, "AuthenticAMD")] {
            let mut facts = facts_with(n, V3);
            facts.labels.insert(CPU_VENDOR_LABEL.to_owned(), vendor.to_owned());
            cell.host(n, facts);
        }
        let fits = |n| cell.fleet.are_alike(host_id(1), cell.fleet.host(host_id(n)).unwrap());
        assert_eq!([fits(2).is_ok(), fits(3).is_ok()], [true, false]);
    }

    #[test]
    fn a_restored_cell_hears_a_weaker_host_that_its_backup_did_not_know() {
        let mut cell = cell(&[V3]);
        cell.run(1, 1);
        cell.fleet.begin_anew(cell.fleet.index() + 1, berth_model::Incarnation(7));
        cell.index = cell.fleet.index();
        cell.fleet = Fleet::decode(&cell.fleet.encode()).unwrap();
        join(&mut cell, 2, V2).unwrap();
        assert!(cell.fleet.host(host_id(2)).unwrap().maintenance);
    }
}
