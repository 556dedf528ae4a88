//! `berth monitoring`: the configuration of Prometheus and Grafana for a cell.

use super::connection::Connection;
use super::output::{self, Format};
use anyhow::{Context, Result, ensure};
use berth_cli_base::files::write_private;
use berth_cli_base::{pages, progress, units};
use berth_client::view::{MonitorCertificateRequest, TargetGroupView};
use berth_client::{Client, ListQuery};
use berth_metrics::bundled;
use berth_wire::pki;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Set up Prometheus and Grafana.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Print a complete Prometheus configuration for the cell.
    ///
    /// It writes the files that the configuration refers to: the alert and recording rules, and a
    /// monitor certificate that can read only metrics and service discovery. An existing certificate
    /// is kept. Prometheus must be able to read the directory.
    #[command(after_help = "Examples:\n  \
        berth monitoring config > prometheus.yml\n  \
        berth monitoring config --directory /etc/prometheus/berth")]
    Config(Box<ConfigArguments>),
    /// Write the Grafana dashboards and their provisioning files.
    #[command(after_help = "Examples:\n  \
        berth monitoring dashboards /etc/grafana")]
    Dashboards {
        /// Directory to write `dashboards/berth` and `provisioning` into.
        directory: PathBuf,
        /// Address at which Grafana reaches Prometheus.
        #[arg(long, value_name = "URL", default_value = bundled::PROMETHEUS_URL)]
        prometheus: String,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct ConfigArguments {
    /// Directory for the rules and the certificate [default: ~/.config/berth/monitoring/CELL].
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
    /// Name of the monitor in its certificate, for `berth ca revoke --role monitor`.
    #[arg(long, default_value = "prometheus")]
    name: String,
    /// Interval of scrapes and rule evaluations, at most 1m.
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = units::parse_positive_seconds)]
    interval: u64,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Config(arguments) => config(*arguments).await,
        Verb::Dashboards { directory, prometheus } => dashboards(&directory, &prometheus),
    }
}

async fn config(arguments: ConfigArguments) -> Result<()> {
    ensure!(
        arguments.interval <= 60,
        "--interval: at most 1m, because the rules compute rates over 5m"
    );
    let client = arguments.connection.client()?;
    let targets = client.prometheus_targets().await.context("cannot list the scrape targets")?;
    let directory = match arguments.directory {
        Some(directory) => std::path::absolute(directory)?,
        None => {
            let home =
                std::env::home_dir().context("there is no home directory; use --directory")?;
            let cell: berth_model::CellId = client.cell().await?.cell.parse()?;
            home.join(".config/berth/monitoring").join(cell.to_string())
        }
    };
    let urls = discovery_urls(&client, &targets);
    let needs_tls = urls.iter().any(|url| url.starts_with("https:"))
        || targets.iter().any(|target| label(target, "__scheme__") == "https");
    let tls = match certificate(&client, &directory, &arguments.name).await {
        Ok(tls) => Some(tls),
        Err(error) if needs_tls => return Err(error),
        Err(_) => None,
    };
    let mut rule_files = Vec::new();
    for (name, content) in bundled::RULES {
        rule_files.push(write(&directory.join(name), content)?);
    }
    warn_of_unreachable(&client, &targets).await?;
    let with_tls = |mut section: Value| {
        tls.iter().for_each(|tls| section["tls_config"] = tls.clone());
        section
    };
    let discovery =
        urls.iter().map(|url| with_tls(json!({"url": format!("{url}/v1/prometheus/targets")})));
    let interval = format!("{}s", arguments.interval);
    let job =
        with_tls(json!({"job_name": "berth", "http_sd_configs": discovery.collect::<Vec<_>>()}));
    let config = json!({
        "global": {"scrape_interval": interval, "evaluation_interval": interval},
        "rule_files": rule_files,
        "scrape_configs": [job],
    });
    let format =
        if arguments.connection.output == Format::Json { Format::Json } else { Format::Yaml };
    output::structured(format, &config)
}

fn label<'a>(target: &'a TargetGroupView, name: &str) -> &'a str {
    target.labels.get(name).map_or("", String::as_str)
}

/// Returns the URL of every scheduler for Prometheus's service discovery, so that discovery
/// survives a scheduler failure. All schedulers list the same scrape targets, and Prometheus merges
/// the duplicates.
fn discovery_urls(client: &Client, targets: &[TargetGroupView]) -> BTreeSet<String> {
    let schedulers = targets.iter().filter(|target| label(target, "component") == "scheduler");
    let url = |target| label(target, "__scheme__").to_owned() + "://" + &target.targets.concat();
    let urls: BTreeSet<String> = schedulers.map(url).collect();
    if urls.is_empty() { client.each().map(|(url, _)| url.to_owned()).collect() } else { urls }
}

/// Writes the CA file and, if missing, a monitor certificate and key. Returns Prometheus's
/// `tls_config` for them.
async fn certificate(client: &Client, directory: &Path, name: &str) -> Result<Value> {
    let [ca, certificate, key] =
        ["ca.pem", &format!("monitor-{name}.pem"), &format!("monitor-{name}.key")]
            .map(|file| directory.join(file));
    if !(certificate.exists() && key.exists()) {
        let (signing_request, private_key) = pki::request()?;
        let request = MonitorCertificateRequest { id: name.to_owned(), signing_request };
        let issued = issue(client, &request).await.with_context(|| {
            format!(
                "cannot get a monitor certificate; run this as an admin, or copy the files of `berth ca issue --role monitor --id {name}` to {}",
                directory.display()
            )
        })?;
        std::fs::create_dir_all(directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
        write_private(&key, private_key.as_bytes())
            .with_context(|| format!("cannot write {}", key.display()))?;
        write(&certificate, &issued)?;
        progress::line(&format!(
            "issued a monitor certificate; Prometheus must be able to read {}",
            key.display()
        ));
    }
    write(&ca, &client.authority().await?)?;
    Ok(json!({"ca_file": ca, "cert_file": certificate, "key_file": key}))
}

/// Asks each scheduler in turn for a monitor certificate, because only a scheduler that holds the
/// CA key can issue it.
async fn issue(client: &Client, request: &MonitorCertificateRequest) -> Result<String> {
    let mut failure = anyhow::anyhow!("no scheduler is configured");
    for (_, scheduler) in client.each() {
        match scheduler.issue_monitor_certificate(request).await {
            Ok(issued) => return Ok(issued.certificate),
            Err(error) => failure = error.into(),
        }
    }
    Err(failure)
}

async fn warn_of_unreachable(client: &Client, targets: &[TargetGroupView]) -> Result<()> {
    let on_loopback =
        targets.iter().filter(|target| label(target, "__meta_berth_loopback") == "true");
    match on_loopback.count() {
        0 => {}
        count => progress::line(&format!(
            "{count} processes listen on loopback, so Prometheus must run on their machine; otherwise change `api.listen` or `metrics_listen`"
        )),
    }
    let all = ListQuery { limit: Some(1000), ..ListQuery::default() };
    let hosts = pages::all_of(all, async |query| client.hosts(&query).await).await?;
    match (hosts.len() + client.replicas().await?.items.len()).saturating_sub(targets.len()) {
        0 => {}
        count => progress::line(&format!(
            "{count} processes will be discovered once the cell is upgraded"
        )),
    }
    Ok(())
}

fn dashboards(directory: &Path, prometheus: &str) -> Result<()> {
    let directory = std::path::absolute(directory)?;
    let folder = directory.join("dashboards/berth");
    for (name, content) in bundled::DASHBOARDS {
        output::line(&write(&folder.join(name), content)?.display().to_string())?;
    }
    // Quote the values as JSON strings before inserting them into Grafana's YAML files. A JSON
    // string is a valid YAML scalar.
    let provider =
        bundled::DASHBOARD_PROVIDER.replace(bundled::DASHBOARD_FOLDER, &json!(folder).to_string());
    let source =
        bundled::DATA_SOURCE.replace(bundled::PROMETHEUS_URL, &json!(prometheus).to_string());
    for (kind, content) in [("dashboards", provider), ("datasources", source)] {
        let file = directory.join("provisioning").join(kind).join("berth.yml");
        output::line(&write(&file, &content)?.display().to_string())?;
    }
    Ok(())
}

fn write(file: &Path, content: &str) -> Result<PathBuf> {
    let written = file
        .parent()
        .map_or(Ok(()), std::fs::create_dir_all)
        .and_then(|()| std::fs::write(file, content));
    written.map(|()| file.to_owned()).with_context(|| format!("cannot write {}", file.display()))
}
