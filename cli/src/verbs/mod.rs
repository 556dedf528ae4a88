//! The subcommands that call `/v1`, grouped by noun, and their shared helpers. Also `restore` and
//! `recover`, which work on files, and `bench` and `simulate`.

pub mod audit;
pub mod auth;
#[cfg(feature = "bench")]
pub mod bench;
pub mod cell;
pub mod cluster;
pub mod connection;
pub mod container;
mod default_endpoint;
pub mod delete;
pub mod drain;
pub mod endpoint;
pub mod events;
pub mod get;
pub mod inspect;
pub mod mobility;
#[cfg(server)]
pub mod monitoring;
pub mod network;
pub mod output;
pub mod placement;
mod polling;
pub mod rejection;
pub mod secret;
pub mod selector;
pub mod service;
pub mod settings;
mod several;
#[cfg(feature = "bench")]
pub mod simulate;
pub mod volume;
mod warnings;
