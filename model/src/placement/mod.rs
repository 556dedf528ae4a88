//! Placement requests, rules, reservations, and the explanation of a refusal.

pub mod demand;
pub mod explanation;
pub mod reservation;
pub mod rule;
