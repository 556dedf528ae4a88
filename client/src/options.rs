//! Options for list queries and writes.

use berth_model::IdempotencyKey;
use berth_model::revision::OpaqueRevision;

/// Options for a write request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// Delays the response until the operation has completed or failed.
    pub wait: bool,
    /// Like `wait`, but for at most this many seconds.
    pub wait_seconds: Option<u64>,
    /// Idempotency key: writes with the same key take effect once. Generated randomly if unset.
    pub key: Option<IdempotencyKey>,
    /// Kills a running container VM in order to delete it. Applies only to deletes.
    pub force: bool,
    /// Decides and explains a placement without changing anything. Applies only to placements.
    pub dry_run: bool,
    /// Makes the write conditional: it fails if the object has changed since this revision. Pass
    /// the object's `modified` revision, or any later revision at which it was read.
    pub if_match: Option<OpaqueRevision>,
}

impl WriteOptions {
    pub const NONE: WriteOptions = WriteOptions {
        wait: false,
        wait_seconds: None,
        key: None,
        force: false,
        dry_run: false,
        if_match: None,
    };

    /// Returns options that wait for the outcome.
    pub fn waiting() -> Self {
        Self { wait: true, ..Self::default() }
    }

    pub(crate) fn query(&self) -> Vec<(&'static str, String)> {
        let mut query = Vec::new();
        match self.wait_seconds {
            Some(seconds) => query.push(("wait", seconds.to_string())),
            None if self.wait => query.push(("wait", "true".to_owned())),
            None => {}
        }
        if self.force {
            query.push(("force", "true".to_owned()));
        }
        if self.dry_run {
            query.push(("dry_run", "true".to_owned()));
        }
        query
    }
}

/// Filters and paging for a list request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListQuery {
    /// Required labels, each as `name` or `name=value`. All must match.
    pub labels: Vec<String>,
    /// Filters by endpoint. Applies to container VMs, images, migrations, placements, rules and
    /// volumes.
    pub endpoint: Option<String>,
    /// Filters by host. Applies to container VMs, placements, datastores, networks, incidents and
    /// migrations.
    pub host: Option<String>,
    /// Filters by cluster. Applies to hosts, container VMs, placements, incidents and migrations.
    pub cluster: Option<String>,
    /// Filters by state. Applies to hosts, container VMs, incidents and migrations.
    pub state: Option<String>,
    /// JSON fields to return, as dotted paths, or all fields if empty. The typed views require most
    /// fields, so this suits callers that parse the JSON themselves.
    pub fields: Vec<String>,
    /// Includes each placement rule's current violations in the response. Applies only when listing
    /// rules.
    pub status: bool,
    /// Maximum number of objects per page, 1 to 1,000.
    pub limit: Option<u32>,
    /// Page token: the `next` value of the previous page.
    pub page: Option<String>,
    /// Accepts the queried scheduler's possibly stale state, even if the cell has no leader.
    pub stale: bool,
}

impl ListQuery {
    pub(crate) fn query(&self) -> Vec<(&'static str, String)> {
        let mut query: Vec<(&'static str, String)> =
            self.labels.iter().map(|label| ("label", label.clone())).collect();
        let named = [
            ("endpoint", &self.endpoint),
            ("host", &self.host),
            ("cluster", &self.cluster),
            ("state", &self.state),
            ("page", &self.page),
        ];
        for (name, value) in named {
            query.extend(value.iter().map(|value| (name, value.clone())));
        }
        query.extend(self.limit.iter().map(|limit| ("limit", limit.to_string())));
        if !self.fields.is_empty() {
            query.push(("fields", self.fields.join(",")));
        }
        if self.status {
            query.push(("status", "true".to_owned()));
        }
        if self.stale {
            query.push(("consistency", "stale".to_owned()));
        }
        query
    }
}

/// Percent-encodes a name as a single URL path segment.
pub(crate) fn segment(name: &str) -> String {
    name.bytes().fold(String::new(), |mut text, byte| {
        if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) {
            text.push(char::from(byte));
        } else {
            text.push_str(&format!("%{byte:02X}"));
        }
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_percent_encodes_reserved_characters() {
        assert_eq!(segment("a/b c"), "a%2Fb%20c");
        assert_eq!(segment("web-1_x.y"), "web-1_x.y");
    }

    #[test]
    fn query_contains_only_options_that_are_set() {
        assert!(ListQuery::default().query().is_empty());
        let query = ListQuery { labels: vec!["a=b".into()], stale: true, ..ListQuery::default() };
        let want = [("label", "a=b".to_owned()), ("consistency", "stale".to_owned())];
        assert_eq!(query.query(), want);
        assert_eq!(WriteOptions::waiting().query(), [("wait", "true".to_owned())]);
        let five = WriteOptions { wait_seconds: Some(5), ..WriteOptions::NONE };
        assert_eq!(five.query(), [("wait", "5".to_owned())]);
    }
}
