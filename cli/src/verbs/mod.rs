//! The verbs of the command line over `/v1`, a file each; and `bench`, which brings its own cell.

pub mod auth;
#[cfg(feature = "bench")]
pub mod bench;
pub mod cell;
pub mod cluster;
pub mod connection;
pub mod container;
pub mod drain;
pub mod events;
pub mod get;
pub mod mobility;
pub mod network;
pub mod output;
pub mod placement;
pub mod refused;
pub mod selector;
#[cfg(feature = "bench")]
pub mod simulate;
pub mod volume;
mod warnings;
