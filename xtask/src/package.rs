//! `cargo xtask package`: builds the Debian package with dpkg-deb, and a tarball of the same files
//! for `/usr/local`.
//!
//! The tarball has no systemd units. `berth init` and `berth join` write the units if no package
//! installed them.

mod licences;

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::cache::Cache;
use crate::cargo::{Profile, Workspace};
use crate::packages::Apt;
use crate::process::{capture, command, succeed};
use crate::steps::Steps;
use crate::{assets, images, packages, tools};

/// Debian requires a maintainer's email address. The project has none, so this address is in a
/// reserved domain.
const MAINTAINER: &str = "berth maintainers <maintainers@berth.example>";
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/berth"),
    ("fish", "share/fish/vendor_completions.d/berth.fish"),
    ("zsh", "share/zsh/vendor-completions/_berth"),
];

/// Builds the Debian package and the tarball, and returns their paths.
pub fn build(install: bool, dev: bool) -> Result<[PathBuf; 2]> {
    let (mut steps, apt) = (Steps::new(), Apt::new(install));
    let (workspace, cache) = (Workspace::find()?, Cache::open()?);
    apt.ensure(&tools::to_package())?;
    let assets = assets::prepare(&mut steps, &workspace, &cache, &apt, !dev)?;
    let profile = if dev { Profile::Dev } else { Profile::Release };
    let berth = steps.step("berth", "see Cargo's messages above", || {
        workspace.build_berth_with_agent(profile)
    })?;
    steps.step("package", "see the messages above", || {
        let output = workspace.target.join("package");
        if output.exists() {
            fs::remove_dir_all(&output)?;
        }
        let (root, version) = (output.join("root"), version(&workspace.root));
        stage(&workspace.root, &berth, &assets, &root.join("usr"))?;
        let kernel = berth_assets::kernel::prepare(&cache, &apt, false)?;
        let sources = licences::stage(&workspace, &kernel, &root.join("usr/share/doc/berth"))?;
        let tarball = output.join(format!("berth-{version}-x86_64-linux.tar.gz"));
        let mut tar = command("tar");
        tar.args(["--owner=0", "--group=0", "--mode=go-w,a+rX", "-I"]);
        tar.arg(if dev { "gzip -1" } else { "gzip" }).arg("-cf").arg(&tarball);
        succeed(tar.arg("-C").arg(root.join("usr")).args(["bin", "lib", "share"]))?;

        stage_debian(&workspace.root, &root, &version, &sources)?;
        let package = output.join(format!("berth_{version}_amd64.deb"));
        let mut deb = command("dpkg-deb");
        deb.args(if dev { ["-Zgzip", "-z1"] } else { ["-Zxz", "-z6"] });
        succeed(
            deb.args(["--root-owner-group", "--build"])
                .arg(&root)
                .arg(&package)
                .stdout(std::io::stderr()),
        )?;
        fs::remove_dir_all(&root)?;
        let mut lintian = command("lintian");
        lintian.args(["--allow-root", "--fail-on", "error", "--tag-display-limit", "3"]);
        succeed(lintian.arg(&package).stdout(std::io::stderr()))?;
        Ok([package, tarball])
    })
}

/// Builds and lints the development package, and runs a container from it while the checkout and
/// the cache are hidden. `path` is a search path with a `docker` client.
pub fn test(workspace: &Workspace, install: bool, path: &OsStr) -> Result<()> {
    let (cache, built) = (Cache::open()?, build(install, true));
    // Put the binary that other tests use back into the target directory.
    workspace.build_tests()?;
    let [package, _] = built?;
    let mut variable = OsString::from("PATH=");
    variable.push(path);
    let mut run = command(if packages::is_root() { "env" } else { "sudo" });
    run.args(["unshare", "--mount", "--net", "env", "--ignore-environment"]).arg(variable);
    run.arg(workspace.root.join("tests/package/run.sh")).arg(package);
    run.arg(images::prepare_busybox(&cache, &Apt::new(install))?);
    run.args([&workspace.target, &workspace.root, &cache.path("")]);
    succeed(run.stdout(std::io::stderr()))
}

/// Returns a version that increases with each commit, so that apt treats a later build as an
/// upgrade.
fn version(source: &Path) -> String {
    let mut git = command("git");
    git.args(["log", "-1", "--format=+git%cd.%h", "--date=format-local:%Y%m%d%H%M%S"]);
    let commit = capture(git.env("TZ", "UTC").current_dir(source)).unwrap_or_default();
    format!("{}{}", env!("CARGO_PKG_VERSION"), commit.trim())
}

fn stage(source: &Path, berth: &Path, assets: &Path, prefix: &Path) -> Result<()> {
    let program = prefix.join("bin/berth");
    copy(berth, &program)?;
    succeed(command("strip").arg(&program))?;
    for name in ["vmlinuz", "initramfs.img", "assets.json", "modules"] {
        copy(&assets.join(name), &prefix.join("lib/berth/assets").join(name))?;
    }
    for name in ["README.md", "CHANGELOG.md", "SECURITY.md", "CONTRIBUTING.md", "docs"] {
        copy(&source.join(name), &prefix.join("share/doc/berth").join(name))?;
    }
    for (shell, file) in COMPLETIONS {
        write(&prefix.join(file), &capture(command(&program).args(["completions", shell]))?)?;
    }
    let manual = prefix.join("share/man/man1");
    succeed(command(&program).arg("man-pages").arg(&manual))?;
    succeed(command("gzip").arg("-9nr").arg(&manual))
}

/// Adds the Debian-specific files to the package tree at `root`. `sources` lists the source
/// packages whose code the package embeds.
fn stage_debian(source: &Path, root: &Path, version: &str, sources: &str) -> Result<()> {
    // Compatibility symlink: older packages installed the guest assets in
    // `/usr/share/berth/assets`, and a configuration may still use that path.
    fs::create_dir_all(root.join("usr/share/berth"))?;
    std::os::unix::fs::symlink("../../lib/berth/assets", root.join("usr/share/berth/assets"))?;
    let (changelog, date) =
        (root.join("usr/share/doc/berth/changelog"), capture(command("date").arg("-R"))?);
    let entry = "unstable; urgency=medium\n\n  * See CHANGELOG.md.";
    write(&changelog, &format!("berth ({version}) {entry}\n\n -- {MAINTAINER}  {date}"))?;
    succeed(command("gzip").arg("-9n").arg(&changelog))?;
    copy(&source.join("cli/systemd"), &root.join("usr/lib/systemd/system"))?;
    let debian = root.join("DEBIAN");
    copy(&source.join("cli/debian"), &debian)?;
    succeed(command("chmod").args(["-R", "u+w,go-w,a+rX"]).arg(root))?;
    for script in ["postinst", "prerm", "postrm"] {
        fs::set_permissions(debian.join(script), fs::Permissions::from_mode(0o755))?;
    }
    // The output has the form `glibc 2.36`.
    let libc = capture(command("getconf").arg("GNU_LIBC_VERSION"))?;
    let size = capture(command("du").arg("-sk").arg(root))?;
    let control = fs::read_to_string(debian.join("control"))?
        .replace("@VERSION@", version)
        .replace("@MAINTAINER@", MAINTAINER)
        .replace("@SOURCES@", sources)
        .replace("@LIBC@", libc.trim().trim_start_matches("glibc "))
        .replace("@SIZE@", size.split('\t').next().unwrap_or_default());
    write(&debian.join("control"), &control)
}

/// Copies a file or a directory, and creates the destination's parent directories.
fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to.parent().unwrap_or(to))?;
    succeed(command("cp").arg("-rT").arg(from).arg(to))
}

fn write(file: &Path, text: &str) -> Result<()> {
    fs::create_dir_all(file.parent().unwrap_or(file))?;
    fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))
}
