//! The keys that encrypt secrets, and their file.
//!
//! The file has one key per line, as 64 hex digits. The first key encrypts, and all keys decrypt.
//! Empty lines and lines that start with `#` are ignored. The file is read at each use, so a change
//! needs no restart.
//!
//! The cipher is ChaCha20-Poly1305 (RFC 8439) with a random nonce. The associated data is the
//! secret's ID and its endpoint, so a ciphertext is valid for no other secret.
//!
//! Guarantees: no error and no `Debug` output shows a key.

use berth_model::secret::{Plaintext, Sealed};
use berth_model::{EndpointId, SecretId};
use berth_wire::keys::{self, Key};
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// The name of the file, unless the configuration names another.
pub const FILE_NAME: &str = "secret-keys";

/// The location of a scheduler's keys. The default has no file, and so no key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyFile(Option<PathBuf>);

/// At least one key.
pub struct KeyRing(Vec<Key>);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error(
        "the scheduler has no key for secrets; copy its key file from another scheduler, or run \
         `berth secret-key new` if the cell has no key yet"
    )]
    NoKey,
    #[error("the scheduler cannot read its key file: {0}")]
    Unreadable(io::ErrorKind),
    #[error("line {0} of the scheduler's key file is not a key of 64 hex digits")]
    Malformed(usize),
    #[error(
        "the scheduler's key file lacks the key {}; give every scheduler the same keys",
        hex::encode(.0)
    )]
    OtherKey([u8; 8]),
    #[error("the encrypted data is damaged; remove the secret and create it again")]
    Damaged,
}

impl KeyFile {
    pub fn at(path: PathBuf) -> Self {
        Self(Some(path))
    }

    /// Reads the keys. Blocks.
    pub fn read(&self) -> Result<KeyRing, KeyError> {
        let text = self.0.as_deref().map(read_text).transpose();
        KeyRing::parse(
            &text.map_err(|error| KeyError::Unreadable(error.kind()))?.unwrap_or_default(),
        )
    }

    /// Creates the file with one key, unless it exists.
    pub fn create_if_missing(&self) -> io::Result<()> {
        match &self.0 {
            Some(path) if !path.try_exists()? => prepend_key(path).map(drop),
            Some(_) | None => Ok(()),
        }
    }
}

/// Puts a new key first in the file, which is created if missing, and returns the key's fingerprint.
/// Replaces the file atomically, with mode 0600.
pub fn prepend_key(path: &Path) -> io::Result<String> {
    prepend(path, &KeyRing(vec![Key(rand::random())]))
}

/// Like [`prepend_key`], with the keys that another scheduler has [exported](KeyRing::export).
pub fn import(path: &Path, exported: &str) -> io::Result<()> {
    prepend(path, &KeyRing::parse(exported).map_err(io::Error::other)?).map(drop)
}

/// Returns the fingerprint of the first key.
fn prepend(path: &Path, keys: &KeyRing) -> io::Result<String> {
    let fingerprint = hex::encode(keys.current());
    let text = format!("{}{}", keys.export(), read_text(path)?);
    let mut partial = path.as_os_str().to_owned();
    partial.push(format!(".{fingerprint}"));
    let mut file = fs::File::options().write(true).create_new(true).mode(0o600).open(&partial)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&partial, path)?;
    // A secret that reached the log must not outlive its key in a power failure.
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    fs::File::open(directory.unwrap_or(Path::new(".")))?.sync_all()?;
    Ok(fingerprint)
}

/// Returns an empty text for a missing file.
fn read_text(path: &Path) -> io::Result<String> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        read => read,
    }
}

impl KeyRing {
    fn parse(text: &str) -> Result<Self, KeyError> {
        let keys = keys::parse(text).map_err(KeyError::Malformed)?;
        if keys.is_empty() { Err(KeyError::NoKey) } else { Ok(Self(keys)) }
    }

    /// Returns the keys themselves, in the format of the file.
    pub fn export(&self) -> String {
        let lines = self.0.iter().map(|key| {
            format!("# key {}\n{}\n", hex::encode(key.fingerprint()), hex::encode(key.0))
        });
        lines.collect::<Vec<String>>().concat()
    }

    /// Returns the fingerprint of the key that encrypts.
    pub fn current(&self) -> [u8; 8] {
        self.0[0].fingerprint()
    }

    /// Returns the fingerprint of each key once.
    pub(crate) fn distinct(&self) -> BTreeSet<[u8; 8]> {
        self.0.iter().map(Key::fingerprint).collect()
    }

    /// Returns the fingerprints of all keys in hex, in the order of the file.
    pub fn fingerprints(&self) -> Vec<String> {
        self.0.iter().map(|key| hex::encode(key.fingerprint())).collect()
    }

    pub fn seal(&self, id: SecretId, endpoint: EndpointId, data: &[u8]) -> Sealed {
        let nonce = rand::random();
        let ciphertext = self.0[0].seal(nonce, &associated_data(id, endpoint), data.to_vec());
        Sealed { key: self.current(), nonce, ciphertext }
    }

    pub fn open(
        &self,
        id: SecretId,
        endpoint: EndpointId,
        sealed: &Sealed,
    ) -> Result<Plaintext, KeyError> {
        let key = self.0.iter().find(|key| key.fingerprint() == sealed.key);
        let key = key.ok_or(KeyError::OtherKey(sealed.key))?;
        let data =
            key.open(sealed.nonce, &associated_data(id, endpoint), sealed.ciphertext.clone());
        Ok(Plaintext::new(&data.ok_or(KeyError::Damaged)?))
    }
}

fn associated_data(id: SecretId, endpoint: EndpointId) -> Vec<u8> {
    [&id.as_bytes()[..], &endpoint.as_bytes()[..]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt as _;

    const ID: SecretId = SecretId::from_bytes([1; 32]);
    const OWNER: EndpointId = EndpointId::from_bytes([2; 16]);

    fn keys(byte: &str) -> KeyRing {
        KeyRing::parse(&byte.repeat(32)).unwrap()
    }

    #[test]
    fn ciphertext_opens_only_unchanged_and_for_its_secret() {
        let own = keys("aa");
        let sealed = own.seal(ID, OWNER, b"hunter2");
        assert_eq!(own.open(ID, OWNER, &sealed).unwrap().as_bytes(), b"hunter2");
        assert_ne!(own.seal(ID, OWNER, b"hunter2").ciphertext, sealed.ciphertext);
        assert_eq!(keys("bb").open(ID, OWNER, &sealed), Err(KeyError::OtherKey(own.current())));
        let (mut flipped, mut empty) = (sealed.clone(), sealed.clone());
        flipped.ciphertext[0] ^= 1;
        empty.ciphertext.clear();
        for (id, owner, sealed) in [
            (SecretId::from_bytes([3; 32]), OWNER, &sealed),
            (ID, EndpointId::SYSTEM, &sealed),
            (ID, OWNER, &flipped),
            (ID, OWNER, &empty),
        ] {
            assert_eq!(own.open(id, owner, sealed), Err(KeyError::Damaged));
        }
    }

    #[test]
    fn stored_ciphertext_stays_readable() {
        let own = keys("aa");
        assert_eq!(own.fingerprints(), ["60d59de129f5f78f"]);
        let ciphertext = hex::decode("e286acefd6fc9e3e0e16e976b0d9ca20abf00f5ebd5a7a").unwrap();
        let sealed = Sealed { key: own.current(), nonce: [9; 12], ciphertext };
        assert_eq!(own.open(ID, OWNER, &sealed).unwrap().as_bytes(), b"hunter2");
    }

    #[test]
    fn new_key_encrypts_and_old_key_still_decrypts() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE_NAME);
        let file = KeyFile::at(path.clone());
        assert_eq!(file.read().err(), Some(KeyError::NoKey));
        file.create_if_missing().unwrap();
        let sealed = file.read().unwrap().seal(ID, OWNER, b"old");
        file.create_if_missing().unwrap();
        let added = prepend_key(&path).unwrap();
        let both = file.read().unwrap();
        assert_eq!(both.fingerprints(), [added, hex::encode(sealed.key)]);
        assert_eq!(both.open(ID, OWNER, &sealed).unwrap().as_bytes(), b"old");
        assert_ne!(both.seal(ID, OWNER, b"new").key, sealed.key);
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn imported_keys_come_before_existing_keys() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE_NAME);
        let own = prepend_key(&path).unwrap();
        import(&path, &keys("aa").export()).unwrap();
        assert!(import(&path, "abcd").is_err());
        let both = KeyFile::at(path).read().unwrap();
        assert_eq!(both.fingerprints(), [hex::encode(keys("aa").current()), own]);
    }

    #[test]
    fn malformed_line_is_named_by_its_number() {
        assert_eq!(KeyRing::parse("# note\n\nabcd\n").err(), Some(KeyError::Malformed(3)));
    }
}

#[cfg(test)]
mod parsers {
    use super::*;

    #[test]
    fn arbitrary_key_files_do_not_panic() {
        berth_fuzz::Fuzz::new([format!("# key\n{}\n", "ab".repeat(32)).into_bytes()])
            .with_words(&["\n", "#", "00"])
            .run(|input| KeyRing::parse(&String::from_utf8_lossy(input)).map(|it| it.current()));
    }
}
