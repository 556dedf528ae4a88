//! Why a backup cannot be used.

use berth_scheduler_core::fleet::format::FormatError;
use berth_wire::envelope::EnvelopeError;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("it is no backup of berth; name a file that `berth backup` wrote")]
    Other,
    #[error("it ends in the middle, after byte {at}: it was cut off; take an older backup")]
    Truncated { at: u64 },
    #[error("what stands at byte {at} is damaged; take another copy, or an older backup")]
    Damaged { at: u64 },
    #[error("the backup ends at byte {at}, but the file goes on; take another copy")]
    Longer { at: u64 },
    #[error("it is of a release that this build does not read")]
    Envelope(#[source] EnvelopeError),
    #[error("the fleet in it cannot be read")]
    Format(#[from] FormatError),
    #[error("it cannot be read")]
    Io(#[from] std::io::Error),
}
