//! A command that was proposed once is applied once. Placement requests are exempt: a worker
//! proposes them again, and their item ids are their idempotency keys.

use super::Step;
use berth_model::{CommandBody, RequestId};
use std::collections::BTreeSet;

pub type Memory = BTreeSet<RequestId>;

pub fn check(step: &Step<'_>, memory: &mut Memory) -> Option<String> {
    let repeats = matches!(step.command.body, CommandBody::Reserve(_));
    let request = step.command.request;
    (!repeats && !memory.insert(request))
        .then(|| format!("{} {request} was applied twice", step.command.body.name()))
}
