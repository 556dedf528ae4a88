//! The flags of `berth get` that filter and limit a list, and the order of lists.

use super::Kind;
use anyhow::{Result, bail};
use berth_client::{ListOptions, ListQuery};
use clap::ValueEnum as _;

#[derive(Clone, Debug, Default, clap::Args)]
pub struct Filters {
    /// List only objects with this label, as `name` or `name=value` (repeatable).
    #[arg(long = "label", short = 'l', value_name = "LABEL")]
    labels: Vec<String>,
    /// List only objects of this endpoint. Applies to container VMs, pods, migrations, placements,
    /// rules, volumes, images, services, secrets, configs and endpoint networks.
    #[arg(long)]
    pub endpoint: Option<String>,
    /// List only objects in this cluster. Applies to container VMs, pods, hosts, migrations and
    /// placements.
    #[arg(long)]
    cluster: Option<String>,
    /// List only objects on these hosts, such as h1,h2 or rack=r1. Applies to container VMs,
    /// pods, datastores, networks, migrations and placements.
    #[arg(long)]
    host: Option<String>,
    /// The selectors of a list of hosts.
    #[arg(skip)]
    pub hosts: Vec<String>,
    /// List only objects that use this datastore. Applies to container VMs, pods, hosts and
    /// volumes.
    #[arg(long)]
    datastore: Option<String>,
    /// List only objects in this state. Applies to container VMs and pods (such as running or
    /// exited), hosts (connected or silent) and migrations (open or ended).
    #[arg(long)]
    state: Option<String>,
    /// List only hosts in this condition, such as maintenance or suspect.
    #[arg(long)]
    condition: Option<String>,
    /// List only objects whose name contains this text, ignoring case. Applies to container VMs,
    /// pods, clusters, hosts, datastores, endpoints, volumes, services, secrets, configs and
    /// endpoint networks.
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// List at most this many objects: the first by name if --search applies to the kind, and
    /// otherwise the first by ID.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: Option<u32>,
}

impl Filters {
    /// Refuses the flags that do not apply to `kind`, or to a single object.
    pub fn check(&self, kind: Kind, is_single_object: bool) -> Result<()> {
        // The endpoint is a part of an endpoint network's address, not a filter.
        let filters_by_endpoint = self.endpoint.is_some() && kind != Kind::EndpointNetworks;
        let flags = [
            ("--label", !self.labels.is_empty()),
            ("--endpoint", filters_by_endpoint),
            ("--cluster", self.cluster.is_some()),
            ("--host", self.host.is_some()),
            ("--datastore", self.datastore.is_some()),
            ("--state", self.state.is_some()),
            ("--condition", self.condition.is_some()),
            ("--search", self.search.is_some()),
            ("--limit", self.limit.is_some()),
        ];
        let supported = [own_filters(kind), &["--label", "--limit"][..]].concat();
        for (flag, _) in flags.into_iter().filter(|(_, is_set)| *is_set) {
            if kind == Kind::Risks {
                bail!("{flag} does not apply to risks; filter the output of --output json");
            }
            if is_single_object {
                bail!("{flag} applies to lists; omit it for a single object");
            }
            if !supported.contains(&flag) {
                let name = kind.to_possible_value().map(|value| value.get_name().to_owned());
                let name = name.unwrap_or_default();
                bail!("{flag} does not apply to {name}; use {}", supported.join(", "));
            }
        }
        Ok(())
    }

    pub fn query(&self, kind: Kind, stale: bool) -> (ListQuery, ListOptions) {
        let query = ListQuery {
            labels: self.labels.clone(),
            endpoint: self.endpoint.clone().filter(|_| kind != Kind::EndpointNetworks),
            cluster: self.cluster.clone(),
            host: self.host.clone(),
            state: self.state.clone(),
            stale,
            status: kind == Kind::Rules,
            ..ListQuery::default()
        };
        let mut options = ListOptions::default();
        options.datastore.clone_from(&self.datastore);
        options.condition.clone_from(&self.condition);
        options.search.clone_from(&self.search);
        options.hosts.clone_from(&self.hosts);
        options.by_name = self.limit.is_some() && own_filters(kind).contains(&"--search");
        (query, options)
    }
}

/// Returns the filters of the kind's list operation, except the filters of every list.
fn own_filters(kind: Kind) -> &'static [&'static str] {
    match kind {
        Kind::Cell | Kind::Policies | Kind::Tasks | Kind::Risks => &[],
        Kind::Clusters | Kind::Endpoints => &["--search"],
        Kind::Hosts => &["--cluster", "--datastore", "--state", "--condition", "--search"],
        Kind::Datastores => &["--host", "--search"],
        Kind::Networks => &["--host"],
        Kind::EndpointNetworks => &["--endpoint", "--search"],
        Kind::Services | Kind::Secrets | Kind::Configs => &["--endpoint", "--search"],
        Kind::Images | Kind::Rules => &["--endpoint"],
        Kind::ContainerVms | Kind::Pods => {
            &["--endpoint", "--cluster", "--host", "--datastore", "--state", "--search"]
        }
        Kind::Migrations => &["--endpoint", "--cluster", "--host", "--state"],
        Kind::Placements => &["--endpoint", "--cluster", "--host"],
        Kind::Volumes => &["--endpoint", "--datastore", "--search"],
    }
}

/// Returns a key that sorts names in natural order, as the API does. Each run of digits is prefixed
/// with its length, so that `vm-2` precedes `vm-100`.
pub fn natural_key(name: &str) -> Vec<u8> {
    let mut key = Vec::new();
    for run in name.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()) {
        if run[0].is_ascii_digit() {
            key.extend([b'0', u8::try_from(run.len()).unwrap_or(u8::MAX)]);
        }
        key.extend_from_slice(run);
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_in_names_sort_by_value() {
        let mut names = ["vm-100", "vm-a", "vm-2b", "vm", "vm-2", "db-9"];
        names.sort_by_key(|name| natural_key(name));
        assert_eq!(names, ["db-9", "vm", "vm-2", "vm-2b", "vm-100", "vm-a"]);
    }

    #[test]
    fn unsupported_filter_is_refused_by_name() {
        let filters = Filters { host: Some("h1".to_owned()), ..Filters::default() };
        let refusal = |kind, is_single| filters.check(kind, is_single).unwrap_err().to_string();
        assert!(filters.check(Kind::ContainerVms, false).is_ok());
        assert_eq!(
            refusal(Kind::Images, false),
            "--host does not apply to images; use --endpoint, --label, --limit"
        );
        assert!(refusal(Kind::ContainerVms, true).starts_with("--host applies to lists"));
    }
}
