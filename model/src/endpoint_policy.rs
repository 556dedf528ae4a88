//! The limits that an operator sets on an endpoint beyond its resource quota: clusters, host ports,
//! registries, images, networks and request rate. The default policy limits nothing.

use crate::{Bytes, ClusterId, Rejection};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The label that selects the cluster of a container or volume.
pub const CLUSTER_LABEL: &str = "berth.cluster";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointPolicy {
    /// The clusters that the endpoint may use. Empty means all.
    pub clusters: BTreeSet<ClusterId>,
    /// The cluster for containers and volumes that specify none. `None` lets the scheduler choose.
    pub default_cluster: Option<ClusterId>,
    /// Host ports reserved for the endpoint. Its containers may publish only these ports. If the
    /// list is empty, they may publish any port that no other endpoint has reserved.
    pub ports: Vec<PortRange>,
    /// The image registries that the endpoint may use, or [`Self::ANY_REGISTRY`]. If empty, the
    /// list in the scheduler's configuration applies.
    pub registries: Vec<String>,
    pub max_images: Option<u32>,
    pub max_image_bytes: Option<Bytes>,
    /// Maximum number of networks, not counting the default network.
    pub max_networks: Option<u32>,
    /// Limit on the sustained rate of API requests that use the endpoint's credentials. Each
    /// replica enforces the limit separately.
    pub requests_per_second: Option<u32>,
}

/// Host ports from `first` to `last`, for both TCP and UDP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortRange {
    pub first: u16,
    pub last: u16,
}

impl EndpointPolicy {
    pub const ANY_REGISTRY: &str = "*";
    pub const LIST_MAX: usize = 64;

    pub fn allows_cluster(&self, cluster: ClusterId) -> bool {
        self.clusters.is_empty() || self.clusters.contains(&cluster)
    }

    /// Validates the policy, except for checks that depend on other objects.
    pub fn validate(&self) -> Result<(), Rejection> {
        let invalid = |what: &str, value: String, rule: &str| {
            Err(Rejection::Invalid { what: what.to_owned(), value, rule: rule.to_owned() })
        };
        let lists = [("port ranges", self.ports.len()), ("registries", self.registries.len())];
        if let Some((what, count)) = lists.into_iter().find(|(_, count)| *count > Self::LIST_MAX) {
            let rule = format!("at most {} are allowed", Self::LIST_MAX);
            return invalid(&format!("number of {what}"), count.to_string(), &rule);
        }
        for (position, range) in self.ports.iter().enumerate() {
            if range.first == 0 || range.first > range.last {
                return invalid("port range", range.to_string(), PortRange::RULE);
            }
            if let Some(other) = self.ports[..position].iter().find(|it| it.overlaps(*range)) {
                return invalid("port range", range.to_string(), &format!("it overlaps {other}"));
            }
        }
        if let Some(registry) = self.registries.iter().find(|it| !is_registry(it)) {
            let rule = "use a lower-case host name with an optional port, or * for any registry";
            return invalid("registry", registry.chars().take(80).collect(), rule);
        }
        if self.requests_per_second == Some(0) {
            return invalid("request rate", "0".to_owned(), "must be at least 1 per second");
        }
        Ok(())
    }
}

fn is_registry(text: &str) -> bool {
    let is_valid =
        |it: char| it.is_ascii_lowercase() || it.is_ascii_digit() || ".-_:[]".contains(it);
    text == EndpointPolicy::ANY_REGISTRY
        || (1..=255).contains(&text.len()) && text.chars().all(is_valid)
}

impl PortRange {
    const RULE: &str = "use a port or FIRST-LAST, in ascending order, from 1 to 65535";

    pub fn contains(self, port: u16) -> bool {
        (self.first..=self.last).contains(&port)
    }

    pub fn overlaps(self, other: PortRange) -> bool {
        self.first <= other.last && other.first <= self.last
    }
}

impl std::fmt::Display for PortRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.first == self.last {
            true => write!(f, "{}", self.first),
            false => write!(f, "{}-{}", self.first, self.last),
        }
    }
}

impl std::str::FromStr for PortRange {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<PortRange, Rejection> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let range = first.parse().ok().zip(last.parse().ok());
        let range = range.map(|(first, last)| PortRange { first, last });
        range.filter(|it| 0 < it.first && it.first <= it.last).ok_or_else(|| Rejection::Invalid {
            what: "port range".to_owned(),
            value: text.chars().take(80).collect(),
            rule: Self::RULE.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_ranges_round_trip_as_text() {
        for text in ["80", "8000-8099", "1-65535"] {
            assert_eq!(text.parse::<PortRange>().unwrap().to_string(), text);
        }
        for text in ["", "0", "90-80", "1-65536", "-80", "80-", "1-2-3", "http"] {
            assert!(text.parse::<PortRange>().is_err(), "{text}");
        }
    }

    #[test]
    fn invalid_policy_error_names_offending_value() {
        let none = EndpointPolicy::default;
        let ports = ["80-90", "90"].map(|text| text.parse().unwrap()).to_vec();
        let cases = [
            (EndpointPolicy { ports, ..none() }, "it overlaps 80-90"),
            (EndpointPolicy { registries: vec!["https://a/b".into()], ..none() }, "`https://a/b`"),
            (EndpointPolicy { registries: vec!["a".into(); 65], ..none() }, "at most 64"),
            (EndpointPolicy { requests_per_second: Some(0), ..none() }, "at least 1"),
        ];
        for (policy, text) in cases {
            assert!(policy.validate().unwrap_err().to_string().contains(text), "{text}");
        }
        assert_eq!(none().validate(), Ok(()));
    }
}
