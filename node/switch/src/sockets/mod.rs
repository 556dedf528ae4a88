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

mod send_queue;

use super::datapath::{Datapath, Task};
use super::driver::Driver;
use super::fabric::rate::NicRateLimiters;
use super::fabric::{DropReason, Fabric, FrameRoute, slot};
use super::migration::{Backlog, Mirror};
use super::offload::{self, Coalesced};
use berth_model::network::MTU;
use rustix::fs::{Mode, OFlags};
use send_queue::{Datagram, SendQueue};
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

/// Capacity of the queue of frames to each VM. The kernel itself queues only a few datagrams, fewer
/// than a TCP burst.
const QUEUE_MAX: usize = 1024;
/// How long a TCP segment for a VM is delayed, so that the following segments of its burst can be
/// merged with it.
const BURST_TIMEOUT: Duration = Duration::from_millis(1);

/// The driver that uses datagram sockets.
pub struct SocketDriver {
    /// The directory that contains the sockets.
    directory: PathBuf,
    /// A file descriptor of `directory`, used to address its sockets through `/proc/self/fd`. Their
    /// full paths could exceed the 107-byte limit of a socket address.
    directory_fd: OnceLock<OwnedFd>,
    /// Weak, because the datapath owns this driver.
    datapath: Weak<Datapath>,
    sockets: Mutex<BTreeMap<String, ServedSocket>>,
}

/// A NIC socket that is being served.
struct ServedSocket {
    outgoing: mpsc::Sender<Vec<u8>>,
    queue: Arc<SendQueue>,
    serving: Task,
}

impl SocketDriver {
    /// Creates a driver without NIC sockets.
    pub fn new(directory: PathBuf, datapath: &Arc<Datapath>) -> Arc<SocketDriver> {
        let (directory_fd, datapath, sockets) =
            (OnceLock::new(), Arc::downgrade(datapath), Mutex::default());
        Arc::new(SocketDriver { directory, directory_fd, datapath, sockets })
    }

    fn bind_socket(&self, socket_id: &str) -> io::Result<ServedSocket> {
        let short_directory = self.short_directory()?;
        let path = short_directory.join(format!("{socket_id}.switch"));
        // Remove a stale socket left by a previous switch process.
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        let queue = SendQueue::new(UnixDatagram::bind(&path)?);
        // Make the socket world-writable, because each hypervisor runs as a different user.
        fs::set_permissions(&path, Permissions::from_mode(0o666))?;
        let (outgoing, frames) = mpsc::channel(QUEUE_MAX);
        let (datapath, socket_id) = (self.datapath.clone(), socket_id.to_owned());
        let served = Arc::clone(&queue);
        let serving = Task::spawn(async move {
            let vm_socket = short_directory.join(format!("{socket_id}.vm"));
            tokio::select! {
                () = read(&served.socket, &socket_id, &vm_socket, &datapath) => {}
                () = write(&served, &socket_id, &vm_socket, frames, &datapath) => {}
            }
        });
        Ok(ServedSocket { outgoing, queue, serving })
    }

    /// Returns a short path to the socket directory, through `/proc/self/fd`.
    fn short_directory(&self) -> io::Result<PathBuf> {
        let directory_fd = match self.directory_fd.get() {
            Some(directory_fd) => directory_fd,
            None => {
                let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
                let directory_fd =
                    rustix::fs::open(self.directory.as_path(), flags, Mode::empty())?;
                self.directory_fd.get_or_init(|| directory_fd)
            }
        };
        Ok(PathBuf::from(format!("/proc/self/fd/{}", directory_fd.as_raw_fd())))
    }

    fn sockets(&self) -> MutexGuard<'_, BTreeMap<String, ServedSocket>> {
        self.sockets.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Driver for SocketDriver {
    fn follow(&self, fabric: &Arc<Fabric>) {
        let nic_sockets = &fabric.state().cables;
        let mut sockets = self.sockets();
        sockets.retain(|socket_id, plug| {
            nic_sockets.contains_key(socket_id) && !plug.serving.is_finished()
        });
        for socket_id in nic_sockets.keys() {
            if sockets.contains_key(socket_id) {
                continue;
            }
            match self.bind_socket(socket_id) {
                Ok(plug) => drop(sockets.insert(socket_id.clone(), plug)),
                Err(error) => tracing::warn!(%error, cable = socket_id, "cannot bind a NIC socket"),
            }
        }
    }

    fn serves(&self, socket_id: &str) -> bool {
        self.sockets().contains_key(socket_id)
    }

    fn deliver(&self, socket_id: &str, frame: Vec<u8>) -> Result<(), DropReason> {
        let sockets = self.sockets();
        let plug = sockets.get(socket_id).ok_or(DropReason::Unplugged)?;
        let permit = plug.outgoing.try_reserve().map_err(|_| DropReason::Full)?;
        plug.queue.record_accepted(&frame);
        permit.send(frame);
        Ok(())
    }

    fn mirror(&self, socket_id: &str, mirror: &Arc<Mirror>) -> io::Result<Box<dyn Backlog>> {
        let sockets = self.sockets();
        let queue = &sockets.get(socket_id).ok_or(io::ErrorKind::NotFound)?.queue;
        queue.set_mirror(mirror);
        Ok(Box::new(Arc::clone(queue)))
    }

    fn has_carried(&self, _: &str, _: u8, _: &FrameRoute) -> bool {
        false
    }

    fn dropped(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }
}

/// Reads frames from one VM and passes them to the datapath.
async fn read(socket: &UnixDatagram, socket_id: &str, peer: &Path, datapath: &Weak<Datapath>) {
    let mut is_connected = false;
    let vm_socket = format!("{socket_id}.vm");
    let mut buffer = vec![0; offload::READ_MAX];
    let mut frames = 0;
    let (mut buckets, started) = (NicRateLimiters::default(), Instant::now());
    loop {
        let received = socket.recv_from(&mut buffer).await;
        let Some(datapath) = datapath.upgrade() else { return };
        match received {
            // Any hypervisor may write to the socket, so accept only datagrams from this VM's
            // socket path.
            Ok((length, sender))
                if sender.as_pathname().is_some_and(|path| path.ends_with(&vm_socket)) =>
            {
                // Connect to the VM's socket. Between unconnected datagram sockets, the kernel
                // queues only a few datagrams and reports the socket as writable even when the
                // queue is full, so the switch and QEMU would both busy-loop when sending.
                is_connected = is_connected || socket.connect(peer).is_ok();
                let frame = &buffer[..length];
                let slot = slot(frame);
                let policy =
                    datapath.fabric().nic_policy(socket_id, slot).map(|it| (it.rates.out, it.mtu));
                let (rate, mtu) = policy.unwrap_or((0, MTU));
                let mut take = |frame| {
                    frames += 1;
                    datapath.receive_from_vm(socket_id, frame);
                };
                if offload::is_tcp_for_gateway(frame) {
                    take(frame.to_vec());
                } else if let Err(reason) = offload::fit(frame, mtu, take) {
                    datapath.count_drop(reason);
                }
                drop(datapath);
                if frames >= offload::FRAMES_PER_TURN {
                    frames = 0;
                    tokio::task::yield_now().await;
                }
                // Enforce the NIC's rate limit by pausing the reads. No frame is lost, because the
                // guest's kernel buffers outgoing frames meanwhile.
                wait(buckets.pause(slot, rate, length, started.elapsed())).await;
            }
            Ok(_) => datapath.count_drop(DropReason::Unplugged),
            Err(error) => {
                tracing::warn!(%error, cable = socket_id, "cannot read from a NIC socket");
                return;
            }
        }
    }
}

/// Writes queued frames to one VM, as fast as the VM accepts them.
async fn write(
    queue: &SendQueue,
    socket_id: &str,
    vm_socket: &Path,
    mut frames: mpsc::Receiver<Vec<u8>>,
    datapath: &Weak<Datapath>,
) {
    let mut has_warned = false;
    let (mut buckets, started) = (NicRateLimiters::default(), Instant::now());
    let mut next = None;
    loop {
        if next.is_none() {
            next = frames.recv().await;
        }
        let Some(mut frame) = next.take() else { return };
        let slot = slot(&frame);
        let fabric = datapath.upgrade().map(|datapath| datapath.fabric());
        let policy = fabric.as_ref().and_then(|it| it.nic_policy(socket_id, slot));
        let rate = policy.map_or(0, |it| it.rates.into);
        if let Some(policy) = policy.filter(|it| it.rates.out == 0 && it.uplink.is_none()) {
            offload::raise_mss(&mut frame, policy.mtu);
        }
        drop(fabric);
        wait(buckets.pause(slot, rate, frame.len(), started.elapsed())).await;
        let (mut merged, mut count) = (Coalesced::new(&frame), 1);
        if rate == 0 && merged.is_tcp_over_ipv4() {
            next = coalesce(&mut merged, &mut count, &mut frames).await;
        }
        let datagram = merged.plain();
        let sent = queue.socket.send_to(datagram, vm_socket).await;
        queue.record_sent(Datagram { frames: count, length: datagram.len() });
        match sent {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                datapath
                    .upgrade()
                    .iter()
                    .for_each(|datapath| datapath.count_drop(DropReason::Refused));
                if !std::mem::replace(&mut has_warned, true) {
                    let cable = socket_id;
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

/// Appends the TCP segments that arrive next on `frames` to `merged`, and adds their number to
/// `count`. Returns the first frame that cannot be appended.
async fn coalesce(
    merged: &mut Coalesced,
    count: &mut usize,
    frames: &mut mpsc::Receiver<Vec<u8>>,
) -> Option<Vec<u8>> {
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
        *count += 1;
    }
}

async fn wait(pause: Duration) {
    if !pause.is_zero() {
        tokio::time::sleep(pause).await;
    }
}
