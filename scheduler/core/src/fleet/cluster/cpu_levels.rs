//! The CPU level and flags of a cluster, and hosts that lack them.
//!
//! Invariant: a host that lacks its cluster's level or flags is in maintenance, so no placement or
//! migration chooses it. A new host that lacks them is refused. With the model `auto`, the level
//! and the protection flags rise to the best that all hosts support. They fall to match a weaker
//! host only while no other host runs a VM.

use crate::fleet::admit::invalid;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::cluster::cpu::{CPU_LEVEL_LABEL, CPU_PROTECTIONS_LABEL, CpuLevel, OBSOLETE_FLAGS};
use berth_model::event::Subject;
use berth_model::{
    ChangedPart, Cluster, ClusterId, FeatureLevel, Host, HostFacts, HostId, Rejection,
};
use std::collections::BTreeSet;

impl Fleet {
    /// If the host's CPU cannot run its cluster's guests, returns a message with the reason and the
    /// remedy.
    pub fn cpu_mismatch(&self, host: &Host) -> Option<String> {
        mismatch(self.cluster_with_level(host.cluster)?, &host.facts)
    }

    /// Refuses a joining host whose CPU is below the cluster's CPU level, if that level cannot be
    /// lowered. During the resync after a restore, the host is admitted into maintenance instead,
    /// because the cell needs its report of running VMs.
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
        match mismatch(&self.without_obsolete_flags(cluster), facts) {
            Some(rule) if !self.may_lower(cluster, id, facts) => {
                Err(invalid("host of this cluster", &facts.name, &rule))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Adjusts the cluster's CPU level, or puts the host into maintenance, after a host has joined
    /// the cluster or its CPU has changed.
    pub(in crate::fleet) fn host_cpu_changed(&mut self, at: ApplyContext, id: HostId) {
        let Some(host) = self.host(id).filter(|host| host.facts.cpu_level().is_some()) else {
            return;
        };
        let Some(cluster) = self.cluster_with_level(host.cluster) else { return };
        if self.cpu_mismatch(host).is_none() {
            self.raise_cpu_level(at, cluster.id);
        } else if mismatch(&self.without_obsolete_flags(cluster), &host.facts).is_none() {
            self.put_cpu_model(at, self.without_obsolete_flags(cluster));
        } else if self.may_lower(cluster, id, &host.facts) {
            self.follow_weakest_host(at, cluster.id);
        } else {
            // Cannot fail: the host exists, and entering maintenance is always allowed.
            let _ = self.set_maintenance(at, id, true);
        }
    }

    /// For a cluster with the CPU model `auto`, raises the CPU level and the CPU protection flags
    /// to the best that all its hosts support. Never lowers them, even if a host in maintenance
    /// lacks them.
    pub(in crate::fleet) fn raise_cpu_level(&mut self, at: ApplyContext, id: ClusterId) {
        let cluster = self.cluster_with_level(id).filter(|one| one.has_auto_cpu());
        let Some((before, level)) = cluster.and_then(|it| Some((it, it.cpu_level()?))) else {
            return;
        };
        let mut cluster = before.clone();
        if let Some(higher) = self.host_cpu_levels(id).min().filter(|lowest| *lowest > level) {
            put_level(&mut cluster, Some(higher));
        }
        if before.checks_cpu_flags() {
            put_protections(&mut cluster, &before.cpu_protections() | &self.shared_protections(id));
        }
        if cluster != *before {
            self.put_cpu_model(at, cluster);
        }
    }

    /// Recomputes the CPU protection flags that a cluster requires of its hosts, when the cluster
    /// is new or has a new CPU model. A cluster that uses one of QEMU's named CPU models gets no
    /// flag checks.
    pub(in crate::fleet) fn reset_protections(&self, cluster: &mut Cluster) {
        if self.feature_level < FeatureLevel::CPU_FLAGS || cluster.cpu_level().is_none() {
            cluster.meta.labels.remove(CPU_PROTECTIONS_LABEL);
        } else if cluster.has_auto_cpu() {
            put_protections(cluster, self.shared_protections(cluster.id));
        } else {
            put_protections(cluster, BTreeSet::new());
        }
    }

    /// Recomputes the CPU level and CPU flags of a cluster whose CPU model changed. Rejects the
    /// model if a host that is not in maintenance does not support it.
    pub(in crate::fleet) fn adopt_cpu_model(&self, cluster: &mut Cluster) -> Result<(), Rejection> {
        if self.feature_level < FeatureLevel::CPU_LEVELS {
            return Ok(());
        }
        let is_auto = cluster.has_auto_cpu();
        put_level(cluster, self.host_cpu_levels(cluster.id).min().filter(|_| is_auto));
        self.reset_protections(cluster);
        let mut in_service = self.hosts_of(cluster.id).filter(|host| !host.maintenance);
        let Some(host) = in_service.find(|host| mismatch(cluster, &host.facts).is_some()) else {
            return Ok(());
        };
        let (name, host_level) = (&host.facts.name, host.facts.cpu_level().unwrap_or_default());
        let missing = Vec::from_iter(cluster.cpu_flags_missing_on(&host.facts)).join(", ");
        let rule = match cluster.cpu_level() > Some(host_level) {
            true => format!(
                "host {name} supports only {host_level}; choose that level, or drain the host first"
            ),
            false => {
                format!("host {name} lacks {missing}; leave that out, or drain the host first")
            }
        };
        Err(invalid("cpu model", &cluster.policy.cpu_model, &rule))
    }

    fn follow_weakest_host(&mut self, at: ApplyContext, id: ClusterId) {
        let (Some(before), Some(level)) = (self.cluster(id), self.host_cpu_levels(id).min()) else {
            return;
        };
        let mut cluster = before.clone();
        put_level(&mut cluster, Some(level));
        if cluster.checks_cpu_flags() {
            put_protections(&mut cluster, self.shared_protections(id));
        }
        self.put_cpu_model(at, cluster);
    }

    fn put_cpu_model(&mut self, at: ApplyContext, mut cluster: Cluster) {
        let id = cluster.id;
        cluster.meta.modified = at.index;
        self.put_cluster(cluster);
        let hosts: Vec<HostId> = self.hosts_of(id).map(|host| host.id).collect();
        hosts.into_iter().for_each(|host| self.mark_host(host, at.index));
        self.emit_cell_change(at, Subject::Cluster(id), ChangedPart::CpuModel);
    }

    /// Returns whether the cluster's CPU level may be lowered to match the less capable host
    /// `weak`. Returns false if that would drop a CPU flag that the cluster's CPU model names
    /// explicitly.
    fn may_lower(&self, cluster: &Cluster, weak: HostId, facts: &HostFacts) -> bool {
        let is_busy = |host: &Host| host.id != weak && self.placed_on(host.id).next().is_some();
        let is_named =
            |flag| cluster.policy.cpu_model.split(',').any(|it| it.strip_prefix('+') == Some(flag));
        cluster.has_auto_cpu()
            && !cluster.cpu_flags_missing_on(facts).into_iter().any(is_named)
            && !self.hosts_of(cluster.id).any(is_busy)
    }

    fn shared_protections(&self, cluster: ClusterId) -> BTreeSet<&str> {
        let hosts = self.hosts_of(cluster).filter(|host| host.facts.cpu_level().is_some());
        let mut all = hosts
            .map(|host| host.facts.cpu_protections())
            .reduce(|a, b| &a & &b)
            .unwrap_or_default();
        all.retain(|flag| !(self.has_safeguards() && OBSOLETE_FLAGS.contains(flag)));
        all
    }

    fn without_obsolete_flags(&self, before: &Cluster) -> Cluster {
        let mut cluster = before.clone();
        if self.has_safeguards() && before.checks_cpu_flags() {
            put_protections(&mut cluster, &before.cpu_protections() - &OBSOLETE_FLAGS.into());
        }
        cluster
    }

    fn host_cpu_levels(&self, cluster: ClusterId) -> impl Iterator<Item = CpuLevel> {
        self.hosts_of(cluster).filter_map(|host| host.facts.cpu_level())
    }

    fn cluster_with_level(&self, id: ClusterId) -> Option<&Cluster> {
        self.cluster(id).filter(|_| self.feature_level >= FeatureLevel::CPU_LEVELS)
    }
}

fn mismatch(cluster: &Cluster, host: &HostFacts) -> Option<String> {
    let (level, host_level, name) = (cluster.cpu_level()?, host.cpu_level()?, &cluster.name);
    let (flags, missing) = (cluster.cpu_flags_on(Some(host)), cluster.cpu_flags_missing_on(host));
    let problem = if host_level < level {
        format!("its CPU is {host_level}, but cluster {name} runs guests at {level}")
    } else if !missing.is_empty() {
        format!(
            "its CPU lacks {}, which cluster {name} gives guests",
            Vec::from_iter(missing).join(", ")
        )
    } else {
        return None;
    };
    Some(format!(
        "{problem}; move the host to another cluster, or run `berth policy set {name} --cpu-model \
         {}{flags}`",
        host_level.min(level)
    ))
}

fn put_protections(cluster: &mut Cluster, flags: BTreeSet<&str>) {
    cluster.meta.labels.insert(CPU_PROTECTIONS_LABEL.to_owned(), Vec::from_iter(flags).join(","));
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
    use berth_model::cluster::cpu::{AUTO, CPU_LACKS_LABEL, CPU_VENDOR_LABEL};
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

    /// Creates a cell with the CPU model `auto` and one host for each entry of `levels`.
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
    fn idle_cluster_uses_highest_common_cpu_level_in_any_join_order() {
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
    fn cpu_model_accepts_flags_but_no_other_options() {
        let mut cell = cell(&[V3]);
        cell.run(1, 1);
        for (model, expected) in [
            ("auto,+ssbd,+md-clear", "x86-64-v3,+ssbd,+md-clear"),
            ("x86-64-v2,+aes", "Nehalem,+aes"),
            ("EPYC,-sse4a", "EPYC,-sse4a"),
        ] {
            set_model(&mut cell, model).unwrap();
            assert_eq!(model_on(&cell, 1), expected);
        }
        for model in ["auto,", "auto,+", ",+aes", "auto,aes", "auto,+aes=off", "x86-64-v4,+aes"] {
            set_model(&mut cell, model).unwrap_err();
        }
    }

    #[test]
    fn busy_cluster_refuses_weaker_host_until_cpu_level_is_lowered() {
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
    fn host_returning_with_weaker_cpu_stays_in_maintenance() {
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
    fn cpu_level_rises_when_weakest_host_is_removed() {
        let mut cell = cell(&[V4, V2]);
        cell.silence(2);
        assert_eq!(level(&cell), Some(V2));
        cell.apply(CommandBody::RemoveHost { host: host_id(2) }).unwrap();
        assert_eq!(level(&cell), Some(V4));
    }

    #[test]
    fn cluster_with_named_cpu_model_ignores_host_cpu_levels() {
        let mut cell = Cell::mobile(1);
        join(&mut cell, 1, V4).unwrap();
        cell.run(1, 1);
        join(&mut cell, 2, V2).unwrap();
        assert_eq!((level(&cell), model_on(&cell, 1).as_str()), (None, "Nehalem"));
    }

    /// Registers host `n` with only the listed CPU protection flags.
    fn join_with(cell: &mut Cell, n: u8, protections: &str) -> Answer {
        let mut facts = facts_with(n, V3);
        let lacks = ["pcid", "smep", "ssbd"].into_iter().filter(|it| !protections.contains(it));
        facts.labels.insert(CPU_LACKS_LABEL.to_owned(), Vec::from_iter(lacks).join(","));
        facts.labels.insert(CPU_PROTECTIONS_LABEL.to_owned(), protections.to_owned());
        cell.apply(CommandBody::HostSeen { host: host_id(n), facts: Box::new(facts) })
    }

    #[test]
    fn guests_get_protection_flags_common_to_all_hosts() {
        let mut cell = cell(&[]);
        join_with(&mut cell, 1, "pcid,smep,ssbd").unwrap();
        join_with(&mut cell, 2, "pcid,smep").unwrap();
        cell.run(1, 1);
        assert_eq!(model_on(&cell, 1), "x86-64-v3,+pcid,+smep");
        let refused = join_with(&mut cell, 3, "smep").unwrap_err().to_string();
        assert!(
            refused.contains("lacks pcid") && refused.ends_with("x86-64-v3,+smep`"),
            "{refused}"
        );

        join_with(&mut cell, 2, "smep,ssbd").unwrap();
        assert!(cell.fleet.host(host_id(2)).unwrap().maintenance);
        assert_eq!(
            [model_on(&cell, 1), model_on(&cell, 2)],
            ["x86-64-v3,+pcid,+smep", "x86-64-v3,+smep"]
        );
        join_with(&mut cell, 2, "pcid,smep,ssbd").unwrap();
        assert_eq!(model_on(&cell, 1), "x86-64-v3,+pcid,+smep,+ssbd");
        set_model(&mut cell, "auto,-smep").unwrap();
        assert_eq!(model_on(&cell, 1), "x86-64-v3,+pcid,+ssbd,-smep");
    }

    #[test]
    fn explicit_cpu_flag_is_required_on_every_host() {
        let mut cell = cell(&[]);
        join_with(&mut cell, 1, "ssbd").unwrap();
        assert!(set_model(&mut cell, "auto,+pcid").unwrap_err().to_string().contains("lacks pcid"));
        set_model(&mut cell, "auto,+ssbd").unwrap();
        assert!(join_with(&mut cell, 2, "pcid").unwrap_err().to_string().contains("lacks ssbd"));
    }

    #[test]
    fn cluster_from_earlier_release_keeps_its_cpu_model() {
        let mut cell = Cell::shared(1);
        cell.raise_level(FeatureLevel::FILES_AND_PODS);
        set_model(&mut cell, AUTO).unwrap();
        cell.raise_level(FeatureLevel::CPU_FLAGS);
        join_with(&mut cell, 1, "pcid").unwrap();
        cell.run(1, 1);
        join_with(&mut cell, 2, "").unwrap();
        assert_eq!(model_on(&cell, 1), "x86-64-v3");
    }

    #[test]
    fn new_cluster_checks_cpu_flags_and_refuses_guests_needing_missing_flags() {
        let CommandBody::FoundCell { mut bootstrap, level } = found_cell() else { panic!() };
        bootstrap.clusters.iter_mut().for_each(|(_, _, policy)| policy.cpu_model = AUTO.to_owned());
        let mut cell = Cell::empty();
        cell.apply_as_system(CommandBody::FoundCell { bootstrap, level }).unwrap();
        let plain = cell.fleet.cluster(CLUSTER).unwrap().clone();
        assert!(plain.checks_cpu_flags());
        let mut protected = plain.clone();
        put_protections(&mut protected, ["pcid"].into());
        assert!(protected.runs_guests_of(&plain) && !plain.runs_guests_of(&protected));
    }

    #[test]
    fn live_migration_across_cpu_vendors_is_refused() {
        let mut cell = cell(&[V3]);
        for (n, vendor) in [(1, "GenuineIntel"), (2, "GenuineIntel"), (3, "AuthenticAMD")] {
            let mut facts = facts_with(n, V3);
            facts.labels.insert(CPU_VENDOR_LABEL.to_owned(), vendor.to_owned());
            cell.host(n, facts);
        }
        let fits = |n| {
            cell.fleet.check_migration_compatible(host_id(1), cell.fleet.host(host_id(n)).unwrap())
        };
        assert_eq!([fits(2).is_ok(), fits(3).is_ok()], [true, false]);
    }

    #[test]
    fn roll_call_admits_new_host_with_weaker_cpu_into_maintenance() {
        let mut cell = cell(&[V3]);
        cell.run(1, 1);
        cell.fleet.start_new_incarnation(cell.fleet.index() + 1, berth_model::Incarnation(7));
        cell.index = cell.fleet.index();
        cell.fleet = Fleet::decode(&cell.fleet.encode()).unwrap();
        join(&mut cell, 2, V2).unwrap();
        assert!(cell.fleet.host(host_id(2)).unwrap().maintenance);
    }

    /// The flags are those of the KVM hosts in Firecracker's CPU fingerprints.
    #[test]
    fn each_newer_intel_server_joins_a_busy_cluster_of_an_older_one() {
        let skylake = "pcid,invpcid,smep,smap,rdrand,stibp,spec-ctrl,ssbd,md-clear,arch-capabilities,pschange-mc-no,gds-no,rfds-no";
        let later = format!("{skylake},rdctl-no,ibrs-all,mds-no,sbdr-ssdp-no,psdp-no");
        // Cascade Lake and Ice Lake, Sapphire Rapids, Granite Rapids.
        let [ice, sapphire, granite] =
            ["fb-clear", "fbsdp-no", "fbsdp-no,pbrsb-no"].map(|it| format!("{later},{it}"));
        let all = [skylake.to_owned(), ice, sapphire, granite];
        let join = |cell: &mut Cell, n, flags: &String| {
            let mut facts = Box::new(facts_with(n, V4));
            facts.labels.insert(CPU_PROTECTIONS_LABEL.to_owned(), flags.clone());
            cell.apply(CommandBody::HostSeen { host: host_id(n), facts })
        };
        for (old, new, is_upgraded) in (0..32).map(|it| (it % 4, it / 4 % 4, it < 16)) {
            let mut cell = cell(&[]);
            if is_upgraded {
                cell.fleet.feature_level = FeatureLevel::SERVICES;
            }
            join(&mut cell, 1, &all[old]).unwrap();
            cell.fleet.feature_level = FeatureLevel::NEWEST;
            cell.run(1, 1);
            assert_eq!(join(&mut cell, 2, &all[new]).is_ok(), new >= old, "{old}, {new}");
            assert!(cell.fleet.hosts().all(|it| !it.maintenance));
        }
    }
}
