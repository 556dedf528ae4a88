//! Connects to a service. Attempts at several backends overlap, as in Happy Eyeballs (RFC 8305).
//!
//! ```text
//!  attempt ── accepted ─► the other attempts are reset
//!     ├────── refused ──► the next attempt starts at once
//!     └────── silent ───► the next attempt starts after a delay, and this attempt continues
//! ```
//!
//! Guarantees: no data reaches a backend before the race has ended, so a retry repeats no request.

use super::{Answer, Connection, GUEST_TIMEOUT};
use crate::fabric::services::{Member, ServiceTarget};
use crate::gateway::balancer::Balancer;
use crate::gateway::flows::FlowHandle;
use crate::gateway::packets::FlowProtocol;
use berth_model::ContainerId;
use futures_util::future::select_all;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::timeout;

/// Delay after the first silent attempt. It doubles with each further silent attempt.
pub const DELAY_MIN: Duration = Duration::from_millis(250);
const DELAY_MAX: Duration = Duration::from_secs(2);
const ATTEMPTS_MAX: usize = 10;

/// The opening of a connection to a guest.
pub(super) trait Handshake {
    /// Sends the SYN, and waits for the guest's next reaction to it. Cancellation-safe.
    async fn answer(&mut self) -> Answer;

    /// Sends a reset.
    fn abort(&mut self);
}

/// The attempts of one connection. Dropping it resets the attempts that have not won.
struct Race<'a, H: Handshake> {
    balancer: &'a Balancer,
    target: ServiceTarget,
    attempts: Vec<Attempt<H>>,
    refused: Vec<ContainerId>,
}

struct Attempt<H> {
    member: Member,
    connection: H,
    has_answered: bool,
}

/// Connects to one backend of a service. `client` is the address of an outside client. Returns
/// `None` if there is no backend, or none accepts.
pub async fn connect_to_service(
    balancer: &Balancer,
    target: ServiceTarget,
    client: Option<SocketAddr>,
) -> Option<Connection> {
    run(balancer, target, client, Connection::connect).await
}

/// Like [`connect_to_service`], with handshakes that `open` begins.
pub(super) async fn run<H: Handshake>(
    balancer: &Balancer,
    target: ServiceTarget,
    client: Option<SocketAddr>,
    open: impl Fn(FlowHandle) -> H,
) -> Option<H> {
    let mut race = Race { balancer, target, attempts: Vec::new(), refused: Vec::new() };
    timeout(GUEST_TIMEOUT, race.run(client, open)).await.ok().flatten()
}

impl<H: Handshake> Race<'_, H> {
    async fn run(
        &mut self,
        client: Option<SocketAddr>,
        open: impl Fn(FlowHandle) -> H,
    ) -> Option<H> {
        let (balancer, target) = (self.balancer, self.target);
        let mut delay = DELAY_MIN;
        for _ in 0..ATTEMPTS_MAX {
            let unanswered = self.attempts.iter().filter(|attempt| !attempt.has_answered);
            let unanswered: Vec<Member> = unanswered.map(|attempt| attempt.member).collect();
            let Some(member) = balancer.pick(&target, &unanswered, &self.refused) else { break };
            let Some(handle) = balancer.open(FlowProtocol::Tcp, &target, &member, client) else {
                self.refused.push(member.task);
                continue;
            };
            self.attempts.push(Attempt { member, connection: open(handle), has_answered: false });
            match timeout(delay, self.next_answer()).await {
                Ok(Some(connection)) => return Some(connection),
                Ok(None) => {}
                Err(_) => {
                    balancer.record_failure(&target, &member);
                    delay = DELAY_MAX.min(delay * 2);
                }
            }
        }
        while !self.attempts.is_empty() {
            if let Some(connection) = self.next_answer().await {
                return Some(connection);
            }
        }
        None
    }

    /// Waits for an answer to any attempt, and returns the connection if the backend accepted it.
    /// There must be an attempt. Cancellation-safe.
    async fn next_answer(&mut self) -> Option<H> {
        let (answer, position) = {
            let answers = self.attempts.iter_mut().map(|it| Box::pin(it.connection.answer()));
            let (answer, position, _others) = select_all(answers).await;
            (answer, position)
        };
        match answer {
            Answer::Accepted => {
                let Attempt { member, connection, .. } = self.attempts.remove(position);
                self.balancer.record_success(&self.target, &member);
                return Some(connection);
            }
            Answer::Refused => {
                let member = self.attempts.remove(position).member;
                self.balancer.record_failure(&self.target, &member);
                self.refused.push(member.task);
            }
            Answer::PortInUse => self.attempts[position].has_answered = true,
        }
        None
    }
}

impl<H: Handshake> Drop for Race<'_, H> {
    fn drop(&mut self) {
        for attempt in &mut self.attempts {
            attempt.connection.abort();
        }
    }
}
