//! Checks this scheduler's disk, backups, certificate, clock and keys, and publishes its report in the cell.
//!
//! Guarantees: only a change of the report is proposed.

use super::clock;
use super::machine::PublishedState;
use super::proposer::Proposer;
use crate::Fleet;
use crate::secret_keys::KeyFile;
use berth_metrics::backup::BackupMetrics;
use berth_metrics::disk::DiskMetrics;
use berth_metrics::raft::RaftMetrics;
use berth_metrics::scheduler::SchedulerMetrics;
use berth_model::command::Principal;
use berth_model::protection::ProtectionCommand;
use berth_model::secret::Content;
use berth_model::self_check::{
    AUTHORITY_WARNING_MS, CLOCK_TOLERANCE_MS, SchedulerProblem, SchedulerReport, is_expiring,
};
use berth_model::{Bytes, CommandBody, Datastore, DatastoreId, Host, HostId};
use berth_wire::pki::Authority;
use berth_wire::tls::Tls;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

const PERIOD: Duration = Duration::from_secs(2);
const MINUTE: Duration = Duration::from_secs(60);
/// The history covers the hour that the alerts examine.
const SAMPLES_MAX: usize = 60;
const TREND_SAMPLES_MIN: usize = 10;
/// Longer than a failing attempt to reach a Docker socket, so that the problem stays listed.
const SOCKET_ATTEMPT_MAX: Duration = Duration::from_secs(30);
const REJECTIONS_MAX: usize = 16;
const TEXT_MAX: usize = 300;

pub(super) struct SelfCheck {
    pub tls: Tls,
    pub keys: KeyFile,
    pub fenced_hosts: BTreeSet<String>,
    pub rejections: Rejections,
    pub metrics: SchedulerMetrics,
    pub raft: RaftMetrics,
    pub disk: DiskMetrics,
    pub backups: Option<BackupMetrics>,
    pub has_local_backups: bool,
    pub authority: Option<std::path::PathBuf>,
    /// The time of each controller's last panic.
    pub panics: watch::Sender<BTreeMap<&'static str, Instant>>,
    /// The time at which the Docker sockets on each host were last found unreachable.
    pub unserved_sockets: watch::Sender<BTreeMap<HostId, Instant>>,
    /// The time at which a listing of each datastore's images last failed.
    pub unlisted_images: watch::Sender<BTreeMap<berth_model::DatastoreId, Instant>>,
    /// One sample for each minute, oldest first.
    pub history: watch::Sender<VecDeque<Sample>>,
}

pub(super) struct Sample {
    at: Instant,
    disagreements: u64,
    free: BTreeMap<DatastoreId, Bytes>,
}

/// The hosts whose registration was rejected within the last minute.
#[derive(Clone, Default)]
pub(super) struct Rejections(watch::Sender<BTreeMap<HostId, (Instant, SchedulerProblem)>>);

impl Rejections {
    pub fn add(&self, host: HostId, name: &str, reason: &str) {
        let [name, reason] = [name, reason].map(|it| it.chars().take(TEXT_MAX).collect());
        self.0.send_modify(|all| {
            all.retain(|id, (at, _)| *id != host && at.elapsed() < MINUTE);
            if all.len() < REJECTIONS_MAX {
                all.insert(host, (clock::now(), SchedulerProblem::HostRejected { name, reason }));
            }
        });
    }

    pub fn remove(&self, host: HostId) {
        self.0.send_if_modified(|all| all.remove(&host).is_some());
    }
}

impl SelfCheck {
    pub async fn publish(
        self: Arc<Self>,
        replica: u64,
        published: PublishedState,
        proposer: Proposer,
    ) {
        loop {
            tokio::time::sleep(PERIOD).await;
            let (this, fleet) = (Arc::clone(&self), Arc::clone(&published.fleet.borrow()));
            self.sample(&fleet);
            let stored = fleet.scheduler_reports().get(&replica).cloned().unwrap_or_default();
            if fleet.replica_info(replica).is_none() {
                continue;
            }
            let Ok(report) = tokio::task::spawn_blocking(move || this.report(&fleet)).await else {
                return;
            };
            if report == stored {
                continue;
            }
            let command = CommandBody::Protection(Box::new(ProtectionCommand::ReportScheduler {
                replica,
                report,
            }));
            if let Err(error) =
                proposer.propose_urgent(Principal::Scheduler(replica), command).await
            {
                tracing::debug!(%error, "cannot commit this scheduler's report; retrying");
            }
        }
    }

    /// Blocks.
    pub fn report(&self, fleet: &Fleet) -> SchedulerReport {
        let (now, key_problem) = (clock::wall(), self.key_problem(fleet));
        let history = self.history.borrow();
        let earlier = history.front().map_or(0, |it| it.disagreements);
        let is_behind = fleet.time().0 > now.0 + CLOCK_TOLERANCE_MS;
        let checks = [
            (self.disk.low.get() > 0, SchedulerProblem::DiskLow),
            (self.has_local_backups, SchedulerProblem::BackupsLocal),
            (
                self.authority.as_ref().is_some_and(|it| {
                    Authority::load_current(it, self.tls.authorities_pem()).is_err()
                }),
                SchedulerProblem::NoAuthorityKey,
            ),
            (
                self.tls.authority_expires_at_ms() < now.0 + AUTHORITY_WARNING_MS,
                SchedulerProblem::AuthorityExpiring,
            ),
            (self.backups.as_ref().is_some_and(is_stale), SchedulerProblem::BackupStale),
            (is_expiring(self.tls.expires_at_ms(), now), SchedulerProblem::CertificateExpiring),
            (self.raft.clock_ahead_seconds.get() != 0 || is_behind, SchedulerProblem::ClockWrong),
            (
                self.metrics.plan_disagreements.get() > earlier,
                SchedulerProblem::PlannerDisagreement,
            ),
        ];
        let mut problems: BTreeSet<_> =
            checks.into_iter().filter_map(|(is_so, it)| is_so.then_some(it)).collect();
        problems.extend(key_problem.map(SchedulerProblem::KeyUnusable));
        let keys = self.keys.read().map(|it| it.distinct()).unwrap_or_default();
        if keys.len() > 1 {
            problems.extend(keys.into_iter().map(SchedulerProblem::HasKey));
        }
        let public = self.tls.public_certificate_problem(now.0);
        problems.extend(public.map(SchedulerProblem::PublicCertificate));
        let panics = self.panics.borrow();
        let recent = panics.iter().filter(|(_, at)| at.elapsed() < MINUTE * 60);
        problems
            .extend(recent.map(|(it, _)| SchedulerProblem::ControllerPanicked((*it).to_owned())));
        let sockets = self.unserved_sockets.borrow();
        let unserved = sockets.iter().filter(|(id, at)| {
            at.elapsed() < SOCKET_ATTEMPT_MAX && fleet.host(**id).is_some_and(Host::is_connected)
        });
        problems.extend(unserved.map(|(id, _)| SchedulerProblem::SocketsUnserved(*id)));
        let unlisted = self.unlisted_images.borrow();
        let unlisted = unlisted.iter().filter(|(_, at)| at.elapsed() < MINUTE * 2);
        problems.extend(unlisted.map(|(id, _)| SchedulerProblem::ImagesUnlisted(*id)));
        let rejections = self.rejections.0.borrow();
        problems.extend(
            rejections.values().filter(|(at, _)| at.elapsed() < MINUTE).map(|(_, it)| it.clone()),
        );
        if let Some((first, last)) =
            history.front().zip(history.back()).filter(|_| history.len() >= TREND_SAMPLES_MIN)
        {
            let fills = |it: &&Datastore| {
                first
                    .free
                    .get(&it.id)
                    .zip(last.free.get(&it.id))
                    .is_some_and(|(old, new)| is_filling(it.capacity, *old, *new))
            };
            problems.extend(
                fleet
                    .datastores()
                    .filter(fills)
                    .map(|it| SchedulerProblem::DatastoreFilling(it.id)),
            );
        }
        SchedulerReport {
            takes_backups: self.backups.is_some(),
            fenced_hosts: self.fenced_hosts.clone(),
            problems,
        }
    }

    fn sample(&self, fleet: &Fleet) {
        if self.history.borrow().back().is_some_and(|it| it.at.elapsed() < MINUTE) {
            return;
        }
        let free = fleet.datastores().map(|it| (it.id, it.free)).collect();
        self.history.send_modify(|all| {
            all.push_back(Sample {
                at: clock::now(),
                disagreements: self.metrics.plan_disagreements.get(),
                free,
            });
            if all.len() > SAMPLES_MAX {
                all.pop_front();
            }
        });
    }

    /// Tries one secret of each key.
    fn key_problem(&self, fleet: &Fleet) -> Option<String> {
        let mut tried = BTreeSet::new();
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

fn is_stale(backups: &BackupMetrics) -> bool {
    let age = backups.age_seconds.get();
    age > backups.interval_seconds.get().saturating_mul(2) || age < 0 && backups.failed.get() > 0
}

/// Whether the datastore is over 70 % full, and six more hours like the last would fill it.
fn is_filling(capacity: Bytes, earlier: Bytes, free: Bytes) -> bool {
    free.0 < capacity.0 / 10 * 3 && earlier.saturating_sub(free).0 > free.0 / 6
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_is_stale_after_two_intervals_or_if_the_first_has_failed() {
        let metrics = BackupMetrics::register(&berth_metrics::Registry::new()).unwrap();
        metrics.interval_seconds.set(60);
        let at = |age| {
            metrics.age_seconds.set(age);
            is_stale(&metrics)
        };
        assert_eq!([-1, 120, 121].map(at), [false, false, true]);
        metrics.failed.inc();
        assert_eq!([-1, 120].map(at), [true, false]);
    }

    #[test]
    fn datastore_is_filling_if_it_is_mostly_full_and_lasts_less_than_six_hours() {
        let check =
            |(earlier, free)| is_filling(Bytes::gib(100), Bytes::gib(earlier), Bytes::gib(free));
        assert_eq!(
            [(30, 24), (27, 24), (90, 40), (10, 24)].map(check),
            [true, false, false, false]
        );
    }
}
