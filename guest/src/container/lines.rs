//! Buffers terminal output so that chunks end at line ends where possible.
//!
//! The kernel delivers the text of a line and its line ending separately, and wakes the reader in
//! between. With one CPU, the reader would always get two chunks. An incomplete line therefore
//! waits briefly for its remainder, as it would if reader and writer ran in parallel.
//!
//! Guarantees: once output is being consumed, no byte waits longer than [`FLUSH_TIMEOUT`]. No byte is
//! lost or changed.

use rustix::io::Errno;

/// How long an incomplete line is buffered, in nanoseconds. Imperceptible when typing, but much
/// longer than the kernel's gap between a line's text and its ending.
const FLUSH_TIMEOUT: u64 = 5_000_000;
/// Maximum length of an incomplete line that is buffered, in bytes. Longer lines are not
/// interactive text, so they are not delayed.
const LINE_MAX: usize = 4096;

/// The buffered part of an incomplete line.
#[derive(Default)]
pub struct LineBuffer {
    partial: Vec<u8>,
    /// Time at which `partial` is returned even if incomplete, on the same clock as `now`.
    flush_at: u64,
    /// Whether the last read returned no data because it is waiting for the rest of the buffered
    /// line.
    awaited: bool,
}

impl LineBuffer {
    /// Fills `buffer` by calling `read`, and holds back an incomplete line. Like `read`, returns
    /// `None` if no data is available.
    pub fn read(
        &mut self,
        now: u64,
        buffer: &mut [u8],
        mut read: impl FnMut(&mut [u8]) -> Result<Option<usize>, Errno>,
    ) -> Result<Option<usize>, Errno> {
        self.awaited = false;
        let mut length = self.partial.len().min(buffer.len());
        buffer[..length].copy_from_slice(&self.partial[..length]);
        while length < buffer.len() {
            let more = read(&mut buffer[length..]);
            match more {
                Ok(Some(count @ 1..)) => {
                    if length == 0 {
                        self.flush_at = now + FLUSH_TIMEOUT;
                    }
                    length += count;
                    if buffer[length - 1] == b'\n' || length >= LINE_MAX {
                        break;
                    }
                }
                Ok(None) if length > 0 && now < self.flush_at => {
                    self.partial = buffer[..length].to_vec();
                    self.awaited = true;
                    return Ok(None);
                }
                // Return the bytes read so far first. If this read hit EOF or an error, the next
                // read reports that again.
                Ok(Some(_) | None) | Err(_) if length > 0 => break,
                nothing @ (Ok(Some(_) | None) | Err(_)) => return nothing,
            }
        }
        self.partial.drain(..length.min(self.partial.len()));
        Ok((length > 0).then_some(length))
    }

    /// Returns the time at which to read again to flush an incomplete line, even without new data.
    pub fn deadline(&self) -> Option<u64> {
        self.awaited.then_some(self.flush_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    type ReadResult = Result<Option<&'static str>, Errno>;

    struct Case {
        lines: LineBuffer,
        results: VecDeque<ReadResult>,
    }

    impl Case {
        fn new(results: &[ReadResult]) -> Case {
            Case { lines: LineBuffer::default(), results: results.iter().copied().collect() }
        }

        /// Reads from the line buffer into `room` bytes. Once the test's scripted read results are
        /// used up, the simulated terminal has no data.
        fn read(&mut self, now: u64, room: usize) -> Result<Option<String>, Errno> {
            let mut buffer = vec![0; room];
            let results = &mut self.results;
            let read = |part: &mut [u8]| match results.pop_front().unwrap_or(Ok(None)) {
                Ok(Some(text)) => {
                    let count = text.len().min(part.len());
                    part[..count].copy_from_slice(&text.as_bytes()[..count]);
                    if count < text.len() {
                        results.push_front(Ok(Some(&text[count..])));
                    }
                    Ok(Some(count))
                }
                Ok(None) => Ok(None),
                Err(error) => Err(error),
            };
            let count = self.lines.read(now, &mut buffer, read)?;
            Ok(count.map(|count| String::from_utf8(buffer[..count].to_vec()).unwrap()))
        }
    }

    #[test]
    fn line_text_and_ending_are_returned_together() {
        let mut case = Case::new(&[Ok(Some("hello")), Ok(None), Ok(Some("\r\n")), Ok(Some("x\n"))]);
        assert_eq!(case.read(0, 100), Ok(None));
        assert_eq!(case.lines.deadline(), Some(FLUSH_TIMEOUT));
        assert_eq!(case.read(1, 100), Ok(Some("hello\r\n".to_owned())));
        assert_eq!(case.lines.deadline(), None);
        assert_eq!(case.read(1, 100), Ok(Some("x\n".to_owned())));
        assert_eq!(case.read(1, 100), Ok(None));
    }

    #[test]
    fn incomplete_line_is_flushed_at_timeout() {
        let mut case = Case::new(&[Ok(Some("$ "))]);
        assert_eq!(case.read(7, 100), Ok(None));
        assert_eq!(case.read(FLUSH_TIMEOUT, 100), Ok(None));
        // A read into an empty buffer returns nothing and clears the flush deadline, because the
        // reader could not accept the line anyway.
        assert_eq!(case.read(7 + FLUSH_TIMEOUT, 0), Ok(None));
        assert_eq!(case.lines.deadline(), None);
        assert_eq!(case.read(7 + FLUSH_TIMEOUT, 1), Ok(Some("$".to_owned())));
        assert_eq!(case.read(7 + FLUSH_TIMEOUT, 1), Ok(Some(" ".to_owned())));
        assert_eq!(case.read(7 + FLUSH_TIMEOUT, 1), Ok(None));
    }

    #[test]
    fn partial_line_is_returned_before_read_error() {
        let mut case = Case::new(&[Ok(Some("bye")), Ok(None), Err(Errno::IO), Err(Errno::IO)]);
        assert_eq!(case.read(0, 100), Ok(None));
        assert_eq!(case.read(0, 100), Ok(Some("bye".to_owned())));
        assert_eq!(case.read(0, 100), Err(Errno::IO));
    }
}
