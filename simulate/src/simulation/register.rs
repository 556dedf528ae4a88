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

/// What clients saw of it, in bytes; nothing stands for what the endpoint was made with.
#[derive(Default)]
pub struct Register {
    history: History<EndpointId, u64>,
    written: u64,
}

impl Register {
    /// A value that was never written.
    pub fn next(&mut self) -> u64 {
        self.written += 1;
        self.written
    }

    /// `answered` is `None` where nobody heard what became of it.
    pub fn wrote(&mut self, value: u64, called: Micros, answered: Option<Micros>) {
        self.history.record(REGISTER, Span { called, answered }, RegisterAction::Write(value));
    }

    /// What a read between these moments found in the fleet that it was served from.
    pub fn seen(&mut self, fleet: &Fleet, called: Micros, answered: Micros) {
        let held = fleet.endpoint(REGISTER).map(|endpoint| endpoint.defaults.memory);
        let value = held.filter(|held| *held != EndpointDefaults::default().memory);
        let span = Span { called, answered: Some(answered) };
        self.history.record(REGISTER, span, RegisterAction::Read(value.map(|value| value.0)));
    }

    /// Why what clients saw makes no sense in any order.
    pub fn trouble(&self) -> Option<String> {
        self.history.check().err().map(|fault| fault.to_string())
    }
}

pub fn write(value: u64) -> CommandBody {
    let defaults = EndpointDefaults { memory: Bytes(value), ..EndpointDefaults::default() };
    CommandBody::ConfigureEndpoint { id: REGISTER, defaults, quota: Quota::default() }
}
