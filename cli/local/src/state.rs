//! The state directory of a local cell, and the lock that gives one program at a time access to it.

use super::members::ended_within;
use super::process_id::ProcessIdentity;
use anyhow::{Context, Result, bail};
use rustix::fs::FlockOperation;
use rustix::process::Signal;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const LOCK: &str = "up.lock";
/// Identifies the last `berth up` that finished its start.
const SUPERVISOR: &str = "up.json";

/// Returns the default state directory: `$XDG_STATE_HOME/berth` or `~/.local/state/berth`.
pub fn default_directory() -> Result<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    variable("XDG_STATE_HOME")
        .map(|folder| PathBuf::from(folder).join("berth"))
        .or_else(|| variable("HOME").map(|folder| PathBuf::from(folder).join(".local/state/berth")))
        .context("no state directory; pass --state, or set HOME")
}

/// Returns the canonical state directory, and whether it had to be created. It is created with mode
/// 0700 because it holds private keys.
pub fn open(directory: Option<PathBuf>) -> Result<(PathBuf, bool)> {
    let directory = match directory {
        Some(directory) => directory,
        None => default_directory()?,
    };
    let is_new = !directory.exists();
    if is_new {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
    }
    let canonical = directory.canonicalize();
    Ok((canonical.with_context(|| format!("cannot find {}", directory.display()))?, is_new))
}

/// Removes a state directory that contains only the lock file. Any other content keeps the
/// directory in place.
pub fn discard_unused(state: &Path) {
    let _ignored = std::fs::remove_file(state.join(LOCK)).and_then(|()| std::fs::remove_dir(state));
}

/// Exclusive lock that `berth up` or `berth down` holds on a state directory. The kernel releases
/// it whenever the process exits.
#[derive(Debug)]
pub struct StateLock {
    _file: File,
}

impl StateLock {
    /// Tries to take the lock. If another process holds it, the inner error is that process's
    /// identity, if known.
    pub fn take(state: &Path) -> Result<std::result::Result<StateLock, Option<ProcessIdentity>>> {
        let path = state.join(LOCK);
        let mut file = File::options()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(&path)
            .with_context(|| format!("cannot open {}", path.display()))?;
        match rustix::fs::flock(file.as_fd(), FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {
                file.set_len(0)?;
                file.write_all(
                    serde_json::to_string(&ProcessIdentity::of(std::process::id())?)?.as_bytes(),
                )?;
                Ok(Ok(StateLock { _file: file }))
            }
            Err(rustix::io::Errno::WOULDBLOCK) => {
                let mut text = String::new();
                file.read_to_string(&mut text)?;
                Ok(Err(serde_json::from_str(&text).ok()))
            }
            Err(error) => Err(error).with_context(|| format!("cannot lock {}", path.display())),
        }
    }

    /// Returns true if a `berth up` or `berth down` is running. Does not take the lock.
    pub fn is_held(state: &Path) -> bool {
        ProcessIdentity::read(&state.join(LOCK)).is_some_and(|holder| holder.is_alive())
    }

    /// Takes the lock for `berth up`. Fails if another process holds it.
    pub fn take_or_fail(state: &Path) -> Result<StateLock> {
        match Self::take(state)? {
            Ok(lock) => Ok(lock),
            Err(holder) => {
                let holder =
                    holder.map_or_else(String::new, |identity| format!(" (pid {})", identity.pid));
                bail!(
                    "another `berth up` or `berth down`{holder} is using {}; stop it with `berth \
                     down --state {0}`, or choose another --state, --name and --port-base",
                    state.display()
                )
            }
        }
    }

    /// Takes the state directory's lock for `berth down`. If the cell's supervisor holds the lock,
    /// signals the supervisor to exit and waits for the lock.
    pub async fn take_over(state: &Path, limit: Duration) -> Result<StateLock> {
        let mut signalled: Option<ProcessIdentity> = None;
        let taken = berth_cli_base::clock::wait_until(limit, || {
            let outcome = match Self::take(state) {
                Ok(Ok(lock)) => Ok(Ok(lock)),
                Ok(Err(holder)) => match &holder {
                    Some(holder) if signalled.as_ref() != Some(holder) => {
                        signalled = Some(holder.clone());
                        holder.signal(Signal::USR1).map(|_| Err(holder.pid.to_string()))
                    }
                    Some(holder) => Ok(Err(holder.pid.to_string())),
                    None => Ok(Err("unknown".to_owned())),
                },
                Err(error) => Err(error),
            };
            async move {
                match outcome {
                    Ok(Ok(lock)) => Ok(Ok(lock)),
                    Ok(Err(pid)) => Err(format!("`berth` with pid {pid} holds the lock")),
                    Err(error) => Ok(Err(error)),
                }
            }
        })
        .await;
        match taken {
            Ok(lock) => lock,
            Err(reason) => bail!("{reason} of {}; stop it first", state.display()),
        }
    }

    /// Records that this process has finished starting the cell, and now supervises it.
    pub(crate) fn announce(&self, state: &Path) -> Result<()> {
        let own =
            ProcessIdentity::of(std::process::id())?.context("cannot identify this process")?;
        own.write(&state.join(SUPERVISOR))
    }

    /// Waits until `successor`, the background supervisor, supervises the cell. Fails if
    /// `successor` exits first.
    pub async fn handed_to(
        state: &Path,
        successor: &ProcessIdentity,
        limit: Duration,
    ) -> Result<()> {
        let held = berth_cli_base::clock::wait_until(limit, || async {
            match ProcessIdentity::read(&state.join(SUPERVISOR)) {
                Some(holder) if holder == *successor => Ok(()),
                Some(_) | None => Err("it has not taken over".to_owned()),
            }
        });
        tokio::select! {
            held = held => held.map_err(|reason| anyhow::anyhow!(reason)),
            ended = ended_within(successor, limit) => {
                let fate = if ended? { "exited" } else { "is still starting" };
                bail!("it {fate}; see {}", state.join("log/up.log").display())
            }
        }
    }
}
