//! The private key of a switch. It is generated once and never leaves its host.

use berth_node_base::files::sync_directory;
use boringtun::x25519::StaticSecret;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

const FILE: &str = "switch.key";

/// Loads the private key, or generates it if the file is missing. Errors include the file's path.
pub fn load_or_generate(directory: &Path) -> io::Result<StaticSecret> {
    let path = directory.join(FILE);
    let loaded = match fs::read_to_string(&path) {
        Ok(text) => read(&text),
        Err(error) if error.kind() == io::ErrorKind::NotFound => generate(directory),
        Err(error) => Err(error),
    };
    loaded.map(StaticSecret::from).map_err(|error| {
        io::Error::new(error.kind(), format!("private key {}: {error}", path.display()))
    })
}

fn read(text: &str) -> io::Result<[u8; 32]> {
    let mut key = [0; 32];
    hex::decode_to_slice(text.trim(), &mut key).map_err(|_| {
        let text = "the file is damaged; delete it, and the switch generates a new key";
        io::Error::new(io::ErrorKind::InvalidData, text)
    })?;
    Ok(key)
}

fn generate(directory: &Path) -> io::Result<[u8; 32]> {
    let key: [u8; 32] = rand::random();
    let temporary = directory.join(format!("{FILE}.new"));
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let mut file =
        fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
    writeln!(file, "{}", hex::encode(key))?;
    file.sync_all()?;
    fs::rename(&temporary, directory.join(FILE))?;
    sync_directory(directory)?;
    Ok(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn key_is_generated_once_and_readable_only_by_owner() {
        let directory = tempfile::tempdir().unwrap();
        let generated = load_or_generate(directory.path()).unwrap();
        assert_eq!(load_or_generate(directory.path()).unwrap().to_bytes(), generated.to_bytes());
        let mode = fs::metadata(directory.path().join(FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn damaged_key_file_is_reported_and_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join(FILE), "damaged").unwrap();
        let error = load_or_generate(directory.path()).err().unwrap().to_string();
        assert!(error.contains(FILE) && error.contains("delete it"), "{error}");
    }
}
