//! `berth policy set`: changes a cluster's placement policy.
//!
//! Settings without a flag are kept. The write is conditional: it fails if the policy has changed
//! since it was read.

use crate::verbs::connection::Connection;
use crate::verbs::get;
use crate::verbs::rejection::with_host_reasons;
use anyhow::{Context, Result};
use berth_cli_base::units::{self, parse_bytes, parse_cpus};
use berth_client::view::{
    AdmissionView, ClusterPolicyView, PolicyOptions, PolicyRequest, PolicyView, PortHosts,
};
use berth_client::{Client, WriteOptions};
use berth_model::Strategy;

/// Change a cluster's placement policy.
///
/// `berth get policies` shows the current policies.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Change the given settings and keep the others.
    ///
    /// --tolerate, --tolerate-domain, --keep, --failover-hosts and --slot-cpus each select a method of admission
    /// control, and exclude each other.
    #[command(after_help = "Examples:\n  \
        berth policy set default --strategy pack --cpu-overcommit 8\n  \
        berth policy set default --tolerate 1\n  \
        berth policy set default --tolerate-domain rack")]
    Set(Box<Set>),
}

#[derive(Clone, Debug, clap::Args)]
pub struct Set {
    /// Name or ID of the cluster.
    cluster: String,
    #[command(flatten)]
    flags: PolicyFlags,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
pub struct PolicyFlags {
    /// Placement strategy, which chooses among the hosts that fit.
    #[arg(long, value_enum)]
    strategy: Option<StrategyName>,
    /// CPU overcommit ratio, 1 to 16, such as 4 or 2.5.
    #[arg(long, value_name = "RATIO", value_parser = parse_cpus)]
    cpu_overcommit: Option<u64>,
    /// Memory overcommit ratio, 1 to 4.
    #[arg(long, value_name = "RATIO", value_parser = parse_cpus)]
    memory_overcommit: Option<u64>,
    /// Disk overcommit ratio, 1 to 20.
    #[arg(long, value_name = "RATIO", value_parser = parse_cpus)]
    disk_overcommit: Option<u64>,
    /// Share of each host's CPU that is never allocated, up to 90%. A plain number is in thousandths.
    #[arg(long, value_name = "SHARE", value_parser = parse_share)]
    cpu_reserve: Option<u32>,
    /// Share of each host's memory that is never allocated, up to 90%. A plain number is in thousandths.
    #[arg(long, value_name = "SHARE", value_parser = parse_share)]
    memory_reserve: Option<u32>,
    /// Share of each datastore that is never allocated, up to 90%. A plain number is in thousandths.
    #[arg(long, value_name = "SHARE", value_parser = parse_share)]
    disk_reserve: Option<u32>,
    /// Keep failover capacity for this many host failures, 1 or 2. 0 disables admission control.
    #[arg(long, value_name = "HOSTS", group = "admission")]
    tolerate: Option<u8>,
    /// Keep failover capacity for the loss of any one fault domain at this level, such as rack.
    #[arg(long, value_name = "LEVEL", group = "admission")]
    tolerate_domain: Option<String>,
    /// Keep these shares of the cluster's CPU and memory as failover capacity, such as 25%,25%.
    /// Plain numbers are thousandths.
    #[arg(long, value_name = "CPU,MEMORY", value_parser = parse_shares, group = "admission")]
    keep: Option<(u32, u32)>,
    /// Keep these hosts empty until another host fails (comma-separated).
    #[arg(long, value_name = "HOST", value_delimiter = ',', group = "admission")]
    failover_hosts: Vec<String>,
    /// CPUs per slot, for slot-based admission control. As many fixed-size slots as the largest
    /// hosts have are kept free for failover.
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus, group = "admission",
          requires = "slot_memory")]
    slot_cpus: Option<u64>,
    /// Memory per slot for slot-based admission control, such as 1g.
    #[arg(long, value_name = "MEMORY", value_parser = parse_bytes, requires = "slot_cpus")]
    slot_memory: Option<u64>,
    /// Number of largest hosts whose slots are kept free for failover, 1 to 4 [default: 1].
    #[arg(long, value_name = "HOSTS", requires = "slot_cpus")]
    slot_failures: Option<u8>,
    /// Allow requests to preempt placements of lower priority.
    #[arg(long, value_name = "ALLOWED")]
    preemption: Option<bool>,
    /// CPU model of the guests: auto (the highest level that all hosts support), x86-64-v2,
    /// x86-64-v3, x86-64-v4, or a QEMU CPU model. CPU flags may follow, as in auto,+ssbd.
    #[arg(long, value_name = "MODEL")]
    cpu_model: Option<String>,
    /// Hosts that serve published ports.
    #[arg(long, value_enum, value_name = "HOSTS")]
    published_ports: Option<PortHostsName>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum StrategyName {
    /// Choose the fullest host, to keep other hosts free.
    Pack,
    /// Choose the host with the fewest container VMs.
    Spread,
    /// Choose the host whose CPU and memory utilisation stay closest to each other.
    Balance,
}

impl From<StrategyName> for Strategy {
    fn from(name: StrategyName) -> Self {
        match name {
            StrategyName::Pack => Strategy::Pack,
            StrategyName::Spread => Strategy::Spread,
            StrategyName::Balance => Strategy::Balance,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum PortHostsName {
    /// Every host in the cluster.
    EveryHost,
    /// Only the host that runs the container VM.
    WhereItRuns,
}

impl From<PortHostsName> for PortHosts {
    fn from(name: PortHostsName) -> Self {
        match name {
            PortHostsName::EveryHost => PortHosts::EveryHost,
            PortHostsName::WhereItRuns => PortHosts::WhereItRuns,
        }
    }
}

impl PolicyFlags {
    pub async fn apply(&self, client: &Client, cluster: &str) -> Result<ClusterPolicyView> {
        let current = client.policy(cluster).await?;
        let options = WriteOptions {
            if_match: Some(current.meta.modified.clone()),
            ..WriteOptions::default()
        };
        let mut request = PolicyOptions::default();
        // Older schedulers do not know `failure_domain`, so send it only if it may change.
        let has_domain = self.tolerate_domain.is_some() || current.policy.failure_domain.is_some();
        request.failure_domain =
            (has_domain && self.admission()?.is_some()).then(|| self.tolerate_domain.clone());
        request.policy = self.apply_to(current.policy)?;
        let view = with_host_reasons(client.set_policy_with(cluster, &request, &options).await)?;
        crate::verbs::warnings::of_policy(client, &view.cluster).await;
        Ok(view)
    }

    /// Applies the given flags to the current policy and returns the complete new policy.
    fn apply_to(&self, current: PolicyView) -> Result<PolicyRequest> {
        let permille = |requested: Option<u64>, current: u32| -> Result<u32> {
            requested.map_or(Ok(current), u32::try_from).context("a ratio is too large")
        };
        Ok(PolicyRequest {
            strategy: Some(self.strategy.map_or(current.strategy, Strategy::from)),
            cpu_overcommit_permille: Some(permille(
                self.cpu_overcommit,
                current.cpu_overcommit_permille,
            )?),
            memory_overcommit_permille: Some(permille(
                self.memory_overcommit,
                current.memory_overcommit_permille,
            )?),
            disk_overcommit_permille: Some(permille(
                self.disk_overcommit,
                current.disk_overcommit_permille,
            )?),
            cpu_reserve_permille: Some(self.cpu_reserve.unwrap_or(current.cpu_reserve_permille)),
            memory_reserve_permille: Some(
                self.memory_reserve.unwrap_or(current.memory_reserve_permille),
            ),
            disk_reserve_permille: Some(self.disk_reserve.unwrap_or(current.disk_reserve_permille)),
            admission: Some(self.admission()?.unwrap_or(current.admission)),
            preemption: Some(self.preemption.unwrap_or(current.preemption)),
            cpu_model: Some(self.cpu_model.clone().unwrap_or(current.cpu_model)),
            // Leave `published_ports` out of the request if it has the default value and
            // `--published-ports` was not given, because older schedulers do not know this field.
            published_ports: self
                .published_ports
                .map(PortHosts::from)
                .or(Some(current.published_ports).filter(|ports| *ports != PortHosts::default())),
        })
    }

    fn admission(&self) -> Result<Option<AdmissionView>> {
        let admission = match (self.tolerate, self.keep, self.slot_cpus) {
            (Some(0), _, _) => AdmissionView::Off,
            (Some(count), _, _) => AdmissionView::HostFailures { count },
            (None, Some((cpu_permille, memory_permille)), _) => {
                AdmissionView::Percentage { cpu_permille, memory_permille }
            }
            (None, None, Some(cpu_millis)) => AdmissionView::Slots {
                cpu_millis,
                memory_bytes: self.slot_memory.context("--slot-cpus needs --slot-memory")?,
                failures: self.slot_failures.unwrap_or(1),
            },
            (None, None, None) if !self.failover_hosts.is_empty() => {
                AdmissionView::FailoverHosts { hosts: self.failover_hosts.clone() }
            }
            (None, None, None) if self.tolerate_domain.is_some() => {
                AdmissionView::HostFailures { count: 1 }
            }
            (None, None, None) => return Ok(None),
        };
        Ok(Some(admission))
    }
}

/// Parses a share into thousandths: `12.5%` or `125`.
fn parse_share(text: &str) -> Result<u32, String> {
    let permille =
        match text.trim().strip_suffix('%').map(|it| it.split_once('.').unwrap_or((it, "0"))) {
            Some((whole, tenth)) if tenth.len() == 1 => format!("{whole}{tenth}").parse().ok(),
            Some(_) => None,
            None => text.trim().parse().ok(),
        };
    permille.ok_or_else(|| format!("`{text}` is not a share; write 25% or 12.5%"))
}

/// Parses `CPU,MEMORY`: the shares of the cluster's CPU and memory to keep free for failover.
fn parse_shares(text: &str) -> Result<(u32, u32), String> {
    let shares = text
        .split_once(',')
        .and_then(|(cpu, memory)| parse_share(cpu).ok().zip(parse_share(memory).ok()));
    shares.ok_or_else(|| format!("`{text}` is not two shares; write them as 25%,25%"))
}

/// Returns the flags that would set `policy`, without their dashes.
pub fn flags_of(policy: &PolicyView) -> Vec<(&'static str, String)> {
    let ratio = |permille: u32| (f64::from(permille) / 1000.0).to_string();
    let share = |permille: u32| format!("{}%", f64::from(permille) / 10.0);
    let admission = match (&policy.failure_domain, &policy.admission) {
        (Some(level), _) => vec![("tolerate-domain", level.clone())],
        (None, AdmissionView::Off) => vec![("tolerate", "0".to_owned())],
        (None, AdmissionView::HostFailures { count }) => vec![("tolerate", count.to_string())],
        (None, AdmissionView::Percentage { cpu_permille, memory_permille }) => {
            vec![("keep", format!("{},{}", share(*cpu_permille), share(*memory_permille)))]
        }
        (None, AdmissionView::FailoverHosts { hosts }) => vec![("failover-hosts", hosts.join(","))],
        (None, AdmissionView::Slots { cpu_millis, memory_bytes, failures }) => vec![
            ("slot-cpus", units::cpus(*cpu_millis)),
            ("slot-memory", units::bytes(*memory_bytes)),
            ("slot-failures", failures.to_string()),
        ],
    };
    let published_ports = match policy.published_ports {
        PortHosts::EveryHost => "every-host",
        PortHosts::WhereItRuns => "where-it-runs",
    };
    let mut flags = vec![
        ("strategy", format!("{:?}", policy.strategy).to_lowercase()),
        ("cpu-overcommit", ratio(policy.cpu_overcommit_permille)),
        ("memory-overcommit", ratio(policy.memory_overcommit_permille)),
        ("disk-overcommit", ratio(policy.disk_overcommit_permille)),
        ("cpu-reserve", share(policy.cpu_reserve_permille)),
        ("memory-reserve", share(policy.memory_reserve_permille)),
        ("disk-reserve", share(policy.disk_reserve_permille)),
        ("preemption", policy.preemption.to_string()),
        ("cpu-model", policy.cpu_model.clone()),
        ("published-ports", published_ports.to_owned()),
    ];
    flags.extend(admission);
    flags
}

pub async fn run(Verb::Set(set): Verb) -> Result<()> {
    let view = set.flags.apply(&set.connection.client()?, &set.cluster).await;
    let view = view.with_context(|| format!("the policy of `{}` was not changed", set.cluster))?;
    get::print(&get::POLICIES, &view, set.connection.output)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(subcommand)]
        verb: Verb,
    }

    fn admission(flags: &str) -> Result<Option<AdmissionView>, clap::Error> {
        let words = ["policy", "set", "main"].into_iter().chain(flags.split_whitespace());
        let Verb::Set(set) = Line::try_parse_from(words)?.verb;
        Ok(set.flags.admission().unwrap())
    }

    #[test]
    fn admission_control_flags_parse_as_documented() {
        let parsed = |flags| admission(flags).unwrap().unwrap();
        assert_eq!(parsed("--tolerate 0"), AdmissionView::Off);
        assert_eq!(parsed("--tolerate 2"), AdmissionView::HostFailures { count: 2 });
        let share = AdmissionView::Percentage { cpu_permille: 250, memory_permille: 300 };
        assert_eq!(parsed("--keep 250,300"), share);
        let hosts = vec!["h1".to_owned(), "h2".to_owned()];
        assert_eq!(parsed("--failover-hosts h1,h2"), AdmissionView::FailoverHosts { hosts });
        let slots =
            |failures| AdmissionView::Slots { cpu_millis: 1000, memory_bytes: 1 << 30, failures };
        assert_eq!(parsed("--slot-cpus 1 --slot-memory 1g"), slots(1));
        assert_eq!(parsed("--slot-cpus 1 --slot-memory 1g --slot-failures 2"), slots(2));
        assert_eq!(admission("--strategy pack").unwrap(), None);
    }

    #[test]
    fn incomplete_or_conflicting_admission_flags_are_rejected() {
        for flags in [
            "--slot-failures 2",
            "--slot-memory 1g",
            "--slot-cpus 1",
            "--keep 250",
            "--tolerate 1 --keep 250,250",
        ] {
            assert!(admission(flags).is_err(), "{flags}");
        }
    }
}
