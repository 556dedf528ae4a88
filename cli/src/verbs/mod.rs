//! The subcommands that call `/v1`, one file each, and their shared helpers. Also `restore` and
//! `recover`, which work on files, and `bench` and `simulate`.

pub mod ask;
pub mod backup;
#[cfg(feature = "bench")]
pub mod bench;
pub mod change;
pub mod connection;
pub mod create;
pub mod demand;
pub mod drain;
pub mod events;
pub mod explain;
pub mod get;
pub mod ha;
pub mod incident;
pub mod mobility;
pub mod network;
pub mod operate;
pub mod output;
pub mod pages;
pub mod place;
pub mod policy;
pub mod refused;
pub mod replica;
pub mod restore;
pub mod revocation;
pub mod rule;
pub mod secret;
pub mod selector;
#[cfg(feature = "bench")]
pub mod simulate;
pub mod token;
pub mod units;
pub mod volume;
mod warnings;
