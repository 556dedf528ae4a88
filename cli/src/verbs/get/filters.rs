//! The flags of `berth get` that filter and limit a list, and the order of lists.

use super::Kind;
use super::labels::{self, LabelSelector};
use crate::grammar::nouns;
use anyhow::{Result, bail};
use berth_client::{ListOptions, ListQuery};

#[derive(Clone, Debug, Default, clap::Args)]
pub struct Filters {
    /// List only objects that match this selector, such as app=web,api or tier!=test (repeatable).
    #[arg(long = "label", short = 'l', value_name = "SELECTOR", value_parser = labels::parse)]
    labels: Vec<LabelSelector>,
    /// List only objects of this endpoint.
    #[arg(long)]
    pub endpoint: Option<String>,
    /// List only objects in this cluster.
    #[arg(long)]
    cluster: Option<String>,
    /// List only objects on these hosts, such as h1,h2 or rack=r1.
    #[arg(long)]
    host: Option<String>,
    /// The selectors of a list of hosts.
    #[arg(skip)]
    pub hosts: Vec<String>,
    /// List only objects that use this datastore.
    #[arg(long)]
    datastore: Option<String>,
    /// List only objects in this state, such as running or exited for a container VM, connected or
    /// silent for a host, and open or ended for a migration.
    #[arg(long)]
    state: Option<String>,
    /// List only hosts in this condition, such as maintenance or suspect.
    #[arg(long)]
    condition: Option<String>,
    /// List only objects whose name contains this text, ignoring case.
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
        let filters_by_endpoint = self.endpoint.is_some() && !kind.is_addressed_by_endpoint();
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
        let nouns::Noun { plural: name, filters: supported, .. } = nouns::of(kind);
        for (flag, _) in flags.into_iter().filter(|(_, is_set)| *is_set) {
            if supported.is_empty() {
                bail!("{flag} does not apply to {name}; filter the output of --output json");
            }
            if is_single_object {
                bail!("{flag} applies to lists; omit it for a single object");
            }
            if !supported.contains(&flag) {
                bail!("{flag} does not apply to {name}; use {}", supported.join(", "));
            }
        }
        Ok(())
    }

    /// Also returns the selectors that the API does not evaluate.
    pub fn query(&self, kind: Kind, stale: bool) -> (ListQuery, ListOptions, Vec<&LabelSelector>) {
        let (plain, others): (Vec<_>, _) =
            self.labels.iter().partition(|it| it.is_plain() && kind != Kind::Hosts);
        let query = ListQuery {
            labels: plain.iter().map(|it| it.text.clone()).collect(),
            endpoint: self.endpoint.clone().filter(|_| !kind.is_addressed_by_endpoint()),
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
        options.by_name = self.limit.is_some() && nouns::of(kind).filters.contains(&"--search");
        (query, options, others)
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
