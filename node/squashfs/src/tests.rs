//! Tests that read the written disks with squashfs-tools. Tests with container VMs cover mounting
//! by a kernel.

use super::*;
use berth_tar::{TarKind, entry};
use std::collections::BTreeMap;
use std::process::Command;

/// Writes a disk with these files, in order. If two files have the same name, the later file wins.
fn disk(path: &Path, files: &[(String, Vec<u8>)]) -> BTreeMap<u64, Extent> {
    let area = DataArea::new(File::create(path).unwrap());
    let (mut tree, mut extents) = (Tree::default(), BTreeMap::new());
    for (ordinal, (name, data)) in files.iter().enumerate() {
        let ordinal = ordinal as u64;
        let mut entry = entry(name, TarKind::File);
        entry.size = data.len() as u64;
        extents.insert(ordinal, area.store(&mut data.as_slice(), entry.size).unwrap());
        tree.lay(entry, InodeSource { layer: 0, ordinal }).unwrap();
    }
    finish(&area, Catalog::new(&tree, |source| extents.get(&source.ordinal)).unwrap()).unwrap();
    extents
}

fn cat(disk: &Path, name: &str) -> Vec<u8> {
    let output = Command::new("unsquashfs").arg("-cat").args([disk, Path::new(name)]).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{output:?}");
    output.stdout
}

/// Returns deterministic, incompressible bytes.
fn noise(count: usize) -> Vec<u8> {
    let mut state = 7_u64;
    let mut next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 56) as u8
    };
    (0..count).map(|_| next()).collect()
}

#[test]
fn files_of_all_sizes_round_trip_and_holes_take_no_space() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("disk");
    let mut holey = vec![0; 40 << 20];
    holey[30 << 20] = 1;
    let mut files: Vec<(String, Vec<u8>)> = [0, 1, data::BLOCK - 1, data::BLOCK, data::BLOCK + 1]
        .map(|size| (format!("f{size}"), noise(size)))
        .into();
    files.push(("text".into(), b"again and ".repeat(400_000)));
    files.push(("holey".into(), holey));
    files.push(("noise".into(), noise(3 << 20)));
    disk(&path, &files);
    for (name, data) in &files {
        assert!(cat(&path, name) == *data, "{name}");
    }
    assert!(std::fs::metadata(&path).unwrap().len() < 5 << 20);
}

#[test]
fn large_directory_lists_all_names() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("disk");
    let name = |number: usize| format!("all/{}-{number}", "x".repeat(number % 200));
    let files: Vec<_> = (0..20_000).map(|n| (name(n), n.to_string().into_bytes())).collect();
    disk(&path, &files);
    let listed = Command::new("unsquashfs").arg("-l").arg(&path).output().unwrap();
    let listed = String::from_utf8(listed.stdout).unwrap();
    assert_eq!(listed.lines().filter(|line| line.contains("/all/")).count(), files.len());
    assert_eq!(cat(&path, &name(19_999)), b"19999");
}

#[test]
fn data_of_replaced_file_is_erased() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("disk");
    let secret = b"the old password".to_vec();
    let files = [("kept", b"one".to_vec()), ("a", secret.clone()), ("a", b"new".to_vec())];
    let files = files.map(|(name, data)| (name.to_owned(), data));
    let extents = disk(&path, &files);
    let bytes = std::fs::read(&path).unwrap();
    let erased = &extents[&1];
    let (start, length) = (erased.start as usize, erased.length() as usize);
    assert!(length >= secret.len() && bytes[start..start + length].iter().all(|byte| *byte == 0));
    assert_eq!((cat(&path, "kept"), cat(&path, "a")), (b"one".to_vec(), b"new".to_vec()));
}

#[test]
fn concurrent_stores_do_not_overlap() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("disk");
    let area = DataArea::new(File::create(&path).unwrap());
    // Alternate large and small files, so that small files are stored while a large file is between
    // two of its writes.
    let data: Vec<Vec<u8>> =
        (0..12).map(|n| noise(if n % 2 == 0 { 2_500_000 } else { n })).collect();
    let extents: Vec<Extent> = std::thread::scope(|scope| {
        let store = |data: &Vec<u8>| area.store(&mut data.as_slice(), data.len() as u64).unwrap();
        let threads: Vec<_> = data.iter().map(|data| scope.spawn(move || store(data))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let bytes = std::fs::read(&path).unwrap();
    for (data, extent) in data.iter().zip(&extents) {
        assert!(bytes[extent.start as usize..].starts_with(data));
    }
}
