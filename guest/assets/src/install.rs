//! Manages the guest assets of an installed berth. They are rebuilt when the agent changes, and can
//! be moved to a newer kernel.
//!
//! ```text
//! <root>/current         symlink to the assets in use; a node resolves it when it starts
//! <root>/assets/KEY/     the current assets and their predecessors
//! <root>/pinned          present while the operator's own kernel is in use
//! ```
//!
//! Running guests load modules of the kernel that they booted, so new assets keep the modules of
//! earlier kernels.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::assemble;
use crate::cache::Cache;
use crate::kernel::{self, Kernel};
use crate::packages::Apt;
use crate::process::{command, succeed};

pub const CURRENT: &str = "current";
const PINNED: &str = "pinned";
/// Number of guest asset directories to keep. Older directories are needed because a node uses the
/// directory that was current when it started.
const ASSETS_KEPT: usize = 3;
/// Number of earlier guest kernels whose modules are kept for running guests that booted those
/// kernels.
const KERNELS_KEPT: usize = 3;

/// The source of the guest kernel.
pub enum Source<'a> {
    /// The newest kernel that is installed or shipped with berth. If there is none, the
    /// distribution's kernel is downloaded.
    Present,
    /// The distribution's newest kernel, if it is newer than the kernels already present.
    Newest,
    /// The kernel in these Debian package files. Later installations keep using this kernel until
    /// `Newest` is requested.
    Packages(&'a [PathBuf]),
}

pub struct Installed {
    /// The path of the `<root>/current` symlink.
    pub link: PathBuf,
    pub release: String,
    pub has_changed: bool,
}

/// Returns whether the kernel in `root` came from [`Source::Packages`].
pub fn is_pinned(root: &Path) -> bool {
    root.join(PINNED).exists()
}

/// Builds the assets under `root` and makes them current. `packaged` is the directory of the assets
/// shipped with berth, which may not exist.
pub fn install(
    root: &Path,
    agent: &[u8],
    source: Source<'_>,
    packaged: &Path,
    apt: &Apt,
) -> Result<Installed> {
    let cache = Cache::at(root.to_owned())?;
    let lock = File::create(cache.path("lock")).and_then(|file| file.lock().map(|()| file));
    let _lock = lock.with_context(|| format!("cannot write to {}", root.display()))?;
    let (link, pinned) = (cache.path(CURRENT), cache.path(PINNED));
    let before = link.canonicalize().ok();
    let mut present = vec![Kernel::in_assets(&link)];
    if !matches!(source, Source::Present) || !pinned.exists() {
        present.push(Kernel::in_assets(packaged));
    }
    let present = present.into_iter().flatten().rev().max_by_key(|it| version(&it.release));
    let downloads = Path::new("packages");
    let kernel = match (&source, present) {
        (Source::Packages(files), _) => unpack(&cache.path(downloads).join("own"), files)?,
        (Source::Present, Some(present)) => present,
        (Source::Present | Source::Newest, present) => {
            let package = kernel::newest_package(apt)?;
            match present.filter(|it| version(&it.release) >= version(&package)) {
                Some(present) => present,
                None => Kernel::in_package(&kernel::fetch(&cache, downloads, apt, &package)?)?,
            }
        }
    };
    let directory = assemble(&cache, &kernel, agent)?;
    let has_changed = before.as_ref() != Some(&directory);
    let switch = || -> std::io::Result<()> {
        if has_changed {
            before.as_deref().map_or(Ok(()), |before| keep_modules(before, &directory))?;
            let next = cache.path("next");
            let _may_be_absent = fs::remove_file(&next);
            // Mark the asset directory as the newest. It may be an old directory that is being
            // reused, and `prune` deletes directories by modification time.
            File::open(&directory)?.set_modified(fs::metadata(cache.path("lock"))?.modified()?)?;
            succeed(command("sync").arg("-f").arg(&directory)).map_err(std::io::Error::other)?;
            std::os::unix::fs::symlink(&directory, &next)?;
            fs::rename(&next, &link)?;
            prune(&cache.path("assets"), &directory)?;
        }
        match source {
            Source::Packages(_) => fs::write(&pinned, "")?,
            Source::Newest if pinned.exists() => fs::remove_file(&pinned)?,
            Source::Newest | Source::Present => {}
        }
        let unpacked = cache.path(downloads);
        if unpacked.exists() { fs::remove_dir_all(unpacked) } else { Ok(()) }
    };
    switch().with_context(|| format!("cannot install the assets in {}", root.display()))?;
    Ok(Installed { link, release: kernel.release, has_changed })
}

/// Extracts the numbers from a kernel release or package name, for version comparison.
fn version(release: &str) -> Vec<u64> {
    release.split(|it: char| !it.is_ascii_digit()).filter_map(|it| it.parse().ok()).collect()
}

fn unpack(directory: &Path, files: &[PathBuf]) -> Result<Kernel> {
    let _may_be_absent = fs::remove_dir_all(directory);
    fs::create_dir_all(directory)
        .with_context(|| format!("cannot create {}", directory.display()))?;
    for file in files {
        succeed(command("dpkg-deb").args(["-x", "--"]).arg(file).arg(directory))?;
    }
    Kernel::in_package(directory)
}

fn keep_modules(before: &Path, next: &Path) -> std::io::Result<()> {
    let releases = fs::read_dir(before.join("modules"))?.map(|entry| Ok(entry?.file_name()));
    let mut releases = releases.collect::<std::io::Result<Vec<_>>>()?;
    releases.retain(|release| !next.join("modules").join(release).exists());
    releases.sort_by_key(|release| version(&release.to_string_lossy()));
    for release in releases.iter().rev().take(KERNELS_KEPT) {
        let target = next.join("modules").join(release);
        fs::create_dir(&target)?;
        for module in fs::read_dir(before.join("modules").join(release))? {
            let module = module?;
            fs::hard_link(module.path(), target.join(module.file_name()))?;
        }
    }
    Ok(())
}

fn prune(assets: &Path, current: &Path) -> std::io::Result<()> {
    let mut older = Vec::new();
    for entry in fs::read_dir(assets)? {
        let entry = entry?;
        older.push((entry.metadata()?.modified()?, entry.path()));
    }
    older.retain(|(_, path)| path != current);
    older.sort();
    older.iter().rev().skip(ASSETS_KEPT - 1).try_for_each(|(_, path)| fs::remove_dir_all(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates packaged assets for a kernel that has one module file and all other modules built
    /// in.
    fn packaged(directory: &Path, release: &str) -> PathBuf {
        let assets = directory.join(release);
        let modules = assets.join("modules").join(release);
        fs::create_dir_all(&modules).unwrap();
        let lists = [include_str!("../../modules.txt"), include_str!("../../modules-nfs.txt")];
        let names = crate::kernel_modules::parse_wanted(&lists.join("\n"));
        fs::write(modules.join("modules.builtin"), names.join(".ko\n") + ".ko").unwrap();
        fs::write(modules.join("tun.ko"), release).unwrap();
        fs::write(assets.join("vmlinuz"), release).unwrap();
        let manifest = serde_json::json!({ "kernel_release": release });
        fs::write(assets.join("assets.json"), manifest.to_string()).unwrap();
        assets
    }

    /// Builds an ELF file with one segment and no interpreter.
    fn agent(mark: u8) -> Vec<u8> {
        let mut file = vec![0; 64 + 56];
        file[..6].copy_from_slice(b"\x7fELF\x02\x01");
        (file[0x20], file[0x36], file[0x38], file[100]) = (64, 56, 1, mark);
        file
    }

    #[test]
    fn install_rebuilds_for_new_agent_or_newer_kernel_and_keeps_old_modules() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("guest");
        let check = |release: &str, mark: u8| {
            let packaged = packaged(directory.path(), release);
            let installed =
                install(&root, &agent(mark), Source::Present, &packaged, &Apt::new(false));
            installed.map(|it| (it.release, it.has_changed)).unwrap()
        };
        assert_eq!(check("6.9.1", 1), ("6.9.1".to_owned(), true));
        assert_eq!(check("6.1.0", 1), ("6.9.1".to_owned(), false));
        assert_eq!(check("6.1.0", 2), ("6.9.1".to_owned(), true));
        assert_eq!(check("6.12.0", 2), ("6.12.0".to_owned(), true));
        assert_eq!(fs::read(root.join("current/vmlinuz")).unwrap(), b"6.12.0");
        assert_eq!(fs::read(root.join("current/modules/6.9.1/tun.ko")).unwrap(), b"6.9.1");

        fs::write(root.join(PINNED), "").unwrap();
        assert_eq!(check("6.13.0", 3), ("6.12.0".to_owned(), true));
        assert_eq!(fs::read_dir(root.join("assets")).unwrap().count(), ASSETS_KEPT);
        assert!(root.join("current/modules/6.9.1/tun.ko").is_file());
    }
}
