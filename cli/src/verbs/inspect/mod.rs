//! Subcommands that give human-readable summaries of a cell.

pub mod bundle;
pub mod describe;
mod redact;
pub mod risks;
pub mod status;
pub mod ui;
