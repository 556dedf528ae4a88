//! Fence files, one per fence. Blocks on the datastore.
//!
//! ```text
//! <datastore>/leases/<host>.fences/<number>   written by any witness, deleted by the host's keeper
//! <run>/fences/<datastore name>/<number>      the keeper's local copy, for the node
//! ```
//!
//! Guarantees:
//! - A fence appears atomically and never changes.
//! - It is durable when [`write`] returns.
//! - An unreadable fence is an error and is never skipped.

use berth_model::HostId;
use berth_model::availability::FenceNumber;
use berth_model::availability::witness::Fence;
use berth_node_base::files::{read_bounded, sync_directory, write_durably};
use berth_wire::codec;
use berth_wire::envelope::{self, Format};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

const FORMAT: Format = Format(0x4e05);
const VERSION: u16 = 1;
/// Maximum size of an encoded fence, in bytes.
const FENCE_MAX: usize = 16 << 20;
/// Name prefix of temporary files that are still being written.
const DRAFT: &str = ".draft-";

/// Returns the directory that holds a host's fences on a datastore.
pub fn directory(datastore: &Path, host: HostId) -> PathBuf {
    datastore.join("leases").join(format!("{host}.fences"))
}

/// Returns the directory of the keeper's local fence copies, with one subdirectory per datastore.
pub(super) fn copies(run_directory: &Path) -> PathBuf {
    run_directory.join("fences")
}

/// Writes a fence. If several witnesses write the same fence, the first write wins. A later write
/// fails unless the stored fence lists all its runs.
pub fn write(directory: &Path, fence: &Fence) -> io::Result<()> {
    ignore_error(ErrorKind::AlreadyExists, fs::create_dir(directory))?;
    let path = directory.join(fence.number.to_string());
    let draft = directory.join(format!("{DRAFT}{}", berth_node_base::randomness::word()));
    let linked = write_durably(&draft, &seal(fence)).and_then(|()| fs::hard_link(&draft, &path));
    // If this removal fails, the fenced host's keeper deletes the leftover temporary file later.
    let _ = fs::remove_file(&draft);
    ignore_error(ErrorKind::AlreadyExists, linked)?;
    sync_directory(directory)?;
    directory.parent().map_or(Ok(()), sync_directory)?;
    let stored_runs = read(&path)?.runs;
    let is_stored = |container, epoch| {
        stored_runs.iter().any(|run| (run.container, run.epoch) == (container, epoch))
    };
    if fence.runs.iter().all(|run| is_stored(run.container, run.epoch)) {
        return Ok(());
    }
    Err(io::Error::other(format!("{} already exists and lists other runs", path.display())))
}

/// Returns all fences in `directory`, or [`ErrorKind::NotFound`] if the directory does not exist.
pub fn list(directory: &Path) -> io::Result<Vec<Fence>> {
    let mut fences = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(is_number) {
            match read(&entry.path()) {
                Ok(fence) => fences.push(fence),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
    }
    fences.sort_by_key(|fence| fence.number);
    Ok(fences)
}

/// Deletes the given fences and all temporary files. If a witness was still writing a fence to one
/// of those temporary files, it retries.
pub(super) fn delete(directory: &Path, numbers: &[FenceNumber]) -> io::Result<()> {
    let names: Vec<String> = numbers.iter().map(FenceNumber::to_string).collect();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(DRAFT) || names.contains(&name) {
            ignore_error(ErrorKind::NotFound, fs::remove_file(entry.path()))?;
        }
    }
    Ok(())
}

/// Makes a local directory contain exactly `fences`. The copies need not survive a reboot, so they
/// are not synced.
pub(super) fn copy(directory: &Path, fences: &[Fence]) -> io::Result<()> {
    if fences.is_empty() {
        return ignore_error(ErrorKind::NotFound, fs::remove_dir_all(directory));
    }
    fs::create_dir_all(directory)?;
    for fence in fences {
        let draft = directory.join(DRAFT);
        fs::write(&draft, seal(fence))?;
        fs::rename(&draft, directory.join(fence.number.to_string()))?;
    }
    let mut obsolete: Vec<FenceNumber> =
        list(directory)?.iter().map(|fence| fence.number).collect();
    obsolete.retain(|number| fences.iter().all(|fence| fence.number != *number));
    delete(directory, &obsolete)
}

fn ignore_error(harmless: ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == harmless { Ok(()) } else { Err(error) })
}

fn is_number(name: &str) -> bool {
    name.split_once('-').is_some_and(|(incarnation, count)| {
        incarnation.parse::<u32>().is_ok() && count.parse::<u64>().is_ok()
    })
}

fn seal(fence: &Fence) -> Vec<u8> {
    envelope::seal(FORMAT, VERSION, &codec::encode(fence))
}

fn read(path: &Path) -> io::Result<Fence> {
    parse(&read_bounded(path)?)
        .map_err(|reason| io::Error::other(format!("fence {}: {reason}", path.display())))
}

fn parse(bytes: &[u8]) -> Result<Fence, String> {
    let opened = envelope::open(FORMAT, VERSION..=VERSION, bytes);
    let (_, payload) = opened.map_err(|error| error.to_string())?;
    codec::decode(payload, FENCE_MAX).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::availability::witness::FencedRun;
    use berth_model::{ContainerId, Epoch, Incarnation};

    pub(super) fn fence(count: u64, containers: &[u8]) -> Fence {
        let run = |byte: &u8| FencedRun {
            container: ContainerId::from_bytes([*byte; 32]),
            epoch: Epoch(3),
            grace_seconds: 4,
        };
        let number = FenceNumber { incarnation: Incarnation(1), count };
        Fence { number, runs: containers.iter().map(run).collect() }
    }

    #[test]
    fn second_write_cannot_remove_runs_from_fence() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("fences");
        write(&directory, &fence(2, &[7, 8])).unwrap();
        write(&directory, &fence(2, &[8])).unwrap();
        assert!(write(&directory, &fence(2, &[8, 9])).is_err());
        assert_eq!(list(&directory).unwrap(), [fence(2, &[7, 8])]);
        delete(&directory, &[fence(2, &[]).number]).unwrap();
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);
    }

    #[test]
    fn corrupt_fence_is_an_error_and_unrelated_files_are_ignored() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("notes"), b"what").unwrap();
        assert_eq!(list(directory.path()).unwrap(), []);
        fs::write(directory.path().join("1-2"), b"what").unwrap();
        assert!(list(directory.path()).unwrap_err().to_string().contains("1-2"));
    }

    #[test]
    fn local_fence_copies_are_created_and_deleted_to_match_originals() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("fences/shared");
        copy(&directory, &[fence(1, &[7]), fence(2, &[8])]).unwrap();
        copy(&directory, &[fence(2, &[8])]).unwrap();
        assert_eq!(list(&directory).unwrap(), [fence(2, &[8])]);
        copy(&directory, &[]).unwrap();
        assert!(!directory.exists());
    }

    #[test]
    fn version_one_fence_encoding_is_stable() {
        let bytes = seal(&fence(2, &[7]));
        assert_eq!(bytes[..4], [0x05, 0x4e, 1, 0]);
        assert_eq!(bytes[8..], [&[1, 2, 1, 32][..], &[7; 32], &[3, 4]].concat());
    }
}

/// Fuzz tests for fence files, which anything with access to the datastore can write.
#[cfg(test)]
mod parsers {
    use super::*;

    #[test]
    fn arbitrary_fence_payloads_with_valid_checksum_do_not_panic() {
        let fuzz = berth_fuzz::Fuzz::new([codec::encode(&super::tests::fence(2, &[7, 8]))]);
        fuzz.run(|payload| parse(&envelope::seal(FORMAT, VERSION, payload)));
    }
}
