//! Turns plain file copies of qcow2 disks into usable disks.
//!
//! Guarantees: no path in a copied header is followed, and the source disk is never opened for writing.

use super::delta::{self, DiskTools};
use super::{program, volumes};
use crate::LaunchError;
use berth_model::Bytes;
use berth_node_base::qcow2;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// QEMU's limit for the L1 table. Its limit for the refcount table is lower.
const TABLE_MAX: u64 = 32 << 20;
const BITMAPS_EXTENSION: u64 = 0x2385_2875;

/// Bases a copied delta disk on the backing file of `datastore`. Each datastore formats its own backing
/// file, so the clusters in which the two differ are written into the delta disk.
pub async fn rebase(
    tools: &DiskTools,
    datastore: &Path,
    [disk, old_backing]: [&Path; 2],
    size: Bytes,
) -> Result<(), LaunchError> {
    let paths = [disk, old_backing].map(Path::to_owned);
    let check = move || {
        let checked = qcow2::header(&paths[0]).and_then(|_| match qcow2::header(&paths[1])? {
            header if header.stands_alone => Ok(()),
            _ => Err(io::Error::other("its backing file depends on another file")),
        });
        checked.map_err(LaunchError::io("check", &paths[0]))
    };
    delta::off_thread(disk, check).await?;
    delta::template(tools, datastore, size).await?;
    let (new_backing, old_backing) = (delta::relative_blank(size), old_backing.file_name());
    let steps = [(&["-u"][..], old_backing.unwrap_or_default()), (&[], OsStr::new(&new_backing))];
    for (mode, backing) in steps {
        let words =
            ["rebase", "-q", "-f", "qcow2", "-F", "qcow2"].iter().chain(mode).chain(&["-b"]);
        let arguments: Vec<&OsStr> =
            words.map(OsStr::new).chain([backing, disk.as_os_str()]).collect();
        let rebased = program::output(&tools.image_tool, "qemu-utils", arguments).await;
        rebased.map_err(|error| delta::detect_datastore_full(error, disk))?;
    }
    Ok(())
}

/// Turns the copy of a volume that a VM was writing into an empty disk with the same snapshots.
///
/// The tables and clusters of a snapshot never change, so the copy has them intact. The active L1 table,
/// the refcounts and the dirty bitmaps may be torn. They are cleared, and the refcounts are rebuilt.
pub async fn keep_only_snapshots(image_tool: &Path, copy: &Path) -> Result<(), LaunchError> {
    let path = copy.to_owned();
    let clear = move || clear_active_tables(&path).map_err(LaunchError::io("prepare", &path));
    let expected = delta::off_thread(copy, clear).await?;
    let arguments = ["check", "-q", "-r", "all", &volumes::without_backing_file(copy, true)];
    let repaired = program::output(image_tool, "qemu-utils", arguments).await;
    repaired.map_err(|error| delta::detect_datastore_full(error, copy))?;
    if volumes::snapshots(image_tool, copy).await?.len() as u64 != expected {
        return Err(LaunchError::io("keep the snapshots of", copy)(
            io::ErrorKind::InvalidData.into(),
        ));
    }
    Ok(())
}

/// Returns the number of snapshots.
fn clear_active_tables(path: &Path) -> io::Result<u64> {
    qcow2::header(path)?;
    let file = File::options().read(true).write(true).open(path)?;
    let field = |at: u64, length: usize| {
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes[8 - length..], at).map(|()| u64::from_be_bytes(bytes))
    };
    let cluster = 1_u64 << field(20, 4)?.min(21);
    let l1_table = (field(40, 8)?, field(36, 4)? * 8);
    let refcount_table = (field(48, 8)?, field(56, 4)? * cluster);
    for (offset, length) in [l1_table, refcount_table] {
        if offset < cluster || length > TABLE_MAX {
            return Err(io::Error::other("the qcow2 header is damaged"));
        }
        file.write_all_at(&vec![0; usize::try_from(length).map_err(io::Error::other)?], offset)?;
    }
    // Remove the header extension that lists the dirty bitmaps, and its autoclear bit. If only the bit is
    // cleared, `qemu-img check` rewrites the header before it has read the snapshots, and loses them.
    let mut at = field(100, 4)?;
    while at + 8 <= cluster && field(at, 4)? != 0 {
        let next = (at + 8 + field(at + 4, 4)?.next_multiple_of(8)).min(cluster);
        if field(at, 4)? == BITMAPS_EXTENSION {
            let mut rest = vec![0; usize::try_from(cluster - at).map_err(io::Error::other)?];
            let length = usize::try_from(cluster - next).map_err(io::Error::other)?;
            file.read_exact_at(&mut rest[..length], next)?;
            file.write_all_at(&rest, at)?;
            break;
        }
        at = next;
    }
    file.write_all_at(&[0; 8], 88)?;
    field(60, 4)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::process::Command;

    const SIZE: Bytes = Bytes::mib(64);

    fn run(program: &str, words: &[&str], disk: &Path) {
        let output = Command::new(program).args(words).arg(disk).output().unwrap();
        assert!(output.status.success(), "{program} {words:?}: {output:?}");
    }

    fn content(disk: &Path, options: &[&str]) -> Vec<u8> {
        let raw = disk.with_extension("raw");
        run(
            "qemu-img",
            &[&["convert", "-O", "raw"], options, &[disk.to_str().unwrap()]].concat(),
            &raw,
        );
        fs::read(raw).unwrap()
    }

    fn tools(scratch: &Path) -> DiskTools {
        DiskTools {
            image_tool: "qemu-img".into(),
            format_tool: "mkfs.ext4".into(),
            scratch: scratch.to_owned(),
        }
    }

    #[tokio::test]
    async fn rebased_delta_has_the_same_contents_on_another_datastore() {
        let stores = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [old, new] = [0, 1].map(|at| stores[at].path().join("containers/a/delta.qcow2"));
        for disk in [&old, &new] {
            fs::create_dir_all(disk.parent().unwrap()).unwrap();
        }
        let (tools, backing) = (tools(stores[0].path()), new.with_file_name("backing"));
        delta::make(&tools, stores[0].path(), &old, SIZE).await.unwrap();
        run("qemu-io", &["-c", "write -P 7 20M 1M"], &old);
        fs::copy(&old, &new).unwrap();
        fs::copy(&old, &backing).unwrap();
        let refused = rebase(&tools, stores[1].path(), [&new, &backing], SIZE).await.unwrap_err();
        assert!(format!("{refused:?}").contains("depends on another file"), "{refused:?}");

        fs::copy(delta::blank(stores[0].path(), SIZE), &backing).unwrap();
        rebase(&tools, stores[1].path(), [&new, &backing], SIZE).await.unwrap();
        fs::remove_file(backing).unwrap();
        let blanks = [0, 1].map(|at| content(&delta::blank(stores[at].path(), SIZE), &[]));
        assert!(blanks[0] != blanks[1], "each datastore has its own file system");
        assert!(content(&old, &[]) == content(&new, &[]));
    }

    #[tokio::test]
    async fn torn_copy_keeps_its_snapshots_and_has_an_empty_active_layer() {
        let directory = tempfile::tempdir().unwrap();
        let [disk, copy] = ["disk.qcow2", "copy.qcow2"].map(|name| directory.path().join(name));
        run("qemu-img", &["create", "-q", "-f", "qcow2", "-o", "size=64M"], &disk);
        run("qemu-img", &["bitmap", "--add", disk.to_str().unwrap()], Path::new("backup"));
        for (name, write) in [("one", "write -P 1 0 8M"), ("two", "write -P 2 4M 8M")] {
            run("qemu-io", &["-c", write], &disk);
            run("qemu-img", &["snapshot", "-c", name], &disk);
        }
        // The copy ends before the clusters that its tables refer to, as if the guest was writing.
        let length = fs::metadata(&disk).unwrap().len();
        run("qemu-io", &["-c", "write -P 3 2M 30M"], &disk);
        fs::copy(&disk, &copy).unwrap();
        File::options().write(true).open(&copy).unwrap().set_len(length).unwrap();

        keep_only_snapshots(Path::new("qemu-img"), &copy).await.unwrap();
        assert!(content(&copy, &[]).iter().all(|byte| *byte == 0));
        run("qemu-io", &["-c", "write -P 4 0 64M"], &copy);
        run("qemu-img", &["check"], &copy);
        for name in ["one", "two"] {
            assert!(content(&copy, &["-l", name]) == content(&disk, &["-l", name]), "{name}");
        }
    }
}
