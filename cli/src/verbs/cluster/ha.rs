//! `berth ha`: a cluster's policy for failover, migration and balancing.

use crate::verbs::connection::Connection;
use crate::verbs::output::{self, Format};
use crate::verbs::rejection::with_host_reasons;
use anyhow::{Context, Result};
use berth_cli_base::units::{self, parse_bytes, parse_word, word};
use berth_client::WriteOptions;
use berth_client::view::{AvailabilityPatch, AvailabilityView};
use berth_model::availability::{BalancingGoal, BalancingMode, IsolationResponse, ShutdownPolicy};

/// Manage a cluster's failover, migration and balancing policy.
#[derive(Clone, Debug, clap::Subcommand)]
#[command(after_help = "Examples:\n  \
    berth ha show default\n  \
    berth ha set default --lease-seconds 20 --balancing automatic")]
pub enum Verb {
    /// Show the HA policy and the state of the brake (the failover circuit breaker).
    Show(Cluster),
    /// Change the given settings and keep the others.
    ///
    /// The defaults below are those of a new cluster.
    Set(Box<Set>),
    /// Enable automatic fencing and failover.
    Arm(Cluster),
    /// Disable automatic fencing and failover.
    ///
    /// Hosts are still monitored, and incidents are still recorded.
    Disarm(Cluster),
    /// Resume failover after many hosts failed at once.
    ///
    /// The brake is a circuit breaker. It stops fencing when too many hosts become unresponsive at
    /// the same time.
    ReleaseBrake(Cluster),
}

#[derive(Clone, Debug, clap::Args)]
pub struct Cluster {
    /// Name or ID of the cluster.
    cluster: String,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Clone, Debug, clap::Args)]
pub struct Set {
    #[command(flatten)]
    flags: HaFlags,
    #[command(flatten)]
    of: Cluster,
}

#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
pub struct HaFlags {
    /// Duration of a host's datastore lease in seconds, 5 to 600 (default 10).
    #[arg(long, value_name = "SECONDS", value_parser = berth_cli_base::units::parse_seconds::<u32>)]
    lease_seconds: Option<u32>,
    /// Seconds before VMs with the `at-least-one` HA guarantee fail over from an unresponsive host
    /// whose leases are unreadable. Must be at least --lease-seconds (default 60).
    #[arg(long, value_name = "SECONDS", value_parser = berth_cli_base::units::parse_seconds::<u32>)]
    unheard_seconds: Option<u32>,
    /// Action for container VMs on an isolated host: leave, shut-down or power-off (default
    /// shut-down).
    #[arg(long, value_name = "RESPONSE", value_parser = parse_word::<IsolationResponse>)]
    isolation: Option<IsolationResponse>,
    /// Up to 8 addresses to probe, or `none`. A host that gets a TCP response from any of them does
    /// not consider itself isolated (default none).
    #[arg(long, value_name = "ADDRESS:PORT,...", value_parser = parse_addresses)]
    isolation_addresses: Option<Addresses>,
    /// Concurrent failover restarts per surviving host, 1 to 256 (default 8).
    #[arg(long, value_name = "COUNT")]
    restarts_per_host: Option<u32>,
    /// Concurrent failover restarts per datastore, 1 to 4096 (default 64).
    #[arg(long, value_name = "COUNT")]
    restarts_per_datastore: Option<u32>,
    /// Action for container VMs when their host shuts down: freeze (stop, and start when the host
    /// is back), failover (stop, and start elsewhere), migrate (live-migrate), or conditional
    /// (freeze for a reboot, otherwise failover; the default).
    #[arg(long, value_name = "POLICY", value_parser = parse_word::<ShutdownPolicy>)]
    shutdown: Option<ShutdownPolicy>,
    /// Move container VMs back to their host after its maintenance (default false).
    #[arg(long, value_name = "WANTED")]
    move_back: Option<bool>,
    /// Concurrent migrations from or to one host, 1 to 32 (default 2).
    #[arg(long, value_name = "COUNT")]
    migrations_per_host: Option<u32>,
    /// Concurrent migrations of container VMs on one datastore, 1 to 256 (default 16).
    #[arg(long, value_name = "COUNT")]
    migrations_per_datastore: Option<u32>,
    /// Concurrent migrations in the cluster, 1 to 1024 (default 32).
    #[arg(long, value_name = "COUNT")]
    migrations_per_cluster: Option<u32>,
    /// Bandwidth limit of each migration in bytes per second: 1m or more, or `unlimited` (default
    /// unlimited).
    #[arg(long, value_name = "SIZE", value_parser = parse_bandwidth)]
    migration_bandwidth: Option<Bandwidth>,
    /// Migration timeout in seconds, 5 to 86400 (default 300).
    #[arg(long, value_name = "SECONDS", value_parser = berth_cli_base::units::parse_seconds::<u32>)]
    migration_seconds: Option<u32>,
    /// Load balancing mode: off, advise or automatic (default advise).
    #[arg(long, value_name = "MODE", value_parser = parse_word::<BalancingMode>)]
    balancing: Option<BalancingMode>,
    /// Balancing goal: reservations (equal allocation), use (equal measured load) or pack (fewest
    /// hosts). The default is reservations.
    #[arg(long, value_name = "GOAL", value_parser = parse_word::<BalancingGoal>)]
    balancing_goal: Option<BalancingGoal>,
    /// Balancing sensitivity, from 1 (migrate only for large gains) to 5 (also for small gains).
    /// The default is 3.
    #[arg(long, value_name = "LEVEL")]
    balancing_threshold: Option<u8>,
    /// Seconds that an imbalance must last before it causes a migration (default 60).
    #[arg(long, value_name = "SECONDS", value_parser = berth_cli_base::units::parse_seconds::<u32>)]
    balancing_hold_seconds: Option<u32>,
    /// Maximum balancing migrations per container VM per hour, 1 to 60 (default 2).
    #[arg(long, value_name = "COUNT")]
    balancing_moves_per_hour: Option<u32>,
}

#[derive(Clone, Debug, PartialEq)]
struct Addresses(Vec<String>);

/// Bandwidth limit in bytes per second, or `None` for unlimited.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Bandwidth(Option<u64>);

const NONE: &str = "none";
const UNLIMITED: &str = "unlimited";

fn parse_addresses(text: &str) -> Result<Addresses, String> {
    let one = |text: &str| berth_cli_base::names::address(text).map(|address| address.to_string());
    text.split(',').filter(|_| text != NONE).map(one).collect::<Result<_, _>>().map(Addresses)
}

fn parse_bandwidth(text: &str) -> Result<Bandwidth, String> {
    (text != UNLIMITED).then(|| parse_bytes(text)).transpose().map(Bandwidth)
}

impl HaFlags {
    pub fn patch(&self, armed: Option<bool>) -> AvailabilityPatch {
        AvailabilityPatch {
            armed,
            lease_seconds: self.lease_seconds,
            unheard_seconds: self.unheard_seconds,
            isolation: self.isolation,
            isolation_addresses: self.isolation_addresses.clone().map(|all| all.0),
            restarts_per_host: self.restarts_per_host,
            restarts_per_datastore: self.restarts_per_datastore,
            shutdown: self.shutdown,
            move_back: self.move_back,
            migrations_per_host: self.migrations_per_host,
            migrations_per_datastore: self.migrations_per_datastore,
            migrations_per_cluster: self.migrations_per_cluster,
            migration_bandwidth_bytes: self.migration_bandwidth.map(|bandwidth| bandwidth.0),
            migration_seconds: self.migration_seconds,
            balancing: self.balancing,
            balancing_goal: self.balancing_goal,
            balancing_threshold: self.balancing_threshold,
            balancing_hold_seconds: self.balancing_hold_seconds,
            balancing_moves_per_hour: self.balancing_moves_per_hour,
        }
    }
}

pub async fn run(verb: Verb) -> Result<()> {
    let Cluster { cluster, connection } = match &verb {
        Verb::Show(target)
        | Verb::Arm(target)
        | Verb::Disarm(target)
        | Verb::ReleaseBrake(target) => target,
        Verb::Set(set) => &set.of,
    };
    let (client, options) = (connection.client()?, &WriteOptions::NONE);
    let response = match &verb {
        Verb::Show(_) => return show(&client.availability(cluster).await?, connection.output),
        Verb::Set(set) => client.patch_availability(cluster, &set.flags.patch(None), options).await,
        Verb::Arm(_) => client.set_armed(cluster, true, options).await,
        Verb::Disarm(_) => client.set_armed(cluster, false, options).await,
        Verb::ReleaseBrake(_) => client.release_brake(cluster, options).await,
    };
    let view =
        with_host_reasons(response).with_context(|| format!("`{cluster}` was not changed"))?;
    show(&view, connection.output)
}

fn show(view: &AvailabilityView, format: Format) -> Result<()> {
    match format {
        Format::Table => output::table(&["property", "value"], rows(view)),
        Format::Json | Format::Yaml => output::structured(format, view),
    }
}

/// Builds the table rows for a cluster's HA policy. Each setting is labelled with the name of its
/// command-line flag.
fn rows(view: &AvailabilityView) -> Vec<Vec<String>> {
    let since = |at_ms| format!("since {}", units::time(at_ms));
    let state = [
        ("cluster", view.cluster.clone()),
        ("armed", if view.policy.armed { "yes" } else { "no" }.to_owned()),
        ("braked", view.braked_since_ms.map_or("no".to_owned(), since)),
        ("silent hosts", list(&view.silent_hosts)),
    ];
    state
        .into_iter()
        .chain(flags_of(view))
        .map(|(what, value)| vec![what.to_owned(), value])
        .collect()
}

fn list(all: &[String]) -> String {
    if all.is_empty() { NONE.to_owned() } else { all.join(",") }
}

/// Returns the flags that would set the HA policy, without their dashes.
pub fn flags_of(view: &AvailabilityView) -> Vec<(&'static str, String)> {
    let policy = &view.policy;
    let bandwidth = policy.migration_bandwidth_bytes.map_or(UNLIMITED.to_owned(), units::bytes);
    vec![
        ("lease-seconds", policy.lease_seconds.to_string()),
        ("unheard-seconds", policy.unheard_seconds.to_string()),
        ("isolation", word(&policy.isolation)),
        ("isolation-addresses", list(&policy.isolation_addresses)),
        ("restarts-per-host", policy.restarts_per_host.to_string()),
        ("restarts-per-datastore", policy.restarts_per_datastore.to_string()),
        ("shutdown", word(&policy.shutdown)),
        ("move-back", policy.move_back.to_string()),
        ("migrations-per-host", policy.migrations_per_host.to_string()),
        ("migrations-per-datastore", policy.migrations_per_datastore.to_string()),
        ("migrations-per-cluster", policy.migrations_per_cluster.to_string()),
        ("migration-bandwidth", bandwidth),
        ("migration-seconds", policy.migration_seconds.to_string()),
        ("balancing", word(&policy.balancing)),
        ("balancing-goal", word(&policy.balancing_goal)),
        ("balancing-threshold", policy.balancing_threshold.to_string()),
        ("balancing-hold-seconds", policy.balancing_hold_seconds.to_string()),
        ("balancing-moves-per-hour", policy.balancing_moves_per_hour.to_string()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use serde_json::{Value, json};

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        set: Set,
    }

    fn patch(flags: &str) -> Result<Value, String> {
        let words = ["set", "main"].into_iter().chain(flags.split_whitespace());
        let line = Line::try_parse_from(words).map_err(|error| error.to_string())?;
        Ok(serde_json::to_value(line.set.flags.patch(None)).unwrap())
    }

    #[test]
    fn ha_policy_patch_contains_only_given_flags() {
        assert_eq!(patch(""), Ok(json!({})));
        assert_eq!(
            patch("--isolation power-off --migration-bandwidth 2m"),
            Ok(json!({"isolation": "power-off", "migration_bandwidth_bytes": 2 << 20}))
        );
    }

    #[test]
    fn none_and_unlimited_clear_address_list_and_bandwidth_limit() {
        assert_eq!(
            patch("--isolation-addresses none --migration-bandwidth unlimited"),
            Ok(json!({"isolation_addresses": [], "migration_bandwidth_bytes": null}))
        );
    }

    #[test]
    fn unknown_value_error_lists_valid_values() {
        let refused = patch("--shutdown halt").unwrap_err();
        assert!(refused.contains("`freeze`"), "{refused}");
        assert!(patch("--isolation-addresses 192.0.2.1").is_err());
    }
}
