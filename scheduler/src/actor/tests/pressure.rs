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
fn wish(n: u32, deadline: Duration) -> Request {
    let mut id = [0; 16];
    id[..4].copy_from_slice(&n.to_be_bytes());
    let (name, defaults) = (format!("e{n}"), EndpointDefaults::default());
    let body = CommandBody::CreateEndpoint { id: EndpointId::from_bytes(id), name, defaults };
    Request { key: Some(IdempotencyKey::from_bytes(id)), deadline, ..request(body) }
}

#[actix_rt::test]
async fn without_a_quorum_nobody_hears_yes_and_a_flood_is_refused_at_once() {
    let mut cell = TestCell::started(3).await;
    let leader = cell.leader().await;
    for id in (1..=3).filter(|id| *id != leader) {
        cell.crash(id).await;
    }
    let scheduler = cell.schedulers[&leader].clone();
    let began = now();
    let flood = (1..=IN_FLIGHT + 100).map(|n| {
        let answer = scheduler.submit(wish(n, DEADLINE));
        async move { (n, answer.await, began.elapsed()) }
    });
    let (mut full, mut unknown, mut undone) = (0, Vec::new(), Vec::new());
    for (n, answer, after) in join_all(flood).await {
        match answer {
            Err(SubmitError::Unknown) => unknown.push(n),
            Err(SubmitError::NoLeader) => undone.push(n),
            Err(SubmitError::Full) => {
                full += 1;
                undone.push(n);
            }
            answer => panic!("{answer:?} after {after:?}"),
        }
    }
    assert!(full >= 100, "{full} were refused, {} are in doubt", unknown.len());
    assert!(!unknown.is_empty(), "nothing was on its way");

    cell.start_all().await;
    let asked = unknown.len().min(50);
    for n in &unknown[..asked] {
        let answer = cell.any().submit(wish(*n, WAIT_TIMEOUT)).await;
        assert!(answer.is_ok(), "asked again under its key: {answer:?}");
    }
    let fleet = linearizable(cell.any()).await;
    let made = |n: &u32| {
        let name = format!("e{n}");
        fleet.endpoints().filter(|endpoint| endpoint.name == name).count()
    };
    assert!(unknown[..asked].iter().all(|n| made(n) == 1), "one key, one effect");
    let done: Vec<&u32> = undone.iter().filter(|n| made(n) > 0).collect();
    assert!(done.is_empty(), "refused, and done all the same: {done:?}");
}

#[expect(clippy::disallowed_methods, reason = "a message says how long an answer took")]
fn now() -> Instant {
    Instant::now()
}
