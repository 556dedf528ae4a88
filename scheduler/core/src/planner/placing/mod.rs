//! Placement requests, decided on the replica that receives them.
//!
//! ```text
//!  PlaceBatch
//!    └─────► queue ─► decide on the index ──► batch of one Reserve ─► log ─► apply ─► answer
//!              ▲          │ nowhere                                            │
//!              │          ├─► on an old fleet? decide again on a newer one     │
//!              │          ├─► under way? decide again once they are settled    │ item rejected:
//!              │          ├─► waits? parked until something changes            │ a conflict
//!              │          └─► explained, answered                              │
//!              └───────────────────────────────────────────────────────────────┘
//! ```
//!
//! Guarantees: a placement that is reported as reserved has been applied. A refusal is based on a
//! state in which this worker had no pending decision that could still fail. If the caller confirms
//! freshness, that state also includes everything acknowledged before the request arrived. A gang
//! is reserved completely or not at all. Every job gets a response by its deadline. Several
//! commands can be in flight, and the placement index counts their allocations until the fleet
//! shows them.
//!
//! Does not: propose, compute explanations or read a clock. Its actor does, and reports the
//! results.

mod commands;
mod confirming;
mod decide;
mod explaining;
mod job;
mod limits;
mod request;
mod slab;
#[cfg(test)]
mod tests;
mod waiting;
mod worker;

pub use commands::{ReserveOutcome, ReserveProposal};
pub use explaining::{ExplainTask, Explained};
pub use limits::WorkerLimits;
pub use request::{PlaceAnswer, PlaceBatch, PlaceFailure, PlaceItemRequest, PlaceMode, PlacedItem};
pub use worker::{FinishedJob, Now, PlacementWorker, WorkerCounts};
