//! The log oracle: records each command as the first replica applied it, and compares all other
//! replicas with that record.
//!
//! Guarantees: a replica that applies a different command, or gets a different result, is detected at
//! that command. The invariants check each new state once, on the first replica that reaches it.

use super::invariants::{self, Step};
use berth_model::change::Answer;
use berth_model::{Command, Event, RequestId};
use berth_raft::{Members, StateMachine, Status};
use berth_scheduler::Fleet;
use berth_scheduler::actor::machine::SchedulerMachine;
use berth_scheduler_core::fleet::format;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The position of a command. Commands in one entry share its index.
pub type CommandPosition = (u64, u32);

/// One applied command.
#[derive(Debug)]
pub struct AppliedCommand {
    pub request: RequestId,
    pub bytes: Vec<u8>,
    pub time_ms: u64,
    pub answer: Vec<u8>,
    /// Hash of the state after the command.
    pub hash: u64,
}

/// The reference log. See the module documentation.
#[derive(Default)]
pub struct ReferenceLog {
    pub lines: BTreeMap<CommandPosition, AppliedCommand>,
    /// The newest state that any replica has reached.
    pub fleet: Arc<Fleet>,
    pub events: Vec<Event>,
    pub memory: invariants::Memory,
    /// The leaders and memberships that the replicas have reported.
    pub group: invariants::Group,
    /// The names of the commands applied since the last read, and whether each had an effect.
    pub news: Vec<(u64, &'static str, bool)>,
    /// The first violation found.
    pub broken: Option<String>,
}

/// The oracle that all replicas of a run share. A run uses one thread.
#[derive(Clone, Default)]
pub struct LogOracle(Arc<Mutex<ReferenceLog>>);

impl LogOracle {
    pub fn truth(&self) -> MutexGuard<'_, ReferenceLog> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn object(&self, objection: impl FnOnce() -> String) {
        let mut truth = self.truth();
        if truth.broken.is_none() {
            truth.broken = Some(objection());
        }
    }
}

/// The production state machine, checked by the oracle.
pub struct CheckedMachine {
    machine: SchedulerMachine,
    witness: LogOracle,
    replica: u64,
    /// Position of the last applied command.
    at: CommandPosition,
}

impl CheckedMachine {
    pub fn new(machine: SchedulerMachine, witness: LogOracle, replica: u64) -> Self {
        Self { machine, witness, replica, at: (0, 0) }
    }
}

impl StateMachine for CheckedMachine {
    fn apply(&mut self, index: u64, time_ms: u64, bytes: &[u8]) -> Vec<u8> {
        let (replica, (last, number)) = (self.replica, self.at);
        if index < last || (index == last && number == u32::MAX) {
            self.witness.object(|| format!("replica {replica} applies entry {index} after {last}"));
        }
        self.at = if index == last { (index, number.saturating_add(1)) } else { (index, 0) };
        let before = Arc::new(self.machine.fleet().clone());
        let answer = self.machine.apply(index, time_ms, bytes);
        let hash = self.machine.state_hash();
        let mut truth = self.witness.truth();
        if let Some(line) = truth.lines.get(&self.at) {
            let same = line.bytes == bytes && line.time_ms == time_ms;
            let alike = line.answer == answer && line.hash == hash;
            if truth.broken.is_none() && !(same && alike) {
                let what =
                    if same { "a command with a different result" } else { "another command" };
                truth.broken = Some(format!("replica {replica} applied {what} at {:?}", self.at));
            }
            return answer;
        }
        let command = format::decode_command(bytes).expect("the machine has read it");
        let decoded = berth_wire::codec::decode(&answer, answer.len()).expect("an answer");
        let request = command.request;
        let line = AppliedCommand {
            request,
            bytes: bytes.to_vec(),
            time_ms,
            answer: answer.clone(),
            hash,
        };
        truth.lines.insert(self.at, line);
        truth.follow(&before, self.machine.fleet(), index, &command, &decoded);
        answer
    }

    fn applied(&mut self, index: u64) {
        self.machine.applied(index);
    }

    fn role_changed(&mut self, status: &Status) {
        self.machine.role_changed(status);
    }

    fn snapshot(&self) -> Box<dyn FnOnce() -> Vec<u8> + Send> {
        self.machine.snapshot()
    }

    fn restore(&mut self, index: u64, bytes: &[u8]) -> Result<(), String> {
        self.machine.restore(index, bytes)?;
        // The snapshot already contains every command with this index.
        self.at = (index, u32::MAX);
        let hash = self.machine.state_hash();
        let truth = self.witness.truth();
        // An entry without commands leaves the state unchanged, so compare with the last command up
        // to this index.
        let line = truth.lines.range(..=self.at).next_back();
        let same = line.is_none_or(|(_, line)| line.hash == hash);
        drop(truth);
        if !same {
            let replica = self.replica;
            self.witness
                .object(|| format!("replica {replica}: snapshot {index} has a different state"));
        }
        Ok(())
    }

    fn state_hash(&self) -> u64 {
        self.machine.state_hash()
    }
}

impl ReferenceLog {
    /// Returns the index of the newest command that any replica has applied.
    pub fn last_index(&self) -> u64 {
        self.lines.last_key_value().map_or(0, |((index, _), _)| *index)
    }

    /// Checks the status and membership that a replica reports after a turn.
    pub fn look_at_group(&mut self, status: &Status, members: &Members) {
        let broken = self.group.check(status, members);
        self.broken = self.broken.take().or(broken);
    }

    fn follow(
        &mut self,
        before: &Fleet,
        after: &Fleet,
        index: u64,
        command: &Command,
        answer: &Answer,
    ) {
        self.fleet = Arc::new(after.clone());
        self.news.push((index, command.body.name(), answer.is_ok()));
        let known = self.events.len();
        let since = self.events.last().map_or(0, |event| event.index);
        let same = self.events.iter().rev().take_while(|event| event.index == since).count();
        // Skip the events at index `since` that were already recorded for an earlier command of the
        // same entry.
        if let Ok(events) = after.events_after(since.saturating_sub(1)) {
            self.events.extend(events.skip(same).cloned());
        }
        let step = Step { before, after, index, command, answer, events: &self.events[known..] };
        let broken = invariants::check(&step, &mut self.memory);
        if self.broken.is_none() {
            self.broken = broken.map(|broken| format!("at index {index}: {broken}"));
        }
    }
}
