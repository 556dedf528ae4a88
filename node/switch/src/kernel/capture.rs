//! Copies the frames that the kernel gives a migrating VM's tap, and counts the unread ones.
//!
//! A packet socket sees each frame as it enters the tap's queue, after the filter rules. The tap
//! counts a frame as transmitted only when QEMU reads it, so the difference is the queue's length.

use super::lock;
use super::packet_socket::PacketSocket;
use crate::datapath::Task;
use crate::migration::{Backlog, Mirror, READS_IN_DOUBT, SentFrame, Unread};
use crate::offload;
use berth_node_base::readiness::register;
use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::unix::AsyncFd;

/// Interval between two readings of the tap's counters.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of frames copied for one measurement, so that a flood cannot stall the switch.
const DRAIN_MAX: usize = 4096;

pub struct Capture {
    tap: Arc<CapturedTap>,
    _reading: Task,
}

struct CapturedTap {
    name: String,
    /// Taken on drop.
    socket: Option<AsyncFd<OwnedFd>>,
    mirror: Arc<Mirror>,
    state: Mutex<CaptureState>,
}

struct CaptureState {
    /// The kernel's table of interface counters.
    counters: File,
    buffer: Vec<u8>,
    /// The number of frames that have entered the tap since its creation. A lower bound until the
    /// queue has once been empty at a measurement.
    entered: u64,
}

impl Capture {
    pub fn start(name: &str, index: u32, mirror: &Arc<Mirror>) -> io::Result<Capture> {
        let counters = File::open("/proc/thread-self/net/dev")?;
        let state = CaptureState { counters, buffer: vec![0; offload::READ_MAX], entered: 0 };
        let tap = Arc::new(CapturedTap {
            name: name.to_owned(),
            socket: Some(register(PacketSocket::capture(index)?)?),
            mirror: Arc::clone(mirror),
            state: Mutex::new(state),
        });
        tap.queued();
        Ok(Capture { _reading: Task::spawn(Arc::clone(&tap).read()), tap })
    }
}

impl Backlog for Capture {
    fn measure(&self, then: Box<dyn FnOnce(Unread) + '_>) {
        then(Unread { queued: self.tap.queued(), in_doubt: READS_IN_DOUBT });
    }
}

impl CapturedTap {
    async fn read(self: Arc<Self>) {
        let Some(socket) = &self.socket else { return };
        let mut samples = tokio::time::interval(SAMPLE_INTERVAL);
        samples.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                ready = socket.readable() => {
                    let Ok(mut ready) = ready else { return };
                    if self.drain(offload::FRAMES_PER_TURN) {
                        ready.clear_ready();
                    }
                    tokio::task::yield_now().await;
                }
                _ = samples.tick() => drop(self.queued()),
            }
        }
    }

    /// Returns the number of frames in the tap's queue.
    fn queued(&self) -> usize {
        // Read the counters first, so that every frame that they include has been captured.
        let Some(left) = self.frames_left() else { return 0 };
        self.drain(DRAIN_MAX);
        let mut state = lock(&self.state);
        state.entered = state.entered.max(left);
        usize::try_from(state.entered - left).unwrap_or(usize::MAX)
    }

    /// Copies up to `limit` frames to the mirror. Returns whether the socket is empty.
    fn drain(&self, limit: usize) -> bool {
        let Some(socket) = &self.socket else { return true };
        let mut state = lock(&self.state);
        for _ in 0..limit {
            match rustix::io::read(socket, state.buffer.as_mut_slice()) {
                Ok(length) => {
                    state.entered += 1;
                    self.mirror.push(SentFrame::WithVnetHeader(state.buffer[..length].to_vec()));
                }
                Err(rustix::io::Errno::AGAIN) => return true,
                // The kernel reports each error once, for example the tap's removal.
                Err(_) => {}
            }
        }
        false
    }

    /// Returns the number of frames that QEMU has read or the full tap has dropped.
    fn frames_left(&self) -> Option<u64> {
        const TRANSMITTED: usize = 9;
        const DROPPED: usize = 11;
        let (counters, mut table) = (&mut lock(&self.state).counters, Vec::new());
        counters.rewind().and_then(|()| counters.read_to_end(&mut table)).ok()?;
        let table = String::from_utf8_lossy(&table);
        let mut rows = table.lines().filter_map(|line| line.split_once(':'));
        let (_, row) = rows.find(|(name, _)| name.trim_start() == self.name)?;
        let column = |number| row.split_whitespace().nth(number)?.parse::<u64>().ok();
        Some(column(TRANSMITTED)? + column(DROPPED)?)
    }
}

impl Drop for CapturedTap {
    fn drop(&mut self) {
        // Closing a packet socket waits for an RCU grace period, which would delay all frames.
        let socket = self.socket.take().map(AsyncFd::into_inner);
        drop(std::thread::Builder::new().spawn(move || drop(socket)));
    }
}
