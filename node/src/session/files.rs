//! The files that store a node's session state across restarts.

use super::generation_check::GenerationFloor;
use berth_model::session::Schedulers;
use berth_node_base::state_file::StateFile;
use berth_wire::envelope::Format;

pub const FLOOR: StateFile<GenerationFloor> = StateFile::new("obeyed", Format(0x4e01));
pub const SCHEDULERS: StateFile<Schedulers> = StateFile::new("schedulers", Format(0x4e04));

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::auth::certificate::{CertificateSubject, Revocation};
    use berth_model::{CellId, Generation, Incarnation, Timestamp};
    use std::collections::BTreeMap;
    use std::fs;
    use std::sync::Arc;

    const CELL: CellId = CellId::from_bytes([3; 16]);

    fn floor(generation: u64) -> GenerationFloor {
        GenerationFloor {
            cell: CELL,
            incarnation: Incarnation(1),
            generation: Generation(generation),
        }
    }

    #[test]
    fn stored_generation_floor_round_trips_and_corrupt_file_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(FLOOR.load(directory.path()).unwrap(), None);
        FLOOR.store(directory.path(), &floor(77)).unwrap();
        assert_eq!(FLOOR.load(directory.path()).unwrap(), Some(floor(77)));
        fs::write(directory.path().join("obeyed"), b"what").unwrap();
        assert!(FLOOR.load(directory.path()).is_err());
    }

    #[test]
    fn version_one_encoding_of_session_files_is_stable() {
        let directory = tempfile::tempdir().unwrap();
        FLOOR.store(directory.path(), &floor(7)).unwrap();
        let bytes = fs::read(directory.path().join("obeyed")).unwrap();
        assert_eq!(bytes[..4], [0x01, 0x4e, 1, 0]);
        assert_eq!(bytes[8..], [&[16][..], &[3; 16], &[1, 7]].concat());

        let addresses = BTreeMap::from([(4, "192.0.2.4:7131".parse().unwrap())]);
        let holder = CertificateSubject::new("node", "n");
        let revocation = Revocation { at: Timestamp(5), ends: Timestamp(6) };
        let schedulers = Schedulers {
            cell: CELL,
            incarnation: Incarnation(1),
            as_of: 9,
            addresses,
            revoked: Arc::new([(holder, revocation)].into()),
        };
        SCHEDULERS.store(directory.path(), &schedulers).unwrap();
        let bytes = fs::read(directory.path().join("schedulers")).unwrap();
        assert_eq!(bytes[..4], [0x04, 0x4e, 1, 0]);
        let address = [4, 0, 192, 0, 2, 4, 251, 0xdb, 0x1b];
        let revoked = [&[1, 4][..], b"node", &[1], b"n", &[5, 6]].concat();
        assert_eq!(bytes[8..], [&[16][..], &[3; 16], &[1, 9, 1], &address, &revoked].concat());
    }
}
