//! Reads the output of container VMs from their log files.
//!
//! ```text
//! <datastore>/containers/<id>/log.<epoch>     records of one run, see `berth_wire::record`
//! ```
//!
//! [`Reader`] reads one run for attach, from its first byte or from the current end, until the run
//! ends. [`Logs`] reads all runs of a container VM for `docker logs`.
//!
//! Guarantees:
//! - The file is the only source, so a reader needs neither a running VM nor any earlier state.
//! - An attached client gets every byte or an error.
//! - A file corrupted by a guest yields an error, never invented bytes.
//!
//! Output reaches the file from QEMU, or through `buffer`. [`trim`] discards old output that no
//! reader needs (see [`Readers`]).

mod buffer;
mod file;
mod lines;
mod logs;
mod reader;
mod readers;
pub mod syslog;
#[cfg(test)]
mod tests;
mod trim;
mod watch;

pub(crate) use buffer::OutputBuffer;
pub(crate) use file::first_data;
pub use logs::{Logs, LogsRequest};
pub use reader::Reader;
pub use readers::{ReadPosition, Readers};
pub use trim::{LogExtent, forget_runs, trim};
pub(crate) use trim::{stored_bytes, trim_after};

use berth_model::Epoch;
use berth_model::stream::OutputStream;
use berth_wire::record::RecordError;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

#[doc(hidden)]
pub use crate::compat::in_output::*;

/// A chunk of output, as the guest wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutputChunk {
    pub stream: OutputStream,
    /// Nanoseconds since the Unix epoch, by the guest's clock.
    pub time_ns: u64,
    pub data: Vec<u8>,
}

/// An error from reading a run's output.
#[derive(Debug, thiserror::Error)]
pub enum OutputError {
    #[error("cannot read {}: {source}", path.display())]
    Io { path: PathBuf, source: std::io::Error },
    #[error("{}: {source}", path.display())]
    Damaged { path: PathBuf, source: RecordError },
    #[error("output was not read in time, and part of it was trimmed from {}", .0.display())]
    Missed(PathBuf),
}

/// Returns the path of a run's log file.
pub fn log_path(directory: &Path, epoch: Epoch) -> PathBuf {
    directory.join(format!("log.{epoch}"))
}

/// Returns whether `name` is the file name of a run's log.
pub fn is_log(name: &OsStr) -> bool {
    name.to_str().is_some_and(|name| name.starts_with("log."))
}

/// Returns the last complete record of a log.
pub(crate) fn last_record(path: &Path) -> std::io::Result<Option<berth_wire::record::Record>> {
    file::LogFile::last_record(path)
}

/// Returns the path of the file that stores a run's exit status.
pub fn exit_path(directory: &Path, epoch: Epoch) -> PathBuf {
    directory.join(format!("exit.{epoch}.json"))
}
