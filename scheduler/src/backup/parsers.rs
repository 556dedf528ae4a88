//! Fuzzes the records of a backup. Checksums detect plain corruption, so the generated records have
//! valid checksums.

use super::tests::cell;
use super::*;
use berth_fuzz::Fuzz;

#[test]
fn fuzzed_backup_records_are_rejected_or_restore_original_fleet() {
    let cell = cell();
    let pieces: Vec<Vec<u8>> = write(&cell.fleet).unwrap().collect();
    let [first, middle @ .., last] = &pieces[..] else { panic!("the backup is incomplete") };
    let payload = |record: &[u8]| record[12..].to_vec();
    let first = payload(&first[MAGIC.len()..]);
    // The first byte of the fuzz input selects the backup record that the remaining bytes replace:
    // 0 for the header, otherwise the end record.
    let seeds = [[&[0][..], &first].concat(), [&[1][..], &payload(last)].concat()];
    let fuzz = Fuzz::new(seeds).with_memory(4 << 20, 256);
    fuzz.run(|input| -> Result<(), BackupError> {
        let (which, fuzzed) = input.split_first().ok_or(BackupError::Other)?;
        let (header, end) = match which {
            0 => (record(HEADER, fuzzed), last.clone()),
            _ => (record(HEADER, &first), record(END, fuzzed)),
        };
        let bytes = [MAGIC, &header, &middle.concat(), &end].concat();
        let read = read(&bytes[..])?;
        assert_eq!(read.fleet.state_hash(), cell.fleet.state_hash());
        Ok(())
    });
}
