//! Debian packages. Installs programs that are missing from the search path. Packages that must not
//! be installed (the guest kernel, programs for tests) are unpacked into the cache.
//!
//! Only the packages of a [`Tool`] are installed, and nothing is deliberately removed or upgraded.
//! Package lists are refreshed at most once, and only if they are missing or a lookup or download
//! failed. Downloading needs no privileges. Installing needs root or sudo; without either, the
//! error shows the command to run.

use std::cell::Cell;
use std::fs;
use std::io::IsTerminal;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};

use crate::cache::{self, Cache};
use crate::print_progress;
use crate::process::{capture, command, find, succeed};

/// The QEMU program. Its package must be installed first and separately; see [`Apt::ensure`].
pub const QEMU: &str = "qemu-system-x86_64";

/// A program that must be on the search path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tool {
    pub program: &'static str,
    pub package: &'static str,
    pub why: &'static str,
}

pub struct Apt {
    may_install: bool,
    lists_are_fresh: Cell<bool>,
}

/// How this process can get the privileges to install packages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InstallPrivilege {
    Root,
    Sudo,
    Unavailable,
}

impl Apt {
    pub fn new(may_install: bool) -> Apt {
        Apt { may_install, lists_are_fresh: Cell::new(false) }
    }

    /// Ensures that every tool is on the search path, installing packages if needed.
    ///
    /// QEMU is installed first and separately. If `qemu-utils` came from a newer archive than
    /// `qemu-system-x86`, apt refuses to install both at once, and installing `qemu-system-x86` may
    /// remove `qemu-utils`. So the missing tools are determined again after each installation.
    pub fn ensure(&self, tools: &[Tool]) -> Result<()> {
        let missing = missing_of(tools);
        if missing.is_empty() {
            return Ok(());
        }
        print_progress("required programs are missing:");
        for tool in &missing {
            eprintln!("   {:20} {} (package {})", tool.program, tool.why, tool.package);
        }
        if !self.may_install
            || find("apt-get").is_none()
            || install_privilege() == InstallPrivilege::Unavailable
        {
            bail!("{}", install_hint(&missing));
        }
        let (first, _): (Vec<Tool>, Vec<Tool>) =
            missing.iter().partition(|tool| tool.program == QEMU);
        if !first.is_empty() {
            self.install(&first)?;
        }
        let rest = missing_of(tools);
        if !rest.is_empty() {
            self.install(&rest)?;
        }
        let still_missing = missing_of(tools);
        if !still_missing.is_empty() {
            bail!(
                "programs are still missing after the installation; {}",
                install_hint(&still_missing)
            );
        }
        Ok(())
    }

    /// Returns the newest cached version of a package. Downloads and unpacks it if none is cached
    /// or `refresh` is set.
    pub fn unpacked(&self, cache: &Cache, package: &str, refresh: bool) -> Result<PathBuf> {
        let folder = Path::new("packages").join(package);
        match cache.newest(&folder).filter(|_| !refresh) {
            Some(path) => Ok(path),
            None => self.fetch(cache, &folder, package),
        }
    }

    /// Returns the path of a program without installing it: from the search path if it is there, or
    /// else from `package` unpacked into the cache.
    pub fn borrow(&self, cache: &Cache, program: &str, package: &str) -> Result<PathBuf> {
        if let Some(path) = find(program) {
            return Ok(path);
        }
        let file = self.unpacked(cache, package, false)?.join("usr/bin").join(program);
        file.exists()
            .then_some(file)
            .with_context(|| format!("package {package} does not contain {program}"))
    }

    /// Returns the path of the Docker client. Newer Debian releases ship it in a separate package.
    pub fn docker(&self, cache: &Cache) -> Result<PathBuf> {
        let package = if is_known("docker-cli") { "docker-cli" } else { "docker.io" };
        self.borrow(cache, "docker", package)
    }

    /// Downloads a package and unpacks it under `folder`, in a directory named after its version.
    pub fn fetch(&self, cache: &Cache, folder: &Path, package: &str) -> Result<PathBuf> {
        self.fetch_with(cache, folder, package, &[])
    }

    /// Like [`Apt::fetch`], but also unpacks the packages in `more` into the same directory.
    pub fn fetch_with(
        &self,
        cache: &Cache,
        folder: &Path,
        package: &str,
        more: &[String],
    ) -> Result<PathBuf> {
        print_progress(&format!(
            "fetching the package {package} (unpacked into the cache, not installed)"
        ));
        let download = cache.path(folder.join(cache::partial("download")));
        let outcome = self.download(&download, package).and_then(|file| {
            let entry = folder.join(version_of(&file)?);
            if cache.path(&entry).is_dir() {
                return Ok(cache.path(&entry));
            }
            cache.publish(&entry, |root| {
                let unpack =
                    |file: &Path| succeed(command("dpkg-deb").arg("-x").arg(file).arg(root));
                unpack(&file)?;
                more.iter().try_for_each(|package| unpack(&self.download(&download, package)?))
            })
        });
        if download.exists() {
            fs::remove_dir_all(&download)?;
        }
        outcome
    }

    /// Runs `attempt`. If it fails, refreshes the package lists and retries once.
    pub fn with_fresh_lists<T>(&self, attempt: impl Fn() -> Result<T>) -> Result<T> {
        if !lists_exist() {
            self.refresh_lists()?;
        }
        attempt().or_else(|error| {
            print_progress(&format!("{error:#}; retrying"));
            self.refresh_lists()?;
            attempt()
        })
    }

    fn download(&self, folder: &Path, package: &str) -> Result<PathBuf> {
        self.with_fresh_lists(|| {
            if folder.exists() {
                fs::remove_dir_all(folder)?;
            }
            fs::create_dir_all(folder)?;
            // When run as root, apt downloads as its sandbox user by default. That user cannot
            // write to this directory, so override it to avoid a warning.
            let mut apt = command("apt-get");
            apt.args(["-q", "-o", "APT::Sandbox::User=root", "download", package]);
            succeed(apt.current_dir(folder).stdout(Stdio::from(std::io::stderr())))?;
            let files = fs::read_dir(folder)?.collect::<Result<Vec<_>, _>>()?;
            let file = files.into_iter().map(|file| file.path()).find(|file| is_package(file));
            file.context("apt-get reported success, but the package file is missing")
        })
        .with_context(|| {
            format!(
                "cannot download the Debian package {package}; check that the archive is \
                 reachable"
            )
        })
    }

    fn install(&self, tools: &[Tool]) -> Result<()> {
        let packages = packages_of(tools);
        print_progress(&format!("installing {}", packages.join(" ")));
        self.with_fresh_lists(|| {
            let mut apt = privileged(&["DEBIAN_FRONTEND=noninteractive", "apt-get"]);
            apt.args(["-q", "-y", "--no-install-recommends", "-o", "DPkg::Lock::Timeout=300"]);
            apt.args(["-o", "Dpkg::Use-Pty=0", "install"]).args(&packages);
            succeed(apt.stdin(Stdio::null()).stdout(Stdio::from(std::io::stderr())))
        })
        .with_context(|| format!("cannot install {}", packages.join(" ")))
    }

    /// Refreshes apt's package lists, at most once. A failure is printed but not returned, because
    /// the failing repository may be unrelated to the packages needed here.
    fn refresh_lists(&self) -> Result<()> {
        if self.lists_are_fresh.replace(true) {
            return Ok(());
        }
        if !self.may_install || install_privilege() == InstallPrivilege::Unavailable {
            print_progress(
                "the package lists may be out of date; refresh them with `sudo apt-get update`",
            );
            return Ok(());
        }
        print_progress("refreshing the package lists");
        let mut apt = privileged(&["apt-get", "-q", "update"]);
        if let Err(error) = succeed(apt.stdout(Stdio::from(std::io::stderr()))) {
            print_progress(&format!("{error:#}; continuing with the existing lists"));
        }
        Ok(())
    }
}

/// Resolves a metapackage to its dependency whose name starts with `prefix`.
pub fn dependency_of(meta: &str, prefix: &str) -> Result<String> {
    let output = capture(command("apt-cache").args(["depends", "--important", meta]))?;
    find_dependency(&output, prefix)
        .with_context(|| format!("package {meta} is unknown or has no dependency named {prefix}…"))
}

/// Returns whether the package is in the local package lists.
pub fn is_known(package: &str) -> bool {
    let mut show = command("apt-cache");
    show.args(["show", package]).stdout(Stdio::null()).stderr(Stdio::null());
    show.status().is_ok_and(|status| status.success())
}

pub fn is_root() -> bool {
    fs::metadata("/proc/self").is_ok_and(|this| this.uid() == 0)
}

fn install_privilege() -> InstallPrivilege {
    if is_root() {
        return InstallPrivilege::Root;
    }
    if find("sudo").is_none() {
        return InstallPrivilege::Unavailable;
    }
    // sudo is usable if it can prompt for a password on a terminal, or if it needs no password.
    let silent = || command("sudo").args(["-n", "true"]).stderr(Stdio::null()).status();
    if std::io::stdin().is_terminal() || silent().is_ok_and(|status| status.success()) {
        InstallPrivilege::Sudo
    } else {
        InstallPrivilege::Unavailable
    }
}

/// Returns a command that runs `words` through `env` as root. The caller must have checked that
/// this process is root or can use sudo.
fn privileged(words: &[&str]) -> Command {
    let mut run = if is_root() {
        command("env")
    } else {
        let mut sudo = command("sudo");
        sudo.arg("env");
        sudo
    };
    run.args(words);
    run
}

fn missing_of(tools: &[Tool]) -> Vec<Tool> {
    tools.iter().copied().filter(|tool| find(tool.program).is_none()).collect()
}

fn packages_of(tools: &[Tool]) -> Vec<&'static str> {
    let mut packages: Vec<&str> = tools.iter().map(|tool| tool.package).collect();
    packages.sort_unstable();
    packages.dedup();
    packages
}

fn install_hint(missing: &[Tool]) -> String {
    let programs: Vec<&str> = missing.iter().map(|tool| tool.program).collect();
    format!(
        "missing: {}; on Debian, as root: apt-get install --no-install-recommends {}",
        programs.join(", "),
        packages_of(missing).join(" ")
    )
}

fn lists_exist() -> bool {
    fs::read_dir("/var/lib/apt/lists").is_ok_and(|files| {
        files.filter_map(|file| file.ok()).any(|file| {
            let name = file.file_name();
            name.to_string_lossy().contains("_Packages")
        })
    })
}

fn is_package(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "deb")
}

/// Returns the validated `name_version_arch` stem of a `.deb` file. apt encodes a colon in the
/// version as `%3a`.
fn version_of(file: &Path) -> Result<String> {
    let name = file.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
    match name.split('_').collect::<Vec<_>>()[..] {
        [package, version, architecture] => Ok(format!("{package}_{version}_{architecture}")),
        _ => bail!("{} is not a valid file name for a Debian package", file.display()),
    }
}

fn find_dependency(output: &str, prefix: &str) -> Option<String> {
    output.lines().find_map(|line| {
        let (kind, package) = line.trim_start().trim_start_matches('|').split_once(": ")?;
        (kind == "Depends" && package.starts_with(prefix)).then(|| package.trim().to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const QEMU_SYSTEM: Tool = Tool { program: QEMU, package: "qemu-system-x86", why: "" };

    #[test]
    fn kernel_package_is_read_from_metapackage_dependencies() {
        let output = "linux-image-cloud-amd64\n  Depends: linux-image-6.1.0-56-cloud-amd64\n";
        let found = find_dependency(output, "linux-image-");
        assert_eq!(found.as_deref(), Some("linux-image-6.1.0-56-cloud-amd64"));
    }

    #[test]
    fn first_of_alternative_package_dependencies_is_chosen() {
        let output = "meta\n |Depends: linux-image-a\n  Depends: linux-image-b\n";
        assert_eq!(find_dependency(output, "linux-image-").as_deref(), Some("linux-image-a"));
    }

    #[test]
    fn suggested_and_virtual_packages_are_not_dependencies() {
        let output = "meta\n  Depends: <linux-image>\n  Suggests: linux-image-a\n";
        assert_eq!(find_dependency(output, "linux-image-"), None);
    }

    #[test]
    fn missing_tools_message_includes_install_command() {
        let other = Tool { program: "qemu-img", package: "qemu-utils", why: "" };
        let text = install_hint(&[other, QEMU_SYSTEM, other]);
        assert!(text.ends_with("--no-install-recommends qemu-system-x86 qemu-utils"), "{text}");
        assert!(text.starts_with("missing: qemu-img, qemu-system-x86_64"), "{text}");
    }

    #[test]
    fn missing_tool_is_error_when_installing_is_disallowed() {
        let tool = Tool { program: "no-such-program-anywhere", package: "none", why: "a test" };
        let error = Apt::new(false).ensure(&[tool]).unwrap_err().to_string();
        assert!(error.contains("missing: no-such-program-anywhere"), "{error}");
    }

    #[test]
    fn version_is_parsed_from_deb_file_name() {
        let version = version_of(Path::new("/x/qemu_1%3a7.2+dfsg-7_amd64.deb")).unwrap();
        assert_eq!(version, "qemu_1%3a7.2+dfsg-7_amd64");
        assert!(version_of(Path::new("/x/other.deb")).is_err());
    }
}
