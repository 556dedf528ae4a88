//! The daemons: scheduler, node, keeper and switch. Each reads its configuration, starts the code
//! that its crate exports, and shuts down cleanly on SIGTERM or SIGINT.

pub mod founding;
pub mod keeper;
pub mod node;
pub mod peer_addresses;
mod public_certificate;
pub mod renewal;
pub mod scheduler;
mod signing;
pub mod switch;

use anyhow::{Context, Result};
use berth_cli_base::logging::{self, LogFormat};
use std::path::PathBuf;
use tokio::signal::unix::{SignalKind, signal};

/// Arguments common to all daemons.
#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// Configuration file (TOML). `berth config example` prints an example.
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Override a key from the file or the environment (repeatable).
    #[arg(long, value_name = "KEY=VALUE")]
    pub set: Vec<String>,
    /// Start a new session, to detach from the terminal's signals.
    #[arg(long, hide = true)]
    pub own_session: bool,
}

/// Runs a daemon until it exits.
pub fn run<F: Future<Output = Result<()>>>(
    process: fn(Arguments) -> F,
    arguments: Arguments,
    log_format: LogFormat,
) -> Result<()> {
    if arguments.own_session {
        create_session()?;
    }
    // Silence noisy dependencies: actix logs each worker thread, and boringtun each attempt to
    // reach a host.
    logging::start(log_format, "info,actix_server=warn,boringtun=off")?;
    actix_rt::System::new().block_on(process(arguments))
}

/// Calls `setsid`, unless this process already has its own session.
pub fn create_session() -> Result<()> {
    match rustix::process::setsid() {
        Ok(_) | Err(rustix::io::Errno::PERM) => Ok(()),
        Err(error) => Err(error).context("cannot create a session"),
    }
}

/// Raises the open file limit to its maximum. Each host, client and stream needs a descriptor, and
/// the soft limit is usually 1,024.
fn raise_open_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let maximum = getrlimit(Resource::Nofile).maximum;
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
}

/// A listener for SIGTERM and SIGINT. Create the listener early, because either signal kills the
/// process until the listener exists.
pub struct ShutdownSignal {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
}

impl ShutdownSignal {
    pub fn listen() -> Result<Self> {
        let listen = |kind| signal(kind).context("cannot listen for signals");
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
        })
    }

    pub async fn received(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}
