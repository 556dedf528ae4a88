//! `berth secret-key`: changes the key file of the scheduler on this machine.

use super::Layout;
use crate::verbs::output;
use anyhow::{Context as _, Result, ensure};
use berth_cli_base::config::{self, Role, SchedulerConfig};
use berth_cli_base::progress;
use berth_scheduler::secret_keys;
use std::path::PathBuf;

/// Create the keys that encrypt secrets.
#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Put a new key first in a key file, which is created if missing.
    ///
    /// The first key encrypts new secrets, and the other keys still decrypt. Every scheduler needs
    /// the same keys. With several schedulers, write the key to a separate file, and append it to
    /// the key file of each before any has it first. docs/secrets.md has the steps.
    #[command(after_help = "Examples:\n  \
        berth secret-key new\n  \
        berth secret-key new --file next-key")]
    New {
        /// Key file [default: the file of this machine's scheduler].
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        #[command(flatten)]
        layout: Layout,
    },
}

pub fn run(Verb::New { file, layout }: Verb) -> Result<()> {
    let path = match file {
        Some(path) => path,
        None => {
            layout.require_privileges()?;
            let file = layout.config(Role::Scheduler);
            ensure!(file.exists(), "this machine has no scheduler; name a key file with --file");
            let scheduler: SchedulerConfig = config::load(&file, &[])?;
            scheduler.secret_keys_path()
        }
    };
    let fingerprint = secret_keys::prepend_key(&path)
        .with_context(|| format!("cannot write {}", path.display()))?;
    progress::line(
        "give this file to every scheduler, or to every node of the backup store that it encrypts, and keep a copy apart from the backups",
    );
    output::line(&format!("key {fingerprint} is now first in {}", path.display()))
}
