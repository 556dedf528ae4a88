//! Copies of the frames that a driver gives a migrating VM.
//!
//! QEMU chooses the moment of the final pause, and its queues are not part of the VM's state. So
//! the recent frames are recorded, and the driver counts afterwards how many are still queued.
//!
//! The switch cannot see whether the guest received the last frames that QEMU read
//! ([`READS_IN_DOUBT`]), so they are mirrored too and may arrive twice.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of frames that the source records and the target holds. A tap queues as many.
pub const FRAMES_MAX: usize = 1000;
/// Reads whose frames a pausing QEMU may keep from the guest. It discards a frame that it reads
/// while the vCPUs stop, and then reads and holds one more.
pub const READS_IN_DOUBT: usize = 2;
/// Maximum size of the recorded frames. A tap passes frames of up to 64 KiB.
const BYTES_MAX: usize = 4 << 20;
/// A frame that QEMU has read counts as received if it was sent this long before QEMU stopped reading.
/// On a busy host, the vCPUs can take most of a second to stop.
const READ_DELAY_MAX: Duration = Duration::from_secs(1);

/// Records frames until the VM pauses, and passes them on afterwards.
#[derive(Default)]
pub struct Mirror(Mutex<MirrorState>);

#[derive(Default)]
struct MirrorState {
    recorded: VecDeque<(Instant, SentFrame)>,
    bytes: usize,
    sink: Option<Sink>,
}

type Sink = Box<dyn Fn(SentFrame) + Send>;

/// A frame for the VM, with the VLAN tag of its NIC.
pub enum SentFrame {
    Plain(Vec<u8>),
    WithVnetHeader(Vec<u8>),
}

/// A driver's view of the queue to one VM. The driver feeds the [`Mirror`] while this exists.
pub trait Backlog: Send + Sync {
    /// Calls `then` with the counts. The mirror gets no frame until it returns.
    fn measure(&self, then: Box<dyn FnOnce(Unread) + '_>);
}

/// Counts of the newest frames in a [`Mirror`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unread {
    /// Frames that QEMU has not read.
    pub queued: usize,
    /// Frames before those, which QEMU got in its last [`READS_IN_DOUBT`] reads.
    pub in_doubt: usize,
}

impl Mirror {
    pub fn push(&self, frame: SentFrame) {
        let mut state = self.state();
        if let Some(sink) = &state.sink {
            return sink(frame);
        }
        state.bytes += frame.len();
        state.recorded.push_back((Instant::now(), frame));
        while state.recorded.len() > FRAMES_MAX || state.bytes > BYTES_MAX {
            state.bytes -= state.recorded.pop_front().map_or(0, |(_, frame)| frame.len());
        }
    }

    /// Passes to `sink` the frames that a VM paused for `pause` has missed, and all later frames.
    pub fn start(&self, unread: Unread, pause: Duration, sink: Sink) {
        let mut state = self.state();
        let recorded = std::mem::take(&mut state.recorded);
        let first_queued = recorded.len().saturating_sub(unread.queued);
        let first_in_doubt = first_queued.saturating_sub(unread.in_doubt);
        // QEMU was already behind if a frame that it has not read is older than the pause.
        let pause = recorded.get(first_queued).map_or(pause, |(at, _)| pause.max(at.elapsed()));
        for (position, (sent_at, frame)) in recorded.into_iter().enumerate().skip(first_in_doubt) {
            if position >= first_queued || sent_at.elapsed().saturating_sub(pause) < READ_DELAY_MAX
            {
                sink(frame);
            }
        }
        (state.bytes, state.sink) = (0, Some(sink));
    }

    fn state(&self) -> MutexGuard<'_, MirrorState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SentFrame {
    fn len(&self) -> usize {
        match self {
            SentFrame::Plain(bytes) | SentFrame::WithVnetHeader(bytes) => bytes.len(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    /// Starts the mirror of a VM that paused 30 ms ago. Returns each passed frame's first byte.
    fn mirrored(mirror: &Mirror, queued: usize) -> Vec<u8> {
        let (sender, receiver) = mpsc::channel();
        let sink = move |frame| match frame {
            SentFrame::Plain(bytes) | SentFrame::WithVnetHeader(bytes) => {
                sender.send(bytes[0]).unwrap();
            }
        };
        mirror.start(Unread { queued, in_doubt: 1 }, Duration::from_millis(30), Box::new(sink));
        receiver.try_iter().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn frame_in_doubt_is_mirrored_only_if_it_is_recent() {
        for (age_ms, expected) in [(1020, vec![3]), (1040, vec![])] {
            let mirror = Mirror::default();
            (1..=3).for_each(|number| mirror.push(SentFrame::Plain(vec![number])));
            tokio::time::advance(Duration::from_millis(age_ms)).await;
            assert_eq!(mirrored(&mirror, 0), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn old_frame_in_doubt_is_mirrored_if_qemu_read_nothing_after_it() {
        let mirror = Mirror::default();
        (1..=3).for_each(|number| mirror.push(SentFrame::Plain(vec![number])));
        tokio::time::advance(5 * READ_DELAY_MAX).await;
        assert_eq!(mirrored(&mirror, 1), [2, 3]);
    }

    #[tokio::test]
    async fn recording_is_bounded_in_frames_and_bytes() {
        for (length, kept) in [(60, FRAMES_MAX), (1 << 16, BYTES_MAX >> 16)] {
            let mirror = Mirror::default();
            (0..2 * kept).for_each(|_| mirror.push(SentFrame::Plain(vec![0; length])));
            assert_eq!(mirrored(&mirror, usize::MAX).len(), kept);
        }
    }
}
