//! Messages between a node and the guest agent in a container VM, over the channel of the agent
//! port.
//!
//! ```text
//!  node                                     agent (PID 1)
//!       ◄── Ready{standing: Idle} ───────         once a node says hello
//!       ─── Clock, Entropy ──────────────►
//!       ─── Setup(GuestSpec) ────────────►        mounts, network, process
//!       ◄── Started | StartFailed | SetupFailed
//!       ─── StdinData… Signal Resize LogCredit ►
//!       ◄── StdinCredit… ────────────────
//!       ◄── Exited ──────────────────────         output complete, disks unmounted
//!       ─── PowerOff ────────────────────►        the acknowledgement
//! ```
//!
//! Each exec process has its own message exchange, see [`crate::container::exec`].
//!
//! A VM that is booted in advance first gets a warm-up (`Rehearse`). It is idle again once it sends
//! `Rehearsed`.
//!
//! A restarted node process sends a hello with a new endpoint. It receives the messages that its
//! predecessor did not consume, then `Ready` with the current [`GuestStatus`]. It must ignore
//! duplicates.
//!
//! The node controls stopping: it sends the stop signal, sends SIGKILL after the grace period, and
//! then powers the VM off. The agent has only one timer. It powers off [`LINGER_SECONDS`] after an
//! exit that no node acknowledged, and the exit status is then in the last log record.
//!
//! Container output does not use this channel. It is written as records to the log port, see
//! `berth_wire::record`. The payload of the exit record is an encoded [`ExitStatus`].
//!
//! An agent lives as long as its container, so it may be older or newer than its node. New variants
//! go at the end and need a new protocol version. They are not sent to a peer with a lower version.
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
use crate::ids::VolumeId;
use crate::stream::{Sample, bytes};
use crate::units::Bytes;
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use crate::compat::in_guest::*;

/// Versions of this protocol that this build speaks.
pub const PROTOCOL_MIN: u16 = 3;
pub const PROTOCOL_MAX: u16 = 9;
/// The first version whose agents know `Halt`.
pub const HALTS_SINCE: u16 = 4;
/// The first version whose agents take a `Clock` gently while their container runs. Those before set the
/// clock each time, be it by a moment back.
pub const CLOCKS_SINCE: u16 = 4;
/// The first version whose agents mount volumes.
pub const VOLUMES_SINCE: u16 = 4;
/// The first version whose agents know `SetNics`.
pub const NICS_SINCE: u16 = 5;
/// The first version with devices, volume subpaths and `ReadModule`.
pub const DEVICES_SINCE: u16 = 6;
/// The first version whose agents serve and mount shared volumes.
pub const SHARED_VOLUMES_SINCE: u16 = 7;
/// The first version with pushed files and privileged containers.
pub const FILES_SINCE: u16 = 8;
/// The first version with `FlushFailed`, `HostShutdown` and copies into mounts of a stopped container.
pub const FLUSH_SINCE: u16 = 9;

/// Name of the virtio-serial port that carries the channel.
pub const AGENT_PORT: &str = "berth.agent";
/// Name of the virtio-serial port whose host end is the log file.
pub const LOG_PORT: &str = "berth.log";
/// virtio-blk serial of the read-only squashfs disk with the image.
pub const BASE_SERIAL: &str = "base";
/// virtio-blk serial of the writable ext4 disk.
pub const DELTA_SERIAL: &str = "delta";
/// MAC address of the network device of an unassigned VM. The container that gets the VM sets its
/// own.
pub const UNASSIGNED_MAC: [u8; 6] = [0x52, 0x54, 0x00, 0x00, 0x00, 0x00];
/// First argument of the agent's executable when it runs as the warm-up process.
pub const WARM_UP_ARGUMENT: &str = "--rehearsal";

/// How many bytes of stdin a node may have sent beyond what the process took. The first credit is
/// this much; [`GuestToHost::StdinCredit`] raises it.
pub const STDIN_WINDOW: u64 = 256 << 10;
/// Most bytes of one `StdinData`: with its header it is one frame of the channel.
pub const STDIN_DATA_MAX: usize = 32_000;
/// Most bytes of one [`ModuleChunk`].
pub const MODULE_CHUNK_MAX: usize = 128 << 10;
/// What the log may grow beyond its credit: the exit record.
pub const LOG_RESERVE: u64 = 256;
/// How long an ended container VM waits for `PowerOff`.
pub const LINGER_SECONDS: u64 = 60;
/// How long a guest waits for NFS servers to accept its cached writes. This covers the failover of
/// a file server.
pub const FLUSH_SECONDS: u64 = 120;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostToGuest {
    /// What to run. Taken once in a guest's life.
    Setup(Box<GuestSpec>),
    /// Nanoseconds since 1970 UTC. Before `Setup` the wall clock is set; afterwards it follows, by and by
    /// where it is off by little.
    Clock { unix_ns: u64 },
    /// At least 32 random bytes for the kernel's pool; a guest restored from a template needs them
    /// before anything else.
    Entropy { bytes: Vec<u8> },
    /// At most [`STDIN_DATA_MAX`] bytes, within the credit.
    StdinData {
        #[serde(with = "bytes")]
        bytes: Vec<u8>,
    },
    /// No more stdin. With a terminal this has no effect, as with Docker.
    StdinEof,
    /// The terminal's size; of no effect without one.
    Resize { rows: u16, columns: u16 },
    /// To the container's main process. As PID 1 of its namespace it does not hear signals that it
    /// has no handler for, SIGKILL and SIGSTOP apart; in its first moments they wait for one.
    Signal { number: u8 },
    /// The log may grow to this many bytes.
    LogCredit { upto: u64 },
    /// Answer with `Stats`.
    SampleStats,
    /// Ends everything, unmounts and cuts the power. After `Exited` it is the acknowledgement.
    PowerOff,
    /// Halts the container's processes, or lets them go on. Answered with `Frozen`. The agent goes on
    /// serving, and so does the clock.
    Freeze { frozen: bool },
    /// To a process beside the main one; `exec` is a number that the node drew for it.
    Exec { exec: u32, say: ToExec },
    /// Other limits of the running container.
    Limit(Box<Limits>),
    /// Runs a container of nothing on scratch disks, without a log, and forgets it: whatever comes next
    /// finds its way warm. Only before `Setup`; answered with `Rehearsed`.
    Rehearse(Box<GuestSpec>),
    /// Halts the container's processes for at most so long, or lets them go on at once if that is zero;
    /// said again, the time begins anew. Answered with `Frozen`. What `Freeze` holds stays held, and a
    /// signal ends it.
    Halt { seconds: u16 },
    /// The volume's disk has this size now; its file system is to fill it.
    GrowVolume { volume: VolumeId, size: Bytes },
    /// Lets nothing be written to the volume for at most so long, or lets it go on at once if that is zero.
    /// Answered with `VolumeFrozen`.
    FreezeVolume { volume: VolumeId, seconds: u16 },
    /// All NICs that the container is to have: once before `Setup`, and whenever they change. Answered with
    /// `NicsSet`.
    SetNics(Box<GuestNics>),
    /// The answer to `ReadModule`.
    Module(Box<ModuleChunk>),
    /// As `PowerOff`, but no exit is recorded, so the run counts as lost with its host.
    HostShutdown,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestToHost {
    /// The agent is there; first message to each node process.
    Ready {
        /// As `uname -r` prints it.
        kernel: String,
        /// Version of the agent.
        agent: String,
        /// Time since the kernel started.
        uptime_ns: u64,
        standing: GuestStatus,
    },
    Started {
        /// In the guest's own numbering.
        pid: u32,
        /// Wall clock, nanoseconds since 1970 UTC.
        time_ns: u64,
    },
    StartFailed(StartFailure),
    /// The container's surroundings could not be made; the text says what and why.
    SetupFailed {
        text: String,
    },
    /// Stdin may be sent up to this many bytes in all, counted over the container's life.
    StdinCredit {
        upto: u64,
    },
    Stats(Box<Sample>),
    /// The process ended, all output is in the log port, the disks are unmounted.
    Exited(ExitStatus),
    /// The container's processes are halted, or go on.
    Frozen {
        frozen: bool,
    },
    Exec {
        exec: u32,
        said: FromExec,
    },
    /// After each health check, and after `Ready` if there was one.
    Health(Box<HealthReport>),
    /// The warm-up has finished, and the agent is idle again.
    Rehearsed,
    /// `false` also where it could not be frozen.
    VolumeFrozen {
        volume: VolumeId,
        frozen: bool,
    },
    /// The container has these NICs, and no others.
    NicsSet {
        slots: Vec<u8>,
    },
    /// Answered with `Module`. A busy node may drop it; the guest then asks again.
    ReadModule(Box<ModuleRequest>),
    /// Cached writes could not be stored. It precedes `Exited`, and a `Ready` that reports the exit.
    FlushFailed {
        text: String,
    },
}

/// Asks for a part of the file of a kernel module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleRequest {
    /// The guest process that waits for the answer.
    pub pid: u32,
    /// As `uname -r` prints it.
    pub kernel: String,
    /// With underscores, without `.ko`.
    pub name: String,
    pub offset: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleChunk {
    pub request: ModuleRequest,
    /// Of the whole file; 0 if the node does not have it.
    pub size: u64,
    /// From the request's offset.
    #[serde(with = "bytes")]
    pub bytes: Vec<u8>,
}

/// The agent's state, for a node that has no prior knowledge of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GuestStatus {
    /// Waits for `Setup`.
    Idle,
    /// `Setup` was taken; no verdict yet.
    Starting,
    Running {
        pid: u32,
        /// Bytes of stdin that came so far.
        stdin_received: u64,
        /// Bytes of stdin that may have been sent in all.
        stdin_upto: u64,
    },
    /// The process ended; its output is still on the way into the log.
    Ending,
    Exited(ExitStatus),
    StartFailed(StartFailure),
    SetupFailed {
        text: String,
    },
}

/// The process could not be started, in Docker's words.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartFailure {
    /// 127: not found; 126: found, but not executable; 128: anything else.
    pub code: u8,
    /// Such as `exec: "nope": executable file not found in $PATH`.
    pub text: String,
}

/// How the container's main process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitStatus {
    pub cause: ExitCause,
    /// The kernel killed a process of the container for want of memory.
    pub oom_killed: bool,
    /// Wall clock, nanoseconds since 1970 UTC.
    pub time_ns: u64,
    /// Bytes of output records in the log before the exit record: the log is whole when the file
    /// has them.
    pub log_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExitCause {
    /// Its exit code.
    Code(u8),
    /// The signal that ended it.
    Signal(u8),
}

impl ExitStatus {
    pub fn code(&self) -> i32 {
        self.cause.code()
    }
}

impl ExitCause {
    /// As Docker counts: 128 + signal for a process that a signal ended.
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
    fn a_signal_counts_128_more() {
        let status = |cause| ExitStatus { cause, oom_killed: false, time_ns: 0, log_bytes: 0 };
        assert_eq!(status(ExitCause::Code(7)).code(), 7);
        assert_eq!(status(ExitCause::Signal(9)).code(), 137);
    }
}
