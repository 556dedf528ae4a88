//! Table columns for each kind of object.

use super::super::selector;
use berth_cli_base::units;
use berth_client::view::{
    AdmissionView, BackupView, ClusterPolicyView, ClusterView, ContainerNetworkView,
    ContainerVmView, DatastoreView, EndpointNetworkView, EndpointView, HostView, ImageView,
    JobStateView, NetworkView, PodView, PortHosts, QuotaView, ReservationView, RuleKindView,
    RuleView, StateView, VolumeScheduleView, VolumeStoreView, VolumeView,
};

/// Table layout for one kind of object.
pub struct Columns<T> {
    pub header: &'static [&'static str],
    pub row: fn(&T) -> Vec<String>,
    /// Returns the sort key for lists.
    pub name: fn(&T) -> &str,
}

pub const CLUSTERS: Columns<ClusterView> = Columns {
    header: &[
        "name",
        "strategy",
        "hosts",
        "placed",
        "cpu charged",
        "memory charged",
        "fails over to",
        "state",
    ],
    row: |cluster| {
        let [cpu, memory] = units::of(&cluster.charged, &cluster.capacity);
        vec![
            cluster.name.clone(),
            format!("{:?}", cluster.policy.strategy).to_lowercase(),
            cluster.hosts.to_string(),
            cluster.placed.to_string(),
            cpu,
            memory,
            match cluster.failover_clusters.as_deref() {
                None => "any".to_owned(),
                Some([]) => "none".to_owned(),
                Some(names) => names.join(","),
            },
            if cluster.draining { "draining" } else { "active" }.to_owned(),
        ]
    },
    name: |cluster| &cluster.name,
};

pub const POLICIES: Columns<ClusterPolicyView> = Columns {
    header: &[
        "cluster",
        "strategy",
        "cpu",
        "memory",
        "disk",
        "reserves (permille)",
        "admission",
        "preemption",
        "ports at",
    ],
    row: |one| {
        let policy = &one.policy;
        let ratio = |permille: u32| units::cpus(u64::from(permille));
        vec![
            one.cluster.clone(),
            format!("{:?}", policy.strategy).to_lowercase(),
            ratio(policy.cpu_overcommit_permille),
            ratio(policy.memory_overcommit_permille),
            ratio(policy.disk_overcommit_permille),
            format!(
                "{}/{}/{}",
                policy.cpu_reserve_permille,
                policy.memory_reserve_permille,
                policy.disk_reserve_permille
            ),
            policy
                .failure_domain
                .as_ref()
                .map_or_else(|| admission(&policy.admission), |level| format!("1 {level} failure")),
            if policy.preemption { "yes" } else { "no" }.to_owned(),
            match policy.published_ports {
                PortHosts::EveryHost => "every host",
                PortHosts::WhereItRuns => "its host",
            }
            .to_owned(),
        ]
    },
    name: |one| &one.cluster,
};

fn admission(admission: &AdmissionView) -> String {
    match admission {
        AdmissionView::Off => "off".to_owned(),
        AdmissionView::HostFailures { count: 1 } => "1 host failure".to_owned(),
        AdmissionView::HostFailures { count } => format!("{count} host failures"),
        AdmissionView::Percentage { cpu_permille, memory_permille } => {
            format!("{cpu_permille}/{memory_permille} permille")
        }
        AdmissionView::FailoverHosts { hosts } => format!("hosts {}", hosts.join(",")),
        AdmissionView::Slots { cpu_millis, memory_bytes, failures } => format!(
            "{failures} largest, in slots of {} cpu, {}",
            units::cpus(*cpu_millis),
            units::bytes(*memory_bytes)
        ),
    }
}

pub const HOSTS: Columns<HostView> = Columns {
    header: &[
        "name",
        "cluster",
        "domain",
        "state",
        "fences",
        "version",
        "accelerator",
        "placed",
        "cpu charged",
        "memory charged",
        "datastores",
    ],
    row: |host| {
        let [cpu, memory] = units::of(&host.charged, &host.capacity);
        let mut state = host.state.clone();
        if let Some(incident) = host.incident {
            let since = host.condition_since_ms.map(units::time).unwrap_or_default();
            state = format!("{state}: {} since {since} (incident {incident})", host.condition);
        }
        if host.maintenance {
            state.push_str(", maintenance");
        }
        if let Some(mismatch) = &host.cpu_mismatch {
            state = format!("{state}: {mismatch}");
        }
        let domain: Vec<&str> = host.domain.iter().map(|level| level.name.as_str()).collect();
        vec![
            host.name.clone(),
            host.cluster.clone(),
            domain.join("/"),
            state,
            host.fences.clone().unwrap_or_default(),
            host.build.clone(),
            units::accelerator(host.accelerator).to_owned(),
            host.placed.to_string(),
            cpu,
            memory,
            host.datastores.join(","),
        ]
    },
    name: |host| &host.name,
};

pub const DATASTORES: Columns<DatastoreView> = Columns {
    header: &[
        "name",
        "class",
        "free",
        "capacity",
        "charged",
        "hosts",
        "locks",
        "recovery",
        "maintenance",
        "alarm",
    ],
    row: |store| {
        vec![
            store.name.clone(),
            store.class.clone(),
            units::bytes(store.free_bytes),
            units::bytes(store.capacity_bytes),
            units::bytes(store.charged_bytes),
            first_hosts(&store.hosts),
            store.locks.clone().unwrap_or_default(),
            store.recovery_seconds.map(|seconds| format!("{seconds} s")).unwrap_or_default(),
            if store.maintenance { "yes" } else { "no" }.to_owned(),
            store.alarm.clone().unwrap_or_default(),
        ]
    },
    name: |store| &store.name,
};

/// Lists the first three hosts, and counts the others.
fn first_hosts(hosts: &[String]) -> String {
    match hosts.split_at_checked(3) {
        Some((first, rest)) if !rest.is_empty() => format!("{},+{}", first.join(","), rest.len()),
        Some(_) | None => hosts.join(","),
    }
}

pub const ENDPOINT_NETWORKS: Columns<EndpointNetworkView> = Columns {
    header: &["name", "endpoint", "subnet", "gateway", "internal", "uplink", "containers"],
    row: |network| {
        vec![
            network.name.clone(),
            network.meta.endpoint.clone(),
            network.subnet.clone(),
            network.gateway.clone(),
            if network.internal { "yes" } else { "no" }.to_owned(),
            network.uplink.clone().unwrap_or_default(),
            network.container_vms.to_string(),
        ]
    },
    name: |network| &network.name,
};

pub const NETWORKS: Columns<NetworkView> = Columns {
    header: &["name", "hosts"],
    row: |network| vec![network.name.clone(), network.hosts.join(",")],
    name: |network| &network.name,
};

pub const CONTAINER_NETWORKS: Columns<ContainerNetworkView> = Columns {
    header: &[
        "name",
        "uplink",
        "subnet",
        "gateway",
        "addresses",
        "dns",
        "trust",
        "hosts",
        "containers",
    ],
    row: |network| {
        vec![
            network.name.clone(),
            network.uplink.clone(),
            network.subnet.clone(),
            network.gateway.clone(),
            network.range.clone().unwrap_or_else(|| "dhcp".to_owned()),
            network.dns.join(","),
            network.trust.name().to_owned(),
            network.hosts.join(","),
            network.container_vms.to_string(),
        ]
    },
    name: |network| &network.name,
};

pub const ENDPOINTS: Columns<EndpointView> = Columns {
    header: &["name", "image store", "containers", "cpu", "memory", "disk", "images"],
    row: |endpoint| {
        let QuotaView { cpu_millis, memory_bytes, disk_bytes, container_vms } = endpoint.quota;
        let usage = &endpoint.usage;
        let of = |used: String, quota: Option<String>| match quota {
            Some(quota) => format!("{used} / {quota}"),
            None => used,
        };
        vec![
            endpoint.name.clone(),
            endpoint.image_store.clone().unwrap_or_default(),
            of(usage.container_vms.to_string(), container_vms.map(|most| most.to_string())),
            of(units::cpus(usage.cpu_millis), cpu_millis.map(units::cpus)),
            of(units::bytes(usage.memory_bytes), memory_bytes.map(units::bytes)),
            of(units::bytes(usage.disk_bytes), disk_bytes.map(units::bytes)),
            endpoint.images.to_string(),
        ]
    },
    name: |endpoint| &endpoint.name,
};

pub const IMAGES: Columns<ImageView> = Columns {
    header: &["id", "references", "endpoint", "size", "datastores"],
    row: |image| {
        vec![
            short(&image.id),
            image.references.join(","),
            image.meta.endpoint.clone(),
            units::bytes(image.size_bytes),
            image.datastores.join(","),
        ]
    },
    name: |image| image.references.first().map_or(&image.id, |first| first),
};

pub const CONTAINER_VMS: Columns<ContainerVmView> = Columns {
    header: &[
        "id",
        "name",
        "endpoint",
        "image",
        "state",
        "host",
        "datastore",
        "cpu",
        "memory",
        "addresses",
        "ports",
        "cluster",
    ],
    row: |container| {
        vec![
            short(&container.id),
            container.name.clone(),
            container.meta.endpoint.clone(),
            container.image_reference.clone(),
            state(container),
            container.host.clone().unwrap_or_default(),
            container.datastore.clone().unwrap_or_default(),
            units::cpus(container.demand.cpu_millis),
            units::bytes(container.demand.memory_bytes),
            container.addresses.join(","),
            container.ports.join(","),
            container.cluster.clone().unwrap_or_default(),
        ]
    },
    name: |container| &container.name,
};

pub const PODS: Columns<PodView> = Columns {
    header: &[
        "id", "name", "endpoint", "project", "state", "host", "cluster", "cpu", "memory", "ports",
    ],
    row: |pod| {
        vec![
            short(&pod.id),
            pod.name.clone(),
            pod.meta.endpoint.clone(),
            pod.project.clone().unwrap_or_default(),
            pod.condition.clone().unwrap_or_else(|| phase(&pod.state)),
            pod.host.clone().unwrap_or_default(),
            pod.cluster.clone().unwrap_or_default(),
            units::cpus(pod.cpu_millis),
            units::bytes(pod.memory_bytes),
            pod.ports.join(","),
        ]
    },
    name: |pod| &pod.name,
};

pub const PLACEMENTS: Columns<ReservationView> = Columns {
    header: &["id", "endpoint", "host", "datastore", "cpu", "memory", "priority", "expires"],
    row: |held| {
        vec![
            held.id.clone(),
            held.meta.endpoint.clone(),
            held.place.host.clone(),
            held.place.datastore.clone().unwrap_or_default(),
            units::cpus(held.charged.cpu_millis),
            units::bytes(held.charged.memory_bytes),
            held.demand.priority.to_string(),
            held.expires_at_ms.map_or("never".to_owned(), units::time),
        ]
    },
    name: |held| &held.id,
};

pub const VOLUMES: Columns<VolumeView> = Columns {
    header: &[
        "name",
        "endpoint",
        "store",
        "datastore",
        "size",
        "snapshots",
        "state",
        "job",
        "attached to",
        "users",
    ],
    row: |volume| {
        vec![
            volume.name.clone(),
            volume.meta.endpoint.clone(),
            volume.store.clone(),
            volume.datastore.clone().unwrap_or_default(),
            units::bytes(volume.size_bytes),
            volume.snapshots.len().to_string(),
            volume.state.clone(),
            job(volume),
            volume.holder.clone().unwrap_or_default(),
            volume.users.join(","),
        ]
    },
    name: |volume| &volume.name,
};

/// Describes the volume's running, cancelled or failed job. Empty if there is no such job.
fn job(volume: &VolumeView) -> String {
    let Some(job) = &volume.job else { return String::new() };
    match job.state {
        JobStateView::Going => format!("{} {} %", job.kind, job.percent),
        JobStateView::Cancelled => format!("{}, cancelled", job.kind),
        JobStateView::Failed => format!("{} failed", job.kind),
        JobStateView::Done => String::new(),
    }
}

pub const BACKUPS: Columns<BackupView> =
    Columns { header: &["backup"], row: |one| vec![one.backup.clone()], name: |one| &one.backup };

pub const VOLUME_SCHEDULES: Columns<VolumeScheduleView> = Columns {
    header: &["name", "select", "every", "keep", "backups to"],
    row: |schedule| {
        vec![
            schedule.name.clone(),
            selector::format_terms(&schedule.select),
            every(schedule.every_minutes),
            schedule.keep.to_string(),
            schedule.store.clone().unwrap_or_default(),
        ]
    },
    name: |schedule| &schedule.name,
};

/// Formats a schedule's interval as the `--every` flag accepts it, such as `30m`, `6h` or `1d`.
fn every(minutes: u32) -> String {
    match minutes {
        days if days.is_multiple_of(1440) => format!("{}d", days / 1440),
        hours if hours.is_multiple_of(60) => format!("{}h", hours / 60),
        minutes => format!("{minutes}m"),
    }
}

pub const VOLUME_STORES: Columns<VolumeStoreView> = Columns {
    header: &["label", "datastore", "class", "nfs", "folder", "capacity", "used", "quota"],
    row: |store| {
        vec![
            store.label.clone(),
            store.datastore.clone().unwrap_or_default(),
            store.class.clone().unwrap_or_default(),
            store.nfs.clone().unwrap_or_default(),
            store.folder.clone().unwrap_or_default(),
            units::bytes(store.capacity_bytes),
            units::bytes(store.used_bytes),
            store.quota_bytes.map(units::bytes).unwrap_or_default(),
        ]
    },
    name: |store| &store.label,
};

pub const RULES: Columns<RuleView> = Columns {
    header: &["name", "endpoint", "select", "each", "rule", "strength", "matches", "satisfied"],
    row: |rule| {
        let status = rule.status.as_ref();
        let kept = status.map_or(String::new(), |status| match status.kept {
            true => "yes".to_owned(),
            false => format!("broken in {}", status.broken.len()),
        });
        vec![
            rule.name.clone(),
            rule.meta.endpoint.clone(),
            selector::format_terms(&rule.select),
            rule.each.clone().unwrap_or_default(),
            kind(&rule.rule),
            rule.weight.map_or("required".to_owned(), |weight| format!("preferred {weight}")),
            status.map_or(String::new(), |status| status.subjects.to_string()),
            kept,
        ]
    },
    name: |rule| &rule.name,
};

fn kind(rule: &RuleKindView) -> String {
    let word = rule.kind();
    let not = |not: bool| if not { " not" } else { "" };
    match rule {
        RuleKindView::Together { scope } => format!("{word} {scope}"),
        RuleKindView::Apart { scope, unless_same: None } => format!("{word} {scope}"),
        RuleKindView::Apart { scope, unless_same: Some(label) } => {
            format!("{word} {scope} unless same {label}")
        }
        RuleKindView::AtMost { scope, count } => format!("{word} {count} {scope}"),
        RuleKindView::Spread { scope, max_skew } => format!("{word} {scope} skew {max_skew}"),
        RuleKindView::Near { scope, with } => {
            format!("{word} {} {scope}", selector::format_terms(with))
        }
        RuleKindView::Away { scope, from } => {
            format!("{word} {} {scope}", selector::format_terms(from))
        }
        RuleKindView::Hosts { names, clusters, labels, not: is_not } => {
            let written = selector::format_terms(labels);
            let words = [names.join(","), clusters.join(","), written];
            let words: Vec<String> = words.into_iter().filter(|text| !text.is_empty()).collect();
            format!("{word}{} {}", not(*is_not), words.join(" "))
        }
        RuleKindView::Datastores { names, class, labels, not: is_not } => {
            let written = selector::format_terms(labels);
            let words = [names.join(","), class.clone().unwrap_or_default(), written];
            let words: Vec<String> = words.into_iter().filter(|text| !text.is_empty()).collect();
            format!("{word}{} {}", not(*is_not), words.join(" "))
        }
    }
}

fn state(container: &ContainerVmView) -> String {
    if let Some(condition) = &container.condition {
        return condition.clone();
    }
    if container.displaced {
        return "displaced".to_owned();
    }
    if let Some(migration) = &container.migration {
        return format!("moving to {}", migration.to);
    }
    phase(&container.state)
}

fn phase(state: &StateView) -> String {
    match state {
        StateView::Pending { refused: Some(_) } | StateView::Waiting { refused: Some(_) } => {
            format!("{}, refused", state.phase())
        }
        StateView::Starting { stopping: true } | StateView::Running { stopping: true, .. } => {
            "stopping".to_owned()
        }
        StateView::Exited { exit_code, oom_killed: true, .. } => {
            format!("exited ({exit_code}, out of memory)")
        }
        StateView::Exited { exit_code, oom_killed: false, .. } => format!("exited ({exit_code})"),
        StateView::Pending { refused: None }
        | StateView::Created
        | StateView::Waiting { refused: None }
        | StateView::Starting { stopping: false }
        | StateView::Running { stopping: false, .. }
        | StateView::Removing => state.phase().to_owned(),
    }
}

/// Abbreviates an id to its first 12 characters, after removing any `sha256:` prefix.
fn short(id: &str) -> String {
    id.strip_prefix("sha256:").unwrap_or(id).chars().take(12).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_column_counts_hosts_after_third() {
        let hosts = ["h1", "h2", "h3", "h4", "h5"].map(str::to_owned);
        assert_eq!(first_hosts(&hosts[..3]), "h1,h2,h3");
        assert_eq!(first_hosts(&hosts), "h1,h2,h3,+2");
    }
}
