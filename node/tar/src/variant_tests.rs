//! Unusual archives that Go's `archive/tar`, and therefore Docker, accepts.

use super::header::{CHECKSUM, GID, MTIME, SIZE, UID};
use super::tests::read_all;
use super::*;

const USTAR: (usize, &[u8]) = (257, b"ustar\x0000");
const GNU: (usize, &[u8]) = (257, b"ustar  \0");

/// Builds a header with the given bytes at the given offsets, followed by the padded data.
fn member(name: &[u8], flag: u8, fields: &[(usize, &[u8])], data: &[u8]) -> Vec<u8> {
    let mut block = vec![0; 512];
    let size = format!("{:011o}", data.len());
    let usual = [(0, name), (SIZE.start, size.as_bytes()), (156, &[flag])];
    for (at, bytes) in usual.iter().chain(fields) {
        block[*at..at + bytes.len()].copy_from_slice(bytes);
    }
    set_checksum(&mut block, i64::from);
    block.extend(data);
    block.resize(block.len().next_multiple_of(512), 0);
    block
}

pub(super) fn set_checksum(block: &mut [u8], value: fn(u8) -> i64) {
    block[CHECKSUM].fill(b' ');
    let sum: i64 = block[..512].iter().copied().map(value).sum();
    block[CHECKSUM].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
}

fn pax(flag: u8, records: &[(&str, &str)]) -> Vec<u8> {
    let record = |(key, value): &(&str, &str)| {
        format!("{:07} {key}={value}\n", key.len() + value.len() + 10)
    };
    member(b"pax", flag, &[USTAR], records.iter().map(record).collect::<String>().as_bytes())
}

fn file() -> Vec<u8> {
    member(b"file", b'0', &[USTAR, (UID.start, b"7")], b"data")
}

/// Reads the single entry that `members` encode. A second entry is appended to check that the
/// reader stays aligned.
fn check(members: &[Vec<u8>]) -> (TarEntry, Vec<u8>) {
    let mut all = read_all(&[members.concat(), member(b"next", b'0', &[], b"x")].concat()).unwrap();
    assert_eq!(all.pop().unwrap().0.path, b"next");
    assert_eq!(all.len(), 1);
    all.remove(0)
}

fn path(members: &[Vec<u8>]) -> String {
    String::from_utf8(check(members).0.path).unwrap()
}

#[test]
fn checksum_computed_over_signed_bytes_is_accepted() {
    let mut signed = member("é".as_bytes(), b'0', &[USTAR], b"");
    set_checksum(&mut signed, |byte| byte.cast_signed().into());
    assert_eq!(path(&[signed]), "é");
}

#[test]
fn name_prefix_depends_on_header_format() {
    let with = |fields: &[(usize, &[u8])]| path(&[member(b"name", b'0', fields, b"")]);
    assert_eq!(with(&[USTAR, (345, b"dir")]), "dir/name");
    assert_eq!(
        with(&[(257, b"ustar\0"), (345, b"dir")]),
        "dir/name",
        "ustar magic without a version"
    );
    assert_eq!(with(&[(345, b"junk")]), "name", "v7");
    assert_eq!(with(&[GNU, (345, b"14000000000\x0014000000000")]), "name", "GNU times");
    assert_eq!(with(&[GNU, (345, b"dir")]), "dir/name", "Go before 1.8");
    let long = "d".repeat(131);
    let star = with(&[USTAR, (345, long.as_bytes()), (476, b"14000000000"), (508, b"tar\0")]);
    assert_eq!(star, format!("{long}/name"));
}

#[test]
fn owner_ids_are_converted_like_chown_and_negative_mtime_becomes_zero() {
    let minus_two = b"\xff\xff\xff\xff\xff\xff\xff\xfe";
    let fields = [GNU, (UID.start, &[0xff; 8]), (GID.start, minus_two), (MTIME.start, &[0xff; 12])];
    let (entry, _) = check(&[member(b"a", b'0', &fields, b"")]);
    assert_eq!((entry.uid, entry.gid, entry.mtime), (0, 4_294_967_294, 0));
    let (entry, _) = check(&[pax(b'x', &[("uid", "-2"), ("gid", "4294967301")]), file()]);
    assert_eq!((entry.uid, entry.gid), (4_294_967_294, 5));
}

#[test]
fn empty_pax_value_keeps_header_field() {
    let records = [("path", ""), ("size", ""), ("uid", ""), ("SCHILY.xattr.user.empty", "")];
    let (entry, data) = check(&[pax(b'x', &records), file()]);
    assert_eq!((&entry.path[..], entry.uid, &data[..]), (&b"file"[..], 7, &b"data"[..]));
    assert_eq!(entry.xattrs, [(b"user.empty".to_vec(), Vec::new())]);
}

#[test]
fn last_pax_header_wins_and_gnu_long_name_overrides_pax() {
    let named = || pax(b'x', &[("path", "from-pax")]);
    assert_eq!(path(&[named(), pax(b'x', &[("uid", "1")]), file()]), "file");
    assert_eq!(path(&[named(), pax(b'g', &[("comment", "a")]), file()]), "file");
    let long = |name: &[u8]| member(b"././@LongLink", b'L', &[GNU], name);
    assert_eq!(path(&[long(b"from-gnu\0"), named(), file()]), "from-gnu");
    assert_eq!(path(&[long(b"\0"), file()]), "file");
}

#[test]
fn xattr_values_are_accepted_up_to_linux_limit() {
    let (full, over) = ("x".repeat(64 << 10), "x".repeat((64 << 10) + 1));
    let [a, b] = ["SCHILY.xattr.user.a", "SCHILY.xattr.user.b"];
    let (entry, _) = check(&[pax(b'x', &[(a, "old"), (a, &full), (b, &full)]), file()]);
    let lengths: Vec<_> = entry.xattrs.iter().map(|(_, value)| value.len()).collect();
    assert_eq!(lengths, [64 << 10; 2]);
    let refused = read_all(&[pax(b'x', &[(a, &over)]), file()].concat()).unwrap_err();
    assert!(matches!(refused, TarError::Attribute(_)), "{refused}");
}

#[test]
fn only_regular_files_have_data() {
    for size in [&b"00000001000"[..], &[0xff; 12]] {
        let (entry, _) = check(&[member(b"dir", b'5', &[GNU, (SIZE.start, size)], b"")]);
        assert_eq!((entry.kind, entry.size), (TarKind::Directory, 0));
    }
    let (entry, data) = check(&[member(b"odd/", b'0', &[USTAR], b"data")]);
    assert_eq!((entry.kind, &data[..]), (TarKind::File, &b"data"[..]));
    assert_eq!(check(&[member(b"old/", 0, &[], b"")]).0.kind, TarKind::Directory);
    assert!(read_all(&member(b"a", b'0', &[GNU, (SIZE.start, &[0xff; 12])], b"")).is_err());
}

#[test]
fn last_file_needs_no_padding() {
    assert_eq!(read_all(&file()[..516]).unwrap()[0].1, b"data");
    assert!(read_all(&file()[..515]).is_err());
}

#[test]
fn sparse_records_of_unknown_version_are_ignored() {
    let name = ("GNU.sparse.name", "real");
    let unknown = pax(b'x', &[("GNU.sparse.major", "2"), ("GNU.sparse.minor", "0"), name]);
    for records in [unknown, pax(b'x', &[name])] {
        let (entry, data) = check(&[records, file()]);
        assert_eq!((&entry.path[..], &data[..]), (&b"file"[..], &b"data"[..]));
    }
    let sizeless = pax(b'x', &[("GNU.sparse.map", "0,4"), name]);
    assert_eq!(path(&[sizeless, file()]), "real");
}

#[test]
fn old_gnu_sparse_map_ends_at_first_empty_offset() {
    let fields = [GNU, (386, b"2"), (398, b"4"), (422, b"junk"), (483, b"10")];
    assert_eq!(check(&[member(b"a", b'S', &fields, b"data")]).1, b"\0\0data\0\0");
}
