//! A file that holds back a little of a datastore, for the records with which disks leave a full one.

use crate::Datastore;
use berth_node_base::files::is_full;
use berth_node_base::randomness;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

const FILE: &str = "reserve";
const SIZE: u64 = 2 << 20;
/// The reserve is released in steps, because a waiting writer takes whatever a record leaves.
const STEP: u64 = 64 << 10;

impl Datastore {
    /// Fills the reserve, if `free` bytes leave plenty of room.
    pub(crate) fn keep_reserve(&self, free: u64) -> io::Result<()> {
        let path = self.path.join(FILE);
        if free < 4 * SIZE || fs::metadata(&path).is_ok_and(|it| it.len() >= SIZE) {
            return Ok(());
        }
        // Zeros would take no space on a file system that compresses.
        let noise = Vec::from_iter((0..STEP / 4).flat_map(|_| randomness::number().to_le_bytes()));
        let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
        (0..SIZE / noise.len() as u64).try_for_each(|_| file.write_all(&noise))
    }

    /// Runs a small, repeatable write. While the datastore is full, releases more of the reserve for it.
    pub fn with_reserve<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        loop {
            match write() {
                Err(error) if is_full(&error) && release(&self.path.join(FILE)).is_ok() => {}
                done => return done,
            }
        }
    }
}

fn release(path: &Path) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    file.set_len(file.metadata()?.len().checked_sub(STEP).ok_or(io::ErrorKind::StorageFull)?)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DatastoreOptions;

    #[test]
    fn reserve_is_released_only_while_a_write_lacks_space_and_is_filled_again() {
        let directory = tempfile::tempdir().unwrap();
        let options = DatastoreOptions {
            name: "a".into(),
            path: directory.path().into(),
            ..Default::default()
        };
        let datastore = Datastore::register(&options).unwrap();
        let size = || directory.path().join(FILE).metadata().unwrap().len();
        for (needed, fits, left) in
            [(0, true, SIZE), (2 * SIZE, false, 0), (STEP + 1, true, SIZE - 2 * STEP)]
        {
            datastore.probe().unwrap();
            let write = || {
                if SIZE - size() >= needed {
                    Ok(())
                } else {
                    Err(io::ErrorKind::StorageFull.into())
                }
            };
            assert_eq!((datastore.with_reserve(write).is_ok(), size()), (fits, left));
        }
    }
}
