//! The marker file, which identifies a directory as the same datastore to every host.

use super::{DatastoreError, DatastoreOptions, io_error};
use berth_model::DatastoreId;
use berth_node_base::files::{read_bounded, sync_directory, write_durably};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;

pub const MARKER: &str = "berth-datastore.json";
/// Version of the marker and of the datastore's directory layout.
pub(super) const FORMAT: u16 = 1;

#[derive(Serialize, Deserialize)]
pub(super) struct Marker {
    pub format: u16,
    pub id: DatastoreId,
    pub name: String,
}

pub(super) fn read_marker(options: &DatastoreOptions) -> Result<Option<Marker>, DatastoreError> {
    let bytes = match read_bounded(&options.path.join(MARKER)) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(io_error(options, "read the marker of", source)),
    };
    parse(options, &bytes).map(Some)
}

fn parse(options: &DatastoreOptions, marker: &[u8]) -> Result<Marker, DatastoreError> {
    let (name, path) = (options.name.clone(), options.path.clone());
    let marker: Marker = match serde_json::from_slice(marker) {
        Ok(marker) => marker,
        Err(error) => {
            return Err(DatastoreError::Damaged { name, path, reason: error.to_string() });
        }
    };
    if marker.format != FORMAT {
        return Err(DatastoreError::UnknownFormat { name, path, found: marker.format });
    }
    Ok(marker)
}

/// Creates the datastore's marker file, or returns the marker that another host created first.
/// Hard-linking a complete file into place is atomic and fails if the marker exists, even on NFS.
pub(super) fn create_marker(options: &DatastoreOptions) -> Result<Marker, DatastoreError> {
    let ours = Marker {
        format: FORMAT,
        id: DatastoreId::random(&mut rand::rng()),
        name: options.name.clone(),
    };
    let draft = options.path.join(format!(".{MARKER}.{}", berth_node_base::randomness::word()));
    let created = write_durably(&draft, &serde_json::to_vec_pretty(&ours).unwrap_or_default())
        .and_then(|()| fs::hard_link(&draft, options.path.join(MARKER)));
    let removed = fs::remove_file(&draft);
    match created {
        Ok(()) => {
            removed
                .and_then(|()| sync_directory(&options.path))
                .map_err(|source| io_error(options, "write the marker of", source))?;
            Ok(ours)
        }
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            read_marker(options)?.ok_or_else(|| io_error(options, "read the marker of", error))
        }
        Err(source) => Err(io_error(options, "write the marker of", source)),
    }
}

/// Fuzz tests for the marker file parser. Any machine with access to the datastore can write the
/// marker file.
#[cfg(test)]
mod parsers {
    use super::*;

    #[test]
    fn arbitrary_marker_files_do_not_panic() {
        let id = DatastoreId::from_bytes([1; 16]);
        let marker = Marker { format: FORMAT, id, name: "shared".to_owned() };
        let seed = serde_json::to_vec_pretty(&marker).unwrap();
        let words = ["null", "-1", "65537", "\\u0000", "[[[[", "{\"\":"];
        let options = DatastoreOptions::default();
        berth_fuzz::Fuzz::new([seed]).with_words(&words).run(|input| parse(&options, input));
    }
}
