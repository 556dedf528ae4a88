//! A register that all clients read and write through all replicas: the default memory of an
//! otherwise unused endpoint. Its history must be linearizable.
//!
//! Guarantees: every write has a unique value, so each read identifies its write. A write is sent
//! once and without an idempotency key. A write without a response may take effect later or never.
//! A rejected write must not take effect.

use super::time::Micros;
use crate::history::{History, RegisterAction, Span};
use berth_model::endpoint::EndpointDefaults;
use berth_model::{Bytes, CommandBody, EndpointId, Quota};
use berth_scheduler::Fleet;

pub const REGISTER: EndpointId = EndpointId::from_bytes([2; 16]);
pub const REGISTER_NAME: &str = "register";

/// The history of the register, a value that all simulated clients read and write to test
/// linearizability. The value is an endpoint's default memory size in bytes, and `None` represents
/// its initial setting.
#[derive(Default)]
pub struct Register {
    history: History<EndpointId, u64>,
    written: u64,
}

impl Register {
    /// Returns a value that was never written before.
    pub fn next(&mut self) -> u64 {
        self.written += 1;
        self.written
    }

    /// Records a write. `answered` is `None` if its outcome is unknown.
    pub fn record_write(&mut self, value: u64, called: Micros, answered: Option<Micros>) {
        self.history.record(REGISTER, Span { called, answered }, RegisterAction::Write(value));
    }

    /// Records a read that ran from `called` to `answered` and was served from `fleet`.
    pub fn record_read(&mut self, fleet: &Fleet, called: Micros, answered: Micros) {
        let held = fleet.endpoint(REGISTER).map(|endpoint| endpoint.defaults.memory);
        let value = held.filter(|held| *held != EndpointDefaults::default().memory);
        let span = Span { called, answered: Some(answered) };
        self.history.record(REGISTER, span, RegisterAction::Read(value.map(|value| value.0)));
    }

    /// Returns the linearizability violation in the history, if any.
    pub fn violation(&self) -> Option<String> {
        self.history.check().err().map(|fault| fault.to_string())
    }
}

pub fn write(value: u64) -> CommandBody {
    let defaults = EndpointDefaults { memory: Bytes(value), ..EndpointDefaults::default() };
    CommandBody::ConfigureEndpoint { id: REGISTER, defaults, quota: Quota::default() }
}
