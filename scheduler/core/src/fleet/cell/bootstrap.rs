//! Bootstraps a cell, and validates cluster policies and endpoint defaults.

use crate::fleet::names::{check_name, taken};
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::{Answer, Change};
use berth_model::cluster::ClusterPolicy;
use berth_model::command::Bootstrap;
use berth_model::endpoint::EndpointDefaults;
use berth_model::rejection::NameKind;
use berth_model::{
    Admission, Bytes, EndpointId, FeatureLevel, Incarnation, MilliCpus, Permille, Rejection,
};
use std::collections::BTreeSet;

impl Fleet {
    /// Like `bootstrap`, but also assigns an incarnation that no earlier cell with this id has had.
    /// If all replicas lost their disks and bootstrapped again, hosts still run the old cell's VMs.
    /// The new incarnation makes each host report those VMs before it applies an assignment.
    pub(in crate::fleet) fn create_cell(
        &mut self,
        at: ApplyContext,
        bootstrap: Bootstrap,
        level: FeatureLevel,
    ) -> Answer {
        let change = self.bootstrap(at, bootstrap)?;
        if change == Change::Bootstrapped {
            self.incarnation = Incarnation(0).next(at.time);
            self.feature_level = level;
            // Recompute the clusters' CPU protection flags, because the clusters were created
            // before the feature level was set.
            for mut cluster in self.clusters().cloned().collect::<Vec<_>>() {
                self.reset_protections(&mut cluster);
                self.put_cluster(cluster);
            }
        }
        Ok(change)
    }

    /// Initializes the cell. Several replicas may propose this; only the first command has an
    /// effect.
    pub(in crate::fleet) fn bootstrap(&mut self, at: ApplyContext, bootstrap: Bootstrap) -> Answer {
        if self.cell.is_some() {
            return Ok(Change::Nothing);
        }
        check_distinct(
            NameKind::Cluster,
            bootstrap.clusters.iter().map(|(id, name, _)| (id, name)),
        )?;
        check_distinct(
            NameKind::Endpoint,
            bootstrap.endpoints.iter().map(|(id, name, _)| (id, name)),
        )?;
        for (id, _, policy) in &bootstrap.clusters {
            self.check_policy_of(*id, policy)?;
        }
        for (id, _, defaults) in &bootstrap.endpoints {
            if *id == EndpointId::SYSTEM {
                return Err(id_taken("endpoint id", id));
            }
            check_defaults(defaults)?;
        }
        self.cell = Some(bootstrap.cell);
        for (id, name, policy) in bootstrap.clusters {
            self.add_cluster(at, id, name, policy);
        }
        for (id, name, defaults) in bootstrap.endpoints {
            self.add_endpoint(at, id, name, defaults);
        }
        Ok(Change::Bootstrapped)
    }
}

pub(in crate::fleet) fn id_taken(what: &str, id: &impl ToString) -> Rejection {
    Rejection::Invalid {
        what: what.to_owned(),
        value: id.to_string(),
        rule: "it is in use; generate another".to_owned(),
    }
}

fn check_distinct<'a, Id: Ord + ToString + 'a>(
    kind: NameKind,
    pairs: impl Iterator<Item = (&'a Id, &'a String)>,
) -> Result<(), Rejection> {
    let (mut ids, mut names) = (BTreeSet::new(), BTreeSet::new());
    for (id, name) in pairs {
        check_name(kind, name)?;
        if !names.insert(name) {
            return Err(taken(kind, name));
        }
        if !ids.insert(id) {
            return Err(id_taken(&format!("{kind} id"), id));
        }
    }
    Ok(())
}

/// Validates the values of a cluster policy that do not depend on a particular cluster.
pub(in crate::fleet) fn check_policy(policy: &ClusterPolicy) -> Result<(), Rejection> {
    check_permille("cpu overcommit", policy.cpu_overcommit, 1000..=16_000)?;
    check_permille("memory overcommit", policy.memory_overcommit, 1000..=4_000)?;
    check_permille("disk overcommit", policy.disk_overcommit, 1000..=20_000)?;
    check_permille("cpu reserve", policy.cpu_reserve, 0..=900)?;
    check_permille("memory reserve", policy.memory_reserve, 0..=900)?;
    check_permille("disk reserve", policy.disk_reserve, 0..=900)?;
    check_admission(&policy.admission)?;
    let model = &policy.cpu_model;
    // The CPU model becomes part of the hypervisor's command line, where a comma starts the next
    // option.
    let is_name = |name: &str| {
        let fits = name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.'));
        fits && (1..=64).contains(&name.len())
    };
    let mut parts = model.split(',');
    let fits = parts.next().is_some_and(is_name)
        && parts.all(|flag| flag.strip_prefix(['+', '-']).is_some_and(is_name));
    if !fits || model.len() > 512 {
        return Err(Rejection::Invalid {
            what: "cpu model".to_owned(),
            value: model.chars().take(80).collect(),
            rule: "must be 1 to 64 letters, digits, `_`, `-` and `.`; flags such as `,+ssbd` or \
                 `,-avx` may follow, up to 512 characters in total"
                .to_owned(),
        });
    }
    Ok(())
}

fn check_admission(admission: &Admission) -> Result<(), Rejection> {
    let count = |what: &str, value: u8, max: u8| {
        if (1..=max).contains(&value) {
            return Ok(());
        }
        let rule = format!("must be between 1 and {max}");
        Err(Rejection::Invalid { what: what.to_owned(), value: value.to_string(), rule })
    };
    match admission {
        Admission::Off => Ok(()),
        Admission::HostFailures { count: failures } => {
            count("number of host failures", *failures, 2)
        }
        Admission::Percentage { cpu, memory } => {
            check_permille("share of cpu reserved for failover", *cpu, 1..=900)?;
            check_permille("share of memory reserved for failover", *memory, 1..=900)
        }
        Admission::FailoverHosts { hosts } if hosts.is_empty() => {
            Err(zero("number of failover hosts"))
        }
        Admission::FailoverHosts { .. } => Ok(()),
        Admission::DomainFailure { level } if (1..=255).contains(&level.len()) => Ok(()),
        Admission::DomainFailure { .. } => {
            let rule = "must name a level of fault domains, such as rack".to_owned();
            Err(Rejection::Invalid {
                what: "failure domain".to_owned(),
                value: String::new(),
                rule,
            })
        }
        Admission::Slots { cpu, memory, failures } => {
            if *cpu == MilliCpus::ZERO {
                return Err(zero("slot cpu"));
            }
            if *memory == Bytes::ZERO {
                return Err(zero("slot memory"));
            }
            count("number of host failures", *failures, 4)
        }
    }
}

fn check_permille(
    what: &str,
    value: Permille,
    range: std::ops::RangeInclusive<u32>,
) -> Result<(), Rejection> {
    if range.contains(&value.0) {
        return Ok(());
    }
    Err(Rejection::Invalid {
        what: what.to_owned(),
        value: value.0.to_string(),
        rule: format!("must be between {} and {} thousandths", range.start(), range.end()),
    })
}

pub(in crate::fleet) fn check_defaults(defaults: &EndpointDefaults) -> Result<(), Rejection> {
    if defaults.cpu == MilliCpus::ZERO {
        return Err(zero("default cpu"));
    }
    if defaults.memory == Bytes::ZERO {
        return Err(zero("default memory"));
    }
    if defaults.disk == Bytes::ZERO {
        return Err(zero("default disk"));
    }
    Ok(())
}

fn zero(what: &str) -> Rejection {
    Rejection::Invalid {
        what: what.to_owned(),
        value: "0".to_owned(),
        rule: "must be greater than zero".to_owned(),
    }
}
