//! Simulated clients. Each sends one request at a time to any replica, and retries with the same
//! idempotency key until it gets a response.
//!
//! Guarantees: responses are checked against the oracle. An acknowledged command is in the log with
//! that result. A read includes everything acknowledged to any client before it started. A watch
//! that moves between replicas neither misses nor repeats events. `register` checks the
//! linearizability of one value that all clients write.

use super::fixture;
use super::oracle::LogOracle;
use super::register::{self, Register};
use super::requests::{ClientRequest, OwnedObjects};
use super::rng::SimRng;
use super::scheduler::Scheduler;
use super::time::{MILLISECOND, Micros, SECOND};
use crate::cell::ENDPOINT;
use berth_model::auth::certificate::{Certificate, CertificateSubject};
use berth_model::command::{Command, CommandBody, Principal};
use berth_model::{EndpointId, IdempotencyKey, RequestId, Subject, Timestamp};
use berth_raft::stepped::PendingAnswer;
use berth_raft::{Applied, ProposeError, ReadError, Urgency};
use berth_scheduler_core::fleet::format;
use berth_scheduler_core::planner::placing::{
    PlaceAnswer, PlaceBatch, PlaceFailure, PlaceItemRequest, PlaceMode,
};
use std::sync::Arc;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The response that a client is waiting for from one replica.
enum PendingCall {
    Command {
        request: RequestId,
        answer: PendingAnswer<Result<Applied, ProposeError>>,
    },
    Place,
    Write {
        value: u64,
        called: Micros,
        answer: PendingAnswer<Result<Applied, ProposeError>>,
    },
    /// A linearizable read. `acknowledged` is the highest log index acknowledged to any client
    /// before the read started.
    Read {
        acknowledged: u64,
        called: Micros,
        answer: PendingAnswer<Result<u64, ReadError>>,
    },
}

#[derive(Default)]
struct Client {
    request: Option<ClientRequest>,
    waiting: Option<(u64, PendingCall)>,
    owned: OwnedObjects,
    /// Number of fleet events that the client has received through its event watch.
    watched: usize,
}

/// All clients of a run.
pub struct Clients {
    clients: Vec<Client>,
    /// The highest log index at which a command was acknowledged.
    acknowledged: u64,
    pub answered: u64,
    pub register: Register,
    /// The remaining commands that set up the cell, stored in reverse so that the next one is last.
    /// Client 0 sends them before any other request.
    setup: Vec<CommandBody>,
}

/// Whether a request succeeded or must be retried.
enum RequestOutcome {
    Done,
    Retry,
}

fn command(
    client: usize,
    key: Option<IdempotencyKey>,
    endpoint: EndpointId,
    body: CommandBody,
    rng: &mut SimRng,
) -> Command {
    Command {
        principal: principal_of(client),
        endpoint,
        request: RequestId::random(rng.source()),
        traceparent: None,
        key,
        deadline: None,
        condition: None,
        body,
    }
}

fn send(
    scheduler: &mut Scheduler,
    command: &Command,
) -> PendingAnswer<Result<Applied, ProposeError>> {
    let urgency = if command.body.can_wait() { Urgency::Wish } else { Urgency::Need };
    scheduler.replica.propose(format::encode_command(command), REQUEST_TIMEOUT, urgency)
}

fn principal_of(client: usize) -> Principal {
    let holder = CertificateSubject::new("client", client.to_string());
    Principal::Certificate(Certificate { holder, issued_at: Timestamp(0) })
}

impl Clients {
    pub fn new(count: usize, seed: u64) -> Self {
        let mut setup = fixture::commands(seed);
        setup.reverse();
        let clients = std::iter::repeat_with(Client::default).take(count).collect();
        Self { clients, acknowledged: 0, answered: 0, register: Register::default(), setup }
    }

    /// Returns whether the cell is set up and no client has an outstanding request.
    pub fn are_idle(&self) -> bool {
        self.setup.is_empty() && self.clients.iter().all(|client| client.request.is_none())
    }

    /// Makes a client send a request to this replica: a retry of its unfinished request, or else a
    /// new request. Returns false if the client has nothing to send.
    pub fn act(
        &mut self,
        number: usize,
        scheduler: &mut Scheduler,
        oracle: &LogOracle,
        now: Micros,
        calm: bool,
        rng: &mut SimRng,
    ) -> bool {
        let client = &mut self.clients[number];
        if client.waiting.is_some() {
            return true;
        }
        if client.request.is_none() {
            // Clients send no new requests after the faults end, except for client 0's setup
            // commands. In a short simulation the faults end before setup is complete, and recovery
            // can be checked only on a cell that is set up.
            if calm && (number != 0 || self.setup.is_empty()) {
                return false;
            }
            client.request = match self.setup.last().cloned() {
                Some(body) if number == 0 => {
                    let key = IdempotencyKey::random(rng.source());
                    Some(ClientRequest::Command { key, endpoint: EndpointId::SYSTEM, body })
                }
                // Other clients wait until client 0 has finished setting up the cell.
                Some(_) => return false,
                None => client.owned.next_request(
                    &oracle.reference_log().fleet,
                    &mut self.register,
                    rng,
                ),
            };
        }
        let Some(request) = &client.request else { return false };
        let waiting = match request.clone() {
            ClientRequest::Command { key, endpoint, body } => {
                let command = command(number, Some(key), endpoint, body, rng);
                let answer = send(scheduler, &command);
                PendingCall::Command { request: command.request, answer }
            }
            ClientRequest::Write { value } => {
                let body = register::write(value);
                let command = command(number, None, EndpointId::SYSTEM, body, rng);
                PendingCall::Write { value, called: now, answer: send(scheduler, &command) }
            }
            ClientRequest::Place { id, alone, hold_ms } => {
                let wanted = PlaceBatch {
                    principal: principal_of(number),
                    request_id: RequestId::random(rng.source()),
                    traceparent: None,
                    wishes: vec![Arc::new(fixture::placement_spec(alone))],
                    items: vec![PlaceItemRequest { wish: 0, endpoint: ENDPOINT, id }],
                    gang: None,
                    mode: PlaceMode::Hold { hold_ms: Some(hold_ms) },
                    explain_hosts: 0,
                };
                let ms = now / 1000;
                scheduler.placement_worker.submit(wanted, number as u64, ms + 2000, 0);
                PendingCall::Place
            }
            ClientRequest::Read => {
                let answer = scheduler.replica.read_index(REQUEST_TIMEOUT);
                PendingCall::Read { acknowledged: self.acknowledged, called: now, answer }
            }
        };
        client.waiting = Some((scheduler.id, waiting));
        true
    }

    /// Collects a replica's responses after an iteration of its Raft loop. Returns the clients that
    /// may send again.
    pub fn collect_responses(
        &mut self,
        scheduler: &Scheduler,
        oracle: &LogOracle,
        now: Micros,
    ) -> Vec<usize> {
        let mut free = Vec::new();
        for number in 0..self.clients.len() {
            let waits = self.clients[number].waiting.take_if(|(at, _)| *at == scheduler.id);
            let Some((at, waiting)) = waits else { continue };
            let polled = match waiting {
                PendingCall::Command { request, mut answer } => match answer.try_recv() {
                    Ok(Ok(applied)) => Ok(self.command_applied(number, request, &applied, oracle)),
                    Ok(Err(_)) => Ok(RequestOutcome::Retry),
                    Err(_) => Err(PendingCall::Command { request, answer }),
                },
                PendingCall::Write { value, called, mut answer } => match answer.try_recv() {
                    Ok(outcome) => Ok(self.finish_write(value, called, outcome, now)),
                    Err(_) => Err(PendingCall::Write { value, called, answer }),
                },
                PendingCall::Read { acknowledged, called, mut answer } => match answer.try_recv() {
                    Ok(Ok(index)) => {
                        self.register.record_read(&scheduler.fleet(), called, now);
                        Ok(self.read(number, acknowledged, index, scheduler, oracle))
                    }
                    Ok(Err(_)) => Ok(RequestOutcome::Retry),
                    Err(_) => Err(PendingCall::Read { acknowledged, called, answer }),
                },
                PendingCall::Place => Err(PendingCall::Place),
            };
            match polled {
                Err(waiting) => self.clients[number].waiting = Some((at, waiting)),
                Ok(polled) => {
                    self.finish(number, polled);
                    free.push(number);
                }
            }
        }
        free
    }

    /// Delivers a placement response from a replica to client `number`. Returns false if that
    /// client is not waiting for a placement from that replica.
    pub fn placed(
        &mut self,
        number: usize,
        replica: u64,
        answer: Result<PlaceAnswer, PlaceFailure>,
        oracle: &LogOracle,
    ) -> bool {
        let client = &mut self.clients[number];
        let waits = |(at, waiting): &mut (u64, PendingCall)| {
            *at == replica && matches!(waiting, PendingCall::Place)
        };
        if client.waiting.take_if(waits).is_none() {
            return false;
        }
        let outcome = match answer {
            Ok(PlaceAnswer { items, .. }) => {
                for id in items.into_iter().flatten().filter_map(|placed| placed.reservation) {
                    let truth = oracle.reference_log();
                    let mut events = truth.events.iter().rev();
                    let held = events.any(|event| event.subject == Subject::Reservation(id));
                    drop(truth);
                    if !held {
                        oracle.report_violation(|| {
                            format!(
                                "client {number} was acknowledged {id}, which was never reserved"
                            )
                        });
                    }
                    client.owned.reservations.push(id);
                }
                RequestOutcome::Done
            }
            Err(PlaceFailure::Rejected(_)) => RequestOutcome::Done,
            Err(
                PlaceFailure::Full
                | PlaceFailure::NoLeader
                | PlaceFailure::Unknown
                | PlaceFailure::TooLarge
                | PlaceFailure::Stopped
                | PlaceFailure::LowSpace,
            ) => RequestOutcome::Retry,
        };
        self.finish(number, outcome);
        true
    }

    /// Abandons the calls to a replica that went down, and returns the affected clients so that
    /// they try another replica.
    pub fn cut_off(&mut self, replica: u64) -> Vec<usize> {
        let mut free = Vec::new();
        for (number, client) in self.clients.iter_mut().enumerate() {
            let Some((_, waiting)) = client.waiting.take_if(|(at, _)| *at == replica) else {
                continue;
            };
            if let PendingCall::Write { value, called, .. } = waiting {
                self.register.record_write(value, called, None);
                client.request = None;
            }
            free.push(number);
        }
        free
    }

    /// Returns a client's think time before its next request or retry.
    pub fn think_time(&self, number: usize, rng: &mut SimRng) -> Micros {
        match self.clients[number].request {
            Some(_) => rng.within(10 * MILLISECOND..500 * MILLISECOND),
            None => rng.within(MILLISECOND..SECOND),
        }
    }

    fn finish(&mut self, number: usize, outcome: RequestOutcome) {
        match outcome {
            RequestOutcome::Retry => {}
            RequestOutcome::Done => {
                self.answered += 1;
                self.clients[number].request = None;
            }
        }
    }

    fn finish_write(
        &mut self,
        value: u64,
        called: Micros,
        outcome: Result<Applied, ProposeError>,
        now: Micros,
    ) -> RequestOutcome {
        match outcome {
            Ok(applied) if super::scheduler::decode(&applied.answer).is_ok() => {
                self.register.record_write(value, called, Some(now));
            }
            Err(ProposeError::Unknown) => self.register.record_write(value, called, None),
            // The write was not applied, so it is left out of the register's history. A later read
            // that returns its value is then reported as a linearizability violation.
            Ok(_)
            | Err(
                ProposeError::Full
                | ProposeError::NoLeader
                | ProposeError::TooLarge
                | ProposeError::Stopped
                | ProposeError::LowSpace,
            ) => {}
        }
        RequestOutcome::Done
    }

    fn command_applied(
        &mut self,
        number: usize,
        request: RequestId,
        applied: &Applied,
        oracle: &LogOracle,
    ) -> RequestOutcome {
        let index = applied.index;
        self.acknowledged = self.acknowledged.max(index);
        let truth = oracle.reference_log();
        let mut lines = truth.commands.range((index, 0)..=(index, u32::MAX));
        let is_in_log =
            lines.any(|(_, line)| line.request == request && line.answer == applied.answer);
        drop(truth);
        if !is_in_log {
            oracle.report_violation(|| {
                format!(
                    "client {number} was acknowledged at index {index}, which holds a different \
                     command"
                )
            });
        }
        let client = &mut self.clients[number];
        if super::scheduler::decode(&applied.answer).is_ok() {
            match &client.request {
                Some(ClientRequest::Command {
                    body: CommandBody::CreateContainer(new), ..
                }) => {
                    client.owned.containers.push(new.id);
                }
                Some(ClientRequest::Command {
                    body: CommandBody::RemoveContainer { id, .. },
                    ..
                }) => {
                    client.owned.containers.retain(|one| one != id);
                }
                Some(
                    ClientRequest::Command { .. }
                    | ClientRequest::Place { .. }
                    | ClientRequest::Write { .. }
                    | ClientRequest::Read,
                )
                | None => {}
            }
            if number == 0 {
                self.setup.pop();
            }
        }
        RequestOutcome::Done
    }

    /// Checks that a read is not stale, and lets the client's event watch consume new events from
    /// the replica that served the read.
    fn read(
        &mut self,
        number: usize,
        acknowledged: u64,
        index: u64,
        scheduler: &Scheduler,
        oracle: &LogOracle,
    ) -> RequestOutcome {
        let applied = *scheduler.published.applied.borrow();
        if index < acknowledged || applied < acknowledged {
            oracle.report_violation(|| {
                let id = scheduler.id;
                format!("a read on replica {id} shows {index} when {acknowledged} was acknowledged")
            });
        }
        let fleet = scheduler.fleet();
        let watched = &mut self.clients[number].watched;
        let truth = oracle.reference_log();
        let since = watched.checked_sub(1).map_or(0, |last| truth.events[last].index);
        let expected = truth.events[*watched..].iter().take_while(|e| e.index <= fleet.index());
        let same = match fleet.events_after(since) {
            Ok(events) => events.eq(expected.clone()),
            Err(_) => false,
        };
        *watched += expected.count();
        drop(truth);
        if !same {
            let id = scheduler.id;
            oracle.report_violation(|| {
                format!("a watch on replica {id} after {since} misses or repeats events")
            });
        }
        RequestOutcome::Done
    }
}
