//! The encryption of a backup store's objects. Pure.
//!
//! ```text
//!  "berthenc" | version 1 | key fingerprint (8) | nonce (12) | ciphertext and tag
//! ```
//!
//! The associated data is a chunk's digest or a manifest's `volume/name`, so objects cannot be exchanged. No unencrypted
//! object starts like this: a manifest is JSON, and a chunk starts with a small length.

use berth_wire::keys::Key;
use std::sync::Arc;

const MAGIC: &[u8] = b"berthenc\x01";
const PURPOSE: &[u8] = b"backup objects";

/// The first key encrypts, and all keys decrypt. Without a key, nothing is encrypted.
#[derive(Clone, Default)]
pub(super) struct Cipher(pub Arc<[Key]>);

impl Cipher {
    pub fn current(&self) -> Option<&Key> {
        self.0.first()
    }

    pub fn seal(&self, name: &str, content: Vec<u8>) -> Vec<u8> {
        let Some(key) = self.current() else { return content };
        let nonce = rand::random();
        let sealed = key.derive(PURPOSE).seal(nonce, name.as_bytes(), content);
        [MAGIC, &key.fingerprint(), &nonce, &sealed].concat()
    }

    /// Returns an object's content, and its key if it is encrypted.
    pub fn open(&self, name: &str, object: &[u8]) -> Result<(Vec<u8>, Option<Key>), String> {
        const DAMAGED: &str = "the encrypted data is damaged";
        let Some(rest) = object.strip_prefix(MAGIC) else { return Ok((object.to_vec(), None)) };
        let (fingerprint, rest) = rest.split_first_chunk::<8>().ok_or(DAMAGED)?;
        let (nonce, sealed) = rest.split_first_chunk().ok_or(DAMAGED)?;
        let key = self.0.iter().find(|key| key.fingerprint() == *fingerprint).ok_or_else(|| {
            format!(
                "it is encrypted with the key {}; add that key to the store's key_file",
                hex::encode(fingerprint)
            )
        })?;
        let content =
            key.derive(PURPOSE).open(*nonce, name.as_bytes(), sealed.to_vec()).ok_or(DAMAGED)?;
        Ok((content, Some(key.clone())))
    }
}

#[cfg(test)]
mod parsers {
    use super::*;

    #[test]
    fn cipher_survives_fuzzed_objects() {
        let cipher = Cipher([Key([1; 32])].into());
        berth_fuzz::Fuzz::new([cipher.seal("a", b"data".to_vec())])
            .run(|object| cipher.open("a", object).map(|it| it.0));
    }
}
