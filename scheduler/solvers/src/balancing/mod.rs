//! Load balancing: chooses container VMs to migrate so that no host is much busier than another.
//!
//! [`plan`] takes dense rows and a predicate, and returns moves in an order in which each is legal.
//! Imbalance is the sum of the standard deviations of the hosts' CPU shares and memory shares
//! ([`Imbalance`] explains why). Each round has three steps:
//!
//! - `search` picks single moves, best first, until the balance is good enough or no move is worth
//!   its cost.
//! - `refine` improves the plan without adding moves. It tries other targets and other container
//!   VMs, and drops moves that have become unnecessary.
//! - `schedule` orders the moves so that each one fits.
//!
//! Guarantees: the arithmetic is deterministic and uses integers. Each candidate is evaluated in
//! constant time. No move exceeds a capacity or violates the predicate at its turn. A second run on
//! the result plans nothing, unless the budget cut the first run short.
//!
//! Does not: measure load, depend on the fleet, or migrate.
//!
//! Peers and sources: Ganeti `hbal` (a sum of standard deviations, reduced move by move) and Gulati
//! et al., "VMware Distributed Resource Management: Design, Implementation, and Lessons Learned",
//! VMware Technical Journal 2012 (standard deviation of normalised load, cost against benefit of
//! each migration). The refinement step is specific to berth.

mod plan;
mod refine;
mod rows;
mod schedule;
mod search;
mod settings;
mod state;
#[cfg(test)]
mod tests;

pub use plan::{Move, Plan, plan};
pub use rows::{HostRow, Imbalance, VmRow, imbalance};
pub use settings::{Settings, SettingsError};
