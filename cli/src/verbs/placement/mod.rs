//! Subcommands for placement: explanations, reservations, rules and capacity.

pub mod capacity;
pub mod demand;
pub mod explain;
pub mod place;
pub mod rule;
