//! The cache of downloads and build results that all checkouts share.
//!
//! Each entry is a directory that appears atomically under its final name. An interrupted run
//! leaves no partial entry, and concurrent runs do not interfere. The cache can be deleted whenever
//! berth is not running.
//!
//! It holds unpacked Debian packages (`packages/NAME/VERSION/`), kernel and initramfs
//! (`assets/KEY/`), image archives (`images/KEY/`, `busybox/KEY/`), the binary of an earlier
//! release (`releases/COMMIT/`), the Compose plugin of a Debian release (`compose/SUITE/`) and an
//! S3 server (`seaweedfs/VERSION/`).

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process;

use anyhow::{Context, Result};

pub struct Cache {
    root: PathBuf,
}

impl Cache {
    pub fn open() -> Result<Cache> {
        let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
        let root = root(variable("BERTH_CACHE"), variable("XDG_CACHE_HOME"), variable("HOME"))
            .context("cannot determine the cache directory; set BERTH_CACHE")?;
        Cache::at(root)
    }

    pub fn at(root: PathBuf) -> Result<Cache> {
        fs::create_dir_all(&root)
            .with_context(|| format!("cannot create the cache directory {}", root.display()))?;
        let root = root.canonicalize()?;
        Ok(Cache { root })
    }

    /// Returns the path of an entry, whether or not it exists.
    pub fn path(&self, entry: impl AsRef<Path>) -> PathBuf {
        self.root.join(entry)
    }

    /// Creates an entry atomically: `fill` populates a temporary directory, which is then renamed.
    /// If a concurrent process published the entry first, that entry is kept.
    pub fn publish(
        &self,
        entry: impl AsRef<Path>,
        fill: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<PathBuf> {
        let finished = self.path(entry);
        let parent = finished.parent().unwrap_or(&self.root);
        fs::create_dir_all(parent)
            .with_context(|| format!("cannot create {}", parent.display()))?;
        sweep(parent)?;
        let name = finished.file_name().unwrap_or_default().to_string_lossy();
        let partial = parent.join(partial(&name));
        fs::create_dir(&partial).with_context(|| format!("cannot create {}", partial.display()))?;
        let outcome = fill(&partial).and_then(|()| match fs::rename(&partial, &finished) {
            Err(error) if !finished.is_dir() => {
                Err(error).with_context(|| format!("cannot move {} into place", finished.display()))
            }
            Ok(()) | Err(_) => Ok(()),
        });
        if partial.exists() {
            fs::remove_dir_all(&partial)
                .with_context(|| format!("cannot remove {}", partial.display()))?;
        }
        outcome.map(|()| finished)
    }

    /// Returns the most recently modified entry in a folder.
    pub fn newest(&self, folder: impl AsRef<Path>) -> Option<PathBuf> {
        let entries = fs::read_dir(self.path(folder)).ok()?;
        entries
            .filter_map(|entry| entry.ok())
            .filter(|entry| !entry.file_name().to_string_lossy().starts_with(PARTIAL))
            .filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path())))
            .max()
            .map(|(_, path)| path)
    }
}

const PARTIAL: &str = ".partial-";

/// Returns a temporary name for a cache entry under construction. The name contains this process's
/// ID, so that `sweep` can remove the entry if the process exits without finishing it.
pub fn partial(name: &str) -> String {
    format!("{PARTIAL}{}-{name}", process::id())
}

/// Removes the unfinished cache entries left by processes that have exited.
fn sweep(folder: &Path) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        let owner = name.to_str().and_then(|name| name.strip_prefix(PARTIAL)?.split('-').next());
        if owner.is_some_and(|owner| !Path::new("/proc").join(owner).exists()) {
            fs::remove_dir_all(entry.path())
                .with_context(|| format!("cannot remove {}", entry.path().display()))?;
        }
    }
    Ok(())
}

fn root(
    berth_cache: Option<std::ffi::OsString>,
    xdg: Option<std::ffi::OsString>,
    home: Option<std::ffi::OsString>,
) -> Option<PathBuf> {
    berth_cache
        .map(PathBuf::from)
        .or_else(|| xdg.map(|xdg| Path::new(&xdg).join("berth")))
        .or_else(|| home.map(|home| Path::new(&home).join(".cache/berth")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_root_prefers_berth_cache_variable_then_xdg_then_home() {
        let set = |value: &str| Some(value.into());
        assert_eq!(root(set("/a"), set("/b"), set("/c")), Some("/a".into()));
        assert_eq!(root(None, set("/b"), set("/c")), Some("/b/berth".into()));
        assert_eq!(root(None, None, set("/c")), Some("/c/.cache/berth".into()));
        assert_eq!(root(None, None, None), None);
    }

    #[test]
    fn failure_while_creating_cache_entry_leaves_no_partial_entry() {
        let folder = tempfile::tempdir().unwrap();
        let cache = Cache::at(folder.path().to_owned()).unwrap();
        let outcome = cache.publish("images/one", |partial| {
            fs::write(partial.join("half"), "")?;
            anyhow::bail!("no space")
        });
        assert_eq!(outcome.unwrap_err().to_string(), "no space");
        assert_eq!(fs::read_dir(cache.path("images")).unwrap().count(), 0);
    }

    #[test]
    fn concurrent_creations_of_same_cache_entry_both_succeed() {
        let folder = tempfile::tempdir().unwrap();
        let cache = Cache::at(folder.path().to_owned()).unwrap();
        let fill = |partial: &Path| Ok(fs::write(partial.join("file"), "whole")?);
        let slower = cache.publish("assets/one", |partial| {
            fill(partial)?;
            fs::create_dir_all(cache.path("assets/one"))?;
            fill(&cache.path("assets/one"))
        });
        assert_eq!(slower.unwrap(), cache.path("assets/one"));
        assert_eq!(fs::read_dir(cache.path("assets")).unwrap().count(), 1);
    }

    #[test]
    fn partial_entry_of_dead_process_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let cache = Cache::at(folder.path().to_owned()).unwrap();
        fs::create_dir_all(cache.path("assets/.partial-999999999-one")).unwrap();
        cache.publish("assets/two", |_| Ok(())).unwrap();
        assert_eq!(cache.newest("assets"), Some(cache.path("assets/two")));
        assert!(!cache.path("assets/.partial-999999999-one").exists());
    }
}
