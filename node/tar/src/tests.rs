//! Tests of the tar reader with valid, damaged and randomly mutated streams.

use super::header::number;
use super::variant_tests::set_checksum;
use super::*;
use crate::writer::{TarWriter, entry};
use tar::{EntryType, Header};

pub(super) fn read_all(bytes: &[u8]) -> Result<Vec<(TarEntry, Vec<u8>)>, TarError> {
    let mut stream = TarStream::new(bytes);
    let mut all = Vec::new();
    while let Some(entry) = stream.next_entry()? {
        let mut data = Vec::new();
        stream.read_to_end(&mut data).map_err(TarError::Io)?;
        all.push((entry, data));
    }
    Ok(all)
}

fn sample() -> Vec<u8> {
    let mut writer = TarWriter::new(Vec::new());
    let mut file = entry("bin/ping", TarKind::File);
    file.mode = 0o4755;
    file.uid = 3_000_000;
    // A file capability attribute whose binary value contains newlines and NUL bytes.
    file.xattrs = vec![(b"security.capability".to_vec(), b"\x01\n\0\x02\n".to_vec())];
    writer.append(&file, &b"hello"[..], 5).unwrap();
    let long = format!("{}/{}", "d".repeat(120), "f".repeat(90));
    writer.append(&entry(&long, TarKind::File), &[][..], 0).unwrap();
    let target = vec![b't'; 200];
    writer.append(&entry("link", TarKind::Symlink(target)), &[][..], 0).unwrap();
    let device = TarKind::Character { major: 5, minor: 1 };
    writer.append(&entry("dev/console", device), &[][..], 0).unwrap();
    writer.finish().unwrap()
}

#[test]
fn names_owners_and_binary_attributes_survive_round_trip() {
    let all = read_all(&sample()).unwrap();
    let (ping, data) = &all[0];
    assert_eq!(data, b"hello");
    assert_eq!((ping.mode, ping.uid, ping.size), (0o4755, 3_000_000, 5));
    assert_eq!(ping.xattrs[0].1, b"\x01\n\0\x02\n");
    assert_eq!(all[1].0.path.len(), 211);
    assert_eq!(all[2].0.kind, TarKind::Symlink(vec![b't'; 200]));
    assert_eq!(all[3].0.kind, TarKind::Character { major: 5, minor: 1 });
}

#[test]
fn sparse_files_from_gnu_tar_are_read_in_all_formats() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("holes");
    let file = std::fs::File::create(&path).unwrap();
    use std::os::unix::fs::FileExt as _;
    // Give the sparse file more data regions than fit in one tar header.
    for part in 0..40_u64 {
        file.write_all_at(b"data", part * 65_536 + 8192).unwrap();
    }
    file.set_len(3_000_000).unwrap();
    let original = std::fs::read(&path).unwrap();
    for format in [
        &["--format=gnu"][..],
        &["--format=pax", "--sparse-version=0.0"],
        &["--format=pax", "--sparse-version=0.1"],
        &["--format=pax", "--sparse-version=1.0"],
    ] {
        let output = std::process::Command::new("tar")
            .args(["-S", "-c", "-C"])
            .arg(directory.path())
            .args(format)
            .args(["holes"])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        assert!(output.stdout.len() < 1_000_000, "the {format:?} archive is not sparse");
        let all = read_all(&output.stdout).unwrap();
        assert_eq!(all[0].0.path, b"holes", "{format:?}");
        assert_eq!(all[0].0.size, 3_000_000, "{format:?}");
        assert!(all[0].1 == original, "{format:?}");
    }
}

#[test]
fn long_names_from_tar_crate_are_read() {
    let mut builder = tar::Builder::new(Vec::new());
    let long = "x".repeat(150);
    let mut header = Header::new_gnu();
    header.set_size(3);
    header.set_mode(0o644);
    header.set_cksum();
    builder.append_data(&mut header, &long, &b"abc"[..]).unwrap();
    let all = read_all(&builder.into_inner().unwrap()).unwrap();
    assert_eq!(all[0].0.path, long.as_bytes());
    assert_eq!(all[0].1, b"abc");
}

#[test]
fn truncation_inside_entry_is_an_error() {
    let original = sample();
    let entries = read_all(&original).unwrap();
    for cut in 1..original.len() - 1024 {
        if let Ok(read) = read_all(&original[..cut]) {
            assert!(read.len() < entries.len() && entries.starts_with(&read), "truncated at {cut}");
            let padding = &original[cut..cut.next_multiple_of(512)];
            assert!(padding.iter().all(|byte| *byte == 0), "truncated at {cut}");
        }
    }
    for (entry, data) in &entries {
        let header = entry.offset as usize - 512;
        for cut in header + 1..entry.offset as usize + data.len() {
            assert!(read_all(&original[..cut]).is_err(), "truncated at {cut}");
        }
    }
}

#[test]
fn flipped_header_bit_is_checksum_error() {
    let mut bytes = sample();
    bytes[1030] ^= 4;
    assert!(matches!(read_all(&bytes), Err(TarError::Checksum(1024))));
    let mut bytes = sample();
    bytes[3] ^= 1;
    assert!(matches!(read_all(&bytes), Err(TarError::Checksum(0))));
}

#[test]
fn octal_and_base_256_numbers_are_parsed() {
    assert_eq!(number(b"0000644\0"), Some(0o644));
    assert_eq!(number(b" 644 \0\0\0"), Some(0o644));
    assert_eq!(number(&[0; 8]), Some(0));
    assert_eq!(number(b"\x80\0\0\0\0\x2d\xc6\xc0"), Some(3_000_000));
    assert_eq!(number(b"\x80\0\0\0\0\0\0\x03\0\0\0\0"), Some(3 << 32));
    assert_eq!(number(b"\xff\xff\xff\xff\xff\xff\xff\xff"), Some(-1));
    assert_eq!(number(b"\x81\0\0\0\0\0\0\0"), Some(1 << 56));
    assert_eq!(number(b"\x80\x01\0\0\0\0\0\0\0\0\0\0"), None);
    assert_eq!(number(b"644\0\xff\xfe"), Some(0o644));
    assert_eq!(number(b"9999"), None);
}

proptest::proptest! {
    #[test]
    fn mutated_stream_never_panics(
        changes in proptest::collection::vec((0_usize..6000, proptest::num::u8::ANY), 0..8),
        fix_checksums: bool,
    ) {
        let mut bytes = sample();
        for (position, value) in changes {
            let length = bytes.len();
            bytes[position % length] = value;
        }
        if fix_checksums {
            // Recompute the checksums, so that the mutated fields are parsed too.
            for block in bytes.chunks_exact_mut(512) {
                set_checksum(block, i64::from);
            }
        }
        if let Ok(entries) = read_all(&bytes) {
            let data: usize = entries.iter().map(|(_, data)| data.len()).sum();
            proptest::prop_assert!(data <= bytes.len());
        }
    }
}

#[test]
fn global_headers_do_not_affect_later_entries() {
    let record = format!("SCHILY.xattr.user.note={}\n", "x".repeat(1000));
    let record = format!("{} {record}", record.len() + 5);
    let mut header = Header::new_ustar();
    header.set_entry_type(EntryType::XGlobalHeader);
    header.set_size(record.len() as u64);
    header.set_cksum();
    let mut bytes = header.as_bytes().to_vec();
    bytes.extend(record.as_bytes());
    bytes.resize(bytes.len().next_multiple_of(512), 0);
    let mut writer = TarWriter::new(bytes);
    writer.append(&entry("a", TarKind::File), &b"1"[..], 1).unwrap();
    let all = read_all(&writer.finish().unwrap()).unwrap();
    assert_eq!((all.len(), all[0].0.xattrs.len()), (1, 0));
}

#[test]
fn repeated_extension_headers_do_not_accumulate() {
    let mut large_entry = entry("a", TarKind::File);
    large_entry.xattrs = vec![(b"user.note".to_vec(), vec![b'x'; 40 << 10])];
    let packed = |entry: &TarEntry| {
        let mut writer = TarWriter::new(Vec::new());
        writer.append(entry, &[][..], 0).unwrap();
        writer.finish().unwrap()
    };
    let once = packed(&large_entry);
    assert!(read_all(&once).is_ok());
    // Put the extension header twice before the entry.
    let entry_at = once.len() - 3 * 512;
    let twice = [&once[..entry_at], &once].concat();
    assert_eq!(read_all(&twice).unwrap()[0].0.xattrs, large_entry.xattrs);
}

#[test]
fn oversized_extension_header_is_rejected() {
    let mut header = Header::new_ustar();
    header.set_entry_type(EntryType::XHeader);
    header.set_size(1 << 40);
    header.set_cksum();
    assert!(matches!(read_all(header.as_bytes()), Err(TarError::Field { .. })));
}
