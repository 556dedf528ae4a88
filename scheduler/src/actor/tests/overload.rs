//! Tests of the errors that a client gets from an overloaded cell or a cell without quorum. Excess
//! commands are refused immediately, an unknown outcome is reported by the deadline, and a retry
//! returns the real outcome.

use super::cell::*;
use crate::{Request, SubmitError};
use berth_model::command::CommandBody;
use berth_model::endpoint::EndpointDefaults;
use berth_model::{EndpointId, IdempotencyKey};
use futures_util::future::join_all;
use std::time::{Duration, Instant};

/// Maximum number of commands in flight on one replica.
const IN_FLIGHT: u32 = 4096;
const DEADLINE: Duration = Duration::from_secs(2);

/// Builds a request that creates endpoint `n`, with an idempotency key derived from `n`.
fn create_endpoint_request(n: u32, deadline: Duration) -> Request {
    let mut id = [0; 16];
    id[..4].copy_from_slice(&n.to_be_bytes());
    let (name, defaults) = (format!("e{n}"), EndpointDefaults::default());
    let body = CommandBody::CreateEndpoint { id: EndpointId::from_bytes(id), name, defaults };
    Request { key: Some(IdempotencyKey::from_bytes(id)), deadline, ..request(body) }
}

#[actix_rt::test]
async fn without_quorum_no_command_succeeds_and_commands_over_limit_are_refused() {
    let mut cell = TestCell::started(3).await;
    let leader = cell.leader().await;
    for id in (1..=3).filter(|id| *id != leader) {
        cell.crash(id).await;
    }
    let scheduler = cell.schedulers[&leader].clone();
    let started_at = now();
    let flood = (1..=IN_FLIGHT + 100).map(|n| {
        let answer = scheduler.submit(create_endpoint_request(n, DEADLINE));
        async move { (n, answer.await, started_at.elapsed()) }
    });
    let (mut full, mut unknown, mut refused) = (0, Vec::new(), Vec::new());
    for (n, answer, after) in join_all(flood).await {
        match answer {
            Err(SubmitError::Unknown) => unknown.push(n),
            Err(SubmitError::NoLeader) => refused.push(n),
            Err(SubmitError::Full) => {
                full += 1;
                refused.push(n);
            }
            answer => panic!("{answer:?} after {after:?}"),
        }
    }
    assert!(full >= 100, "{full} commands were refused, {} have an unknown outcome", unknown.len());
    assert!(!unknown.is_empty(), "no command was in flight");

    cell.start_all().await;
    let retries = unknown.len().min(50);
    for n in &unknown[..retries] {
        let answer = cell.any().submit(create_endpoint_request(*n, WAIT_TIMEOUT)).await;
        assert!(answer.is_ok(), "a retry with the same idempotency key failed: {answer:?}");
    }
    let fleet = linearizable(cell.any()).await;
    let count_created = |n: &u32| {
        let name = format!("e{n}");
        fleet.endpoints().filter(|endpoint| endpoint.name == name).count()
    };
    assert!(
        unknown[..retries].iter().all(|n| count_created(n) == 1),
        "each idempotency key takes effect exactly once"
    );
    let done: Vec<&u32> = refused.iter().filter(|n| count_created(n) > 0).collect();
    assert!(done.is_empty(), "refused commands were applied: {done:?}");
}

#[expect(clippy::disallowed_methods, reason = "assertion messages report the response time")]
fn now() -> Instant {
    Instant::now()
}
