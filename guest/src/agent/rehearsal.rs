//! A container of nothing, run to warm the way for a real one.
//!
//! A machine that is made ahead runs one before it waits: the kernel's paths from mounting to exec and
//! back have then been taken once, its caches are filled, and under QEMU's translator all of that code is
//! translated. The program is this agent's own file.
//!
//! Promises: nothing of it is left but warmth; the agent is idle again, and has no container behind it.

use super::{Agent, Phase, tolerate};
use crate::cgroup;
use crate::output::Output;
use crate::power::say;
use crate::root::UPPER;
use crate::stdin::Stdin;
use crate::trouble::{Trouble, While as _};
use berth_model::guest::{GuestSpec, GuestToHost};

/// Where the kernel found the agent.
const OWN_FILE: &str = "/init";

impl Agent {
    pub(super) fn rehearse(&mut self, spec: &GuestSpec) -> Result<(), Trouble> {
        if !matches!(self.phase, Phase::Idle) {
            say("a rehearsal is ignored: this guest has its container");
            return Ok(());
        }
        self.rehearsing = true;
        self.set_up(spec)
    }

    /// Its disks are unmounted already.
    pub(super) fn forget_rehearsal(&mut self) {
        self.rehearsing = false;
        self.phase = Phase::Idle;
        self.output = Output::new(0);
        self.stdin = Stdin::new();
        self.stalls = None;
        (self.freezing, self.paused, self.halted_until) = (None, false, None);
        self.group = None;
        tolerate(cgroup::remove());
        tolerate(self.interfaces.take_down());
        self.tell(GuestToHost::Rehearsed);
    }
}

/// Puts the program where the rehearsal's container finds it under the agent's own name.
pub(super) fn provide_program() -> Result<(), Trouble> {
    let target = format!("{UPPER}{OWN_FILE}");
    std::fs::copy(OWN_FILE, &target).map(drop).during(|| format!("copy {OWN_FILE} to {target}"))
}
