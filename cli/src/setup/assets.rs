//! `berth assets`: the guest kernel and initramfs of an installed berth.

use super::Layout;
use crate::verbs::output;
use anyhow::{Context, Result, ensure};
use berth_assets::cache::Cache;
use berth_assets::install::{self, CURRENT, Installed, Source};
use berth_assets::kernel::Kernel;
use berth_assets::packages::Apt;
use berth_cli_base::progress;
use std::path::{Path, PathBuf};

/// The guest agent binary, embedded by build.rs. Empty in a development build.
const AGENT: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/agent"));
const DIRECTORY: &str = "guest";

/// Install or update the guest kernel and initramfs.
///
/// Prints the directory that contains them. The kernel is Debian's cloud kernel, whose package is
/// unpacked but not installed. Container VMs that start after the node's next restart use the new
/// assets.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth assets\n  \
    berth assets --update")]
pub struct Arguments {
    /// Download the distribution's latest cloud kernel, if it is newer.
    #[arg(long)]
    update: bool,
    /// Use the kernel from this Debian package until the next --update. Repeat the flag if the
    /// modules are in a separate package.
    #[arg(long, value_name = "FILE", conflicts_with = "update")]
    kernel_package: Vec<PathBuf>,
    #[command(flatten)]
    layout: Layout,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    arguments.layout.require_privileges()?;
    let source = match (&arguments.kernel_package[..], arguments.update) {
        ([], true) => Source::Newest,
        ([], false) => Source::Present,
        (files, _) => Source::Packages(files),
    };
    arguments.layout.create_directories()?;
    let installed = install(&arguments.layout.state(DIRECTORY), source)?;
    let after = match installed.has_changed {
        true => "run `systemctl restart berth-node` to use it",
        false => "nothing has changed",
    };
    progress::line(&format!("the guest kernel is {}; {after}", installed.release));
    output::line(&installed.link.display().to_string())
}

pub(super) fn directory(layout: &Layout) -> PathBuf {
    layout.state(DIRECTORY).join(CURRENT)
}

/// Installs the assets for a new host. Uses the kernel that the operator pinned, or else the
/// distribution's newest. Falls back to a kernel that is already on disk.
pub(super) fn for_host(layout: &Layout) -> Result<()> {
    let root = layout.state(DIRECTORY);
    let source = if install::is_pinned(&root) { Source::Present } else { Source::Newest };
    let installed = install(&root, source).or_else(|error| {
        let directories = [packaged()?, directory(layout)];
        ensure!(directories.iter().any(|place| Kernel::in_assets(place).is_some()), error);
        progress::line(&format!("{error:#}; using the existing kernel"));
        install(&root, Source::Present)
    })?;
    progress::line(&format!("the guest kernel is {}", installed.release));
    Ok(())
}

/// Installs the assets for `berth up` in the user's cache, and returns their directory.
pub fn for_up() -> Result<PathBuf> {
    let installed = install(&Cache::open()?.path(DIRECTORY), Source::Present)?;
    Ok(installed.link.canonicalize()?)
}

fn install(root: &Path, source: Source<'_>) -> Result<Installed> {
    ensure!(
        !AGENT.is_empty(),
        "this development build cannot create the guest assets; `cargo xtask assets` prints a \
         directory for --assets or assets_directory"
    );
    install::install(root, AGENT, source, &packaged()?, &Apt::new(false)).context(
        "cannot prepare the guest kernel (without Debian's archive, use berth's tarball or \
         `berth assets --kernel-package`)",
    )
}

/// Returns the assets directory shipped in the Debian package or tarball, where `bin/berth` and
/// `lib/berth/assets` share a prefix.
fn packaged() -> Result<PathBuf> {
    let program = std::env::current_exe().context("cannot find the berth executable")?;
    Ok(program.ancestors().nth(2).unwrap_or(Path::new("/")).join("lib/berth/assets"))
}
