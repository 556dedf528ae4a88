//! Saves one end of the host-guest channel and restores it in another process. To the peer, this
//! looks like an ordinary disconnect.
//!
//! ```text
//! header length u32 | header | payloads of the unacknowledged chunks
//! ```

use super::{Chunk, Endpoint, cost};
use crate::codec;
use serde::{Deserialize, Serialize};

/// Upper limit for the sequence numbers and `hosts_met` in a saved channel endpoint. No real
/// channel reaches it, and a restored counter below it cannot overflow.
const COUNT_MAX: u64 = u64::MAX / 2;

/// The header of a saved endpoint.
#[derive(Serialize, Deserialize)]
struct SavedHeader {
    incarnation: u64,
    agreed: u16,
    hosts_met: u64,
    taken: u64,
    base: u64,
    /// For each unacknowledged chunk, its length and whether it is the last chunk of its message.
    chunks: Vec<(usize, bool)>,
}

impl Endpoint {
    /// Serializes the endpoint. Returns `None` before the first handshake. The saved state is valid
    /// only if the original endpoint afterwards pops no message and sends nothing more to its peer.
    pub fn save(&self) -> Option<Vec<u8>> {
        let head = codec::encode(&SavedHeader {
            incarnation: self.incarnation?,
            agreed: self.negotiated_protocol?,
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

    /// Loads the output of [`Self::save`] into a newly created endpoint, which must be of the same
    /// side (host or guest) as the saved endpoint. Returns `None` if `saved` is malformed.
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
        (self.incarnation, self.negotiated_protocol) = (Some(incarnation), Some(agreed));
        // Messages that had arrived but were not yet popped are not saved. Rewind `expected` to the
        // last acknowledged position, so that the peer resends them.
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
    fn restore_rejects_counters_that_could_overflow() {
        assert!(restores([COUNT_MAX; 3]));
        for counts in [[u64::MAX, 0, 0], [0, u64::MAX, 0], [0, 0, u64::MAX]] {
            assert!(!restores(counts), "{counts:?}");
        }
    }
}
