//! Warm-up: runs an empty container so that the real one starts faster.
//!
//! A VM that is prepared in advance runs a warm-up before it waits. This exercises the kernel's
//! paths from mount to exec to exit, fills its caches, and lets TCG translate that code. The
//! container's program is the agent's own executable.
//!
//! Guarantees: only warm caches remain. Afterwards the agent is idle, as if it had run no
//! container.

use super::{Agent, Phase, log_failure};
use crate::cgroup;
use crate::error::{AgentError, ErrorContext as _};
use crate::output::Output;
use crate::power::log_to_console;
use crate::root::UPPER;
use crate::stdin::Stdin;
use berth_model::guest::{GuestSpec, GuestToHost};

/// Path of the agent's executable in the initramfs.
const OWN_FILE: &str = "/init";

impl Agent {
    pub(super) fn start_warm_up(&mut self, spec: &GuestSpec) -> Result<(), AgentError> {
        if !matches!(self.phase, Phase::Idle) {
            log_to_console("ignoring a warm-up: this guest already has a container");
            return Ok(());
        }
        self.warming_up = true;
        self.set_up(spec)
    }

    /// Returns the agent to the idle state after the warm-up container has run. That container's
    /// disks must already be unmounted.
    pub(super) fn finish_warm_up(&mut self) {
        self.warming_up = false;
        self.phase = Phase::Idle;
        self.output = Output::new(0);
        self.stdin = Stdin::new();
        self.stalls = None;
        (self.freezing, self.paused, self.halted_until) = (None, false, None);
        self.group = None;
        log_failure(cgroup::remove());
        log_failure(self.interfaces.take_down());
        self.send_to_node(GuestToHost::Rehearsed);
    }
}

/// Copies the agent's binary into the warm-up container, under the same path.
pub(super) fn provide_program() -> Result<(), AgentError> {
    let target = format!("{UPPER}{OWN_FILE}");
    std::fs::copy(OWN_FILE, &target).map(drop).during(|| format!("copy {OWN_FILE} to {target}"))
}
