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

fn three() -> Vec<(Stream, Vec<u8>)> {
    vec![
        (Stream::Stdout, b"out".to_vec()),
        (Stream::Stderr, Vec::new()),
        (Stream::Exit, vec![1, 2]),
    ]
}

#[test]
fn a_torn_tail_is_no_record_and_no_error() {
    let whole = log(&three());
    let second = HEADER + 3;
    for end in second..whole.len() {
        let mut reader = RecordReader::starting_at(0);
        reader.push(&whole[..end]);
        let records = read_all(&mut reader).unwrap();
        assert_eq!(reader.offset() as usize + reader.pending(), end);
        reader.push(&whole[end..]);
        let rest = read_all(&mut reader).unwrap();
        assert_eq!(records.len() + rest.len(), 3, "torn at {end}");
    }
}

#[test]
fn a_reader_may_start_at_any_border() {
    let whole = log(&three());
    let mut first = RecordReader::starting_at(0);
    first.push(&whole);
    first.next().unwrap();
    let border = first.offset();
    let mut second = RecordReader::starting_at(border);
    second.push(&whole[border as usize..]);
    let records = read_all(&mut second).unwrap();
    assert_eq!(records[0].stream, Stream::Stderr);
    assert_eq!(records[0].offset, border);
    assert_eq!(records[1].payload, [1, 2]);
}

#[test]
fn garbage_ends_the_log_for_good() {
    let mut whole = log(&three());
    whole[HEADER + 3] ^= 1;
    let mut reader = RecordReader::starting_at(0);
    reader.push(&whole);
    assert!(reader.next().unwrap().is_some());
    assert_eq!(reader.next().unwrap(), None, "it might be a repeated write");
    let error = reader.last().unwrap_err();
    assert_eq!(error, RecordError { offset: 35, damage: Damage::NoMagic });
    assert_eq!(error.to_string(), "output log is damaged at byte 35: no record begins there");
    reader.push(&vec![0; 1 << 20]);
    assert_eq!(reader.next(), Err(error.clone()));
    reader.push(&log(&three()));
    assert_eq!(reader.next(), Err(error));
}

#[test]
fn a_missing_record_shows() {
    let whole = log(&three());
    let mut holed = whole[..HEADER + 3].to_vec();
    holed.extend_from_slice(&whole[2 * HEADER + 3..]);
    let mut reader = RecordReader::starting_at(0);
    reader.push(&holed);
    assert!(reader.next().unwrap().is_some());
    let damage = reader.next().unwrap_err().damage;
    assert_eq!(damage, Damage::Sequence { expected: 1, found: 2 });
}

#[test]
fn an_oversized_record_is_refused_from_its_header() {
    let mut whole = log(&three());
    whole[8..12].copy_from_slice(&u32::MAX.to_le_bytes());
    let mut reader = RecordReader::starting_at(0);
    reader.push(&whole[..HEADER]);
    assert_eq!(reader.next().unwrap(), None);
    assert_eq!(reader.last().unwrap_err().damage, Damage::TooLong(u32::MAX));
}

#[test]
fn the_bytes_of_a_record_never_change() {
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
    fn writes_that_were_torn_and_repeated_cost_nothing_and_double_nothing(
        payloads in prop::collection::vec(
            (any::<u8>(), 1..4usize, 0..9000usize, 1..300usize), 1..30),
        writes in prop::collection::vec((1..32_768usize, any::<prop::sample::Index>(), any::<bool>()), 1..20),
        cut in 500..40_000usize,
    ) {
        let mut wanted: Vec<(Stream, Vec<u8>)> = payloads
            .into_iter()
            .map(|(byte, step, length, period)| {
                let byte = |at: usize| byte.wrapping_add(u8::try_from(at % period * step % 251).unwrap());
                (Stream::Stdout, (0..length).map(byte).collect())
            })
            .collect();
        wanted.push((Stream::Exit, vec![7]));
        let whole = log(&wanted);
        let exit = whole.len() - HEADER - 1;
        let borders: Vec<usize> = {
            let mut reader = RecordReader::starting_at(0);
            reader.push(&whole);
            read_all(&mut reader).unwrap().iter().map(|record| record.offset as usize).collect()
        };
        let mut found = Vec::new();
        let (mut at, mut torn_before) = (0, 0);
        for (length, torn, tear) in writes.iter().cycle() {
            // The guest agent writes the exit record in a separate write.
            let end = (at + length).min(if at < exit { exit } else { whole.len() });
            let torn = at + torn.index(end - at);
            // Skip the cases that `repair` documents as unrepairable.
            let record = borders.iter().rposition(|border| *border <= torn).unwrap();
            let border = borders[record];
            let hopeless = border < at && torn < border + HEADER
                || torn_before > 0 && borders[record.saturating_sub(1)] < torn_before;
            if *tear && !hopeless && at < torn {
                torn_before = torn;
                found.extend_from_slice(&whole[at..torn]);
            }
            found.extend_from_slice(&whole[at..end]);
            at = end;
            if at == whole.len() {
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
        prop_assert_eq!(got.len(), wanted.len());
        prop_assert!(got == wanted);
    }

    #[test]
    fn records_come_out_however_the_bytes_are_cut(
        payloads in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..3000), 0..20),
        cuts in prop::collection::vec(1..2000usize, 1..50),
    ) {
        let wanted: Vec<(Stream, Vec<u8>)> =
            payloads.into_iter().map(|payload| (Stream::Stdout, payload)).collect();
        let whole = log(&wanted);
        let mut reader = RecordReader::starting_at(0);
        let mut rest = &whole[..];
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
        prop_assert_eq!(got, wanted);
        prop_assert_eq!(reader.pending(), 0);
    }

    #[test]
    fn damage_never_panics_and_never_yields_what_was_not_written(
        flips in prop::collection::vec((any::<prop::sample::Index>(), 1..=255u8), 1..4),
        noise in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        let honest = log(&three());
        let mut damaged = honest.clone();
        for (at, value) in flips {
            let at = at.index(damaged.len());
            damaged[at] ^= value;
        }
        damaged.extend_from_slice(&noise);
        let mut reader = RecordReader::starting_at(0);
        reader.push(&damaged);
        let mut written = RecordReader::starting_at(0);
        written.push(&honest);
        let written = read_all(&mut written).unwrap();
        let mut at = 0;
        while let Ok(Some(record)) = reader.next() {
            prop_assert_eq!(Some(&record), written.get(at));
            at += 1;
        }
        prop_assert!(reader.pending() <= damaged.len());
    }
}
