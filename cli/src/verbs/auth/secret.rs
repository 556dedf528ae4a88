//! Secrets from flags, the environment and files. They never appear in `Debug` output or errors.

use anyhow::{Context, Result, ensure};
use berth_model::Credential;
use std::convert::Infallible;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::str::FromStr;

/// Maximum number of bytes read from a token file. Exceeds the length of any token.
const LENGTH_MAX: u64 = 4096;

/// An unvalidated secret. Parsing never fails, because clap would echo the rejected value in its
/// error message.
#[derive(Clone)]
pub struct Secret(String);

impl Secret {
    pub fn credential(&self) -> Result<Credential> {
        Ok(self.0.trim().parse()?)
    }

    #[cfg(server)]
    pub fn text(&self) -> &str {
        self.0.trim()
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret")
    }
}

impl FromStr for Secret {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(Self(text.to_owned()))
    }
}

/// Reads a token from a file. Fails if the group or other users have any access to the file.
pub fn read(path: &Path) -> Result<Credential> {
    let display_path = path.display();
    let mut file = File::open(path).with_context(|| format!("cannot open {display_path}"))?;
    let mode = file.metadata().with_context(|| format!("cannot stat {display_path}"))?.mode();
    ensure!(
        mode & 0o077 == 0,
        "{display_path} can be read by others; run `chmod 600 {display_path}`"
    );
    let mut text = String::new();
    file.by_ref()
        .take(LENGTH_MAX)
        .read_to_string(&mut text)
        .with_context(|| format!("cannot read {display_path}"))?;
    Secret(text).credential().with_context(|| format!("{display_path} contains no token"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn token_file_must_be_private_to_owner() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        let token = Credential::random(&mut rand::rng());
        fs::write(&path, format!("{}\n", token.reveal())).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        assert!(format!("{:#}", read(&path).unwrap_err()).contains("chmod 600"));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(read(&path).unwrap().reveal(), token.reveal());
    }

    #[test]
    fn malformed_secret_is_not_echoed_in_errors() {
        let secret: Secret = "berth-hunter2".parse().unwrap();
        let error = format!("{secret:?} {:?}", secret.credential().unwrap_err());
        assert!(!error.contains("hunter2"), "{error}");
    }
}
