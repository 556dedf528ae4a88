//! Subcommands that give human-readable summaries of a cell.

#[cfg(server)]
pub mod bundle;
pub mod describe;
#[cfg(server)]
mod redact;
pub mod risks;
pub mod status;
pub mod ui;
