//! The keys and the cipher of secrets and backups: ChaCha20-Poly1305 (RFC 8439).
//!
//! A key file has one key per line, as 64 hex digits. Empty lines and lines that start with `#` are
//! ignored.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::hmac;
use sha2::{Digest as _, Sha256};

/// Has no `Debug`, so that no log can show it.
#[derive(Clone)]
pub struct Key(pub [u8; 32]);

/// Reads the text of a key file. The error is the number of a malformed line.
pub fn parse(text: &str) -> Result<Vec<Key>, usize> {
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim).zip(1..);
    let keys = lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')).map(
        |(line, number)| {
            let mut key = [0; 32];
            hex::decode_to_slice(line, &mut key).map(|()| Key(key)).map_err(|_| number)
        },
    );
    keys.collect()
}

impl Key {
    pub fn fingerprint(&self) -> [u8; 8] {
        let digest = Sha256::new().chain_update("berth secret key").chain_update(self.0).finalize();
        std::array::from_fn(|index| digest[index])
    }

    /// Encrypts `data`. The nonce must be random.
    pub fn seal(&self, nonce: [u8; 12], associated: &[u8], mut data: Vec<u8>) -> Vec<u8> {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let sealed =
            self.cipher().seal_in_place_append_tag(nonce, Aad::from(associated), &mut data);
        sealed.expect("the data is far below the cipher's size limit");
        data
    }

    /// Returns `None` unless all arguments are those of [`Self::seal`].
    pub fn open(&self, nonce: [u8; 12], associated: &[u8], mut sealed: Vec<u8>) -> Option<Vec<u8>> {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let length =
            self.cipher().open_in_place(nonce, Aad::from(associated), &mut sealed).ok()?.len();
        sealed.truncate(length);
        Some(sealed)
    }

    /// Derives an independent key for `purpose`, with HMAC-SHA-256.
    pub fn derive(&self, purpose: &[u8]) -> Key {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), purpose);
        Key(std::array::from_fn(|index| tag.as_ref()[index]))
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &self.0).expect("a key has 32 bytes"))
    }
}
