//! The thread that finds this host's runs in the run directory, independently of the node.
//!
//! It accesses no datastore and treats unknowns conservatively. A run with unreadable settings
//! counts as exactly-one. A run with a disk at an unknown location depends on every datastore.

use super::admission::is_admitted;
use super::decide::{Activity, RunId, RunSurvey, SurveyedRun};
use super::process::HypervisorProcess;
use super::{KeeperError, KeeperEvent, Options, disks};
use crate::vm_settings::{self, VmSettings};
use berth_model::Epoch;
use berth_model::availability::{HaPolicy, Promise};
use berth_node_base::clock::since_boot_ms;
use berth_node_base::files::found;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

const PERIOD: Duration = Duration::from_millis(250);

/// The result of one scan for this host's runs, with handles to their hypervisor processes.
pub(super) struct Surveyed {
    pub survey: RunSurvey,
    pub processes: BTreeMap<RunId, Arc<HypervisorProcess>>,
}

pub(super) struct Surveyor {
    run_directory: PathBuf,
    datastores: Vec<PathBuf>,
    known: BTreeMap<RunId, CachedRun>,
}

/// The cached settings of one run.
struct CachedRun {
    /// Inode and modification time of the file that `settings` was read from.
    version: (u64, i64, i64),
    /// `None` if the settings file cannot be read.
    settings: Option<(VmSettings, Promise)>,
    process: Option<Arc<HypervisorProcess>>,
}

/// Starts a thread that periodically sends [`KeeperEvent::Surveyed`] until the receiver is dropped.
pub(super) fn start(
    options: &Options,
    events: mpsc::Sender<KeeperEvent>,
) -> Result<(), KeeperError> {
    let mut surveyor = Surveyor::new(options);
    let work = move || {
        let mut logged = None;
        while !events.is_closed() {
            match surveyor.survey() {
                Ok(surveyed) => {
                    logged = None;
                    // A send fails only on a closed channel, which ends the loop.
                    let _ = events.blocking_send(KeeperEvent::Surveyed(surveyed));
                }
                Err(error) if logged.replace(error.kind()) == Some(error.kind()) => {}
                Err(error) => tracing::error!(%error, "cannot list the runs on this host"),
            }
            std::thread::park_timeout(PERIOD);
        }
    };
    super::thread("survey", work).map(drop)
}

impl Surveyor {
    pub fn new(options: &Options) -> Surveyor {
        Surveyor {
            run_directory: options.run_directory.clone(),
            datastores: options.datastores.iter().map(|store| store.path.clone()).collect(),
            known: BTreeMap::new(),
        }
    }

    pub fn survey(&mut self) -> io::Result<Surveyed> {
        let started_at = since_boot_ms();
        // Track a known process until it exits, even if its run directory is deleted.
        let mut ids: BTreeSet<RunId> = self.known.keys().copied().collect();
        for (container, directory) in parse_subdirectories(&self.run_directory)? {
            // Epoch 0 belongs to an inspection VM, which runs no container.
            let epochs = parse_subdirectories::<u64>(&directory)?
                .into_iter()
                .filter(|(epoch, _)| *epoch > 0);
            ids.extend(epochs.map(|(epoch, _)| RunId { container, epoch: Epoch(epoch) }));
        }
        let runs = ids.into_iter().filter_map(|id| self.inspect_run(id)).collect();
        let processes = self.known.iter();
        let processes = processes.filter_map(|(id, known)| Some((*id, known.process.clone()?)));
        Ok(Surveyed {
            survey: RunSurvey { began: started_at, runs },
            processes: processes.collect(),
        })
    }

    /// Returns `None` if the run does not exist yet or has been removed.
    fn inspect_run(&mut self, id: RunId) -> Option<SurveyedRun> {
        let directory = self.run_directory.join(format!("{}/{}", id.container, id.epoch.0));
        let mut known = self.known.remove(&id);
        let process = known.as_mut().and_then(|known| known.process.take());
        let process = process.filter(|process| !process.has_exited());
        let version = found(fs::metadata(vm_settings::settings_path(&directory)));
        let version = version.map(|file| file.map(|it| (it.ino(), it.mtime(), it.mtime_nsec())));
        let mut known = match (version, known) {
            (Ok(None), _) if process.is_none() => return None,
            (Ok(Some(version)), Some(known)) if known.version == version => known,
            (Ok(None) | Err(_), Some(known)) => known,
            (version, _) => self.read(id, &directory, version.ok().flatten().unwrap_or_default()),
        };
        let mut may_launch = false;
        known.process = process.or_else(|| {
            // Check the launch lock before looking for the hypervisor process. The node holds that
            // lock until the process can be found, so in this order a launching run cannot be
            // missed.
            may_launch = found(is_admitted(&directory)).map_or(true, |held| held == Some(true));
            let process = HypervisorProcess::find(&directory, id);
            may_launch |= process.is_err();
            process.ok().flatten().filter(|process| !process.has_exited()).map(Arc::new)
        });
        let activity = match &known.process {
            Some(process) if process.is_frozen() => Activity::Frozen,
            Some(_) => Activity::Executing,
            None if may_launch => Activity::Launching,
            None => Activity::Absent,
        };
        let settings = known.settings.as_ref();
        let promise = settings.map_or(Promise::ExactlyOne, |(_, promise)| *promise);
        let is_exactly_one =
            promise == Promise::ExactlyOne || disks::is_marked_exactly_one(&directory);
        let promise = if is_exactly_one { Promise::ExactlyOne } else { promise };
        let datastores =
            settings.and_then(|(settings, _)| self.datastore_indices(settings, &directory));
        let datastores = datastores.unwrap_or_else(|| (0..self.datastores.len()).collect());
        self.known.insert(id, known);
        Some(SurveyedRun { id, promise, datastores, activity })
    }

    fn read(&self, id: RunId, directory: &Path, version: (u64, i64, i64)) -> CachedRun {
        let RunId { container, epoch } = id;
        let settings = vm_settings::read_settings(directory).unwrap_or_else(|error| {
            tracing::error!(%container, %epoch, %error,
                "cannot read a run's settings; treating it as exactly-one");
            None
        });
        if settings
            .as_ref()
            .is_some_and(|settings| self.datastore_indices(settings, directory).is_none())
        {
            tracing::error!(%container, %epoch, "a run has a disk outside the keeper's datastores; \
                configure the keeper with the same datastores as the node");
        }
        let settings = settings.map(|settings| {
            let promise = HaPolicy::of(&settings.order.spec).promise;
            (settings, promise)
        });
        CachedRun { version, settings, process: None }
    }

    /// Returns the datastore index of each of the run's disks, or `None` if any disk is on an
    /// unknown datastore.
    fn datastore_indices(&self, settings: &VmSettings, directory: &Path) -> Option<Vec<usize>> {
        let position = |disk: &PathBuf| {
            let candidates = self.datastores.iter().enumerate();
            let candidates = candidates.filter(|(_, datastore)| disk.starts_with(datastore));
            candidates.max_by_key(|(_, path)| path.as_os_str().len()).map(|(position, _)| position)
        };
        disks::paths(settings, directory).ok()?.iter().map(position).collect()
    }
}

/// Lists the subdirectories whose names parse as a `T`.
fn parse_subdirectories<T: FromStr>(directory: &Path) -> io::Result<Vec<(T, PathBuf)>> {
    let mut all = Vec::new();
    for entry in found(fs::read_dir(directory))?.into_iter().flatten() {
        let Some(entry) = found(entry)? else { break };
        if let Some(name) = entry.file_name().to_str().and_then(|name| name.parse().ok())
            && !entry.file_type().is_ok_and(|kind| !kind.is_dir())
        {
            all.push((name, entry.path()));
        }
    }
    Ok(all)
}
