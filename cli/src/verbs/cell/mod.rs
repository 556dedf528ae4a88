//! Subcommands for the cell's replicas and its backups.

pub mod backup;
pub mod hold;
pub mod rejoin;
pub mod replica;
pub mod restore;
