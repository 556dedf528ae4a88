//! Forwards the container's input from the node to the process, with flow-control credit.

use berth_model::guest::STDIN_WINDOW;
use std::collections::VecDeque;
use std::io::IoSlice;

#[derive(Default)]
pub struct Stdin {
    /// Received chunks, all non-empty. The first `start` bytes of the front chunk are already
    /// consumed.
    queue: VecDeque<Vec<u8>>,
    start: usize,
    received: u64,
    /// Total bytes that were written to the process or discarded.
    consumed: u64,
    /// The flow-control credit last reported to the node: the total number of stdin bytes that the
    /// node may send.
    reported: u64,
    ended: bool,
}

impl Stdin {
    pub fn new() -> Stdin {
        Stdin { reported: STDIN_WINDOW, ..Stdin::default() }
    }

    pub fn push(&mut self, bytes: Vec<u8>) {
        self.received += bytes.len() as u64;
        if !bytes.is_empty() {
            self.queue.push_back(bytes);
        }
    }

    pub fn end(&mut self) {
        self.ended = true;
    }

    /// Returns the unconsumed part of the front chunk.
    pub fn front(&self) -> &[u8] {
        self.queue.front().map(|piece| &piece[self.start..]).unwrap_or_default()
    }

    /// Returns up to 64 pending chunks, for one vectored write.
    pub fn pieces(&self) -> Vec<IoSlice<'_>> {
        let rest = self.queue.iter().skip(1).take(63).map(Vec::as_slice);
        [self.front()].into_iter().chain(rest).map(IoSlice::new).collect()
    }

    /// Consumes the first `count` bytes of [`Self::pieces`].
    pub fn consume(&mut self, count: usize) {
        self.start += count;
        self.consumed += count as u64;
        while let Some(piece) = self.queue.front().filter(|piece| piece.len() <= self.start) {
            self.start -= piece.len();
            self.queue.pop_front();
        }
    }

    /// Discards all queued input and counts it as consumed, so that the node may send more. Used
    /// when the process does not read stdin.
    pub fn discard(&mut self) {
        self.queue.clear();
        self.start = 0;
        self.consumed = self.received;
    }

    /// Whether the input has ended and is fully consumed, so that the process should see EOF.
    pub fn at_end(&self) -> bool {
        self.ended && self.queue.is_empty()
    }

    pub fn received(&self) -> u64 {
        self.received
    }

    pub fn upto(&self) -> u64 {
        self.consumed + STDIN_WINDOW
    }

    /// Returns the total number of stdin bytes that the node may send (its flow-control credit), if
    /// that limit has grown by at least half of `STDIN_WINDOW` since it was last reported.
    pub fn credit_to_report(&mut self) -> Option<u64> {
        let upto = self.upto();
        (upto >= self.reported + STDIN_WINDOW / 2).then(|| {
            self.reported = upto;
            upto
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_write_consumes_bytes_across_chunk_boundaries() {
        let mut stdin = Stdin::new();
        ["ab", "c", "def", "g"].into_iter().for_each(|piece| stdin.push(piece.into()));
        stdin.consume(4);
        assert_eq!(stdin.pieces().iter().flat_map(|it| it.to_vec()).collect::<Vec<_>>(), b"efg");
    }

    #[test]
    fn flow_control_credit_grows_as_input_is_consumed() {
        let mut stdin = Stdin::new();
        let window = usize::try_from(STDIN_WINDOW).unwrap();
        stdin.push(vec![1; window / 2]);
        stdin.push(vec![1; window / 2]);
        assert_eq!(stdin.credit_to_report(), None);
        while !stdin.front().is_empty() {
            stdin.consume(stdin.front().len().min(1000));
        }
        assert_eq!(stdin.credit_to_report(), Some(2 * STDIN_WINDOW));
        assert_eq!(stdin.credit_to_report(), None);
    }

    #[test]
    fn eof_follows_queued_bytes() {
        let mut stdin = Stdin::new();
        stdin.push(b"x".to_vec());
        stdin.end();
        assert!(!stdin.at_end());
        stdin.consume(1);
        assert!(stdin.at_end());
    }
}
