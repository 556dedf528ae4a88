//! Tests of whole replica groups with real sockets and logs, and fuzz tests of the parsers.

mod availability;
mod bootstrap;
mod catching_up;
mod durability;
mod golden;
mod group;
mod members;
mod parsers;
mod pitfalls;
mod refusals;
mod stepped;
