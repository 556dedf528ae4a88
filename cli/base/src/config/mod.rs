//! Configuration of the daemons. Each role has one struct, read from a TOML file, then from the
//! environment (`BERTH__SECTION__KEY`), then from `--set section.key=value`. A later source
//! overrides an earlier one.
//!
//! Guarantees: an unknown key is an error in every source. A configuration is validated before
//! anything starts. Listeners between processes always use mutual TLS, and plain HTTP is allowed on
//! loopback only. Each role has an example file in `examples/` that documents every key (`berth
//! config example`).
//!
//! The daemons read certificates and open sockets themselves.

mod coercion;
pub mod generated;
pub mod keeper;
pub mod listener;
pub mod names;
pub mod node;
#[cfg(test)]
mod reference;
pub mod scheduler;
pub mod switch;
pub mod tls;

pub use berth_node::keeper::Options as KeeperConfig;
pub use berth_node::options::Options as NodeConfig;
pub use berth_node_switch::Options as SwitchConfig;
pub use scheduler::SchedulerConfig;

use serde::de::DeserializeOwned;
use std::collections::HashMap;
use std::path::{Path, PathBuf};

/// Prefix of the environment variables that set configuration keys.
pub const ENVIRONMENT_PREFIX: &str = "BERTH__";

/// An error in loading a configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("{path} is not a valid {role} configuration")]
    Unreadable {
        role: Role,
        path: PathBuf,
        #[source]
        source: Box<config::ConfigError>,
    },
    #[error("`--set {0}` must have the form `section.key=value`")]
    Override(String),
    #[error("{path}: {reason}")]
    Invalid { path: PathBuf, reason: String },
}

/// The processes that have a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Role {
    Scheduler,
    Node,
    Keeper,
    Switch,
}

impl Role {
    pub const fn name(self) -> &'static str {
        match self {
            Role::Scheduler => "scheduler",
            Role::Node => "node",
            Role::Keeper => "keeper",
            Role::Switch => "switch",
        }
    }

    /// Returns a minimal configuration with every optional key commented out.
    pub const fn example(self) -> &'static str {
        match self {
            Role::Scheduler => include_str!("examples/scheduler.toml"),
            Role::Node => include_str!("examples/node.toml"),
            Role::Keeper => include_str!("examples/keeper.toml"),
            Role::Switch => include_str!("examples/switch.toml"),
        }
    }

    /// Reads and validates `file` as this role would.
    pub fn check(self, file: &Path, overrides: &[String]) -> Result<(), ConfigError> {
        match self {
            Role::Scheduler => load::<SchedulerConfig>(file, overrides).map(drop),
            Role::Node => load::<NodeConfig>(file, overrides).map(drop),
            Role::Keeper => load::<KeeperConfig>(file, overrides).map(drop),
            Role::Switch => load::<SwitchConfig>(file, overrides).map(drop),
        }
    }
}

impl std::fmt::Display for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// The configuration of one role.
pub trait Configuration: DeserializeOwned {
    const ROLE: Role;

    /// Checks the constraints between keys, which serde cannot express. The error names the key and
    /// the fix.
    fn validate(&self) -> Result<(), String>;
}

/// Reads a configuration from file, environment and `overrides`, and validates it.
pub fn load<C: Configuration>(file: &Path, overrides: &[String]) -> Result<C, ConfigError> {
    // Use `vars_os`, because `std::env::vars` panics if any environment variable, even an unrelated
    // one, is not UTF-8.
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    load_from::<C>(file, environment, overrides)
}

/// Parses and validates `text`, a configuration that is about to be written to `file`. Environment
/// variables and overrides are not applied.
pub fn parse<C: Configuration>(file: &Path, text: &str) -> Result<C, ConfigError> {
    read_from(file, config::File::from_str(text, config::FileFormat::Toml), HashMap::new(), &[])
}

fn load_from<C: Configuration>(
    file: &Path,
    environment: HashMap<String, String>,
    overrides: &[String],
) -> Result<C, ConfigError> {
    let source = config::File::from(file).format(config::FileFormat::Toml).required(true);
    read_from(file, source, environment, overrides)
}

fn read_from<C: Configuration>(
    file: &Path,
    source: impl config::Source + Send + Sync + 'static,
    environment: HashMap<String, String>,
    overrides: &[String],
) -> Result<C, ConfigError> {
    let unreadable = |source: config::ConfigError| ConfigError::Unreadable {
        role: C::ROLE,
        path: file.to_owned(),
        source: Box::new(source),
    };
    let environment: HashMap<String, String> =
        environment.into_iter().filter(|(name, _)| name.starts_with(ENVIRONMENT_PREFIX)).collect();
    let mut builder = config::Config::builder().add_source(source).add_source(
        config::Environment::with_prefix("BERTH")
            .prefix_separator("__")
            .separator("__")
            .source(Some(environment)),
    );
    for text in overrides {
        let (key, value) =
            text.split_once('=').ok_or_else(|| ConfigError::Override(text.clone()))?;
        builder = builder.set_override(key, value).map_err(unreadable)?;
    }
    let mut merged = builder.build().map_err(unreadable)?;
    let invalid = |reason| ConfigError::Invalid { path: file.to_owned(), reason };
    names::resolve(C::ROLE, &mut merged.cache).map_err(invalid)?;
    coercion::check::<C>(&merged.cache).map_err(invalid)?;
    let read: C = merged.try_deserialize().map_err(unreadable)?;
    read.validate().map_err(invalid)?;
    Ok(read)
}

#[cfg(test)]
mod tests;
