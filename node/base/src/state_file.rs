//! Small files in which a node saves state from its session with the leader, for use after the node
//! restarts. They store the cell's scheduler addresses, and the sequence number (generation) of the
//! newest applied assignment, so that the node can refuse an older assignment from a stale leader.
//!
//! Files are replaced atomically, in the background, shortly after a change. The delay is safe:
//! after a power loss, no VM is running that an old assignment could duplicate.

use berth_wire::codec;
use berth_wire::envelope::{self, Format};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs;
use std::io::{self, Write as _};
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use tokio::sync::watch;

const VERSION: u16 = 1;

/// A file that persists one piece of the node's session state across restarts.
pub struct StateFile<T> {
    name: &'static str,
    format: Format,
    content: PhantomData<fn() -> T>,
}

impl<T: Clone + Serialize + DeserializeOwned + Send + Sync + 'static> StateFile<T> {
    pub const fn new(name: &'static str, format: Format) -> Self {
        Self { name, format, content: PhantomData }
    }

    /// Returns the last stored content, or `None` if the file does not exist.
    pub fn load(&self, state_directory: &Path) -> io::Result<Option<T>> {
        let bytes = match fs::read(state_directory.join(self.name)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let invalid = |error: &dyn std::fmt::Display| {
            io::Error::new(io::ErrorKind::InvalidData, format!("{}: {error}", self.name))
        };
        let (_, payload) = envelope::open(self.format, VERSION..=VERSION, &bytes)
            .map_err(|error| invalid(&error))?;
        codec::decode(payload, bytes.len()).map(Some).map_err(|error| invalid(&error))
    }

    pub fn store(&self, state_directory: &Path, content: &T) -> io::Result<()> {
        let sealed = envelope::seal(self.format, VERSION, &codec::encode(content));
        let draft = state_directory.join(format!("{}.new", self.name));
        let mut file = fs::File::create(&draft)?;
        file.write_all(&sealed)?;
        // Sync first, or the rename could reach the disk before the data.
        file.sync_data()?;
        fs::rename(&draft, state_directory.join(self.name))
    }

    /// Writes each value sent on the returned channel to the file, in the background, until the
    /// sender is dropped.
    pub fn keep(self, state_directory: PathBuf) -> watch::Sender<Option<T>> {
        let (publisher, mut contents) = watch::channel(None);
        actix_rt::spawn(async move {
            while contents.changed().await.is_ok() {
                let Some(content) = contents.borrow_and_update().clone() else {
                    continue;
                };
                let (directory, file) = (state_directory.clone(), Self { ..self });
                let storing = move || file.store(&directory, &content);
                if let Ok(Err(error)) = tokio::task::spawn_blocking(storing).await {
                    tracing::error!(%error, directory = %state_directory.display(),
                        file = self.name, "cannot save session state");
                }
            }
        });
        publisher
    }
}
