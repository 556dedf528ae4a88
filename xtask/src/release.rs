//! The binary and the guest assets of the previous release, from which tests upgrade running cells.
//!
//! They are built from this repository's history. The sources are exported to the cache and built
//! there in a separate target directory, and only the results are kept. That takes minutes, once per
//! release.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::cache::Cache;
use crate::cargo;
use crate::process::{self, succeed};

/// The commit of the newest release. tests/releases/README.md lists the other steps for a new release.
const PREVIOUS: &str = "85e4e922a4492c30b1acaec0f68dfed80c0236f2";

/// The start of the names of the tests that need the previous release's binary.
pub const TEST: &str = "berth-tests::whole rolling_upgrade::";

/// Returns the variables that name the previous release's binary and assets. Builds them if they are not cached.
pub fn previous(repository: &Path, cache: &Cache) -> Result<[(String, OsString); 2]> {
    let binary = cached(repository, cache, PREVIOUS, |source, target, folder| {
        Ok(fs::rename(cargo::build_checkout(source, target)?, folder.join("berth"))?)
    })?;
    let assets =
        cached(repository, cache, &format!("{PREVIOUS}-assets"), |source, target, folder| {
            let built = cargo::build_checkout_assets(source, target)?;
            succeed(process::command("cp").arg("-RLT").arg(built).arg(folder))
        })?;
    Ok([
        ("BERTH_PREVIOUS".to_owned(), binary.join("berth").into()),
        ("BERTH_PREVIOUS_ASSETS".to_owned(), assets.into()),
    ])
}

pub fn is_cached(cache: &Cache) -> bool {
    cache.path("releases").join(PREVIOUS).is_dir()
}

fn git(repository: &Path) -> std::process::Command {
    let mut git = process::command("git");
    git.arg("-C").arg(repository);
    git
}

fn check_history(repository: &Path, commit: &str) -> Result<()> {
    let mut cat_file = git(repository);
    cat_file.args(["cat-file", "-e", &format!("{commit}^{{commit}}")]);
    let found =
        cat_file.output().context("cannot run git to get the sources of the previous release")?;
    anyhow::ensure!(
        found.status.success(),
        "the previous release is built from commit {commit}, which is not in the history of {}; \
         fetch the full history (`git fetch --unshallow`)",
        repository.display()
    );
    Ok(())
}

/// Returns a cache entry. If it is missing, `build` gets the sources, a target directory and the entry to fill.
fn cached(
    repository: &Path,
    cache: &Cache,
    name: &str,
    build: impl FnOnce(&Path, &Path, &Path) -> Result<()>,
) -> Result<PathBuf> {
    let entry = cache.path("releases").join(name);
    if entry.is_dir() {
        return Ok(entry);
    }
    check_history(repository, PREVIOUS)?;
    cache.publish(&entry, |folder| {
        let [archive, source, target] =
            ["source.tar", "source", "target"].map(|it| folder.join(it));
        fs::create_dir(&source)?;
        succeed(git(repository).args(["archive", "--output"]).arg(&archive).arg(PREVIOUS))?;
        tar::Archive::new(fs::File::open(&archive)?).unpack(&source)?;
        build(&source, &target, folder)?;
        fs::remove_file(archive)?;
        fs::remove_dir_all(source)?;
        Ok(fs::remove_dir_all(target)?)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_archive_of_previous_release_exists_in_repository() {
        let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/releases");
        let state = releases.join(&PREVIOUS[..7]).join("state.tar.gz");
        assert!(state.is_file(), "{} is missing; see tests/releases/README.md", state.display());
    }

    #[test]
    fn missing_history_error_suggests_git_fetch_unshallow() {
        let folder = tempfile::tempdir().unwrap();
        succeed(git(folder.path()).args(["init", "--quiet"])).unwrap();
        let error = check_history(folder.path(), PREVIOUS).unwrap_err().to_string();
        assert!(error.contains(PREVIOUS) && error.contains("--unshallow"), "{error}");
    }
}
