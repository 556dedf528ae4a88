//! Subcommands for the cell's replicas and its backups.

#[cfg(server)]
pub mod backup;
pub mod hold;
#[cfg(server)]
pub mod rejoin;
pub mod replica;
#[cfg(server)]
pub mod restore;
