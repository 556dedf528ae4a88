//! Atomic file replacement.

use anyhow::{Context, Result};
use std::io::Write;
use std::path::Path;

/// Replaces a file atomically: a reader sees either the old or the new content.
pub fn replace_file(path: &Path, content: &[u8]) -> Result<()> {
    let mut partial = path.as_os_str().to_owned();
    partial.push(".new");
    let written = (|| {
        let mut file = std::fs::File::create(&partial)?;
        file.write_all(content)?;
        file.sync_all()?;
        std::fs::rename(&partial, path)
    })();
    written.with_context(|| format!("cannot write {}", path.display()))
}
