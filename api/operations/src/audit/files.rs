//! A file of lines that rotates by size: `NAME`, then `NAME.1`, `NAME.2` and so on, newest first.

use super::AuditOptions;
use berth_model::view::NamedAuditEntry;
use std::collections::VecDeque;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

#[derive(Debug)]
pub(super) struct RotatingFile {
    path: PathBuf,
    file: File,
    size: u64,
    /// Whether the file's last line is incomplete, because a crash or a full disk interrupted its
    /// write.
    is_torn: bool,
    file_bytes: u64,
    files: u32,
}

impl RotatingFile {
    pub fn open(options: &AuditOptions, name: &str) -> io::Result<RotatingFile> {
        DirBuilder::new().recursive(true).mode(0o700).create(&options.directory)?;
        let path = options.directory.join(name);
        let file = open_to_append(&path)?;
        let (size, mut last) = (file.metadata()?.len(), [b'\n']);
        if size > 0 {
            file.read_exact_at(&mut last, size - 1)?;
        }
        let (file_bytes, files) = (options.file_bytes, options.files.max(2));
        Ok(RotatingFile { path, file, size, is_torn: last != [b'\n'], file_bytes, files })
    }

    pub fn append(&mut self, line: &[u8]) -> io::Result<()> {
        if self.size > 0 && self.size + line.len() as u64 > self.file_bytes {
            self.rotate()?;
        }
        if std::mem::replace(&mut self.is_torn, true) {
            self.file.write_all(b"\n")?;
        }
        self.file.write_all(line)?;
        (self.size, self.is_torn) = (self.size + line.len() as u64, false);
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        for number in (1..self.files).rev() {
            unless_missing(fs::rename(self.numbered(number - 1), self.numbered(number)))?;
        }
        (self.file, self.size, self.is_torn) = (open_to_append(&self.path)?, 0, false);
        Ok(())
    }

    /// Opens the current file and all rotated files, newest first.
    pub fn open_all(&self) -> io::Result<Vec<File>> {
        let files = (0..self.files).map(|number| unless_missing(File::open(self.numbered(number))));
        files.filter_map(Result::transpose).collect()
    }

    fn numbered(&self, number: u32) -> PathBuf {
        match number {
            0 => self.path.clone(),
            _ => self.path.with_extension(format!("log.{number}")),
        }
    }
}

/// Returns the last `limit` entries that match `predicate`, oldest first. `files` must be ordered
/// newest first.
pub(super) fn newest(
    files: Vec<File>,
    limit: usize,
    predicate: impl Fn(&NamedAuditEntry) -> bool,
) -> io::Result<VecDeque<NamedAuditEntry>> {
    let mut newer = VecDeque::new();
    for file in files {
        let (remaining, mut found) = (limit - newer.len(), VecDeque::new());
        if remaining == 0 {
            break;
        }
        for line in BufReader::new(file).split(b'\n') {
            found.extend(serde_json::from_slice(&line?).ok().filter(&predicate));
            if found.len() > remaining {
                found.pop_front();
            }
        }
        found.append(&mut newer);
        newer = found;
    }
    Ok(newer)
}

fn open_to_append(path: &Path) -> io::Result<File> {
    File::options().read(true).append(true).create(true).mode(0o600).open(path)
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
