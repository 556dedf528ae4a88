//! Errors from reading a backup.

use berth_scheduler_core::fleet::format::FormatError;
use berth_wire::envelope::EnvelopeError;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("the file is not a berth backup; specify a file written by `berth backup`")]
    Other,
    #[error("the backup is truncated after byte {at}; use an older backup")]
    Truncated { at: u64 },
    #[error("the backup is damaged at byte {at}; use another copy or an older backup")]
    Damaged { at: u64 },
    #[error("the file has extra data after the end of the backup at byte {at}; use another copy")]
    Longer { at: u64 },
    #[error("the backup was written by a release that this build cannot read")]
    Envelope(#[source] EnvelopeError),
    #[error("cannot decode the cell state in the backup")]
    Format(#[from] FormatError),
    #[error("cannot read the backup")]
    Io(#[from] std::io::Error),
}
