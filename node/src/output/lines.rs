//! Splits chunked output into lines. Each stream is split separately, and lines are counted across
//! streams.

use super::OutputChunk;
use berth_model::stream::OutputStream;

/// Counts lines as they start, and drops the first `skip` lines.
#[derive(Debug, Default)]
pub struct Lines {
    skip: u64,
    started: u64,
    /// Whether the unfinished stdout line is passed on (`true`) or skipped. `None` between lines.
    /// The field `stderr` is the equivalent for stderr.
    stdout: Option<bool>,
    stderr: Option<bool>,
}

impl Lines {
    pub fn skipping(skip: u64) -> Lines {
        Lines { skip, ..Lines::default() }
    }

    /// Returns the number of lines started so far.
    pub fn started(&self) -> u64 {
        self.started
    }

    /// Returns whether lines, or the rest of an unfinished line, remain to be skipped.
    pub fn skips(&self) -> bool {
        self.started < self.skip || [self.stdout, self.stderr].contains(&Some(false))
    }

    /// Removes the skipped lines from a chunk. Returns `None` if nothing remains.
    pub fn keep(&mut self, mut chunk: OutputChunk) -> Option<OutputChunk> {
        let Lines { skip, started, stdout, stderr } = self;
        let current_line = match chunk.stream {
            OutputStream::Stdout => stdout,
            OutputStream::Stderr => stderr,
        };
        let mut kept = Vec::new();
        for line in chunk.data.split_inclusive(|byte| *byte == b'\n') {
            let keep = *current_line.get_or_insert_with(|| {
                *started += 1;
                *started > *skip
            });
            if keep {
                kept.extend_from_slice(line);
            }
            if line.last() == Some(&b'\n') {
                *current_line = None;
            }
        }
        chunk.data = kept;
        (!chunk.data.is_empty()).then_some(chunk)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(stream: OutputStream, text: &str) -> OutputChunk {
        OutputChunk { stream, time_ns: 0, data: text.as_bytes().to_vec() }
    }

    fn check(skip: u64, chunks: &[(OutputStream, &str)]) -> (u64, String) {
        let mut lines = Lines::skipping(skip);
        let kept = chunks.iter().filter_map(|(stream, text)| lines.keep(chunk(*stream, text)));
        let kept: Vec<u8> = kept.flat_map(|chunk| chunk.data).collect();
        (lines.started(), String::from_utf8(kept).unwrap())
    }

    use OutputStream::{Stderr, Stdout};

    #[test]
    fn lines_are_counted_across_chunks_and_streams() {
        let chunks = [(Stdout, "a\nb"), (Stderr, "x\n"), (Stdout, "b\nc")];
        assert_eq!(check(0, &chunks), (4, "a\nbx\nb\nc".to_owned()));
        assert_eq!(check(1, &chunks), (4, "bx\nb\nc".to_owned()));
        assert_eq!(check(2, &chunks), (4, "x\nc".to_owned()));
        assert_eq!(check(9, &chunks), (4, String::new()));
    }
}
