//! File operations of the CA. Creating a file never overwrites, and replacing a file is atomic.

use super::PkiError;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// File mode for keys: accessible only to the owner.
pub const PRIVATE: u32 = 0o600;
pub const PUBLIC: u32 = 0o644;

pub fn create_folder(path: &Path) -> Result<(), PkiError> {
    fs::create_dir_all(path).map_err(file_error("create", path))
}

pub fn read(path: &Path) -> Result<String, PkiError> {
    fs::read_to_string(path).map_err(file_error("read", path))
}

/// Reads a file, or returns `None` if it does not exist.
pub fn read_if_exists(path: &Path) -> Result<Option<String>, PkiError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error("read", path)(error)),
    }
}

pub fn write_new(path: &Path, content: &[u8], mode: u32) -> Result<(), PkiError> {
    let opened = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let mut file = match opened {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            return Err(PkiError::AlreadyThere(path.to_owned()));
        }
        Err(error) => return Err(file_error("create", path)(error)),
    };
    file.write_all(content).and_then(|()| file.sync_all()).map_err(|error| {
        // Remove the partly written file, because a retry would refuse to overwrite it. Ignore a
        // failure to remove it, so that the write error is reported.
        let _ = remove(path);
        file_error("write", path)(error)
    })
}

pub fn replace(path: &Path, content: &[u8], mode: u32) -> Result<(), PkiError> {
    let mut staged = path.as_os_str().to_owned();
    staged.push(".new");
    let staged = PathBuf::from(staged);
    remove(&staged)?;
    write_new(&staged, content, mode)?;
    fs::rename(&staged, path).map_err(file_error("replace", path))
}

/// Removes a file. Succeeds if the file does not exist.
pub fn remove(path: &Path) -> Result<(), PkiError> {
    match fs::remove_file(path) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(file_error("remove", path)(error)),
    }
}

fn file_error(verb: &'static str, path: &Path) -> impl FnOnce(io::Error) -> PkiError + use<> {
    let path = path.to_owned();
    move |source| PkiError::File { verb, path, source }
}
