//! Reads and checks the qcow2 headers of disks, with blocking I/O on datastores.
//!
//! The check rejects a disk with an external data file. A compromised hypervisor could name any
//! file as the data file, and the next hypervisor would open it before dropping privileges.
//!
//! Backing files are not checked, because hypervisors are given them explicitly and ignore the
//! header.

use berth_model::Bytes;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// The qcow2 magic number and version 3, the only version that berth creates.
const MAGIC: [u8; 8] = *b"QFI\xfb\0\0\0\x03";
/// The "external data file" bit of the incompatible features.
const INCOMPAT_DATA_FILE: u64 = 1 << 2;

#[derive(Debug, PartialEq, Eq)]
pub struct Header {
    /// The virtual size of the disk.
    pub size: Bytes,
    /// Whether the disk has no backing file.
    pub stands_alone: bool,
    pub has_snapshots: bool,
}

pub fn header(disk: &Path) -> io::Result<Header> {
    let file = File::open(disk)?;
    let field = |at| {
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes, at).map(|()| bytes)
    };
    if field(0)? != MAGIC {
        return Err(io::Error::other("not a qcow2 file"));
    }
    if u64::from_be_bytes(field(72)?) & INCOMPAT_DATA_FILE != 0 {
        return Err(io::Error::other(
            "the disk refers to an external data file; it may have been tampered with",
        ));
    }
    Ok(Header {
        size: Bytes(u64::from_be_bytes(field(24)?)),
        stands_alone: field(8)? == [0; 8],
        // The qcow2 header's `nb_snapshots` is the 32-bit field at offset 60: the last 4 of the 8
        // bytes read at offset 56.
        has_snapshots: field(56)?[4..] != [0; 4],
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn header_is_parsed_and_external_data_file_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let create_and_read = |name: &str, words: &[&str]| {
            let disk = directory.path().join(name);
            let mut create = Command::new("qemu-img");
            create.args(["create", "-q", "-f", "qcow2"]).args(words).arg(&disk).arg("64M");
            assert!(create.status().unwrap().success());
            header(&disk)
        };
        let (size, has_snapshots) = (Bytes::mib(64), false);
        let standalone = Header { size, stands_alone: true, has_snapshots };
        assert_eq!(create_and_read("alone", &[]).unwrap(), standalone);
        let backing_options = ["-u", "-F", "qcow2", "-b", "alone"];
        assert_eq!(
            create_and_read("above", &backing_options).unwrap(),
            Header { stands_alone: false, ..standalone }
        );
        let mut snapshot = Command::new("qemu-img");
        snapshot.args(["snapshot", "-c", "first"]).arg(directory.path().join("alone"));
        assert!(snapshot.status().unwrap().success());
        assert!(header(&directory.path().join("alone")).unwrap().has_snapshots);
        let data_file_option = format!("data_file={}", directory.path().join("data").display());
        let text = create_and_read("hollow", &["-o", &data_file_option]).unwrap_err().to_string();
        assert!(text.contains("an external data file"), "{text}");
    }
}
