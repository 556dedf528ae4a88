//! The unprivileged driver: one pair of datagram sockets per VM.
//!
//! ```text
//! VM ── <id>.vm ◄─► <id>.switch ── this process
//! ```
//!
//! Guarantees:
//! - A VM that does not read loses its own frames and blocks no other VM.
//! - A socket is served for as long as it is in the network state, regardless of other VMs.
//!
//! A rate-limited NIC also delays the other NICs of its VM, because they share the socket.

use super::datapath::{Datapath, Task};
use super::driver::Driver;
use super::fabric::rate::NicRateLimiters;
use super::fabric::{DropReason, Fabric, FrameRoute, slot};
use super::offload::{self, Coalesced};
use berth_model::network::MTU;
use rustix::fs::{Mode, OFlags};
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;
use tokio::net::UnixDatagram;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Length of each VM's outgoing frame queue. The kernel queues only a few datagrams, fewer than a
/// TCP burst.
const WAITING_MAX: usize = 1024;
/// How long a TCP segment waits for the rest of its burst.
const BURST_TIMEOUT: Duration = Duration::from_millis(1);

/// The driver that uses datagram sockets.
pub struct SocketDriver {
    /// The directory that contains the sockets.
    directory: PathBuf,
    /// A descriptor of `directory`. Socket paths are limited to 107 bytes, and paths through
    /// `/proc/self/fd` are short.
    opened: OnceLock<OwnedFd>,
    /// Weak, because the datapath owns this driver.
    wires: Weak<Datapath>,
    plugs: Mutex<BTreeMap<String, ServedSocket>>,
}

/// A NIC socket that is being served.
struct ServedSocket {
    outgoing: mpsc::Sender<Vec<u8>>,
    serving: Task,
}

impl SocketDriver {
    /// Creates a driver without NIC sockets.
    pub fn new(directory: PathBuf, wires: &Arc<Datapath>) -> Arc<SocketDriver> {
        let (opened, wires, plugs) = (OnceLock::new(), Arc::downgrade(wires), Mutex::default());
        Arc::new(SocketDriver { directory, opened, wires, plugs })
    }

    fn plug(&self, word: &str) -> io::Result<ServedSocket> {
        let place = self.place()?;
        let path = place.join(format!("{word}.switch"));
        // Remove a stale socket left by a previous switch process.
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        let socket = UnixDatagram::bind(&path)?;
        // Each hypervisor runs as a different user.
        fs::set_permissions(&path, Permissions::from_mode(0o666))?;
        let (outgoing, frames) = mpsc::channel(WAITING_MAX);
        let (wires, word) = (self.wires.clone(), word.to_owned());
        let serving = Task::spawn(async move {
            let machine = place.join(format!("{word}.vm"));
            tokio::select! {
                () = read(&socket, &word, &machine, &wires) => {}
                () = write(&socket, &word, &machine, frames, &wires) => {}
            }
        });
        Ok(ServedSocket { outgoing, serving })
    }

    /// Returns a short path to the socket directory, through `/proc/self/fd`.
    fn place(&self) -> io::Result<PathBuf> {
        let opened = match self.opened.get() {
            Some(opened) => opened,
            None => {
                let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
                let opened = rustix::fs::open(self.directory.as_path(), flags, Mode::empty())?;
                self.opened.get_or_init(|| opened)
            }
        };
        Ok(PathBuf::from(format!("/proc/self/fd/{}", opened.as_raw_fd())))
    }

    fn plugs(&self) -> MutexGuard<'_, BTreeMap<String, ServedSocket>> {
        self.plugs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Driver for SocketDriver {
    fn follow(&self, fabric: &Arc<Fabric>) {
        let cables = &fabric.state().cables;
        let mut plugs = self.plugs();
        plugs.retain(|word, plug| cables.contains_key(word) && !plug.serving.is_over());
        for word in cables.keys() {
            if plugs.contains_key(word) {
                continue;
            }
            match self.plug(word) {
                Ok(plug) => drop(plugs.insert(word.clone(), plug)),
                Err(error) => tracing::warn!(%error, cable = word, "cannot bind a NIC socket"),
            }
        }
    }

    fn is_in_user_space(&self) -> bool {
        true
    }

    fn serves(&self, word: &str) -> bool {
        self.plugs().contains_key(word)
    }

    fn give(&self, word: &str, frame: Vec<u8>) -> Result<(), DropReason> {
        match self.plugs().get(word) {
            Some(plug) => plug.outgoing.try_send(frame).map_err(|_| DropReason::Full),
            None => Err(DropReason::Unplugged),
        }
    }

    fn has_carried(&self, _: &str, _: u8, _: &FrameRoute) -> bool {
        false
    }

    fn dropped(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }
}

/// Reads frames from one VM and passes them to the datapath.
async fn read(socket: &UnixDatagram, word: &str, peer: &Path, wires: &Weak<Datapath>) {
    let mut is_connected = false;
    let machine = format!("{word}.vm");
    let mut buffer = vec![0; offload::READ_MAX];
    let mut frames = 0;
    let (mut buckets, began) = (NicRateLimiters::default(), Instant::now());
    loop {
        let received = socket.recv_from(&mut buffer).await;
        let Some(wires) = wires.upgrade() else { return };
        match received {
            // Any hypervisor may write to the socket, so accept only datagrams from this VM's
            // socket path.
            Ok((length, sender))
                if sender.as_pathname().is_some_and(|path| path.ends_with(&machine)) =>
            {
                // Between unconnected sockets, the kernel queues only a few datagrams and reports a
                // full queue as writable, so both senders would spin.
                is_connected = is_connected || socket.connect(peer).is_ok();
                let frame = &buffer[..length];
                let slot = slot(frame);
                let policy = wires.fabric().gate(word, slot).map(|it| (it.rates.out, it.mtu));
                let (rate, mtu) = policy.unwrap_or((0, MTU));
                let mut take = |frame| {
                    frames += 1;
                    wires.take_from_machine(word, frame);
                };
                if offload::is_tcp_for_gateway(frame) {
                    take(frame.to_vec());
                } else if let Err(reason) = offload::fit(frame, mtu, take) {
                    wires.lose(reason);
                }
                drop(wires);
                if frames >= offload::FRAMES_PER_TURN {
                    frames = 0;
                    tokio::task::yield_now().await;
                }
                // While the rate limiter waits, the guest's kernel buffers outgoing frames.
                wait(buckets.pause(slot, rate, length, began.elapsed())).await;
            }
            Ok(_) => wires.lose(DropReason::Unplugged),
            Err(error) => {
                tracing::warn!(%error, cable = word, "cannot read from a NIC socket");
                return;
            }
        }
    }
}

/// Writes queued frames to one VM, as fast as the VM accepts them.
async fn write(
    socket: &UnixDatagram,
    word: &str,
    machine: &Path,
    mut frames: mpsc::Receiver<Vec<u8>>,
    wires: &Weak<Datapath>,
) {
    let mut is_told = false;
    let (mut buckets, began) = (NicRateLimiters::default(), Instant::now());
    let mut next = None;
    loop {
        if next.is_none() {
            next = frames.recv().await;
        }
        let Some(mut frame) = next.take() else { return };
        let slot = slot(&frame);
        let fabric = wires.upgrade().map(|wires| wires.fabric());
        let policy = fabric.as_ref().and_then(|it| it.gate(word, slot));
        let rate = policy.map_or(0, |it| it.rates.into);
        if let Some(policy) = policy.filter(|it| it.rates.out == 0 && it.uplink.is_none()) {
            offload::raise_mss(&mut frame, policy.mtu);
        }
        drop(fabric);
        wait(buckets.pause(slot, rate, frame.len(), began.elapsed())).await;
        let mut merged = Coalesced::new(&frame);
        if rate == 0 && merged.is_tcp_over_ipv4() {
            next = coalesce(&mut merged, &mut frames).await;
        }
        match socket.send_to(merged.plain(), machine).await {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                wires.upgrade().iter().for_each(|wires| wires.lose(DropReason::Refused));
                if !std::mem::replace(&mut is_told, true) {
                    let cable = word;
                    tracing::warn!(
                        cable,
                        "cannot send frames to the VM; run the switch as the node's user"
                    );
                }
            }
            // The frame is lost if the VM has not started yet or has stopped.
            Ok(_) | Err(_) => {}
        }
    }
}

/// Appends the following segments to `merged`. Returns the first frame that cannot be appended.
async fn coalesce(merged: &mut Coalesced, frames: &mut mpsc::Receiver<Vec<u8>>) -> Option<Vec<u8>> {
    let deadline = Instant::now() + BURST_TIMEOUT;
    loop {
        let frame = match frames.try_recv() {
            Ok(frame) => frame,
            Err(_) if merged.expects_more() => {
                tokio::time::timeout_at(deadline, frames.recv()).await.ok()??
            }
            Err(_) => return None,
        };
        if !merged.append(&frame) {
            return Some(frame);
        }
    }
}

async fn wait(pause: Duration) {
    if !pause.is_zero() {
        tokio::time::sleep(pause).await;
    }
}
