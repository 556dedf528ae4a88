//! Subcommands for clusters, their hosts and datastores, policies and HA.

pub mod ha;
pub mod incident;
pub mod operate;
pub mod policy;
pub mod settings;
