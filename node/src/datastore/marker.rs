//! The marker file, which identifies a directory as the same datastore to every host.

use super::{DatastoreError, DatastoreOptions, trouble};
use berth_model::DatastoreId;
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::path::Path;

pub const MARKER: &str = "berth-datastore.json";
/// Version of the marker and of the layout that it stands for.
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
        Err(source) => return Err(trouble(options, "read the marker of", source)),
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

/// Linking a whole file into place is atomic and fails if another host was faster, on NFS too.
pub(super) fn make_marker(options: &DatastoreOptions) -> Result<Marker, DatastoreError> {
    let ours = Marker {
        format: FORMAT,
        id: DatastoreId::random(&mut rand::rng()),
        name: options.name.clone(),
    };
    let draft = options.path.join(format!(".{MARKER}.{}", crate::randomness::word()));
    let made = write_durably(&draft, &serde_json::to_vec_pretty(&ours).unwrap_or_default())
        .and_then(|()| fs::hard_link(&draft, options.path.join(MARKER)));
    let removed = fs::remove_file(&draft);
    match made {
        Ok(()) => {
            removed
                .and_then(|()| sync_directory(&options.path))
                .map_err(|source| trouble(options, "write the marker of", source))?;
            Ok(ours)
        }
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            read_marker(options)?.ok_or_else(|| trouble(options, "read the marker of", error))
        }
        Err(source) => Err(trouble(options, "write the marker of", source)),
    }
}

/// Far more than any record of ours takes, in bytes.
const MAX_RECORD: u64 = 16 << 20;

/// Reads a small file that others could have written too.
pub(crate) fn read_bounded(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(MAX_RECORD + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_RECORD {
        let text = format!(
            "file is larger than {} MiB, so it is not a berth record", MAX_RECORD >> 20);
        return Err(io::Error::other(text));
    }
    Ok(bytes)
}

/// Writes a file and waits until it is on the disk.
pub(crate) fn write_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = fs::File::create(path)?;
    file.write_all(content)?;
    file.sync_all()
}

/// Waits until the names in a directory are on the disk.
pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    fs::File::open(path)?.sync_all()
}

/// Whoever reaches a datastore can write there.
#[cfg(test)]
mod parsers {
    use super::*;

    #[test]
    fn markers() {
        let id = DatastoreId::from_bytes([1; 16]);
        let marker = Marker { format: FORMAT, id, name: "shared".to_owned() };
        let seed = serde_json::to_vec_pretty(&marker).unwrap();
        let words = ["null", "-1", "65537", "\\u0000", "[[[[", "{\"\":"];
        let options = DatastoreOptions::default();
        berth_fuzz::Fuzz::new([seed]).with_words(&words).run(|input| parse(&options, input));
    }
}
