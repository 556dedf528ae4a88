//! Messages between a node and the guest agent in a container VM, over the channel of the agent
//! port.
//!
//! ```text
//!  node                                     agent (PID 1)
//!       ◄── Ready{standing: Idle} ───────         after a node's hello
//!       ─── Clock, Entropy ──────────────►
//!       ─── Setup(GuestSpec) ────────────►        mounts, network, process
//!       ◄── Started | StartFailed | SetupFailed
//!       ─── StdinData… Signal Resize LogCredit ►
//!       ◄── StdinCredit… ────────────────
//!       ◄── Exited ──────────────────────         output complete, disks unmounted
//!       ─── PowerOff ────────────────────►        the acknowledgement
//! ```
//!
//! Each exec process has its own message exchange, see [`crate::container::exec`]. Its messages are
//! carried in the `say` and `said` fields of the `Exec` variants.
//!
//! A VM that is booted in advance first gets a warm-up (`Rehearse`). It is idle again once it sends
//! `Rehearsed`.
//!
//! A restarted node process starts with fresh channel state and sends a hello. It receives the
//! messages that the previous node process did not consume, then `Ready` with the current
//! [`GuestStatus`]. It must ignore duplicates.
//!
//! The node controls stopping: it sends the stop signal, sends SIGKILL after the grace period, and
//! then powers the VM off. The agent has only one timer. It powers off [`LINGER_SECONDS`] after an
//! exit that no node acknowledged, and the exit status is then in the last log record.
//!
//! Container output does not use this channel. It is written as records to the log port, see
//! `berth_wire::record`. The payload of the exit record is an encoded [`ExitStatus`].
//!
//! An agent lives as long as its container, so it may be older or newer than its node. New message
//! variants go at the end of their enum and need a new protocol version. They are not sent to a
//! peer with a lower version.
//!
//! This file has the messages. The payloads of `Setup` and `SetNics` are in `spec` and
//! `capabilities`.

mod capabilities;
mod spec;

pub use capabilities::{CAPABILITY_NAMES, Capabilities};
pub use spec::{
    GuestLease, GuestNetwork, GuestNic, GuestNics, GuestSpec, ProcessSpec, Stdio, TmpfsMount,
};

use crate::container::confinement::Limits;
use crate::container::exec::{FromExec, ToExec};
use crate::container::health::HealthReport;
use crate::ids::{SecretId, VolumeId};
use crate::secret::Plaintext;
use crate::stream::{Sample, bytes};
use crate::units::Bytes;
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use crate::compat::in_guest::*;

/// The range of protocol versions that this build supports.
pub const PROTOCOL_MIN: u16 = 3;
pub const PROTOCOL_MAX: u16 = 12;
/// The first guest protocol version whose agents support the `Halt` message.
pub const HALTS_SINCE: u16 = 4;
/// The first guest protocol version whose agents slew the clock on a `Clock` message while their
/// container runs. Earlier agents step the clock each time, even backwards.
pub const CLOCKS_SINCE: u16 = 4;
/// The first guest protocol version whose agents mount volumes.
pub const VOLUMES_SINCE: u16 = 4;
/// The first version whose agents support `SetNics`.
pub const NICS_SINCE: u16 = 5;
/// The first guest protocol version with devices, volume subpaths and the `ReadModule` message.
pub const DEVICES_SINCE: u16 = 6;
/// The first version whose agents serve and mount shared volumes.
pub const SHARED_VOLUMES_SINCE: u16 = 7;
/// The first guest protocol version with bind mounts of uploaded (pushed) files, and with
/// privileged containers.
pub const FILES_SINCE: u16 = 8;
/// The first guest protocol version with the `FlushFailed` and `HostShutdown` messages, and with
/// `docker cp` into the mounts of a stopped container.
pub const FLUSH_SINCE: u16 = 9;
/// The first guest protocol version whose agents notify file watchers of a push.
pub const WATCHERS_SINCE: u16 = 10;
/// The first guest protocol version whose agents export a file disk beside a container's process.
pub const FILE_DISKS_SINCE: u16 = 10;
/// The first guest protocol version whose agents mount secrets and configs.
pub const SECRETS_SINCE: u16 = 11;
/// The first guest protocol version whose agents provide the Docker socket.
pub const DOCKER_SOCKET_SINCE: u16 = 12;
/// The first guest protocol version whose agents send `Health` when a process without a check exits.
pub const EARLY_EXIT_SINCE: u16 = 12;

/// Name of the virtio-serial port that carries the messages between the node and the guest agent.
pub const AGENT_PORT: &str = "berth.agent";
/// Name of the virtio-serial port whose host end is the log file.
pub const LOG_PORT: &str = "berth.log";
/// virtio-blk serial of the read-only squashfs disk with the image.
pub const BASE_SERIAL: &str = "base";
/// virtio-blk serial of the writable ext4 disk.
pub const DELTA_SERIAL: &str = "delta";
/// MAC address of the network device of a VM that is not yet assigned to a container. On
/// assignment, the container's own MAC replaces it.
pub const UNASSIGNED_MAC: [u8; 6] = [0x52, 0x54, 0x00, 0x00, 0x00, 0x00];
/// First argument of the agent's executable when it runs as the warm-up process.
pub const WARM_UP_ARGUMENT: &str = "--rehearsal";

/// Maximum number of stdin bytes that a node may send beyond the bytes that the process has
/// consumed. This is also the initial credit, which [`GuestToHost::StdinCredit`] raises.
pub const STDIN_WINDOW: u64 = 256 << 10;
/// Maximum payload of one `StdinData`. With its header, such a message fits in one channel frame.
pub const STDIN_DATA_MAX: usize = 32_000;
/// Maximum payload of one [`ModuleChunk`].
pub const MODULE_CHUNK_MAX: usize = 128 << 10;
/// Bytes by which the log may exceed the limit set by `LogCredit`, to make space for the exit
/// record.
pub const LOG_RESERVE: u64 = 256;
/// How long a container VM waits for `PowerOff` after its process has exited.
pub const LINGER_SECONDS: u64 = 60;
/// How long a guest waits for NFS servers to accept its cached writes. This is long enough for a
/// file server to fail over to another host.
pub const FLUSH_SECONDS: u64 = 120;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostToGuest {
    /// The container to run. A guest accepts only one `Setup`.
    Setup(Box<GuestSpec>),
    /// The host's time, in nanoseconds since 1970 UTC. Before `Setup`, the guest steps its wall
    /// clock. Afterwards, it slews the clock if the offset is small.
    Clock { unix_ns: u64 },
    /// At least 32 random bytes for the kernel's entropy pool. A guest that was restored from a
    /// template needs them before anything else.
    Entropy { bytes: Vec<u8> },
    /// Stdin data: at most [`STDIN_DATA_MAX`] bytes, and no more than the flow-control credit
    /// allows.
    StdinData {
        #[serde(with = "bytes")]
        bytes: Vec<u8>,
    },
    /// Closes stdin. As in Docker, this has no effect with a terminal.
    StdinEof,
    /// Resizes the terminal. Ignored if the process has no terminal.
    Resize { rows: u16, columns: u16 },
    /// Sends a signal to the container's main process. As PID 1 of its namespace, the process
    /// ignores signals without a handler, except SIGKILL and SIGSTOP. Shortly after the start, a
    /// signal is deferred until a handler is installed.
    Signal { number: u8 },
    /// Lets the log grow to `upto` bytes. An agent of an earlier release ignores a lower limit.
    LogCredit { upto: u64 },
    /// Requests a `Stats` message.
    SampleStats,
    /// Kills all processes, unmounts the disks and powers off. After `Exited`, this also
    /// acknowledges the exit.
    PowerOff,
    /// Freezes or thaws the container's processes. Answered with `Frozen`. The agent and the
    /// guest's clock keep running.
    Freeze { frozen: bool },
    /// A message (`say`) for an exec process. `exec` is the ID that the node allocated for the
    /// process.
    Exec { exec: u32, say: ToExec },
    /// Updates the limits of the running container.
    Limit(Box<Limits>),
    /// Warm-up: runs an empty container on scratch disks, without a log, and discards it, so that
    /// the real container starts with warm caches. Valid only before `Setup`. Answered with
    /// `Rehearsed`.
    Rehearse(Box<GuestSpec>),
    /// Freezes the container's processes for at most `seconds`. A `Halt` with zero seconds, or a
    /// `Signal`, thaws them early. Repeating the message restarts the timer. A container that
    /// `Freeze` has paused stays frozen afterwards. Answered with `Frozen`.
    Halt { seconds: u16 },
    /// The volume's disk has grown to `size`. The agent grows the file system to fill it.
    GrowVolume { volume: VolumeId, size: Bytes },
    /// Blocks writes to the volume for at most `seconds`. A value of zero unblocks them. Answered
    /// with `VolumeFrozen`.
    FreezeVolume { volume: VolumeId, seconds: u16 },
    /// The complete set of the container's NICs. Sent once before `Setup`, and on every change.
    /// Answered with `NicsSet`.
    SetNics(Box<GuestNics>),
    /// The answer to `ReadModule`.
    Module(Box<ModuleChunk>),
    /// Like `PowerOff`, but the agent records no exit status, so the run is treated as if its host
    /// had failed.
    HostShutdown,
    /// The data of a secret or config that the container mounts. Sent before `Setup`.
    Secret { id: SecretId, data: Plaintext },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestToHost {
    /// The agent is ready. Sent once to each new node process. `standing` is the guest's current
    /// status.
    Ready {
        /// The kernel release, as printed by `uname -r`.
        kernel: String,
        /// Version of the agent.
        agent: String,
        /// Time since the kernel started.
        uptime_ns: u64,
        standing: GuestStatus,
    },
    Started {
        /// The PID in the guest's root PID namespace.
        pid: u32,
        /// Wall clock, nanoseconds since 1970 UTC.
        time_ns: u64,
    },
    StartFailed(StartFailure),
    /// The container's mounts, network or cgroup could not be set up. `text` describes the failure.
    SetupFailed {
        text: String,
    },
    /// Lets the node send stdin until the total sent since the container's start reaches `upto`
    /// bytes.
    StdinCredit {
        upto: u64,
    },
    Stats(Box<Sample>),
    /// The process has exited, all output is written to the log port, and the disks are unmounted.
    Exited(ExitStatus),
    /// The container's processes have been frozen or thawed.
    Frozen {
        frozen: bool,
    },
    Exec {
        exec: u32,
        said: FromExec,
    },
    /// Sent after each health check, and after `Ready` if the container has a health check.
    Health(Box<HealthReport>),
    /// The warm-up has finished, and the agent is idle again.
    Rehearsed,
    /// Writes to the volume have been blocked or unblocked. `frozen` is also `false` if the freeze
    /// failed.
    VolumeFrozen {
        volume: VolumeId,
        frozen: bool,
    },
    /// Acknowledges `SetNics` with the slots of all NICs that the container has.
    NicsSet {
        slots: Vec<u8>,
    },
    /// Requests a chunk of a kernel module. Answered with `Module`. A busy node may drop the
    /// request, and the guest then retries.
    ReadModule(Box<ModuleRequest>),
    /// The container's cached writes could not be flushed to storage when it exited. The agent
    /// sends this message before `Exited`, and before any `Ready` message that reports the exit.
    FlushFailed {
        text: String,
    },
}

/// A request for one chunk of a kernel module's file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleRequest {
    /// PID of the guest process that waits for the response.
    pub pid: u32,
    /// The kernel release, as printed by `uname -r`.
    pub kernel: String,
    /// The module name, with underscores and without `.ko`.
    pub name: String,
    pub offset: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleChunk {
    pub request: ModuleRequest,
    /// Size of the whole file, or 0 if the node does not have the module.
    pub size: u64,
    /// The file's content, starting at the request's offset.
    #[serde(with = "bytes")]
    pub bytes: Vec<u8>,
}

/// The agent's state, for a node that has no prior knowledge of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestStatus {
    /// The agent is waiting for `Setup`.
    Idle,
    /// `Setup` was accepted, and the start has neither succeeded nor failed yet.
    Starting,
    Running {
        pid: u32,
        /// Total bytes of stdin received so far.
        stdin_received: u64,
        /// The total number of stdin bytes that the node may send, counted from the container's
        /// start.
        stdin_upto: u64,
    },
    /// The process has exited, and its remaining output is being written to the log.
    Ending,
    Exited(ExitStatus),
    StartFailed(StartFailure),
    SetupFailed {
        text: String,
    },
}

/// A failure to start a process, with Docker's exit code and error text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartFailure {
    /// Docker's exit code for the failure: 127 if the program was not found, 126 if it is not
    /// executable, and 128 otherwise.
    pub code: u8,
    /// The error text, such as `exec: "nope": executable file not found in $PATH`.
    pub text: String,
}

/// How the container's main process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitStatus {
    pub cause: ExitCause,
    /// Whether a process of the container was killed for lack of memory.
    pub oom_killed: bool,
    /// Wall clock, nanoseconds since 1970 UTC.
    pub time_ns: u64,
    /// Total size of the output records that precede the exit record in the container's log. The
    /// log file holds all output once it has reached this size.
    pub log_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExitCause {
    /// The process exited with this code.
    Code(u8),
    /// The process was killed by this signal.
    Signal(u8),
}

impl ExitStatus {
    pub fn code(&self) -> i32 {
        self.cause.code()
    }
}

impl ExitCause {
    /// Returns the exit code by Docker's convention: 128 + the signal number for a killed process.
    pub fn code(self) -> i32 {
        match self {
            ExitCause::Code(code) => i32::from(code),
            ExitCause::Signal(signal) => 128 + i32::from(signal),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_exit_code_is_128_plus_signal() {
        let status = |cause| ExitStatus { cause, oom_killed: false, time_ns: 0, log_bytes: 0 };
        assert_eq!(status(ExitCause::Code(7)).code(), 7);
        assert_eq!(status(ExitCause::Signal(9)).code(), 137);
    }
}
