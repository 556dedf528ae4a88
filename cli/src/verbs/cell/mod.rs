//! Subcommands for the cell's replicas and its backups.

pub mod backup;
pub mod replica;
pub mod restore;
