//! The state of this scheduler that is not in the fleet. It comes from the metrics that the alerts read.

use crate::Api;
use berth_api_operations::clock;
use berth_metrics::exposition;
use berth_model::secret::Content;
use berth_scheduler::Fleet;
use berth_scheduler::secret_keys::KeyFile;

const CERTIFICATE_WARNING_SECONDS: f64 = 30.0 * 86_400.0;

pub struct ReplicaFacts {
    id: String,
    keys: KeyFile,
    pub takes_backups: bool,
    is_backup_stale: bool,
    is_disk_low: bool,
    is_certificate_expiring: bool,
}

impl ReplicaFacts {
    pub fn read(api: &Api) -> ReplicaFacts {
        let values = exposition::plain_values(&api.registry);
        let value = |name: &str| values.get(name).copied();
        let (interval, age) =
            (value("berth_backup_interval_seconds"), value("berth_backup_age_seconds"));
        let has_failed = value("berth_backup_failed_total") > Some(0.0);
        let expires = value("berth_certificate_expires_timestamp_seconds");
        ReplicaFacts {
            id: api.scheduler.replica().id.to_string(),
            keys: api.scheduler.key_file().clone(),
            takes_backups: interval.is_some(),
            is_backup_stale: age
                .zip(interval)
                .is_some_and(|(age, every)| age > 2.0 * every || age < 0.0 && has_failed),
            is_disk_low: value("berth_data_low") > Some(0.0),
            is_certificate_expiring: expires.is_some_and(|at| {
                at - (clock::now().0 as f64 / 1000.0) < CERTIFICATE_WARNING_SECONDS
            }),
        }
    }

    /// Returns each problem, and whether it is critical. Blocks.
    pub fn problems(&self, fleet: &Fleet) -> Vec<(bool, String)> {
        let known = [
            (self.is_disk_low, true, "refuses new work, because its disk is nearly full"),
            (self.is_backup_stale, false, "has no recent backup of the cell; see its log"),
            (self.is_certificate_expiring, false, "has a certificate that expires within 30 days"),
        ];
        let found = known
            .into_iter()
            .filter(|it| it.0)
            .map(|(_, critical, text)| (critical, text.to_owned()));
        let all = found.chain(
            self.key_problem(fleet).map(|why| (true, format!("cannot decrypt secrets: {why}"))),
        );
        all.map(|(critical, text)| (critical, format!("scheduler {} {text}", self.id))).collect()
    }

    /// Tries one secret of each key.
    fn key_problem(&self, fleet: &Fleet) -> Option<String> {
        let mut tried = std::collections::BTreeSet::new();
        fleet.secrets().find_map(|secret| {
            let Content::Secret(sealed) = &secret.content else { return None };
            let ring = tried.insert(sealed.key).then(|| self.keys.read())?;
            Some(
                ring.and_then(|it| it.open(secret.id, secret.meta.endpoint, sealed))
                    .err()?
                    .to_string(),
            )
        })
    }
}
