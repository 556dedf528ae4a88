//! `berth support-bundle`: an archive of the cell's state and this machine's configuration and
//! logs.
//!
//! Bundles are collected when something is broken, so a failure to collect one part is recorded in
//! the archive and does not stop the collection.

use super::redact;
use crate::verbs::connection::Connection;
use crate::verbs::output;
use anyhow::{Context, Result, ensure};
use berth_cli_base::files::write_private;
use berth_cli_base::{clock, pages, progress};
use berth_client::{Client, ClientError, ListQuery};
use berth_local_cell::cell_file::CellFile;
use serde::Serialize;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

const DAEMONS: [&str; 4] = ["scheduler", "node", "keeper", "switch"];
/// Number of bytes included from the end of each log file.
const LOG_BYTES: u64 = 2 << 20;

/// Collect the cell's state and this machine's logs for a bug report.
///
/// The archive omits keys, tokens, passwords, and the environment, command line, output and label
/// values of containers. It contains names and addresses, so review it before you publish it.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth support-bundle\n  \
    berth support-bundle /tmp/outage.tar.gz")]
pub struct Arguments {
    /// Archive to create [default: berth-support-TIME.tar.gz].
    file: Option<PathBuf>,
    /// Directory of this machine's configuration files.
    #[arg(long, value_name = "DIR", default_value = "/etc/berth")]
    config_directory: PathBuf,
    /// State directory of a `berth up` cell, whose logs are included [default: that of `berth up`].
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Default)]
struct Bundle {
    files: Vec<(String, String)>,
    missing: Vec<String>,
    /// The secrets that were redacted from the configuration files, kept so that they can be
    /// removed from the logs too.
    secrets: Vec<String>,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let now = clock::wall().0 / 1000;
    let file = arguments.file.unwrap_or_else(|| format!("berth-support-{now}.tar.gz").into());
    ensure!(!file.exists(), "{} exists; choose another name", file.display());
    let mut bundle = Bundle::default();
    match arguments.connection.client() {
        Ok(client) => bundle.add_cell(&client.reading_stale()).await,
        Err(error) => bundle.add("cell", Err(error)),
    }
    bundle.add_daemons(&arguments.config_directory);
    bundle.add_local_cell(arguments.state);
    for missing in &bundle.missing {
        progress::line(&format!("not collected: {missing}"));
    }
    ensure!(
        !bundle.files.is_empty(),
        "nothing was collected; check --api, or run this on a machine of the cell"
    );
    bundle.add("version.txt", Ok(crate::version() + "\n"));
    bundle.add("missing.txt", Ok(bundle.missing.iter().map(|line| format!("{line}\n")).collect()));
    write_private(&file, &bundle.archive(now)?)
        .with_context(|| format!("cannot write {}", file.display()))?;
    output::line(&file.display().to_string())
}

impl Bundle {
    fn add(&mut self, name: &str, content: Result<String>) {
        match content {
            Ok(content) => self.files.push((name.to_owned(), content)),
            Err(error) => self.missing.push(format!("{name}: {error:#}")),
        }
    }

    fn add_json<T: Serialize, E: Into<anyhow::Error>>(
        &mut self,
        name: &str,
        response: Result<T, E>,
    ) {
        let text = response.map_err(Into::into).and_then(|response| {
            let mut value = serde_json::to_value(response)?;
            redact::objects(&mut value);
            Ok(serde_json::to_string_pretty(&value)?)
        });
        self.add(&format!("cell/{name}.json"), text);
    }

    async fn add_cell(&mut self, client: &Client) {
        let overview = client.overview().await;
        let is_reached = overview.as_ref().err().is_none_or(|error| error.problem().is_some());
        self.add_json("overview", overview);
        if !is_reached {
            return;
        }
        self.add_json("cell", client.cell().await);
        self.add_json("replicas", client.replicas().await);
        self.add_json("events", client.newest_events(None, 1000).await);
        let all = || ListQuery { stale: true, limit: Some(1000), ..ListQuery::default() };
        macro_rules! add_lists {
            ($($list:ident),*) => {$(
                let list = pages::all_of(all(), async |query| client.$list(&query).await).await;
                self.add_json(stringify!($list), list);
            )*};
        }
        add_lists!(
            clusters,
            hosts,
            datastores,
            endpoints,
            container_vms,
            volumes,
            rules,
            migrations,
            incidents
        );
        for (number, (url, scheduler)) in client.each().enumerate() {
            let metrics = scheduler.metrics().await.map(|text| format!("# {url}\n{text}"));
            self.add(&format!("metrics/{}.txt", number + 1), metrics.map_err(ClientError::into));
        }
    }

    fn add_daemons(&mut self, directory: &Path) {
        for daemon in DAEMONS {
            let file = directory.join(format!("{daemon}.toml"));
            if file.try_exists().unwrap_or(true) && self.add_configuration(&file) {
                self.add(&format!("logs/{daemon}.log"), journal(daemon));
            }
        }
    }

    fn add_local_cell(&mut self, state: Option<PathBuf>) {
        let is_named = state.is_some();
        let state = state.map_or_else(berth_local_cell::state::default_directory, Ok);
        match state.and_then(|state| CellFile::read(&state)) {
            Ok(Some(cell)) => {
                for process in &cell.processes {
                    if self.add_configuration(&process.config) {
                        self.add(&format!("logs/{}", file_name(&process.log)), tail(&process.log));
                    }
                }
            }
            Ok(None) | Err(_) if !is_named => {}
            Ok(None) => self.missing.push("--state: no cell is running from it".to_owned()),
            Err(error) => self.add("--state", Err(error)),
        }
    }

    /// Adds a redacted copy of a daemon's configuration file to the bundle. Returns whether the
    /// file could be parsed. If not, the secrets in it are unknown, so the daemon's log cannot be
    /// redacted.
    fn add_configuration(&mut self, file: &Path) -> bool {
        let redacted = std::fs::read_to_string(file)
            .context("cannot read it, so its log is omitted too")
            .and_then(|text| {
                // Discard the parse error, whose message would quote the file and could leak a
                // secret.
                let mut value = toml::from_str(&text)
                    .ok()
                    .context("it is not valid TOML, so its log is omitted too")?;
                redact::configuration(&mut value, &mut self.secrets);
                Ok(toml::to_string(&value)?)
            });
        let is_read = redacted.is_ok();
        self.add(&format!("config/{}", file_name(file)), redacted);
        is_read
    }

    fn archive(&self, now: u64) -> Result<Vec<u8>> {
        let gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        let mut archive = tar::Builder::new(gzip);
        for (name, content) in &self.files {
            let content = redact::text(content, &self.secrets);
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(now);
            archive.append_data(
                &mut header,
                format!("berth-support/{name}"),
                content.as_bytes(),
            )?;
        }
        Ok(archive.into_inner()?.finish()?)
    }
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn tail(path: &Path) -> Result<String> {
    let (mut file, mut bytes) = (std::fs::File::open(path)?, Vec::new());
    let start = file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_BYTES)))?;
    file.take(LOG_BYTES).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    // Drop the truncated first line, which may start in the middle of a secret and so escape
    // redaction.
    Ok(text.split_inclusive('\n').skip(usize::from(start > 0)).collect())
}

fn journal(daemon: &str) -> Result<String> {
    let output = std::process::Command::new("journalctl")
        .args(["--no-pager", "--output=short-iso", "--lines=10000"])
        .arg(format!("--unit=berth-{daemon}"))
        .output()
        .context("cannot run journalctl")?;
    ensure!(
        output.status.success(),
        "journalctl: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
