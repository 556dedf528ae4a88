//! Fuzz test: generated archives with valid checksums never write outside their target directory.

use super::*;
use berth_fuzz::Fuzz;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use tar::{Builder, EntryType, Header};

const BLOCK: usize = 512;
const SENTINEL_TEXT: &str = "nobody writes here";

fn archive() -> Vec<u8> {
    let mut builder = Builder::new(Vec::new());
    for (name, kind, target, text) in [
        ("dir/", EntryType::Directory, "", ""),
        ("dir/file", EntryType::Regular, "", "text"),
        ("dir/link", EntryType::Symlink, "../../kept", ""),
        ("same", EntryType::Link, "dir/file", ""),
        ("up", EntryType::Symlink, "..", ""),
    ] {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(text.len() as u64);
        header.set_mode(0o755);
        // Write the link target straight into the tar header's bytes, so that the link can point
        // anywhere.
        header.as_old_mut().linkname[..target.len()].copy_from_slice(target.as_bytes());
        builder.append_data(&mut header, name, text.as_bytes()).unwrap();
    }
    builder.into_inner().unwrap()
}

/// Recomputes the archive's header checksums. Returns `None` if the archive has a sparse file,
/// because a few bytes can describe a file larger than the test host's disk.
fn with_checksums(input: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = input.to_vec();
    for block in bytes.chunks_exact_mut(BLOCK) {
        let mut header = Header::new_old();
        header.as_mut_bytes().copy_from_slice(block);
        if header.entry_type().is_gnu_sparse() {
            return None;
        }
        // Treat a tar block as a header, and fix its checksum, if more than 8 of its bytes are
        // non-zero. Blocks of short file data and the end marker have fewer.
        if block.iter().filter(|byte| **byte != 0).count() > 8 {
            header.set_cksum();
            block.copy_from_slice(header.as_bytes());
        }
    }
    Some(bytes)
}

#[test]
fn arbitrary_archives_never_write_outside_target_directory() {
    let top = std::env::temp_dir().join(format!("berth-unpack-{}", std::process::id()));
    let (into, sentinel) = (top.join("in"), top.join("kept"));
    fs::create_dir_all(&top).unwrap();
    fs::write(&sentinel, SENTINEL_TEXT).unwrap();
    fs::set_permissions(&top, fs::Permissions::from_mode(0o700)).unwrap();
    let own = fs::metadata(&top).map(|found| (found.uid(), found.gid())).unwrap();
    let rules = [false, true].map(|keep_kinds| UnpackOptions { keep_kinds, owner: Some(own) });
    let fuzz =
        Fuzz::new([archive()]).with_words(&["../", "/", "..", "up/", "dir/link", "in", "\0"]);
    fuzz.run(|input| -> Result<(), String> {
        let bytes = with_checksums(input).ok_or("a file with holes")?;
        // Unpack twice, so that the second pass has to replace the files of the first.
        fs::create_dir(&into).unwrap();
        let done = rules.iter().try_for_each(|rules| unpack(bytes.as_slice(), &into, rules));
        let entry_count = fs::read_dir(&top).unwrap().count();
        assert_eq!(
            (entry_count, fs::read_to_string(&sentinel).unwrap().as_str()),
            (2, SENTINEL_TEXT)
        );
        assert_eq!(fs::metadata(&top).unwrap().mode() & 0o7777, 0o700);
        assert_eq!(fs::metadata(&sentinel).unwrap().nlink(), 1);
        if fs::remove_dir_all(&into).is_err() {
            std::process::Command::new("chmod").args(["-R", "u+rwx"]).arg(&into).output().unwrap();
            fs::remove_dir_all(&into).unwrap();
        }
        done.map_err(|error| error.text())
    });
    fs::remove_dir_all(&top).unwrap();
}
