//! The actors around the pure modules. Each receives a message, calls pure code, carries out the
//! result and updates metrics.
//!
//! ```text
//!  replica thread: machine
//!    │ Arc<Fleet>, Leadership
//!    ├─► planner ── Place ──────────────────────┬─► proposer ─► replica
//!    ├─► dispatcher ─► node_session ── Observe ─┤
//!    ├─► placer ── Reserve ─────────────────────┤
//!    ├─► mover ── Migrate ──────────────────────┘
//!    ├─► bootstrap (once in a cell's life)
//!    └─► handle: submit, place, read, watch, what_if
//! ```
//!
//! Guarantees: a replica plans, admits nodes and runs heartbeat timers only while it is the leader
//! and has applied all entries of earlier leaders. All actor state can be lost: it is rebuilt from
//! the fleet and from the nodes' registrations.

mod backups;
mod bootstrap;
pub(crate) mod clock;
mod datastores;
mod disk_space;
mod dispatcher;
mod fair_tasks;
mod fence_command;
pub mod handle;
mod listener;
mod lookup_index;
pub mod machine;
mod mailbox;
mod mover;
mod node_session;
pub mod placer;
mod planner;
mod proposer;
mod reader;
mod replica_info;
mod replicas;
mod reports;
mod revocations;
mod self_check;
pub mod start;
#[cfg(test)]
mod tests;
pub mod watchers;

use futures_util::stream::{self, Stream};
use tokio::sync::watch;

#[doc(hidden)]
pub use crate::compat::in_actor::*;

/// Actor message that signals a new value in a `watch` channel.
struct Changed;

/// Returns a stream that yields immediately and then after each change. Changes between two polls
/// are coalesced.
fn changes<T: Send + Sync + 'static>(
    mut watched: watch::Receiver<T>,
) -> impl Stream<Item = Changed> {
    watched.mark_changed();
    stream::unfold(watched, |mut watched| async move {
        watched.changed().await.ok()?;
        Some((Changed, watched))
    })
}

/// A guard that aborts the process if the actor holding it panics. Nothing restarts such an actor,
/// so ending the process lets another replica become the leader. Held by the actors that a leader
/// needs.
struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tracing::error!("an actor panicked; the scheduler is exiting");
            std::process::abort();
        }
    }
}
