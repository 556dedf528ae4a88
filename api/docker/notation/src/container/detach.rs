//! The keys that detach a client from a terminal without ending the process.

use crate::Invalid;

/// `ctrl-p,ctrl-q`, Docker's default.
const DEFAULT: [u8; 2] = [0x10, 0x11];

/// Scans terminal input for the detach key sequence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DetachKeys {
    keys: Vec<u8>,
    matched: usize,
}

impl Default for DetachKeys {
    fn default() -> Self {
        Self { keys: DEFAULT.to_vec(), matched: 0 }
    }
}

impl DetachKeys {
    /// Parses a comma-separated key sequence. Each key is a single character, or `ctrl-` followed
    /// by a letter or one of `@[\]^_`.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let keys = text.split(',').map(|key| Self::key(text, key)).collect::<Result<_, _>>()?;
        Ok(Self { keys, matched: 0 })
    }

    fn key(text: &str, key: &str) -> Result<u8, Invalid> {
        let invalid = || Invalid::bad(format!("Invalid detach keys ({text}): unknown key {key:?}"));
        if let [byte] = key.as_bytes() {
            return Ok(*byte);
        }
        match key.to_ascii_lowercase().strip_prefix("ctrl-").map(str::as_bytes) {
            Some([letter @ b'a'..=b'z']) => Ok(letter - b'a' + 1),
            Some([b'@']) => Ok(0),
            Some([sign @ b'['..=b'_']) => Ok(sign - b'@'),
            Some(_) | None => Err(invalid()),
        }
    }

    /// Returns the bytes of `input` to pass to the container's process, and whether the client
    /// typed the detach key sequence. Bytes that match the start of that sequence are withheld
    /// until later input completes or breaks the match.
    pub fn filter(&mut self, input: &[u8]) -> (Vec<u8>, bool) {
        let mut out = Vec::with_capacity(input.len());
        for byte in input {
            if self.keys.get(self.matched) == Some(byte) {
                self.matched += 1;
                if self.matched == self.keys.len() {
                    self.matched = 0;
                    return (out, true);
                }
                continue;
            }
            out.extend_from_slice(&self.keys[..self.matched]);
            self.matched = usize::from(self.keys.first() == Some(byte) && self.keys.len() > 1);
            if self.matched == 0 {
                out.push(*byte);
            }
        }
        (out, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detach_sequence_is_detected_across_reads() {
        let mut keys = DetachKeys::default();
        assert_eq!(keys.filter(b"ab\x10"), (b"ab".to_vec(), false));
        assert_eq!(keys.filter(b"\x11zz"), (Vec::new(), true));
    }

    #[test]
    fn failed_partial_sequence_is_passed_to_process() {
        let mut keys = DetachKeys::default();
        assert_eq!(keys.filter(b"\x10x"), (b"\x10x".to_vec(), false));
        assert_eq!(keys.filter(b"\x10\x10\x11"), (b"\x10".to_vec(), true));
    }

    #[test]
    fn detach_keys_parse_in_docker_notation() {
        assert_eq!(DetachKeys::parse("ctrl-a,x").unwrap().keys, [1, b'x']);
        assert_eq!(DetachKeys::parse("ctrl-@,ctrl-_").unwrap().keys, [0, 31]);
        assert_eq!(DetachKeys::parse("").unwrap(), DetachKeys::default());
        assert!(DetachKeys::parse("ctrl-").is_err());
        assert!(DetachKeys::parse("esc").is_err());
    }
}
