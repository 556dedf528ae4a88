//! Frames of Docker's multiplexed streams: a stream type byte, three zero bytes, a 32-bit length
//! and the payload.

use berth_model::stream::OutputStream;

/// Maximum payload size of a frame that berth writes.
pub const PAYLOAD_MAX: usize = 1 << 20;

/// The stream type in a frame's first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    Stdout,
    Stderr,
    /// The stream for errors of berth itself, as opposed to container output. Docker clients show
    /// such a frame as a daemon error.
    System,
}

impl From<OutputStream> for Channel {
    fn from(stream: OutputStream) -> Self {
        match stream {
            OutputStream::Stdout => Channel::Stdout,
            OutputStream::Stderr => Channel::Stderr,
        }
    }
}

/// Encodes `payload` as frames of `channel`. An empty payload produces no frames.
pub fn frames(channel: Channel, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(payload.len() + 8);
    append(&mut out, channel, payload);
    out
}

fn append(out: &mut Vec<u8>, channel: Channel, payload: &[u8]) {
    let first = match channel {
        Channel::Stdout => 1,
        Channel::Stderr => 2,
        Channel::System => 3,
    };
    for chunk in payload.chunks(PAYLOAD_MAX) {
        let length = u32::try_from(chunk.len()).expect("a chunk is at most PAYLOAD_MAX bytes");
        out.extend_from_slice(&[first, 0, 0, 0]);
        out.extend_from_slice(&length.to_be_bytes());
        out.extend_from_slice(chunk);
    }
}

/// Maximum number of bytes of an unterminated log line that are buffered before they are sent as a
/// frame, as in Docker Engine.
const LINE_MAX: usize = 16 << 10;

/// Reassembles chunks of output into one frame per line. Docker Engine sends logs this way, and
/// clients treat each frame as a line.
#[derive(Clone, Debug)]
pub struct LineFrames {
    channel: Channel,
    /// Buffered output after the last newline, which has not been sent in a frame yet.
    partial_line: Vec<u8>,
}

impl LineFrames {
    pub fn new(channel: Channel) -> Self {
        Self { channel, partial_line: Vec::new() }
    }

    /// Returns frames for the lines that `data` completes.
    pub fn push(&mut self, data: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(data.len() + 64);
        for line in data.split_inclusive(|byte| *byte == b'\n') {
            let is_complete = line.ends_with(b"\n");
            if is_complete && self.partial_line.is_empty() {
                append(&mut out, self.channel, line);
                continue;
            }
            self.partial_line.extend_from_slice(line);
            if is_complete || self.partial_line.len() >= LINE_MAX {
                out.extend(self.flush());
            }
        }
        out
    }

    /// Returns a frame for the buffered incomplete line, if any.
    pub fn flush(&mut self) -> Vec<u8> {
        frames(self.channel, &std::mem::take(&mut self.partial_line))
    }
}

/// Prefixes each line with a timestamp, even if lines span several chunks.
#[derive(Clone, Debug, Default)]
pub struct LineTimes {
    within_line: bool,
}

impl LineTimes {
    /// Returns `data` with `time` and a space inserted before each line that begins in `data`.
    pub fn stamp(&mut self, time: &str, data: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(data.len() + time.len() + 1);
        for line in data.split_inclusive(|byte| *byte == b'\n') {
            if !self.within_line {
                out.extend_from_slice(time.as_bytes());
                out.push(b' ');
            }
            out.extend_from_slice(line);
            self.within_line = !line.ends_with(b"\n");
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn frame_header_contains_stream_type_and_length() {
        assert_eq!(frames(Channel::Stderr, b"ab"), [2, 0, 0, 0, 0, 0, 0, 2, b'a', b'b']);
        assert!(frames(Channel::Stdout, b"").is_empty());
    }

    #[test]
    fn each_log_line_gets_its_own_frame() {
        let mut lines = LineFrames::new(Channel::Stdout);
        let mut out = lines.push(b"a\nb");
        out.extend(lines.push(b"c\n"));
        out.extend(lines.push(b"d"));
        out.extend(lines.flush());
        out.extend(lines.flush());
        let expected: Vec<u8> = ["a\n", "bc\n", "d"]
            .iter()
            .flat_map(|line| frames(Channel::Stdout, line.as_bytes()))
            .collect();
        assert_eq!(out, expected);
        assert_eq!(lines.push(&[b'x'; LINE_MAX]).len(), LINE_MAX + 8);
    }

    #[test]
    fn line_split_across_chunks_gets_one_timestamp() {
        let mut times = LineTimes::default();
        let mut out = times.stamp("t1", b"a\nb");
        out.extend(times.stamp("t2", b"c\nd\n"));
        assert_eq!(out, b"t1 a\nt1 bc\nt2 d\n");
    }

    proptest! {
        #[test]
        fn framed_payload_round_trips(payload in proptest::collection::vec(any::<u8>(), 0..4096)) {
            let mut bytes = &frames(Channel::Stdout, &payload)[..];
            let mut found = Vec::new();
            while !bytes.is_empty() {
                let length = u32::from_be_bytes(bytes[4..8].try_into().unwrap()) as usize;
                prop_assert_eq!(&bytes[..4], &[1, 0, 0, 0]);
                found.extend_from_slice(&bytes[8..8 + length]);
                bytes = &bytes[8 + length..];
            }
            prop_assert_eq!(found, payload);
        }
    }
}
