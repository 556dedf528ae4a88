//! Exec: additional processes in a container, and the messages about them that node and agent
//! exchange over the channel of `guest`.
//!
//! ```text
//!  node                                     agent
//!       ─── Start ───────────────────────►        in the container's namespaces and cgroup
//!       ◄── Started | StartFailed ────────
//!       ─── Stdin… Eof Resize ───────────►        within the credit for stdin
//!       ◄── Output… StdinCredit ─────────         within the credit for output
//!       ─── OutputCredit ────────────────►
//!       ◄── Exited ──────────────────────         the final message
//! ```
//!
//! Output goes to the attached client and is not stored. If the node detaches or disappears, stdin
//! is closed. The process keeps running, and its output is dropped.

use crate::container::guest_operation::GuestOperation;
use crate::guest::{ExitCause, ProcessSpec, StartFailure};
use crate::ids::{ContainerId, ExecId};
use crate::stream::{OutputStream, bytes};
use serde::{Deserialize, Serialize};

/// Flow-control window for an exec's output: the bytes that the agent may send at first, and the
/// most that may be in flight to the node. The equivalent for stdin is
/// [`crate::guest::STDIN_WINDOW`].
pub const OUTPUT_WINDOW: u64 = 256 << 10;

/// Returns how much of the flow-control window one chunk of exec output uses: its length plus a
/// fixed overhead, so that a flood of small chunks is bounded too.
pub const fn output_cost(length: usize) -> u64 {
    length as u64 + 64
}

/// A message from the node to the guest agent about one exec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToExec {
    Start(Box<ProcessSpec>),
    /// Like `Start`, but runs a guest operation in the agent's own code instead of a program.
    Errand(GuestOperation),
    Stdin(#[serde(with = "bytes")] Vec<u8>),
    /// Closes stdin. Has no effect with a terminal.
    Eof,
    Resize {
        rows: u16,
        columns: u16,
    },
    /// Lets the agent send output until the total [`output_cost`] of all chunks reaches `upto`.
    OutputCredit {
        upto: u64,
    },
    /// The client has detached. Stdin is closed, and further output is discarded.
    Leave,
}

/// A message from the guest agent to the node about one exec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromExec {
    Started {
        /// The PID in the container's PID namespace.
        pid: u32,
    },
    StartFailed(StartFailure),
    Output {
        stream: OutputStream,
        #[serde(with = "bytes")]
        bytes: Vec<u8>,
    },
    /// Lets the node send stdin to the exec until the total sent reaches `upto` bytes.
    StdinCredit {
        upto: u64,
    },
    Exited(ExitCause),
}

/// A client's exec request, merged with the container's defaults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecSpec {
    pub process: ProcessSpec,
    pub privileged: bool,
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    /// The detach key sequence from the client. Empty means Docker's default.
    pub detach_keys: String,
}

/// The node's record of one exec. `standing` is its status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecState {
    pub spec: ExecSpec,
    pub standing: ExecStatus,
}

/// The status of an exec process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExecStatus {
    Created,
    Starting,
    Running {
        /// The PID in the container's PID namespace.
        pid: u32,
    },
    Ended {
        /// The exit code, by Docker's convention. See [`ExitCause::code`].
        code: i32,
        pid: Option<u32>,
    },
}

impl ExecId {
    /// Generates a new exec ID whose first half equals the first half of the container's ID. Any
    /// replica can thus find the container, and its host, from the exec ID alone.
    pub fn within(container: ContainerId, source: &mut impl rand::RngCore) -> ExecId {
        let mut bytes = *container.as_bytes();
        source.fill_bytes(&mut bytes[16..]);
        ExecId::from_bytes(bytes)
    }

    /// Returns the first half of the ID of the exec's container, in hex. The exec ID begins with
    /// those bytes.
    pub fn container_prefix(&self) -> String {
        hex::encode(&self.as_bytes()[..16])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exec_id_contains_container_id_prefix() {
        let container = ContainerId::from_bytes([0xab; 32]);
        let mut source = rand::rng();
        let exec = ExecId::within(container, &mut source);
        assert_ne!(exec.as_bytes(), container.as_bytes());
        assert!(container.to_string().starts_with(&exec.container_prefix()));
    }
}
