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

/// The position of a command in the Raft log: the entry's index, and the command's number within
/// that entry.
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

/// The record of each command as the first replica applied it. All other replicas are compared with
/// this record.
#[derive(Default)]
pub struct ReferenceLog {
    pub commands: BTreeMap<CommandPosition, AppliedCommand>,
    /// The newest state that any replica has reached.
    pub fleet: Arc<Fleet>,
    pub events: Vec<Event>,
    pub memory: invariants::Memory,
    /// The leaders and memberships that the replicas have reported.
    pub group: invariants::Group,
    /// The commands applied since this list was last drained: each command's index and name, and
    /// whether the fleet accepted it.
    pub recent_commands: Vec<(u64, &'static str, bool)>,
    /// The first violation found.
    pub violation: Option<String>,
}

/// The oracle that all replicas of a run share. A run uses one thread.
#[derive(Clone, Default)]
pub struct LogOracle(Arc<Mutex<ReferenceLog>>);

impl LogOracle {
    pub fn reference_log(&self) -> MutexGuard<'_, ReferenceLog> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn report_violation(&self, describe: impl FnOnce() -> String) {
        let mut reference_log = self.reference_log();
        if reference_log.violation.is_none() {
            reference_log.violation = Some(describe());
        }
    }
}

/// The production state machine, checked by the oracle.
pub struct CheckedMachine {
    machine: SchedulerMachine,
    oracle: LogOracle,
    replica: u64,
    /// Position of the last applied command.
    at: CommandPosition,
}

impl CheckedMachine {
    pub fn new(machine: SchedulerMachine, oracle: LogOracle, replica: u64) -> Self {
        Self { machine, oracle, replica, at: (0, 0) }
    }
}

impl StateMachine for CheckedMachine {
    fn apply(&mut self, index: u64, time_ms: u64, bytes: &[u8]) -> Vec<u8> {
        let (replica, (last, number)) = (self.replica, self.at);
        if index < last || (index == last && number == u32::MAX) {
            self.oracle.report_violation(|| {
                format!("replica {replica} applies entry {index} after {last}")
            });
        }
        self.at = if index == last { (index, number.saturating_add(1)) } else { (index, 0) };
        let before = Arc::new(self.machine.fleet().clone());
        let answer = self.machine.apply(index, time_ms, bytes);
        let hash = self.machine.state_hash();
        let mut reference_log = self.oracle.reference_log();
        if let Some(applied_command) = reference_log.commands.get(&self.at) {
            let same = applied_command.bytes == bytes && applied_command.time_ms == time_ms;
            let alike = applied_command.answer == answer && applied_command.hash == hash;
            if reference_log.violation.is_none() && !(same && alike) {
                let what =
                    if same { "a command with a different result" } else { "another command" };
                reference_log.violation =
                    Some(format!("replica {replica} applied {what} at {:?}", self.at));
            }
            return answer;
        }
        let command =
            format::decode_command(bytes).expect("the state machine already decoded this command");
        let decoded = berth_wire::codec::decode(&answer, answer.len())
            .expect("the state machine's response must decode");
        let request = command.request;
        let applied_command = AppliedCommand {
            request,
            bytes: bytes.to_vec(),
            time_ms,
            answer: answer.clone(),
            hash,
        };
        reference_log.commands.insert(self.at, applied_command);
        reference_log.record_step(&before, self.machine.fleet(), index, &command, &decoded);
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
        // Position the replica after the last command of entry `index`, because the snapshot
        // already contains all of that entry's commands.
        self.at = (index, u32::MAX);
        let hash = self.machine.state_hash();
        let reference_log = self.oracle.reference_log();
        // Compare the snapshot's hash with the reference hash after the last command at or before
        // `index`. The entry at `index` may itself have no commands, and then leaves the state
        // unchanged.
        let applied_command = reference_log.commands.range(..=self.at).next_back();
        let same = applied_command.is_none_or(|(_, applied_command)| applied_command.hash == hash);
        drop(reference_log);
        if !same {
            let replica = self.replica;
            self.oracle.report_violation(|| {
                format!("replica {replica}: snapshot {index} has a different state")
            });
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
        self.commands.last_key_value().map_or(0, |((index, _), _)| *index)
    }

    /// Checks the status and membership that a replica reports after an iteration of its Raft loop.
    pub fn check_group(&mut self, status: &Status, members: &Members) {
        let violation = self.group.check(status, members);
        self.violation = self.violation.take().or(violation);
    }

    fn record_step(
        &mut self,
        before: &Fleet,
        after: &Fleet,
        index: u64,
        command: &Command,
        answer: &Answer,
    ) {
        self.fleet = Arc::new(after.clone());
        self.recent_commands.push((index, command.body.name(), answer.is_ok()));
        let known = self.events.len();
        let since = self.events.last().map_or(0, |event| event.index);
        let same = self.events.iter().rev().take_while(|event| event.index == since).count();
        // Append the fleet's new events. Several commands can share log index `since`, so skip the
        // events at that index that an earlier command has already contributed.
        if let Ok(events) = after.events_after(since.saturating_sub(1)) {
            self.events.extend(events.skip(same).cloned());
        }
        let step = Step { before, after, index, command, answer, events: &self.events[known..] };
        let violation = invariants::check(&step, &mut self.memory);
        if self.violation.is_none() {
            self.violation = violation.map(|violation| format!("at index {index}: {violation}"));
        }
    }
}
