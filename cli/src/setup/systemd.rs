//! berth's systemd units. The Debian package ships them. Other installations write them at setup,
//! with adapted paths.

use super::Layout;
use anyhow::{Context, Result, ensure};
use berth_cli_base::config::Role;
use berth_cli_base::files::replace_file;
use std::path::Path;
use std::process::Command;

macro_rules! unit {
    ($name:literal) => {
        ($name, include_str!(concat!("../../systemd/", $name)))
    };
}

const UNITS: [(&str, &str); 8] = [
    unit!("berth.target"),
    unit!("berth.slice"),
    unit!("berth-scheduler.service"),
    unit!("berth-node.service"),
    unit!("berth-keeper.service"),
    unit!("berth-switch.service"),
    unit!("berth-vms.service"),
    unit!("berth-shutdown.service"),
];
const PACKAGED_PROGRAM: &str = "/usr/bin/berth";

pub fn require() -> Result<()> {
    ensure!(
        state().is_some(),
        "systemd is not running on this machine; use --no-start to write the configuration for \
         another service manager, or `berth up` to run a local cell"
    );
    Ok(())
}

/// Returns the system state, such as `running` or `stopping`, or `None` if systemd is not running.
pub fn state() -> Option<String> {
    let output = Command::new("systemctl").arg("is-system-running").output().ok()?;
    let state = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    (!["", "offline", "unknown"].contains(&state.as_str())).then_some(state)
}

/// Enables and starts the services of `roles`.
pub fn start(layout: &Layout, roles: &[Role]) -> Result<()> {
    let program = std::env::current_exe().context("cannot find the berth executable")?;
    let is_packaged = program == Path::new(PACKAGED_PROGRAM)
        && layout.root.join("usr/lib/systemd/system/berth.target").exists();
    if !is_packaged {
        let directory = layout.root.join("etc/systemd/system");
        std::fs::create_dir_all(&directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
        for (name, text) in UNITS {
            replace_file(&directory.join(name), adapt(text, &program, &layout.root)?.as_bytes())?;
        }
        systemctl(&["daemon-reload"])?;
    }
    control(&["enable", "--now", "berth.target"], roles)
}

/// Runs a command of systemctl for the services of `roles`.
pub fn control(command: &[&str], roles: &[Role]) -> Result<()> {
    let units: Vec<String> = roles.iter().map(|role| format!("berth-{role}.service")).collect();
    systemctl(&Vec::from_iter(command.iter().copied().chain(units.iter().map(String::as_str))))
        .map(drop)
}

pub fn systemctl(arguments: &[&str]) -> Result<String> {
    let output =
        Command::new("systemctl").args(arguments).output().context("cannot run systemctl")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "`systemctl {}` failed: {}",
        arguments.join(" "),
        errors.trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn adapt(unit: &str, program: &Path, root: &Path) -> Result<String> {
    // Reject paths with special characters instead of escaping them, because systemd's escaping
    // rules differ between the directives of a unit file.
    let plain = |path: &Path| {
        let is_plain = |it: char| it.is_ascii_alphanumeric() || "/._-+".contains(it);
        let text = path.to_str().filter(|text| text.chars().all(is_plain)).map(str::to_owned);
        text.with_context(|| format!("{} has characters not allowed in a unit", path.display()))
    };
    let (etc, assets) =
        (plain(&root.join("etc/berth"))?, format!(" assets --root {}\n", plain(root)?));
    let unit = unit.replace(" /etc/berth", &format!(" {etc}")).replace(" assets\n", &assets);
    Ok(unit.replace(PACKAGED_PROGRAM, &plain(program)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_paths_are_rewritten_and_special_characters_rejected() {
        let (_, node) = UNITS.into_iter().find(|(name, _)| *name == "berth-node.service").unwrap();
        let unit = adapt(node, Path::new("/opt/bin/berth"), Path::new("/srv")).unwrap();
        assert!(unit.contains("ExecStart=/opt/bin/berth node --config /srv/etc/berth/node.toml\n"));
        assert!(unit.contains("ExecStartPre=-/opt/bin/berth assets --root /srv\n"), "{unit}");
        assert!(adapt(node, Path::new("/opt/50% off/berth"), Path::new("/")).is_err());
    }

    #[test]
    fn all_packaged_units_are_embedded_and_vm_cgroup_is_delegated() {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/systemd");
        assert_eq!(std::fs::read_dir(directory).unwrap().count(), UNITS.len());
        let group = format!("GROUP=/sys/fs/cgroup{}\n", super::super::configs::CGROUP);
        assert!(UNITS.iter().any(|(_, text)| text.contains(&group) && text.contains("Delegate=")));
    }
}
