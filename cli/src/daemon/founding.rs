//! A cell is created once. This decides whether a scheduler with an empty log may create one.
//!
//! | File | Meaning |
//! |---|---|
//! | `<data>/create-cell` | `berth init` permits it once |
//! | `<data>/replace-cell` | `berth recover --without-backup` permits it once, and hosts follow |
//! | `scheduler-<replica>.started`, beside the certificate | This replica of this cell has had a log |
//!
//! A permit is lost with the log, and the record is restored with the configuration. Without either,
//! only a hand-written configuration creates a cell. Hosts refuse a second cell in any case.

use anyhow::{Context, Result, bail};
use berth_cli_base::config::SchedulerConfig;
use berth_model::command::{CommandBody, Principal};
use berth_model::recovery::RecoveryCommand;
use berth_model::{EndpointId, RequestId};
use berth_node_base::files::{found, write_durably};
use berth_scheduler::{Request, Scheduler};
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The start of every scheduler configuration that `berth init` has written, in any release.
const INSTALLED: &str = "# `berth config example --role scheduler` explains every key.";
const RETRY: Duration = Duration::from_millis(200);

pub const ADVICE: &str = "\
    If the data directory is only unmounted, mount it.\n\
    If other schedulers survive, rejoin them under a new replica number, with `berth join --scheduler \
    --replace`; see \"Replace a machine\" in docs/machines.md.\n\
    If all are lost, run `berth restore` with a backup, or else `berth recover --without-backup`, on \
    one scheduler only; see docs/disaster-recovery.md.";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permit {
    Create,
    Replace,
}

impl Permit {
    /// `cell` is the only cell that the permit creates, or empty for any.
    pub fn grant(self, data: &Path, cell: &str) -> Result<()> {
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(data);
        created
            .and_then(|()| write_durably(&self.path(data), cell.as_bytes()))
            .with_context(|| format!("cannot write to {}", data.display()))
    }

    pub fn find(data: &Path, cell: &str) -> Option<Permit> {
        let applies = |permit: &Permit| {
            fs::read_to_string(permit.path(data)).is_ok_and(|it| it.is_empty() || it == cell)
        };
        [Permit::Replace, Permit::Create].into_iter().find(applies)
    }

    fn path(self, data: &Path) -> PathBuf {
        data.join(match self {
            Permit::Create => "create-cell",
            Permit::Replace => "replace-cell",
        })
    }
}

pub fn has_log(data: &Path) -> Result<bool> {
    let files = found(fs::read_dir(data.join("log")))
        .with_context(|| format!("cannot read {}", data.display()))?;
    Ok(files.into_iter().flatten().flatten().any(|it| it.metadata().is_ok_and(|it| it.len() > 0)))
}

/// Fails if the scheduler with the configuration in `file` would create `cell` a second time.
pub fn check(file: &Path, config: &SchedulerConfig, cell: &str) -> Result<()> {
    if config.raft.peers.is_empty()
        || has_log(&config.data)?
        || Permit::find(&config.data, cell).is_some()
    {
        return Ok(());
    }
    let has_started = fs::read_to_string(record(config)).is_ok_and(|text| text.trim() == cell);
    if has_started || fs::read_to_string(file).is_ok_and(|text| text.contains(INSTALLED)) {
        bail!(
            "{cell} exists already, but {} has no log; starting would create a second cell.\n{ADVICE}",
            config.data.display()
        );
    }
    Ok(())
}

/// Records that the started scheduler has a log, and uses up its permit.
pub async fn finish(config: SchedulerConfig, cell: String, scheduler: Scheduler) {
    let record = record(&config);
    if let Err(error) = write_durably(&record, format!("{cell}\n").as_bytes()) {
        tracing::warn!(file = %record.display(), %error,
            "cannot record that the cell exists; remove raft.peers from the configuration instead");
    }
    while Permit::find(&config.data, &cell) == Some(Permit::Replace) {
        let request = Request {
            principal: Principal::Scheduler(config.replica),
            endpoint: EndpointId::SYSTEM,
            key: None,
            request_id: RequestId::random(&mut rand::rng()),
            traceparent: None,
            deadline: Duration::from_secs(10),
            condition: None,
            body: CommandBody::Recovery(Box::new(RecoveryCommand::WithoutBackup)),
        };
        if scheduler.submit(request).await.is_ok() {
            break;
        }
        tokio::time::sleep(RETRY).await;
    }
    for permit in [Permit::Create, Permit::Replace].map(|it| it.path(&config.data)) {
        if let Err(error) = found(fs::remove_file(&permit)) {
            tracing::warn!(file = %permit.display(), %error, "cannot delete a used permit");
        }
    }
}

fn record(config: &SchedulerConfig) -> PathBuf {
    config.tls.files().certificate.with_file_name(format!("scheduler-{}.started", config.replica))
}
