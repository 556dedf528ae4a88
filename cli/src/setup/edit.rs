//! Changes the configuration files of an installed machine, and keeps their comments.

use super::Layout;
use crate::doctor;
use anyhow::{Context, Result};
use berth_cli_base::config::Role;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;
use toml_edit::DocumentMut;

/// New files that are valid and on disk, but not yet in place. A full disk thus changes none.
pub struct Edit {
    pub before: doctor::Machine,
    pub after: doctor::Machine,
    staged: Vec<(NamedTempFile, PathBuf)>,
}

impl Edit {
    pub fn prepare(
        layout: &Layout,
        change: impl Fn(Role, &mut DocumentMut) -> Result<()>,
    ) -> Result<Edit> {
        let mut edit =
            Edit { before: Default::default(), after: Default::default(), staged: Vec::new() };
        for role in layout.roles() {
            let file = layout.config(role).canonicalize()?;
            let old = std::fs::read_to_string(&file)
                .with_context(|| format!("cannot read {}", file.display()))?;
            edit.before.add(role, &file, &old)?;
            let mut document: DocumentMut = old.parse()?;
            change(role, &mut document)?;
            let new = document.to_string();
            edit.after.add(role, &file, &new)?;
            if new != old {
                edit.staged.push((
                    stage(&file, &new)
                        .with_context(|| format!("cannot write {}", file.display()))?,
                    file,
                ));
            }
        }
        Ok(edit)
    }

    pub fn is_empty(&self) -> bool {
        self.staged.is_empty()
    }

    pub fn commit(&mut self) -> Result<()> {
        for (new, file) in self.staged.drain(..) {
            new.persist(&file)?;
            berth_node_base::files::sync_directory(file.parent().unwrap_or(&file))?;
        }
        Ok(())
    }
}

fn stage(file: &Path, text: &str) -> std::io::Result<NamedTempFile> {
    let (mut new, old) = (NamedTempFile::new_in(file.parent().unwrap_or(file))?, file.metadata()?);
    new.write_all(text.as_bytes())?;
    fchown(&new, Some(old.uid()), Some(old.gid()))?;
    new.as_file().set_permissions(old.permissions())?;
    new.as_file().sync_all().map(|()| new)
}
