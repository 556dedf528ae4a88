//! Whole groups of replicas over real sockets and real logs, and made-up bytes for the parsers.

mod availability;
mod bootstrap;
mod by_hand;
mod catching_up;
mod durability;
mod golden;
mod group;
mod members;
mod parsers;
mod pitfalls;
mod refusals;
