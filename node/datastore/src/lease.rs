//! The lease file of one host on one datastore: a counter that changes while the host is alive. All
//! I/O is blocking.
//!
//! ```text
//! length u16 | envelope { host, boot, counter, duration, standing, obeyed } | zeros up to 512 bytes
//! ```
//!
//! Guarantees:
//! - A renewal is a single one-sector write in place, and counts only once it is durable.
//! - A reader that overlaps a write sees a bad checksum and retries.
//! - Reads bypass the host's caches if the file system allows it.
//!
//! A version 1 lease counts as absent, because its keeper does not apply fences. An empty file is a
//! withdrawn lease and also counts as absent.

use berth_model::HostId;
use berth_model::availability::FenceNumber;
use berth_model::availability::witness::HostConnectivity;
use berth_node_base::clock::Millis;
use berth_wire::codec;
use berth_wire::envelope::{self, Format};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

/// Maximum number of applied fences that a lease record lists.
pub const APPLIED_FENCES_MAX: usize = 24;

const FORMAT: Format = Format(0x4e02);
const VERSION: u16 = 2;
const SECTOR: usize = 512;
/// Number of read attempts, because a read may overlap a write and fail the checksum.
const READ_ATTEMPTS: usize = 3;

/// The contents of a lease file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRecord {
    pub host: HostId,
    /// The kernel boot id of the keeper's host.
    pub boot: String,
    /// Incremented at each renewal of the lease. Each keeper process starts the counter at an
    /// arbitrary value, so a reader can only check whether it has changed.
    pub counter: u64,
    /// Duration of the lease from the time of the write, in milliseconds.
    pub lease_ms: Millis,
    /// The host's own view of its connectivity.
    pub standing: HostConnectivity,
    /// The fences that the keeper has fully applied, meaning that all the fenced runs have stopped.
    /// Newest first.
    pub obeyed: Vec<FenceNumber>,
}

/// An aligned buffer for `O_DIRECT` reads.
#[repr(align(4096))]
struct Block([u8; 4096]);

/// Writes a lease durably. Reopens the file each time, so that even if the file was deleted or
/// replaced, the write goes to the file that other hosts read at `path`.
pub fn write(path: &Path, lease: &LeaseRecord) -> io::Result<()> {
    let sealed = envelope::seal(FORMAT, VERSION, &codec::encode(lease));
    let length = u16::try_from(sealed.len()).ok().filter(|n| usize::from(*n) + 2 <= SECTOR);
    let length = length.ok_or(io::ErrorKind::InvalidInput)?;
    let mut sector = [0; SECTOR];
    sector[..2].copy_from_slice(&length.to_le_bytes());
    sector[2..2 + sealed.len()].copy_from_slice(&sealed);
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all_at(&sector, 0)?;
    file.sync_data()
}

/// Withdraws a lease by truncating its file, so that the hosts that watch it (witnesses) find no
/// lease instead of an expired lease. Works on a full datastore.
pub fn withdraw(path: &Path) -> io::Result<()> {
    match File::options().write(true).truncate(true).open(path) {
        Ok(file) => file.sync_data(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Reads a lease from the datastore, bypassing caches. Returns `None` if there is no valid lease.
pub fn read(path: &Path) -> io::Result<Option<LeaseRecord>> {
    let mut block = Block([0; 4096]);
    for _ in 0..READ_ATTEMPTS {
        match read_uncached(path, &mut block) {
            Ok(0) => break,
            Ok(length) => {
                if let Some(lease) = parse(&block.0[..length]) {
                    return Ok(Some(lease));
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => break,
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

fn read_uncached(path: &Path, block: &mut Block) -> io::Result<usize> {
    let direct = File::options().read(true).custom_flags(libc::O_DIRECT).open(path);
    match direct.and_then(|file| file.read_at(&mut block.0, 0)) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            let file = File::open(path)?;
            // The file system rejects `O_DIRECT`, so drop the cached pages with `fadvise` instead.
            // Ignore a failure: a file system that supports neither has no cache, or one cache that
            // all hosts share.
            let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
            file.read_at(&mut block.0, 0)
        }
        read => read,
    }
}

fn parse(sector: &[u8]) -> Option<LeaseRecord> {
    let (length, rest) = sector.split_first_chunk::<2>()?;
    let sealed = rest.get(..usize::from(u16::from_le_bytes(*length)))?;
    let (_, payload) = envelope::open(FORMAT, VERSION..=VERSION, sealed).ok()?;
    codec::decode(payload, 2 * SECTOR).ok()
}

/// Maximum age at which the result of reading another host's lease still counts as current. A lease
/// read that takes longer than this counts as hung.
pub const FRESH: Millis = 3_000;

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::Incarnation;

    pub(super) fn lease() -> LeaseRecord {
        LeaseRecord {
            host: HostId::from_bytes([4; 16]),
            boot: "b".to_owned(),
            counter: 1,
            lease_ms: 1000,
            standing: HostConnectivity::Isolated,
            obeyed: vec![FenceNumber { incarnation: Incarnation(5), count: 6 }],
        }
    }

    pub(super) fn sector(version: u16, payload: &[u8]) -> Vec<u8> {
        let sealed = envelope::seal(FORMAT, version, payload);
        [&(sealed.len() as u16).to_le_bytes()[..], &sealed].concat()
    }

    #[test]
    fn largest_lease_round_trips_and_withdrawn_lease_is_absent() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lease");
        withdraw(&path).unwrap();
        assert_eq!(read(&path).unwrap(), None);
        let longest = LeaseRecord {
            boot: berth_node_base::clock::boot_id().unwrap(),
            counter: u64::MAX,
            lease_ms: u64::MAX,
            obeyed: vec![
                FenceNumber { incarnation: Incarnation(!0), count: !0 };
                APPLIED_FENCES_MAX
            ],
            ..lease()
        };
        write(&path, &longest).unwrap();
        assert_eq!(read(&path).unwrap(), Some(longest));
        assert_eq!(std::fs::metadata(&path).unwrap().len(), 512);
        withdraw(&path).unwrap();
        assert_eq!(read(&path).unwrap(), None);
    }

    #[test]
    fn torn_lease_reads_as_absent() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lease");
        write(&path, &lease()).unwrap();
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[30] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(read(&path).unwrap(), None);
    }

    #[test]
    fn version_2_encoding_is_stable_and_version_1_reads_as_absent() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lease");
        write(&path, &lease()).unwrap();
        let bytes = std::fs::read(&path).unwrap();
        assert_eq!(bytes[..6], [35, 0, 0x02, 0x4e, 2, 0]);
        let first = [&[16][..], &[4; 16], &[1, b'b'], &[1], &[251, 232, 3]].concat();
        assert_eq!(bytes[10..37], [&first[..], &[2], &[1, 5, 6]].concat());
        std::fs::write(&path, sector(1, &first)).unwrap();
        assert_eq!(read(&path).unwrap(), None);
    }
}

/// Fuzz tests for the lease file parser. Any machine with access to the datastore can write a lease
/// file.
#[cfg(test)]
mod parsers {
    use super::tests::{lease, sector};
    use super::*;
    use berth_fuzz::Fuzz;

    #[test]
    fn arbitrary_lease_payloads_with_valid_checksum_do_not_panic() {
        let fuzz = Fuzz::new([codec::encode(&lease())]);
        fuzz.run(|payload| parse(&sector(VERSION, payload)).ok_or("no lease"));
    }

    #[test]
    fn arbitrary_lease_files_do_not_panic() {
        let fuzz = Fuzz::new([sector(VERSION, &codec::encode(&lease()))]);
        fuzz.run(|sector| parse(sector).ok_or("no lease"));
    }
}
