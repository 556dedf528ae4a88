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
//!       ◄── Exited ──────────────────────         the last of it
//! ```
//!
//! Output goes to the attached client and is not stored. If the node leaves or disappears, stdin is
//! closed. The process keeps running, and its output is dropped.

use crate::container::guest_operation::GuestOperation;
use crate::guest::{ExitCause, ProcessSpec, StartFailure};
use crate::ids::{ContainerId, ExecId};
use crate::stream::{OutputStream, bytes};
use serde::{Deserialize, Serialize};

/// Credit for output at the start, and how much of it may be on its way. That for stdin is
/// [`crate::guest::STDIN_WINDOW`].
pub const OUTPUT_WINDOW: u64 = 256 << 10;

/// What a piece of output counts against the credit: its bytes and its bookkeeping, so that a flood
/// of small ones is bounded too.
pub const fn output_cost(length: usize) -> u64 {
    length as u64 + 64
}

/// What the node says of one of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToExec {
    Start(Box<ProcessSpec>),
    /// As `Start`, but what the agent does itself.
    Errand(GuestOperation),
    Stdin(#[serde(with = "bytes")] Vec<u8>),
    /// No more stdin. Of no effect with a terminal.
    Eof,
    Resize {
        rows: u16,
        columns: u16,
    },
    /// Output may be sent until it has cost this much in all, see [`output_cost`].
    OutputCredit {
        upto: u64,
    },
    /// Nobody listens any more.
    Leave,
}

/// What the agent says of one of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromExec {
    Started {
        /// In the container's own numbering.
        pid: u32,
    },
    StartFailed(StartFailure),
    Output {
        stream: OutputStream,
        #[serde(with = "bytes")]
        bytes: Vec<u8>,
    },
    /// Stdin may be sent up to this many bytes in all.
    StdinCredit {
        upto: u64,
    },
    Exited(ExitCause),
}

/// What a client asked for, with the container's defaults merged in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecSpec {
    pub process: ProcessSpec,
    pub privileged: bool,
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    /// As the client gave them; empty for Docker's own.
    pub detach_keys: String,
}

/// One exec, as its node knows it.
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
        /// In the container's own numbering.
        pid: u32,
    },
    Ended {
        /// As Docker counts, see [`ExitCause::code`].
        code: i32,
        pid: Option<u32>,
    },
}

impl ExecId {
    /// A fresh id. It opens with the half of its container's, so that any replica finds the host
    /// that knows of it.
    pub fn within(container: ContainerId, source: &mut impl rand::RngCore) -> ExecId {
        let mut bytes = *container.as_bytes();
        source.fill_bytes(&mut bytes[16..]);
        ExecId::from_bytes(bytes)
    }

    /// What the container's id begins with, in hex.
    pub fn container_prefix(&self) -> String {
        hex::encode(&self.as_bytes()[..16])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exec_leads_to_its_container() {
        let container = ContainerId::from_bytes([0xab; 32]);
        let mut source = rand::rng();
        let exec = ExecId::within(container, &mut source);
        assert_ne!(exec.as_bytes(), container.as_bytes());
        assert!(container.to_string().starts_with(&exec.container_prefix()));
    }
}
