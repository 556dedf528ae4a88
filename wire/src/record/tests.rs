//! Tests of log record round trips, corruption detection and torn-write repair.

use super::*;
use proptest::prelude::*;

fn log(payloads: &[(Stream, Vec<u8>)]) -> Vec<u8> {
    let mut encoder = RecordEncoder::default();
    let mut out = Vec::new();
    for (at, (stream, payload)) in payloads.iter().enumerate() {
        encoder.encode(*stream, at as u64 * 1000, payload, &mut out);
    }
    out
}

fn read_all(reader: &mut RecordReader) -> Result<Vec<Record>, RecordError> {
    let mut records = Vec::new();
    while let Some(record) = reader.next()? {
        records.push(record);
    }
    Ok(records)
}

fn three_records() -> Vec<(Stream, Vec<u8>)> {
    vec![
        (Stream::Stdout, b"out".to_vec()),
        (Stream::Stderr, Vec::new()),
        (Stream::Exit, vec![1, 2]),
    ]
}

#[test]
fn truncated_last_record_is_neither_returned_nor_an_error() {
    let encoded = log(&three_records());
    let second = HEADER + 3;
    for end in second..encoded.len() {
        let mut reader = RecordReader::starting_at(0);
        reader.push(&encoded[..end]);
        let records = read_all(&mut reader).unwrap();
        assert_eq!(reader.offset() as usize + reader.pending(), end);
        reader.push(&encoded[end..]);
        let rest = read_all(&mut reader).unwrap();
        assert_eq!(records.len() + rest.len(), 3, "torn at {end}");
    }
}

#[test]
fn reader_can_start_at_any_record_boundary() {
    let encoded = log(&three_records());
    let mut first = RecordReader::starting_at(0);
    first.push(&encoded);
    first.next().unwrap();
    let boundary = first.offset();
    let mut second = RecordReader::starting_at(boundary);
    second.push(&encoded[boundary as usize..]);
    let records = read_all(&mut second).unwrap();
    assert_eq!(records[0].stream, Stream::Stderr);
    assert_eq!(records[0].offset, boundary);
    assert_eq!(records[1].payload, [1, 2]);
}

#[test]
fn corruption_is_a_permanent_error() {
    let mut encoded = log(&three_records());
    encoded[HEADER + 3] ^= 1;
    let mut reader = RecordReader::starting_at(0);
    reader.push(&encoded);
    assert!(reader.next().unwrap().is_some());
    assert_eq!(reader.next().unwrap(), None, "the corrupt bytes could still be a repeated write");
    let error = reader.last().unwrap_err();
    assert_eq!(error, RecordError { offset: 35, damage: Damage::NoMagic });
    assert_eq!(error.to_string(), "output log is damaged at byte 35: no record begins there");
    reader.push(&vec![0; 1 << 20]);
    assert_eq!(reader.next(), Err(error.clone()));
    reader.push(&log(&three_records()));
    assert_eq!(reader.next(), Err(error));
}

#[test]
fn sequence_gap_is_reported() {
    let encoded = log(&three_records());
    let mut holed = encoded[..HEADER + 3].to_vec();
    holed.extend_from_slice(&encoded[2 * HEADER + 3..]);
    let mut reader = RecordReader::starting_at(0);
    reader.push(&holed);
    assert!(reader.next().unwrap().is_some());
    let damage = reader.next().unwrap_err().damage;
    assert_eq!(damage, Damage::Sequence { expected: 1, found: 2 });
}

#[test]
fn oversized_record_is_rejected_from_header() {
    let mut encoded = log(&three_records());
    encoded[8..12].copy_from_slice(&u32::MAX.to_le_bytes());
    let mut reader = RecordReader::starting_at(0);
    reader.push(&encoded[..HEADER]);
    assert_eq!(reader.next().unwrap(), None);
    assert_eq!(reader.last().unwrap_err().damage, Damage::TooLong(u32::MAX));
}

#[test]
fn record_encoding_is_stable() {
    let mut out = Vec::new();
    RecordEncoder::starting_at(5).encode(Stream::Stderr, 9, b"hi", &mut out);
    let mut expected = vec![0xb7, b'l', b'o', 0x1a, 2, 0, 0, 0, 2, 0, 0, 0];
    expected.extend_from_slice(&5u64.to_le_bytes());
    expected.extend_from_slice(&9u64.to_le_bytes());
    let covered = [&expected[4..], b"hi"].concat();
    expected.extend_from_slice(&crc32fast::hash(&covered).to_le_bytes());
    expected.extend_from_slice(b"hi");
    assert_eq!(out, expected);
}

proptest! {
    #[test]
    fn torn_then_retried_writes_neither_lose_nor_duplicate_records(
        payloads in prop::collection::vec(
            (any::<u8>(), 1..4usize, 0..9000usize, 1..300usize), 1..30),
        writes in prop::collection::vec((1..32_768usize, any::<prop::sample::Index>(), any::<bool>()), 1..20),
        cut in 500..40_000usize,
    ) {
        let mut expected_records: Vec<(Stream, Vec<u8>)> = payloads
            .into_iter()
            .map(|(byte, step, length, period)| {
                let byte = |at: usize| byte.wrapping_add(u8::try_from(at % period * step % 251).unwrap());
                (Stream::Stdout, (0..length).map(byte).collect())
            })
            .collect();
        expected_records.push((Stream::Exit, vec![7]));
        let encoded = log(&expected_records);
        let exit = encoded.len() - HEADER - 1;
        let boundaries: Vec<usize> = {
            let mut reader = RecordReader::starting_at(0);
            reader.push(&encoded);
            read_all(&mut reader).unwrap().iter().map(|record| record.offset as usize).collect()
        };
        let mut found = Vec::new();
        let (mut at, mut torn_before) = (0, 0);
        for (length, torn, tear) in writes.iter().cycle() {
            // End the simulated write before the exit record, because the guest agent writes that
            // record separately.
            let end = (at + length).min(if at < exit { exit } else { encoded.len() });
            let torn = at + torn.index(end - at);
            // Do not simulate a partial write at positions that the `repair` module documents as
            // unrepairable.
            let record = boundaries.iter().rposition(|boundary| *boundary <= torn).unwrap();
            let boundary = boundaries[record];
            let is_unrepairable = boundary < at && torn < boundary + HEADER
                || torn_before > 0 && boundaries[record.saturating_sub(1)] < torn_before;
            if *tear && !is_unrepairable && at < torn {
                torn_before = torn;
                found.extend_from_slice(&encoded[at..torn]);
            }
            found.extend_from_slice(&encoded[at..end]);
            at = end;
            if at == encoded.len() {
                break;
            }
        }
        let mut reader = RecordReader::starting_at(0);
        let mut got = Vec::new();
        for piece in found.chunks(cut) {
            reader.push(piece);
            got.extend(read_all(&mut reader).unwrap());
        }
        while let Some(record) = reader.last().unwrap() {
            got.push(record);
        }
        let got: Vec<(Stream, Vec<u8>)> =
            got.into_iter().map(|record| (record.stream, record.payload)).collect();
        prop_assert_eq!(got.len(), expected_records.len());
        prop_assert!(got == expected_records);
    }

    #[test]
    fn records_decode_for_any_chunk_size(
        payloads in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..3000), 0..20),
        cuts in prop::collection::vec(1..2000usize, 1..50),
    ) {
        let expected_records: Vec<(Stream, Vec<u8>)> =
            payloads.into_iter().map(|payload| (Stream::Stdout, payload)).collect();
        let encoded = log(&expected_records);
        let mut reader = RecordReader::starting_at(0);
        let mut rest = &encoded[..];
        let mut got = Vec::new();
        for cut in cuts.iter().cycle() {
            if rest.is_empty() {
                break;
            }
            let (piece, behind) = rest.split_at(rest.len().min(*cut));
            reader.push(piece);
            rest = behind;
            got.extend(read_all(&mut reader).unwrap());
        }
        let got: Vec<(Stream, Vec<u8>)> =
            got.into_iter().map(|record| (record.stream, record.payload)).collect();
        prop_assert_eq!(got, expected_records);
        prop_assert_eq!(reader.pending(), 0);
    }

    #[test]
    fn corruption_never_panics_or_yields_unwritten_records(
        flips in prop::collection::vec((any::<prop::sample::Index>(), 1..=255u8), 1..4),
        noise in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        let intact = log(&three_records());
        let mut damaged = intact.clone();
        for (at, value) in flips {
            let at = at.index(damaged.len());
            damaged[at] ^= value;
        }
        damaged.extend_from_slice(&noise);
        let mut reader = RecordReader::starting_at(0);
        reader.push(&damaged);
        let mut written = RecordReader::starting_at(0);
        written.push(&intact);
        let written = read_all(&mut written).unwrap();
        let mut at = 0;
        while let Ok(Some(record)) = reader.next() {
            prop_assert_eq!(Some(&record), written.get(at));
            at += 1;
        }
        prop_assert!(reader.pending() <= damaged.len());
    }
}
