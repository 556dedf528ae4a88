//! Tests with up to three schedulers over loopback, using real logs, mutual TLS and fake nodes.

mod availability;
mod cell;
mod drain;
mod lifecycle;
mod node;
mod overload;
mod placements;
mod restore;
mod sessions;
