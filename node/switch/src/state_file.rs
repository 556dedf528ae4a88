//! The switch's current state and its copy on disk, which is replaced atomically.
//!
//! A state is written after it takes effect, at most once a second, and is not synced. It only has
//! to survive a restart of the switch, because no VM survives a power loss.

use super::state::{Configuration, NetworkState, NetworkStateChange};
use berth_model::service::{ServiceDirectory, ServiceDirectoryUpdate};
use berth_wire::codec;
use berth_wire::envelope::{self, Format};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const FILE: &str = "network";
const FORMAT: Format = Format(0x4e03);
/// File format version. A version 1 file has no networks and is read as an empty state. Version 3
/// is version 2, followed by the service directory.
const VERSION: u16 = 3;
/// A state without services is written in this version, which earlier releases can read.
const VERSION_WITHOUT_SERVICES: u16 = 2;
/// Minimum interval between writes of the state file. The network state can be megabytes, and
/// changes whenever any container in the cluster does.
const PERIOD: Duration = Duration::from_secs(1);

/// The current state and its file.
pub struct SwitchStateFile {
    directory: PathBuf,
    current: watch::Sender<Configuration>,
}

impl SwitchStateFile {
    /// Loads the state, or an empty state if the file is missing. An error includes the file's
    /// path.
    pub fn load(directory: &Path) -> Result<SwitchStateFile, (PathBuf, io::Error)> {
        let path = directory.join(FILE);
        let current = match fs::read(&path) {
            Ok(bytes) => read(&bytes).map_err(|error| (path, error))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Configuration::default(),
            Err(error) => return Err((path, error)),
        };
        Ok(SwitchStateFile {
            directory: directory.to_owned(),
            current: watch::Sender::new(current),
        })
    }

    pub fn current(&self) -> Configuration {
        self.current.borrow().clone()
    }

    /// Applies a change. Returns an error message if the change is not based on the current
    /// generation.
    pub fn apply(&self, change: NetworkStateChange) -> Result<(), String> {
        let Configuration { generation, state } = self.current();
        if change.since != generation || change.generation <= generation {
            let (since, offered, current) = (change.since.0, change.generation.0, generation.0);
            return Err(format!(
                "generation {offered} is based on {since}, but the current generation is {current}"
            ));
        }
        let generation = change.generation;
        let mut next = NetworkState::clone(&state);
        next.change(change);
        self.current.send_replace(Configuration { generation, state: Arc::new(next) });
        Ok(())
    }

    pub fn apply_services(&self, update: ServiceDirectoryUpdate) {
        self.current.send_modify(|current| {
            let state = Arc::make_mut(&mut current.state);
            Arc::make_mut(&mut state.services).update(update);
        });
    }

    /// Returns a future that writes each later change to disk. The future completes once `self` is
    /// dropped and the last change is written.
    pub fn write(&self) -> impl Future<Output = ()> + use<> {
        let (directory, mut current) = (self.directory.clone(), self.current.subscribe());
        async move {
            while current.changed().await.is_ok() {
                let configuration = current.borrow_and_update().clone();
                let directory = directory.clone();
                let stored = tokio::task::spawn_blocking(move || store(&directory, &configuration));
                let stored = stored.await.unwrap_or_else(|panic| Err(io::Error::other(panic)));
                if let Err(error) = stored {
                    tracing::warn!(%error,
                        "cannot save the switch state; a restart would lose the latest changes");
                }
                // Wait before the next write. The wait ends early when the `SwitchStateFile` is
                // dropped, so that the last changes are written immediately.
                let mut closed = current.clone();
                drop(tokio::time::timeout(PERIOD, closed.wait_for(|_| false)).await);
            }
        }
    }
}

fn read(bytes: &[u8]) -> io::Result<Configuration> {
    let invalid = |text: String| io::Error::new(io::ErrorKind::InvalidData, text);
    let (version, payload) =
        envelope::open(FORMAT, 1..=VERSION, bytes).map_err(|error| invalid(error.to_string()))?;
    if version == 1 {
        return Ok(Configuration::default());
    }
    if version == VERSION_WITHOUT_SERVICES {
        return codec::decode(payload, bytes.len()).map_err(|error| invalid(error.to_string()));
    }
    let (mut configuration, services): (Configuration, ServiceDirectory) =
        codec::decode(payload, bytes.len()).map_err(|error| invalid(error.to_string()))?;
    Arc::make_mut(&mut configuration.state).services = Arc::new(services);
    Ok(configuration)
}

fn store(directory: &Path, configuration: &Configuration) -> io::Result<()> {
    let services: &ServiceDirectory = &configuration.state.services;
    let sealed = if *services == ServiceDirectory::default() {
        envelope::seal(FORMAT, VERSION_WITHOUT_SERVICES, &codec::encode(configuration))
    } else {
        envelope::seal(FORMAT, VERSION, &codec::encode(&(configuration, services)))
    };
    let temporary = directory.join(format!("{FILE}.new"));
    fs::write(&temporary, &sealed)?;
    fs::rename(&temporary, directory.join(FILE))
}
