//! Small state files that a session saves for the node's next start. One holds the highest applied
//! generation, which protects against a stale leader. Another holds the cell's scheduler addresses.
//!
//! Files are replaced atomically. They are written in the background shortly after a change. That
//! is safe, because after a power loss no VM is running that an old assignment could duplicate.

use super::obedience::Floor;
use berth_model::session::Schedulers;
use berth_wire::codec;
use berth_wire::envelope::{self, Format};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs;
use std::io::{self, Write as _};
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use tokio::sync::watch;

pub const FLOOR: KeptFile<Floor> = KeptFile::new("obeyed", Format(0x4e01));
pub const SCHEDULERS: KeptFile<Schedulers> = KeptFile::new("schedulers", Format(0x4e04));

const VERSION: u16 = 1;

/// One state file of the session.
pub struct KeptFile<T> {
    name: &'static str,
    format: Format,
    content: PhantomData<fn() -> T>,
}

impl<T: Clone + Serialize + DeserializeOwned + Send + Sync + 'static> KeptFile<T> {
    pub(crate) const fn new(name: &'static str, format: Format) -> Self {
        Self { name, format, content: PhantomData }
    }

    /// What was kept last; `None` if nothing was yet.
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

    fn store(&self, state_directory: &Path, content: &T) -> io::Result<()> {
        let sealed = envelope::seal(self.format, VERSION, &codec::encode(content));
        let draft = state_directory.join(format!("{}.new", self.name));
        let mut file = fs::File::create(&draft)?;
        file.write_all(&sealed)?;
        // Else the new name may come to the disk before what it names.
        file.sync_data()?;
        fs::rename(&draft, state_directory.join(self.name))
    }

    /// Keeps whatever is published until the publisher is gone.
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

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::certificate::{Holder, Revocation};
    use berth_model::{CellId, Generation, Incarnation, Timestamp};
    use std::collections::BTreeMap;
    use std::sync::Arc;

    const CELL: CellId = CellId::from_bytes([3; 16]);

    fn floor(generation: u64) -> Floor {
        Floor { cell: CELL, incarnation: Incarnation(1), generation: Generation(generation) }
    }

    #[test]
    fn what_was_kept_is_found_again_and_a_damaged_file_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(FLOOR.load(directory.path()).unwrap(), None);
        FLOOR.store(directory.path(), &floor(77)).unwrap();
        assert_eq!(FLOOR.load(directory.path()).unwrap(), Some(floor(77)));
        fs::write(directory.path().join("obeyed"), b"what").unwrap();
        assert!(FLOOR.load(directory.path()).is_err());
    }

    #[test]
    fn the_bytes_of_version_one_never_change() {
        let directory = tempfile::tempdir().unwrap();
        FLOOR.store(directory.path(), &floor(7)).unwrap();
        let bytes = fs::read(directory.path().join("obeyed")).unwrap();
        assert_eq!(bytes[..4], [0x01, 0x4e, 1, 0]);
        assert_eq!(bytes[8..], [&[16][..], &[3; 16], &[1, 7]].concat());

        let addresses = BTreeMap::from([(4, "192.0.2.4:7131".parse().unwrap())]);
        let holder = Holder::new("node", "n");
        let revocation = Revocation { at: Timestamp(5), ends: Timestamp(6) };
        let told = Schedulers {
            cell: CELL,
            incarnation: Incarnation(1),
            as_of: 9,
            addresses,
            revoked: Arc::new([(holder, revocation)].into()),
        };
        SCHEDULERS.store(directory.path(), &told).unwrap();
        let bytes = fs::read(directory.path().join("schedulers")).unwrap();
        assert_eq!(bytes[..4], [0x04, 0x4e, 1, 0]);
        let address = [4, 0, 192, 0, 2, 4, 251, 0xdb, 0x1b];
        let revoked = [&[1, 4][..], b"node", &[1], b"n", &[5, 6]].concat();
        assert_eq!(bytes[8..], [&[16][..], &[3; 16], &[1, 9, 1], &address, &revoked].concat());
    }
}
