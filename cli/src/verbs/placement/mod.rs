//! Subcommands for placement: explanations, reservations, rules and capacity.

pub mod ask;
pub mod demand;
pub mod explain;
pub mod place;
pub mod rule;
