//! The guest kernel: Debian's cloud kernel, extracted from its package.
//!
//! The package is unpacked into the cache and never installed, so the host's own kernel, boot
//! loader and modules are untouched. A cached version is used until a refresh is requested, so that
//! builds need no network.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::cache::Cache;
use crate::kernel_modules::{BUILTIN, ModuleTree};
use crate::packages::{Apt, dependency_of};

/// The metapackage that depends on the newest cloud kernel.
const META_PACKAGE: &str = "linux-image-cloud-amd64";

/// The default directory of nfsd's legacy client tracking. The nfsd kernel module contains this
/// string only if it was built with that feature, which berth's file servers need.
const LEGACY_TRACKING: &[u8] = b"/var/lib/nfs/v4recovery";

pub struct Kernel {
    /// The kernel release, as `uname -r` prints it.
    pub release: String,
    pub image: PathBuf,
    pub modules: PathBuf,
}

/// Returns the cached kernel. Downloads it from the Debian archive if none is cached or `refresh`
/// is set.
pub fn prepare(cache: &Cache, apt: &Apt, refresh: bool) -> Result<Kernel> {
    let folder = Path::new("packages").join(META_PACKAGE);
    let unpacked = match cache.newest(&folder).filter(|_| !refresh) {
        Some(cached) => cached,
        None => fetch(cache, &folder, apt, &newest_package(apt)?)?,
    };
    Kernel::in_package(&unpacked)
}

/// Returns the name of the newest kernel package in the local package lists: `linux-image-RELEASE`.
pub fn newest_package(apt: &Apt) -> Result<String> {
    apt.with_fresh_lists(|| dependency_of(META_PACKAGE, "linux-image-"))
        .context("cannot find Debian's cloud kernel in the package lists")
}

/// Downloads a kernel package and unpacks it under `folder`. Newer Debian kernels keep their files
/// in dependency packages, which are unpacked too.
pub fn fetch(cache: &Cache, folder: &Path, apt: &Apt, package: &str) -> Result<PathBuf> {
    let release = package.trim_start_matches("linux-image-");
    let parts = ["binary", "modules"].map(|part| format!("linux-{part}-{release}"));
    let parts: Vec<String> =
        parts.iter().filter_map(|it| dependency_of(package, it).ok()).collect();
    apt.fetch_with(cache, folder, package, &parts)
}

impl Kernel {
    /// Returns the kernel in a directory created by [`crate::assemble`], or `None` if `assets` is
    /// not such a directory.
    pub fn in_assets(assets: &Path) -> Option<Kernel> {
        let manifest = fs::read(assets.join("assets.json")).ok()?;
        let manifest: serde_json::Value = serde_json::from_slice(&manifest).ok()?;
        let release = manifest["kernel_release"].as_str()?.to_owned();
        let (image, modules) = (assets.join("vmlinuz"), assets.join("modules").join(&release));
        modules.join(BUILTIN).is_file().then_some(Kernel { release, image, modules })
    }

    /// Returns the kernel in an unpacked package. Rejects a kernel that cannot run file servers.
    pub fn in_package(unpacked: &Path) -> Result<Kernel> {
        let boot = unpacked.join("boot");
        let release = fs::read_dir(&boot)
            .with_context(|| format!("cannot read {}", boot.display()))?
            .filter_map(|file| file.ok()?.file_name().into_string().ok())
            .find_map(|name| name.strip_prefix("vmlinuz-").map(str::to_owned))
            .with_context(|| {
                format!("no kernel in {}; delete that directory and try again", unpacked.display())
            })?;
        let image = boot.join(format!("vmlinuz-{release}"));
        // On newer Debian releases `lib` is a symlink to `usr/lib`, and packages contain only
        // `usr/lib`.
        let roots = ["lib/modules", "usr/lib/modules"];
        let modules = roots
            .map(|root| unpacked.join(root).join(&release))
            .into_iter()
            .find(|folder| folder.is_dir())
            .with_context(|| format!("no modules of {release} in {}", unpacked.display()))?;
        // Check that the nfsd module has legacy client tracking. An nfsd built into the kernel
        // cannot be inspected, so the file server then reports the missing feature at run time.
        let nfsd = ModuleTree::read(&modules)?.module("nfsd")?;
        ensure!(
            nfsd.is_none_or(|it| it.windows(LEGACY_TRACKING.len()).any(|it| it == LEGACY_TRACKING)),
            "kernel {release} cannot serve shared volumes and bind mounts, because it was built \
             without CONFIG_NFSD_LEGACY_CLIENT_TRACKING; use the kernel of Debian 12 or 13, with \
             `berth assets --kernel-package`"
        );
        Ok(Kernel { release, image, modules })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(nfsd: &[u8]) -> Result<Kernel> {
        let folder = tempfile::tempdir().unwrap();
        let modules = folder.path().join("usr/lib/modules/6.12.1-cloud-amd64");
        for directory in [&folder.path().join("boot"), &modules] {
            fs::create_dir_all(directory).unwrap();
        }
        fs::write(folder.path().join("boot/System.map-6.12.1-cloud-amd64"), "").unwrap();
        fs::write(folder.path().join("boot/vmlinuz-6.12.1-cloud-amd64"), "").unwrap();
        fs::write(modules.join(BUILTIN), "").unwrap();
        fs::write(modules.join("nfsd.ko"), nfsd).unwrap();
        Kernel::in_package(folder.path())
    }

    #[test]
    fn kernel_release_is_read_from_image_name() {
        let kernel = package(LEGACY_TRACKING).unwrap();
        assert_eq!(kernel.release, "6.12.1-cloud-amd64");
        assert!(kernel.modules.ends_with("usr/lib/modules/6.12.1-cloud-amd64"));
    }

    #[test]
    fn kernel_without_nfsd_legacy_client_tracking_is_rejected() {
        let error = package(b"nfsdcld").err().unwrap().to_string();
        assert!(error.contains("6.12.1") && error.contains("LEGACY_CLIENT_TRACKING"), "{error}");
    }

    #[test]
    fn package_without_kernel_gives_actionable_error() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("boot")).unwrap();
        let error = Kernel::in_package(folder.path()).err().unwrap().to_string();
        assert!(error.contains("delete that directory"), "{error}");
    }
}
