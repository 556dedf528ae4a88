//! An initramfs that no node would give a guest.

use crate::Outcome;
use cpio::newc::{Builder, trailer};
use std::fs;
use std::io::{Cursor, Write as _};
use std::path::Path;

/// An archive that holds nothing but the agent.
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
