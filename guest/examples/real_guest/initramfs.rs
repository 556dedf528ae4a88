//! Builds a deliberately broken initramfs.

use crate::Outcome;
use cpio::newc::{Builder, trailer};
use std::fs;
use std::io::{Cursor, Write as _};
use std::path::Path;

/// Writes an initramfs that contains only the guest agent.
pub fn write_agent_alone(target: &Path, agent: &Path) -> Outcome<()> {
    let (mut archive, bytes) = (Cursor::new(Vec::new()), fs::read(agent)?);
    let size = u32::try_from(bytes.len())?;
    let mut writer = Builder::new("init").mode(0o100755).write(&mut archive, size);
    writer.write_all(&bytes)?;
    writer.finish()?;
    trailer(&mut archive)?;
    fs::write(target, archive.into_inner())?;
    Ok(())
}
