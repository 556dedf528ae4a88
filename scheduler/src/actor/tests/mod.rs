//! Tests with up to three schedulers over loopback, using real logs, mutual TLS and fake nodes.

mod availability;
mod cell;
mod lifecycle;
mod moving;
mod node;
mod places;
mod pressure;
mod restore;
mod sessions;
