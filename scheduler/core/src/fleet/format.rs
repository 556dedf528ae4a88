//! The encoding of commands in the log.
//!
//! Guarantees: version 4 never changes once it is released (the tests have golden bytes). Versions
//! 1 to 3 were never released, and the error names them. An unreadable command is a fatal error,
//! not a rejection. A replica that skipped it would diverge from its peers, so the caller stops the
//! process.

use berth_model::{Command, FeatureLevel};
use berth_wire::codec::{self, CodecError};
use berth_wire::envelope::{self, EnvelopeError, Format};

const COMMAND: Format = Format(0x0101);
const COMMAND_VERSION: u16 = 4;

/// Maximum size of a command in bytes. A log entry holds several commands, and must fit into one
/// frame between replicas.
pub const COMMAND_MAX: usize = 4 << 20;

/// The reason why this build cannot decode or use a stored command or snapshot.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error(transparent)]
    Envelope(#[from] EnvelopeError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error(
        "the cell is at feature level {found}, but this build supports only up to {newest}; run \
         the release that the cell was upgraded to"
    )]
    FeatureLevel { found: FeatureLevel, newest: FeatureLevel },
    #[error("snapshot is inconsistent: {0}")]
    Contradiction(String),
}

pub fn encode_command(command: &Command) -> Vec<u8> {
    envelope::seal(COMMAND, COMMAND_VERSION, &codec::encode(command))
}

pub fn decode_command(bytes: &[u8]) -> Result<Command, FormatError> {
    let (_, payload) = envelope::open(COMMAND, COMMAND_VERSION..=COMMAND_VERSION, bytes)?;
    Ok(codec::decode(payload, payload.len())?)
}
