//! Writes the container's output to the log port.
//!
//! ```text
//!  stdout, stderr ──room()──► records ──► buffer ──► log port (a file on the host)
//! ```
//!
//! Guarantees: records are written whole and in order. Output is read only as far as the buffer and
//! the log's credit allow. A full log therefore blocks the process like a full pipe, and never
//! blocks the agent. Only the exit record may exceed the credit.

use berth_wire::record::{HEADER, RecordEncoder, Stream};

/// Maximum payload of a record, chosen so that a record fits in one 32 KiB buffer of the kernel's
/// port driver.
const PAYLOAD: usize = (32 << 10) - HEADER;
/// Maximum number of bytes buffered for the log port: room for three full records.
const BUFFER: usize = 96 << 10;

pub struct Output {
    encoder: RecordEncoder,
    buffer: Vec<u8>,
    start: usize,
    /// Total size of the log records appended since the start of the log, in bytes. Includes
    /// records that are still buffered.
    accepted: u64,
    credit: u64,
}

impl Output {
    /// Creates the writer for a new, empty log that may grow to `credit` bytes.
    pub fn new(credit: u64) -> Output {
        Output {
            encoder: RecordEncoder::default(),
            buffer: Vec::new(),
            start: 0,
            accepted: 0,
            credit,
        }
    }

    /// Sets the log's size limit (its credit) to `upto` bytes.
    pub fn set_credit(&mut self, upto: u64) {
        self.credit = upto;
    }

    /// Returns how many bytes of the process's output fit in the next log record, given the free
    /// buffer space and the log's size limit.
    pub fn room(&self) -> usize {
        let credit =
            usize::try_from(self.credit.saturating_sub(self.accepted)).unwrap_or(usize::MAX);
        let buffer = BUFFER.saturating_sub(self.waiting().len());
        credit.min(buffer).saturating_sub(HEADER).min(PAYLOAD)
    }

    /// Appends an output record. `payload` must not exceed [`Self::room`] bytes.
    pub fn accept(&mut self, stream: Stream, time_ns: u64, payload: &[u8]) {
        self.append(stream, time_ns, payload);
    }

    /// Appends the log's final record, which holds the exit status. This record is small and may
    /// exceed the log's size limit.
    pub fn accept_exit(&mut self, time_ns: u64, payload: &[u8]) {
        self.append(Stream::Exit, time_ns, payload);
    }

    fn append(&mut self, stream: Stream, time_ns: u64, payload: &[u8]) {
        if self.start > 0 && self.start == self.buffer.len() {
            self.buffer.clear();
            self.start = 0;
        } else if self.start > BUFFER {
            self.buffer.drain(..self.start);
            self.start = 0;
        }
        self.encoder.encode(stream, time_ns, payload, &mut self.buffer);
        self.accepted += (HEADER + payload.len()) as u64;
    }

    /// Returns the bytes that have yet to be written to the log port.
    pub fn waiting(&self) -> &[u8] {
        &self.buffer[self.start..]
    }

    pub fn written(&mut self, count: usize) {
        self.start += count;
    }

    /// Returns the total size of the log records appended so far, in bytes. Includes records that
    /// are still buffered.
    pub fn accepted(&self) -> u64 {
        self.accepted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_wire::record::RecordReader;

    /// Simulates a process with endless output and a port that never blocks.
    fn run(output: &mut Output, log: &mut Vec<u8>) {
        loop {
            let room = output.room();
            if room > 0 {
                output.accept(Stream::Stdout, 1, &vec![b'x'; room]);
            }
            let count = output.waiting().len().min(10_000);
            log.extend_from_slice(&output.waiting()[..count]);
            output.written(count);
            if room == 0 && count == 0 {
                return;
            }
        }
    }

    #[test]
    fn output_stops_at_record_boundary_before_exceeding_log_credit() {
        let mut output = Output::new(100_000);
        let mut log = Vec::new();
        run(&mut output, &mut log);
        assert!(log.len() <= 100_000 && log.len() > 100_000 - HEADER - 1, "{}", log.len());
        assert_eq!(output.accepted(), log.len() as u64);
        let mut reader = RecordReader::starting_at(0);
        reader.push(&log);
        while reader.next().unwrap().is_some() {}
        assert_eq!(reader.pending(), 0);
    }

    #[test]
    fn output_follows_the_latest_log_credit() {
        let mut output = Output::new(10);
        let mut log = Vec::new();
        run(&mut output, &mut log);
        assert!(log.is_empty());
        output.set_credit(2000);
        output.set_credit(1000);
        run(&mut output, &mut log);
        assert_eq!(log.len(), 1000);
        output.set_credit(500);
        assert_eq!(output.room(), 0);
    }

    #[test]
    fn buffer_is_bounded_when_port_is_blocked() {
        let mut output = Output::new(u64::MAX);
        while output.room() > 0 {
            let room = output.room();
            output.accept(Stream::Stderr, 1, &vec![0; room]);
        }
        assert!(output.waiting().len() <= BUFFER);
    }

    #[test]
    fn exit_record_is_accepted_when_log_credit_is_exhausted() {
        let mut output = Output::new(0);
        output.accept_exit(1, b"exit");
        assert_eq!(output.waiting().len(), HEADER + 4);
    }
}
