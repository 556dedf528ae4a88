//! Pauses and saves a scripted guest, and restores it in another VM.

use super::{Guest, SimulatedExecs};
use berth_model::HealthReport;
use berth_model::guest::{ExitStatus, GuestStatus, PROTOCOL_MAX, PROTOCOL_MIN};
use berth_wire::channel::Endpoint;
use berth_wire::codec;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A command from the hypervisor to the guest.
#[derive(Debug)]
pub enum GuestControl {
    Halt(oneshot::Sender<SavedGuest>),
    Load(Box<SavedGuest>),
    GoOn,
}

/// The guest's position in its script. The fields are those of [`Guest`].
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedGuest {
    at: usize,
    standing: GuestStatus,
    records: u64,
    log_bytes: u64,
    stdin: VecDeque<Vec<u8>>,
    stdin_received: u64,
    stdin_ended: bool,
    stubborn: bool,
    immortal: bool,
    settles: Duration,
    settling: Option<ExitStatus>,
    health: Option<HealthReport>,
    beside: SimulatedExecs,
    endpoint: Option<Vec<u8>>,
    hosts_met: u64,
    /// The encoded queue of outgoing messages.
    waiting: Vec<u8>,
}

impl Guest {
    pub(super) fn apply_control(&mut self, control: GuestControl) {
        match control {
            GuestControl::Halt(answer) => {
                self.paused_for_migration = answer.send(self.save()).is_ok()
            }
            GuestControl::Load(saved) => self.load(*saved),
            GuestControl::GoOn => self.paused_for_migration = false,
        }
    }

    fn save(&self) -> SavedGuest {
        SavedGuest {
            at: self.at,
            standing: self.status.clone(),
            records: self.records,
            log_bytes: self.log_bytes,
            stdin: self.stdin.clone(),
            stdin_received: self.stdin_received,
            stdin_ended: self.stdin_ended,
            stubborn: self.stubborn,
            immortal: self.immortal,
            settles: self.flush_duration,
            settling: self.pending_flush.map(|(_, status)| status),
            health: self.health.clone(),
            beside: self.execs.clone(),
            endpoint: self.endpoint.save(),
            hosts_met: self.hosts_met,
            waiting: codec::encode(&self.waiting),
        }
    }

    fn load(&mut self, saved: SavedGuest) {
        self.at = saved.at;
        self.status = saved.standing;
        self.records = saved.records;
        self.log_bytes = saved.log_bytes;
        self.stdin = saved.stdin;
        self.stdin_received = saved.stdin_received;
        self.stdin_ended = saved.stdin_ended;
        self.stubborn = saved.stubborn;
        self.immortal = saved.immortal;
        self.flush_duration = saved.settles;
        self.pending_flush = saved.settling.map(|status| (Instant::now() + saved.settles, status));
        self.health = saved.health;
        self.execs = saved.beside;
        let restore = |saved: Vec<u8>| Endpoint::guest(PROTOCOL_MIN..=PROTOCOL_MAX).restore(&saved);
        if let Some(endpoint) = saved.endpoint.and_then(restore) {
            (self.endpoint, self.hosts_met) = (endpoint, saved.hosts_met);
        }
        self.waiting = codec::decode(&saved.waiting, saved.waiting.len()).unwrap_or_default();
    }
}
