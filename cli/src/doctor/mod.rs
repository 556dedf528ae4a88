//! `berth doctor`: checks that a machine meets berth's requirements, and suggests a fix for each
//! problem.
//!
//! It starts no guest and changes no setting. It writes a probe file to each datastore and creates
//! the jail's directory. Each submodule holds the checks of one subject.

mod certificates;
mod cpu;
mod host;
pub mod interfaces;
mod limits;
mod network;
mod secret_keys;
pub mod storage;

use crate::setup::Layout;
use crate::setup::configs::{Options, Plan};
use crate::verbs::output::{self, Format};
use anyhow::{Context, Result, ensure};
use berth_cli_base::config::{self, KeeperConfig, NodeConfig, Role, SchedulerConfig, SwitchConfig};
use berth_cli_base::progress;
use berth_model::notation::escape_line;
use serde::Serialize;
use std::path::{Path, PathBuf};

/// Check this machine and suggest fixes.
///
/// A machine that is not set up yet is checked as a host with default settings. The exit status is
/// 1 if a check fails. Warnings do not affect it.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth doctor\n  \
    berth doctor --output json")]
pub struct Arguments {
    /// Output format.
    #[arg(long, short, value_enum, default_value = "table")]
    output: Format,
    #[command(flatten)]
    layout: Layout,
}

/// The configurations of the berth processes on a machine.
#[derive(Default)]
pub struct Machine {
    pub scheduler: Option<SchedulerConfig>,
    pub node: Option<NodeConfig>,
    pub keeper: Option<KeeperConfig>,
    pub switch: Option<SwitchConfig>,
    /// The directory of the datastore that setup will create on this machine. The checks do not
    /// require it to exist yet.
    pub own_datastore: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The checks run before setup: the machine has no certificates or guest assets yet, and no
    /// berth process runs.
    Planned,
    Installed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Level {
    Ok,
    Warning,
    Failure,
}

/// The result of one check, with a suggested fix if it did not pass.
#[derive(Debug, Serialize)]
pub struct DoctorFinding {
    check: &'static str,
    level: Level,
    found: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    fix: String,
}

fn ok(check: &'static str, found: impl Into<String>) -> DoctorFinding {
    DoctorFinding { check, level: Level::Ok, found: found.into(), fix: String::new() }
}

fn warning(check: &'static str, found: impl Into<String>, fix: impl Into<String>) -> DoctorFinding {
    DoctorFinding { check, level: Level::Warning, found: found.into(), fix: fix.into() }
}

fn failure(check: &'static str, found: impl Into<String>, fix: impl Into<String>) -> DoctorFinding {
    DoctorFinding { level: Level::Failure, ..warning(check, found, fix) }
}

impl Machine {
    pub fn add(&mut self, role: Role, file: &Path, text: &str) -> Result<()> {
        match role {
            Role::Scheduler => self.scheduler = Some(config::parse(file, text)?),
            Role::Node => self.node = Some(config::parse(file, text)?),
            Role::Keeper => self.keeper = Some(config::parse(file, text)?),
            Role::Switch => self.switch = Some(config::parse(file, text)?),
        }
        Ok(())
    }
}

pub async fn run(Arguments { output: format, layout }: Arguments) -> Result<()> {
    let (mut machine, mut findings, mut stage) = (Machine::default(), Vec::new(), Stage::Planned);
    for role in [Role::Scheduler, Role::Node, Role::Keeper, Role::Switch] {
        let file = layout.config(role);
        let text = match std::fs::read_to_string(&file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            read => {
                read.with_context(|| format!("cannot read {}; run this as root", file.display()))?
            }
        };
        stage = Stage::Installed;
        if let Err(error) = machine.add(role, &file, &text) {
            let fix = format!("correct the file; `berth config example --role {role}` explains it");
            findings.push(failure("configuration", format!("{error:#}"), fix));
        }
    }
    if stage == Stage::Planned {
        let plan = Plan::new(layout, Options::default())?;
        machine = plan.parse(&plan.placeholder_host()?)?;
    }
    findings.extend(examine(&machine, stage).await);
    match format {
        Format::Table => output::text(&findings.iter().map(show).collect::<String>())?,
        Format::Json | Format::Yaml => output::structured(format, &findings)?,
    }
    let failed = failures(&findings);
    ensure!(failed == 0, "{failed} of {} checks failed", findings.len());
    Ok(())
}

pub async fn examine(machine: &Machine, stage: Stage) -> Vec<DoctorFinding> {
    let mut findings = Vec::new();
    if let Some(node) = &machine.node {
        findings.extend(host::check(node, machine, stage).await);
        findings.extend(storage::check(node, machine.own_datastore.as_deref()));
    }
    findings.push(host::clock());
    findings.extend(network::check(machine, stage));
    if stage == Stage::Installed {
        findings.extend(certificates::check(machine));
        findings.extend(machine.scheduler.as_ref().map(secret_keys::check));
    }
    findings
}

pub fn failures(findings: &[DoctorFinding]) -> usize {
    findings.iter().filter(|finding| finding.level == Level::Failure).count()
}

/// Writes warnings and failures to standard error.
pub fn warn(findings: &[DoctorFinding]) {
    for finding in findings.iter().filter(|finding| finding.level != Level::Ok) {
        progress::line(show(finding).trim_end());
    }
}

fn show(finding: &DoctorFinding) -> String {
    let level = match finding.level {
        Level::Ok => "ok",
        Level::Warning => "warning",
        Level::Failure => "FAILURE",
    };
    let first = format!("{level:8}{:14}{}\n", finding.check, escape_line(&finding.found));
    match finding.fix.is_empty() {
        true => first,
        false => format!("{first}{:22}fix: {}\n", "", escape_line(&finding.fix)),
    }
}
