//! Sets up a machine as part of a cell, and provides the commands that an installed berth needs.
//!
//! | file | contents |
//! |---|---|
//! | `init`, `join` | setup of the first machine, and of further machines |
//! | `membership` | checks of a host against the cell, before and after a change |
//! | `readdress`, `datastore` | changes to an installed machine, which `edit` writes |
//! | `configs` | the configuration files that both write |
//! | `systemd` | installing and starting the units |
//! | `assets` | the guest kernel and initramfs |
//! | `context` | a user's Docker context |
//! | `root` | the credential of root on a scheduler |
//! | `secret_key` | the keys that encrypt secrets |
//! | `shutdown` | draining a host before it shuts down |
//! | `manual` | man pages and shell completions |

pub mod assets;
pub mod configs;
pub mod context;
pub mod datastore;
mod edit;
pub mod init;
pub mod join;
pub mod manual;
mod membership;
pub mod readdress;
pub mod root;
pub mod secret_key;
pub mod shutdown;
mod systemd;

use crate::doctor;
use anyhow::{Context as _, Result, ensure};
use berth_cli_base::config::Role;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const PORT_BASE: u16 = 7100;
pub const API_PORT: u16 = PORT_BASE + 1;
/// Timeout for a berth service to become ready. It is long because the node service boots a guest
/// before it is ready.
const START_TIMEOUT: Duration = Duration::from_secs(300);

/// Where an installed berth has its files.
#[derive(Clone, Debug, clap::Args)]
pub struct Layout {
    /// Root directory for etc/berth, var/lib/berth and run/berth.
    #[arg(long, value_name = "DIR", default_value = "/", value_parser = parse_root)]
    root: PathBuf,
}

impl Layout {
    pub fn etc(&self) -> PathBuf {
        self.root.join("etc/berth")
    }

    pub fn config(&self, role: Role) -> PathBuf {
        self.etc().join(format!("{role}.toml"))
    }

    pub fn system() -> Layout {
        Layout { root: "/".into() }
    }

    /// Returns the roles that this machine has.
    fn roles(&self) -> Vec<Role> {
        [Role::Scheduler, Role::Keeper, Role::Switch, Role::Node]
            .into_iter()
            .filter(|role| self.config(*role).exists())
            .collect()
    }

    fn authority(&self) -> PathBuf {
        self.etc().join("pki")
    }

    fn state(&self, name: &str) -> PathBuf {
        self.root.join("var/lib/berth").join(name)
    }

    fn run(&self) -> PathBuf {
        self.root.join("run/berth/node")
    }

    /// Fails if this user lacks the privileges for the setup. Called before anything is created.
    fn require_privileges(&self) -> Result<()> {
        let is_root = rustix::process::geteuid().is_root();
        ensure!(is_root || self.root != Path::new("/"), "this needs root; run it with sudo");
        Ok(())
    }

    /// Creates the configuration and state directories with mode 0700, because they hold keys and
    /// disks.
    fn create_directories(&self) -> Result<()> {
        for directory in [self.etc(), self.state("")] {
            let make = || {
                std::fs::create_dir_all(directory.parent().unwrap_or(&directory))?;
                std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)
            };
            make().with_context(|| format!("cannot create {}", directory.display()))?;
        }
        Ok(())
    }
}

fn parse_root(text: &str) -> std::io::Result<PathBuf> {
    std::path::absolute(text)
}

/// Runs the `berth doctor` checks on the planned configuration.
async fn run_preflight_checks(planned: &doctor::Machine, ignore: bool) -> Result<()> {
    let findings = doctor::examine(planned, doctor::Stage::Planned).await;
    doctor::warn(&findings);
    ensure!(
        ignore || doctor::failures(&findings) == 0,
        "nothing was changed; fix the failures above, or continue with --ignore-checks"
    );
    Ok(())
}
