//! Small JSON files with a format version. All I/O is blocking.
//!
//! Files are written atomically. Reading a file of another format version is an error.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

/// The format version that this build reads and writes.
#[derive(Clone, Copy)]
pub struct JsonFormat(pub u16);

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    format: u16,
    #[serde(flatten)]
    content: T,
}

impl JsonFormat {
    /// Reads and parses a JSON file. Returns `None` if the file does not exist.
    pub fn read<T: DeserializeOwned>(self, path: &Path) -> io::Result<Option<T>> {
        match crate::files::read_bounded(path) {
            Ok(bytes) => self.parse(&bytes).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replaces the file atomically. If `durable` is set, syncs it to disk before returning.
    pub fn write<T: Serialize>(self, path: &Path, content: &T, durable: bool) -> io::Result<()> {
        let name = path.file_name().map(|name| name.to_string_lossy()).unwrap_or_default();
        let temp_path = path.with_file_name(format!(".{name}.{}", crate::randomness::word()));
        let written = (|| {
            let mut file = File::create(&temp_path)?;
            file.write_all(&self.text(content)?)?;
            if durable {
                file.sync_all()?;
            }
            fs::rename(&temp_path, path)?;
            if durable && let Some(directory) = path.parent() {
                crate::files::sync_directory(directory)?;
            }
            Ok(())
        })();
        if written.is_err() {
            let _ = fs::remove_file(&temp_path);
        }
        written
    }

    pub fn parse<T: DeserializeOwned>(self, bytes: &[u8]) -> io::Result<T> {
        let versioned: Versioned<T> = serde_json::from_slice(bytes)?;
        let (found, known) = (versioned.format, self.0);
        if found != known {
            return Err(io::Error::other(format!(
                "unsupported format {found}, this build reads {known}; run the release that wrote \
                 the file"
            )));
        }
        Ok(versioned.content)
    }

    pub fn text<T: Serialize>(self, content: &T) -> io::Result<Vec<u8>> {
        Ok(serde_json::to_vec(&Versioned { format: self.0, content })?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn read_rejects_wrong_format_version_and_returns_none_for_missing_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kept.json");
        let read = |format: u16| JsonFormat(format).read::<BTreeMap<String, u64>>(&path);
        assert_eq!(read(1).unwrap(), None);
        let content = BTreeMap::from([("count".to_owned(), 7)]);
        JsonFormat(1).write(&path, &content, true).unwrap();
        assert_eq!(read(1).unwrap(), Some(content));
        assert!(read(2).is_err());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "no temporary file remains");
    }
}
