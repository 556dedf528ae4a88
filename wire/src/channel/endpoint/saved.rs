//! An endpoint that is written down and goes on in another process. To its peer that is a pipe that was cut.
//!
//! ```text
//! length of the head u32 | head | payloads of the chunks that the peer has not taken
//! ```

use super::{Chunk, Endpoint, cost};
use crate::codec;
use serde::{Deserialize, Serialize};

/// No channel counts so far, and from here on none counts to the end of its numbers.
const COUNT_MAX: u64 = u64::MAX / 2;

/// The header of a saved endpoint.
#[derive(Serialize, Deserialize)]
struct SavedHeader {
    incarnation: u64,
    agreed: u16,
    hosts_met: u64,
    taken: u64,
    base: u64,
    /// The length of each, and whether it ends its message.
    chunks: Vec<(usize, bool)>,
}

impl Endpoint {
    /// `None` until the two have met. If the copy goes on, this one must not have taken another message, and its peer
    /// must not have heard more of it.
    pub fn save(&self) -> Option<Vec<u8>> {
        let head = codec::encode(&SavedHeader {
            incarnation: self.incarnation?,
            agreed: self.agreed?,
            hosts_met: self.hosts_met,
            taken: self.taken,
            base: self.base,
            chunks: self.queue.iter().map(|chunk| (chunk.payload.len(), chunk.last)).collect(),
        });
        let mut saved = u32::try_from(head.len()).ok()?.to_le_bytes().to_vec();
        saved.extend_from_slice(&head);
        self.queue.iter().for_each(|chunk| saved.extend_from_slice(&chunk.payload));
        Some(saved)
    }

    /// Of a new endpoint, makes the one of its side that was saved. `None` if these bytes are none.
    pub fn restore(mut self, saved: &[u8]) -> Option<Endpoint> {
        let (length, rest) = saved.split_first_chunk()?;
        let (head, mut rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        let SavedHeader { incarnation, agreed, hosts_met, taken, base, chunks } =
            codec::decode(head, head.len()).ok()?;
        if hosts_met.max(taken).max(base) > COUNT_MAX {
            return None;
        }
        for (length, last) in chunks {
            let payload;
            (payload, rest) = rest.split_at_checked(length)?;
            self.queue_cost += cost(length);
            self.queue.push_back(Chunk { payload: payload.to_vec(), last });
        }
        (self.incarnation, self.agreed) = (Some(incarnation), Some(agreed));
        // What had come and was not taken comes again.
        (self.hosts_met, self.expected, self.taken) = (hosts_met, taken, taken);
        (self.base, self.cursor) = (base, base + self.queue.len() as u64);
        Some(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restores([hosts_met, taken, base]: [u64; 3]) -> bool {
        let chunks = Vec::new();
        let head = codec::encode(&SavedHeader {
            incarnation: 1,
            agreed: 1,
            hosts_met,
            taken,
            base,
            chunks,
        });
        let length = u32::try_from(head.len()).unwrap().to_le_bytes();
        Endpoint::host(1..=1).restore(&[&length[..], &head].concat()).is_some()
    }

    #[test]
    fn counts_that_would_overflow_are_refused() {
        assert!(restores([COUNT_MAX; 3]));
        for counts in [[u64::MAX, 0, 0], [0, u64::MAX, 0], [0, 0, u64::MAX]] {
            assert!(!restores(counts), "{counts:?}");
        }
    }
}
