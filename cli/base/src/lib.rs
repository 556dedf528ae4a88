//! Code shared by the `berth` binary and the local cell: configuration files, logging, progress
//! output and units.

pub mod clock;
#[cfg(feature = "config")]
pub mod config;
pub mod files;
pub mod logging;
pub mod names;
pub mod pages;
pub mod progress;
pub mod tools;
pub mod units;
