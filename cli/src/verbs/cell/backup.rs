//! `berth backup`: writes the cell's state to a file, or verifies such a file.

use crate::verbs::connection::Connection;
use crate::verbs::output;
use anyhow::{Context, Result, bail, ensure};
use berth_client::Client;
use berth_scheduler::backup::{self, Backup};
use futures_util::{StreamExt as _, pin_mut};
use std::fs::{self, File};
use std::io::{BufReader, Write};
use std::path::{Path, PathBuf};

/// Back up the cell's state to a file.
///
/// Any replica can serve the backup, and `berth restore` restores a cell from it. The backup does
/// not include running VMs, disks or images.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth backup cell.backup\n  \
    berth backup --verify cell.backup")]
pub struct BackupArguments {
    /// Backup file, or `-` for standard output. An existing file is replaced only by a complete
    /// backup.
    file: PathBuf,
    /// Verify an existing backup file and print its summary.
    #[arg(long)]
    verify: bool,
    /// Accept a replica's possibly stale state, even if the cell has no leader.
    #[arg(long, conflicts_with = "verify")]
    stale: bool,
    #[command(flatten)]
    connection: Connection,
}

pub async fn backup(arguments: BackupArguments) -> Result<()> {
    let BackupArguments { file, verify, stale, connection } = arguments;
    if verify {
        return print_summary(&file, &read(&file)?);
    }
    let client = connection.client()?;
    if file.as_os_str() == "-" {
        return download(&client, stale, &mut std::io::stdout().lock()).await;
    }
    ensure!(!file.is_dir(), "{} is a directory; name a file in it", file.display());
    let name = file.file_name().context("name a file, not a directory")?.to_string_lossy();
    let partial_file = file.with_file_name(format!(".{name}.partial"));
    let outcome = save(&client, stale, &partial_file, &file).await;
    if outcome.is_err() {
        // Remove the incomplete backup.
        let _ = fs::remove_file(&partial_file);
    }
    print_summary(&file, &outcome?)
}

/// Reads and validates a complete backup file. Errors name the file.
pub fn read(file: &Path) -> Result<Backup> {
    let opened = File::open(file).with_context(|| format!("cannot open {}", file.display()))?;
    backup::read(BufReader::new(opened)).inspect(|it| {
        if it.header.time.0 > berth_cli_base::clock::wall().0 + berth_model::self_check::CLOCK_TOLERANCE_MS {
            berth_cli_base::progress::line("warning: this backup is dated in the future; one with a higher index in its name may be newer");
        }
    })
        .with_context(|| format!("{} is not a usable backup", file.display()))
}

async fn save(client: &Client, stale: bool, partial_file: &Path, file: &Path) -> Result<Backup> {
    let failed = |what: &str| format!("cannot {what} {}", partial_file.display());
    let mut out = File::create(partial_file).with_context(|| failed("create"))?;
    download(client, stale, &mut out).await?;
    out.sync_all().with_context(|| failed("write"))?;
    // Read the backup back to verify it before it replaces the destination file.
    let verified_backup = read(partial_file)?;
    fs::rename(partial_file, file).with_context(|| failed("rename"))?;
    let directory = file.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))
        .and_then(|directory| directory.sync_all())
        .context("cannot sync the directory")?;
    Ok(verified_backup)
}

async fn download(client: &Client, stale: bool, out: &mut impl Write) -> Result<()> {
    let chunks = client.backup(stale).await.context("cannot request a backup")?;
    pin_mut!(chunks);
    let mut empty = true;
    while let Some(chunk) = chunks.next().await {
        empty = false;
        out.write_all(&chunk.context("the backup was interrupted; retry")?)
            .context("cannot write the backup")?;
    }
    if empty {
        bail!("the scheduler returned an empty backup; try another replica");
    }
    out.flush().context("cannot write the backup")
}

fn print_summary(file: &Path, backup: &Backup) -> Result<()> {
    let Backup { header, fleet } = backup;
    let rows = [
        ("backup", file.display().to_string()),
        ("cell", header.cell.to_string()),
        ("incarnation", header.incarnation.0.to_string()),
        ("index", header.index.to_string()),
        ("taken", backup::schedule::stamp(header.time)),
        ("format", format!("{} of build {}", header.format, header.build)),
        ("hosts", fleet.hosts().len().to_string()),
        ("container VMs", fleet.containers().len().to_string()),
    ];
    let rows = rows.map(|(what, value)| vec![what.to_owned(), value]);
    output::table(&["property", "value"], rows.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        arguments: BackupArguments,
    }

    #[test]
    fn directory_destination_is_rejected_before_download() {
        let directory = tempfile::tempdir().unwrap();
        let words = [std::ffi::OsStr::new("backup"), directory.path().as_os_str()];
        let arguments = Line::try_parse_from(words).unwrap().arguments;
        let error = actix_rt::System::new().block_on(backup(arguments)).unwrap_err();
        assert!(error.to_string().contains("name a file in it"), "{error:#}");
    }
}
