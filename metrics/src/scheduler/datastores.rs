//! Datastore metrics, labelled by datastore name.

use super::gauges;
use prometheus::{IntGaugeVec, Registry, Result};

/// A scheduler's datastore metrics. Cheap to clone.
#[derive(Clone, Debug)]
pub struct DatastoreMetrics {
    charged: IntGaugeVec,
    limit: IntGaugeVec,
    alarm: IntGaugeVec,
}

impl DatastoreMetrics {
    pub(super) fn register(registry: &Registry) -> Result<Self> {
        let by_name = |name: &str, help: &str| gauges(registry, name, help, "datastore", &[]);
        Ok(Self {
            charged: by_name(
                "berth_scheduler_datastore_charged_bytes",
                "Bytes allocated on the datastore: the sum of the sizes that its disks can grow \
                 to.",
            )?,
            limit: by_name(
                "berth_scheduler_datastore_limit_bytes",
                "Maximum bytes that can be allocated on the datastore under the policies of its \
                 clusters.",
            )?,
            alarm: by_name(
                "berth_scheduler_datastore_alarm",
                "1 if the datastore needs attention: no host can access it, some hosts cannot use \
                 it or find it slow, it is low on space, or its allocation exceeds the limit. \
                 `berth get datastores` shows the cause. Alert when it is 1.",
            )?,
        })
    }

    /// Sets a datastore's allocated bytes, its allocation limit in bytes, and whether it needs an
    /// operator's attention.
    pub fn set(&self, name: &str, charged: u64, limit: u64, alarm: bool) {
        let bytes = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        self.charged.with_label_values(&[name]).set(bytes(charged));
        self.limit.with_label_values(&[name]).set(bytes(limit));
        self.alarm.with_label_values(&[name]).set(alarm.into());
    }

    /// Removes all series, so that series under outdated datastore names do not linger.
    pub fn clear(&self) {
        for gauges in [&self.charged, &self.limit, &self.alarm] {
            gauges.reset();
        }
    }
}
