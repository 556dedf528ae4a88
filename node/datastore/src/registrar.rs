//! Periodically probes the configured datastores and publishes the reachable ones.
//!
//! Guarantees:
//! - Each datastore is probed on its own thread, so a hung server does not block the probes of
//!   other datastores.
//! - A datastore that is repeatedly slow is reported, so that the scheduler places nothing new
//!   there. Files already on it stay in use.
//! - For starting new VMs, a datastore counts as unreachable once a probe has hung for a minute, or
//!   for a few seconds if the keeper has also lost its lease there.

use super::{Datastore, DatastoreError, DatastoreOptions, FirstMount, mount_point};
use berth_model::cluster::host::DatastoreFacts;
use berth_model::{DatastoreFault, DatastoreId};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// A probe that takes at least this long counts as slow.
const SLOW: Duration = Duration::from_secs(5);
/// Number of consecutive probe rounds needed to change a datastore's status to slow, or back to
/// normal.
const SURVEYS_TO_SWITCH: u32 = 3;
/// A datastore whose probe has been pending for this long counts as unreachable.
const GONE: Duration = Duration::from_secs(60);

/// All datastores that the host can currently reach.
pub type Reached = BTreeMap<DatastoreId, Arc<Datastore>>;

/// A receiver of the latest [`Reached`] set. Reading it never waits for a probe.
pub type ReachedReader = watch::Receiver<Arc<Reached>>;

/// Registers and periodically probes the configured datastores. It is the only source of the
/// [`Reached`] set.
pub struct Registrar {
    datastores: Vec<WatchedDatastore>,
    publisher: watch::Sender<Arc<Reached>>,
}

/// The result of probing every datastore once.
pub struct DatastoreSurvey {
    /// Capacity and labels of the reachable datastores, including slow datastores.
    pub facts: BTreeMap<DatastoreId, DatastoreFacts>,
    /// The status of each datastore, in configuration order.
    pub looks: Vec<DatastoreCheck>,
}

/// The status of one configured datastore.
#[derive(Debug, PartialEq, Eq)]
pub struct DatastoreCheck {
    pub datastore: String,
    /// Duration of the probe, or the time elapsed so far if the probe is still pending.
    pub took: Duration,
    /// Capacity and free space in bytes, if the datastore is in [`DatastoreSurvey::facts`].
    pub space: Option<(u64, u64)>,
    /// The fault detected on the datastore, if any.
    pub trouble: Option<DatastoreFault>,
}

/// The part of a node's settings that a [`Registrar`] needs.
pub struct RegistrarOptions<'a> {
    pub datastores: &'a [DatastoreOptions],
    /// The node's state directory, in which the mount point of each datastore is recorded.
    pub state_directory: &'a Path,
}

impl Registrar {
    pub fn new<'a>(options: impl Into<RegistrarOptions<'a>>) -> (Registrar, ReachedReader) {
        let RegistrarOptions { datastores, state_directory } = options.into();
        Registrar::of(datastores, Some(&state_directory.join(mount_point::RECORDS)))
    }

    fn of(
        configured: &[DatastoreOptions],
        records_directory: Option<&Path>,
    ) -> (Registrar, ReachedReader) {
        let (publisher, reader) = watch::channel(Arc::default());
        let datastores = configured
            .iter()
            .map(|options| WatchedDatastore::new(options, records_directory))
            .collect();
        (Registrar { datastores, publisher }, reader)
    }

    /// Probes every datastore once. Blocks briefly, or for some seconds in the first call after a
    /// datastore hangs.
    pub fn survey(&mut self) -> DatastoreSurvey {
        self.survey_with(|_| false)
    }

    /// Like [`Self::survey`]. `has_lapsed` returns whether the keeper has lost its lease on the
    /// named datastore.
    pub fn survey_with(&mut self, has_lapsed: impl Fn(&str) -> bool) -> DatastoreSurvey {
        let mut survey = DatastoreSurvey { facts: BTreeMap::new(), looks: Vec::new() };
        let mut reached = Reached::new();
        for watched in &mut self.datastores {
            let took = watched.probe(&reached);
            let fault = watched.current_problem(took, has_lapsed(&watched.options.name));
            let mut space = None;
            if let Some((datastore, facts)) = watched.reached() {
                reached.insert(datastore.id, datastore.clone());
                if fault != Some(DatastoreFault::Gone) {
                    space = Some((facts.capacity.0, facts.free.0));
                    survey.facts.insert(datastore.id, facts.clone());
                }
            }
            let datastore = watched.options.name.clone();
            survey.looks.push(DatastoreCheck { datastore, took, space, trouble: fault });
        }
        self.publisher.send_if_modified(|current| {
            let differs = **current != reached;
            if differs {
                *current = Arc::new(reached);
            }
            differs
        });
        survey
    }
}

/// The result of a successful probe.
type ProbeResult = (Arc<Datastore>, DatastoreFacts);

/// The probe state of one configured datastore.
struct WatchedDatastore {
    options: DatastoreOptions,
    /// Directory that records where each datastore was last mounted, used to detect an unmounted
    /// datastore. See [`mount_point`].
    records_directory: Option<PathBuf>,
    /// Result of the last successful probe.
    found: Option<ProbeResult>,
    first_mount: Arc<OnceLock<FirstMount>>,
    /// The last probe's failure, if the datastore is unreachable.
    failure: Option<ProbeFailure>,
    slowness: SlownessTracker,
    /// The probe that is still running, if any.
    pending: Option<PendingProbe>,
}

/// The error of the last failed probe.
struct ProbeFailure {
    fault: DatastoreFault,
    /// The error message that was logged, kept so that the same error is not logged again at every
    /// probe.
    text: String,
}

/// A probe that has not returned yet.
struct PendingProbe {
    since: Instant,
    /// Receives the probe's duration and result.
    receiver: mpsc::Receiver<(Duration, Result<ProbeResult, DatastoreError>)>,
}

impl WatchedDatastore {
    fn new(options: &DatastoreOptions, records_directory: Option<&Path>) -> WatchedDatastore {
        let (options, records_directory) = (options.clone(), records_directory.map(Path::to_owned));
        WatchedDatastore {
            options,
            records_directory,
            found: None,
            first_mount: Arc::default(),
            failure: None,
            slowness: SlownessTracker::default(),
            pending: None,
        }
    }

    fn reached(&self) -> Option<&ProbeResult> {
        self.found.as_ref().filter(|_| self.failure.is_none())
    }

    /// Returns the datastore's current fault, if any. `took` is the duration of the latest probe.
    fn current_problem(&self, took: Duration, has_lapsed: bool) -> Option<DatastoreFault> {
        let timeout = if has_lapsed { SLOW } else { GONE };
        match &self.failure {
            Some(failure) => Some(failure.fault),
            None if self.found.is_none() => Some(DatastoreFault::Gone),
            None if self.pending.is_some() && took >= timeout => Some(DatastoreFault::Gone),
            None => self.slowness.slow.then_some(DatastoreFault::Slow),
        }
    }

    /// Starts a probe and waits up to [`SLOW`] for it, or polls the pending probe without waiting.
    /// Returns the probe's duration so far. The datastore keeps its last result while a probe is
    /// pending.
    fn probe(&mut self, reached: &Reached) -> Duration {
        let (pending, timeout) = match self.pending.take() {
            Some(pending) => (pending, Duration::ZERO),
            None => (self.start_probe(), SLOW),
        };
        let took = match pending.receiver.recv_timeout(timeout) {
            Ok((took, outcome)) => {
                self.receive_result(outcome, reached);
                took
            }
            Err(RecvTimeoutError::Timeout) => {
                let took = pending.since.elapsed();
                self.pending = Some(pending);
                took
            }
            // The probe thread could not be spawned. The next probe round tries again.
            Err(RecvTimeoutError::Disconnected) => pending.since.elapsed(),
        };
        self.classify(took);
        took
    }

    fn start_probe(&self) -> PendingProbe {
        let (sender, receiver) = mpsc::channel();
        let registered = self.found.as_ref().map(|(datastore, _)| datastore.clone());
        let (options, records_directory, since) =
            (self.options.clone(), self.records_directory.clone(), Instant::now());
        let first_mount = Arc::clone(&self.first_mount);
        let run_probe = move || {
            let mut outcome =
                register_and_probe(registered, &options, records_directory.as_deref());
            if outcome.is_ok() {
                first_mount.get_or_init(|| FirstMount::of(&options));
            } else if matches!(outcome, Err(DatastoreError::OtherName { .. }))
                && first_mount.get().is_some_and(|it| it.is_covered(&options))
            {
                outcome = register_and_probe(None, &options, records_directory.as_deref());
            }
            // Ignore a send error: the receiver is dropped only when the node shuts down.
            let _ = sender.send((since.elapsed(), outcome));
        };
        if let Err(error) = std::thread::Builder::new().name("datastore".into()).spawn(run_probe) {
            tracing::warn!(datastore = self.options.name, %error,
                "cannot start a thread to probe the datastore");
        }
        PendingProbe { since, receiver }
    }

    fn receive_result(&mut self, outcome: Result<ProbeResult, DatastoreError>, reached: &Reached) {
        let name = &self.options.name;
        let outcome = outcome.and_then(|found| match reached.get(&found.0.id) {
            None => Ok(found),
            Some(other) => {
                let (path, other) = (self.options.path.clone(), other.path.clone());
                Err(DatastoreError::Same { name: name.clone(), path, other })
            }
        });
        match outcome {
            Ok(found) => {
                if self.failure.take().is_some() {
                    tracing::info!(datastore = name, "datastore is reachable again");
                }
                if self.found.as_ref().is_some_and(|old| old.0.id != found.0.id) {
                    self.first_mount = Arc::default();
                }
                self.found = Some(found);
            }
            // Log the error only if it differs from the previous probe's, because probes repeat
            // every ten seconds.
            Err(error) => {
                let (fault, text) = (error.to_fault(), error.to_string());
                if self.failure.as_ref().is_none_or(|failure| failure.text != text) {
                    tracing::error!(datastore = name, error = text, "datastore is unreachable");
                    self.failure = Some(ProbeFailure { fault, text });
                }
            }
        }
    }

    fn classify(&mut self, took: Duration) {
        if !self.slowness.record_probe(took) {
            return;
        }
        let (datastore, seconds) = (&self.options.name, took.as_secs_f64());
        if self.slowness.slow {
            tracing::warn!(datastore, seconds, "datastore is slow; new placements avoid it");
        } else {
            tracing::info!(datastore, seconds, "datastore latency is normal again");
        }
    }
}

/// Registers the datastore if necessary, then probes it with a write.
fn register_and_probe(
    registered: Option<Arc<Datastore>>,
    options: &DatastoreOptions,
    records_directory: Option<&Path>,
) -> Result<ProbeResult, DatastoreError> {
    let datastore = match (registered, records_directory) {
        (Some(datastore), _) => datastore,
        (None, Some(records_directory)) => {
            Arc::new(mount_point::register(options, records_directory)?)
        }
        (None, None) => Arc::new(Datastore::register(options)?),
    };
    let facts = datastore.probe()?;
    Ok((datastore, facts))
}

/// Tracks whether recent probes found a datastore slow.
#[derive(Default)]
struct SlownessTracker {
    slow: bool,
    /// Number of consecutive probes that contradict `slow`: fast probes while it is true, or slow
    /// probes while it is false.
    contrary_surveys: u32,
}

impl SlownessTracker {
    /// Records a probe's duration. Returns whether the status changed between slow and normal.
    fn record_probe(&mut self, took: Duration) -> bool {
        self.contrary_surveys =
            if (took >= SLOW) == self.slow { 0 } else { self.contrary_surveys + 1 };
        let has_changed = self.contrary_surveys == SURVEYS_TO_SWITCH;
        if has_changed {
            *self = SlownessTracker { slow: !self.slow, contrary_surveys: 0 };
        }
        has_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn registrar(path: &Path) -> (Registrar, ReachedReader) {
        Registrar::of(
            &[DatastoreOptions {
                name: "local-1".into(),
                path: path.to_owned(),
                ..DatastoreOptions::default()
            }],
            None,
        )
    }

    #[test]
    fn unmounted_datastore_is_reported_unreachable_until_remounted() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("mount");
        fs::create_dir(&path).unwrap();
        let (mut registrar, reader) = registrar(&path);
        assert_eq!(registrar.survey().facts.len(), 1);
        assert_eq!(reader.borrow().len(), 1);
        let aside = directory.path().join("aside");
        fs::rename(&path, &aside).unwrap();
        fs::create_dir(&path).unwrap();
        let survey = registrar.survey();
        assert!(survey.facts.is_empty());
        let [DatastoreCheck { datastore, space: None, trouble: fault, .. }] = &survey.looks[..]
        else {
            panic!("{:?}", survey.looks);
        };
        assert_eq!((datastore.as_str(), *fault), ("local-1", Some(DatastoreFault::Gone)));
        assert!(reader.borrow().is_empty());
        fs::remove_dir(&path).unwrap();
        fs::rename(&aside, &path).unwrap();
        assert_eq!(registrar.survey().facts.len(), 1);
        assert_eq!(reader.borrow().len(), 1);
    }

    /// Simulates a probe that has been pending for `since`. The probe ends when the returned sender
    /// is dropped.
    fn hang(
        registrar: &mut Registrar,
        since: Duration,
    ) -> mpsc::Sender<(Duration, Result<ProbeResult, DatastoreError>)> {
        let (hung_probe, receiver) = mpsc::channel();
        registrar.datastores[0].pending =
            Some(PendingProbe { since: Instant::now() - since, receiver });
        hung_probe
    }

    #[test]
    fn hung_datastore_is_reported_slow_without_blocking_later_probe_rounds() {
        let directory = tempfile::tempdir().unwrap();
        let (mut registrar, reader) = registrar(directory.path());
        assert_eq!(registrar.survey().looks[0].trouble, None);
        let hung_probe = hang(&mut registrar, SLOW);
        let mut next_fault = || {
            let survey = registrar.survey();
            assert_eq!(survey.facts.len(), 1, "VMs on a slow datastore can still start");
            survey.looks[0].trouble
        };
        let slow = Some(DatastoreFault::Slow);
        assert_eq!([(); 3].map(|()| next_fault()), [None, None, slow]);
        drop(hung_probe);
        assert_eq!([(); 4].map(|()| next_fault()), [slow, slow, slow, None]);
        assert_eq!(reader.borrow().len(), 1);
    }

    #[test]
    fn hung_datastore_with_expired_lease_is_reported_unreachable() {
        let directory = tempfile::tempdir().unwrap();
        let (mut registrar, _reader) = registrar(directory.path());
        assert_eq!(registrar.survey_with(|_| true).facts.len(), 1);
        let _hangs = hang(&mut registrar, SLOW);
        assert_eq!(registrar.survey_with(|_| true).looks[0].trouble, Some(DatastoreFault::Gone));
    }

    #[test]
    fn long_unresponsive_datastore_is_reported_unreachable_until_probe_returns() {
        let directory = tempfile::tempdir().unwrap();
        let (mut registrar, reader) = registrar(directory.path());
        registrar.survey();
        let hung_probe = hang(&mut registrar, GONE);
        let survey = registrar.survey();
        assert!(survey.facts.is_empty());
        assert_eq!(survey.looks[0].trouble, Some(DatastoreFault::Gone));
        assert_eq!(reader.borrow().len(), 1, "VMs that run on the datastore are still served");
        drop(hung_probe);
        registrar.survey();
        assert_eq!(registrar.survey().facts.len(), 1);
    }
}
