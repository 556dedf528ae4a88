//! The options of a create request that configure the guest kernel, such as `--cap-add`,
//! `--ulimit`, `--sysctl` and `--security-opt`.

use super::request::{HostConfig, boolean};
use crate::{Invalid, POD_ADVICE};
use berth_model::Confinement;
use berth_model::container::confinement::{Ulimit, UlimitResource};
use berth_model::container::definition::{ConfinementDefinition, DeviceDefinition};
use berth_model::guest::{Capabilities, TmpfsMount};
use serde::Deserialize;
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UlimitRequest {
    pub name: String,
    pub soft: i64,
    pub hard: i64,
}

pub(crate) fn decode(host: &HostConfig) -> Result<ConfinementDefinition, Invalid> {
    let is_privileged = host.privileged == Some(true);
    let security = security(host.security_opt.as_deref().unwrap_or_default(), is_privileged)?;
    let score = host.oom_score_adj.unwrap_or(0);
    let oom_score_adjustment = i16::try_from(score)
        .ok()
        .filter(|score| (-1000..=1000).contains(score))
        .ok_or_else(|| {
            Invalid::bad(format!("Invalid value {score}, range for oom score adj is [-1000, 1000]"))
        })?;
    // A ulimit of -1 means unlimited.
    let ulimits = host
        .ulimits
        .iter()
        .flatten()
        .map(|it| ulimit(&it.name, it.soft.try_into().ok(), it.hard.try_into().ok()));
    let devices = host.devices.iter().flatten().cloned().map(|it| {
        DeviceDefinition::new(
            it.path_on_host.unwrap_or_default(),
            it.path_in_container,
            it.cgroup_permissions,
        )
    });
    Ok(ConfinementDefinition {
        privileged: is_privileged,
        capabilities_add: host.cap_add.clone().unwrap_or_default(),
        capabilities_drop: host.cap_drop.clone().unwrap_or_default(),
        no_new_privileges: security,
        groups: host.group_add.clone().unwrap_or_default(),
        ulimits: ulimits.collect::<Result<_, _>>()?,
        sysctls: sysctls(host)?,
        oom_score_adjustment,
        pids_limit: pids_limit(host.pids_limit),
        cpus: host.cpuset_cpus.clone().unwrap_or_default(),
        read_only_root: host.readonly_rootfs.unwrap_or(false),
        masked_paths: host.masked_paths.clone(),
        read_only_paths: host.readonly_paths.clone(),
        dns_options: host.dns_options.clone().unwrap_or_default(),
        init: host.init.unwrap_or(false),
        devices: devices.collect(),
        device_rules: host.device_cgroup_rules.clone().unwrap_or_default(),
    })
}

/// Leaves out the devices, which a spec has among its mounts.
pub(crate) fn resolve(
    definition: ConfinementDefinition,
    tmpfs: Vec<TmpfsMount>,
) -> Result<Confinement, Invalid> {
    let ConfinementDefinition {
        privileged,
        capabilities_add,
        capabilities_drop,
        no_new_privileges,
        groups,
        ulimits,
        sysctls,
        oom_score_adjustment,
        pids_limit,
        cpus,
        read_only_root,
        masked_paths,
        read_only_paths,
        dns_options,
        init,
        devices: _,
        device_rules: _,
    } = definition;
    for path in masked_paths.iter().chain(&read_only_paths).flatten() {
        if !path.starts_with('/') || path.contains('\0') {
            return Err(Invalid::bad(format!("{path:?} is not an absolute path")));
        }
    }
    let capabilities = capabilities(&capabilities_add, &capabilities_drop)?;
    highest_cpu(&cpus)?;
    Ok(Confinement {
        capabilities: if privileged { Capabilities::ALL } else { capabilities },
        no_new_privileges,
        groups,
        ulimits,
        sysctls: checked_sysctls(sysctls)?,
        oom_score_adjustment,
        pids_limit,
        cpus,
        tmpfs,
        read_only_root,
        // A privileged container has no default paths, but the client's own lists apply.
        masked_paths: masked_paths.or(privileged.then(Vec::new)),
        read_only_paths: read_only_paths.or(privileged.then(Vec::new)),
        dns_options: words("DnsOptions", dns_options)?,
        init,
    })
}

/// Converts `PidsLimit`, where 0 and -1 mean no limit.
pub fn pids_limit(limit: Option<i64>) -> Option<u64> {
    limit.and_then(|limit| u64::try_from(limit).ok()).filter(|limit| *limit > 0)
}

/// Computes the container's capabilities from `--cap-add` and `--cap-drop`, as Docker Engine does.
/// If one list contains `ALL`, the other list holds the exceptions. Otherwise a capability that is
/// both dropped and added is granted.
fn capabilities(adds: &[String], drops: &[String]) -> Result<Capabilities, Invalid> {
    let read = |list: &str, names: &[String]| -> Result<(bool, Capabilities), Invalid> {
        let (mut all, mut set) = (false, Capabilities::NONE);
        for name in names {
            if name.eq_ignore_ascii_case("all") {
                all = true;
                continue;
            }
            let one = Capabilities::named(name).ok_or_else(|| {
                Invalid::bad(format!("invalid {list}: unknown capability: {name:?}"))
            })?;
            set = set.with(one);
        }
        Ok((all, set))
    };
    let (add_all, added) = read("CapAdd", adds)?;
    let (drop_all, dropped) = read("CapDrop", drops)?;
    Ok(match (add_all, drop_all) {
        (true, _) => Capabilities::ALL.without(dropped),
        (false, true) => added,
        (false, false) => Capabilities::DOCKER_DEFAULT.without(dropped).with(added),
    })
}

/// Parses `--security-opt` and returns whether `no-new-privileges` is set. Options that disable
/// seccomp, AppArmor or SELinux are accepted, since the guest applies no such profile. Options that
/// set a profile are refused. Cgroups are writable exactly in a privileged container, so
/// `writable-cgroups` is accepted only if it agrees with `is_privileged`.
fn security(options: &[String], is_privileged: bool) -> Result<bool, Invalid> {
    let mut no_new_privileges = false;
    for option in options {
        let (name, value) = option.split_once(['=', ':']).unwrap_or((option.as_str(), ""));
        let invalid = || Invalid::bad(format!("invalid --security-opt 2: {option:?}"));
        let is_on = || if value.is_empty() { Ok(true) } else { boolean(value).ok_or_else(invalid) };
        match (name, value) {
            ("no-new-privileges", _) => no_new_privileges = is_on()?,
            ("writable-cgroups", _) if is_on()? == is_privileged => {}
            ("writable-cgroups", _) => {
                return Err(Invalid::NotYet(format!(
                    "HostConfig.SecurityOpt {option} is not supported yet: cgroups are writable \
                     with --privileged and read-only without it; leave this option out"
                )));
            }
            ("seccomp" | "apparmor", "unconfined") | ("label", "disable") => {}
            ("seccomp", _) => {
                return Err(Invalid::bad(format!(
                    "HostConfig.SecurityOpt seccomp is refused: a container VM has no seccomp \
                     profiles; drop capabilities with --cap-drop, or {POD_ADVICE}"
                )));
            }
            ("apparmor" | "label", _) => {
                return Err(Invalid::bad(format!(
                    "HostConfig.SecurityOpt {name} is refused: a container VM has its own kernel, \
                     which has no {name} profiles; drop capabilities with --cap-drop instead"
                )));
            }
            _ => return Err(invalid()),
        }
    }
    Ok(no_new_privileges)
}

/// `None` means unlimited.
pub fn ulimit(name: &str, soft: Option<u64>, hard: Option<u64>) -> Result<Ulimit, Invalid> {
    let known = UlimitResource::ALL.iter().find(|(known, _)| *known == name);
    let (_, resource) =
        known.ok_or_else(|| Invalid::bad(format!("invalid ulimit type: {name}")))?;
    if hard.is_some_and(|hard| soft.is_none_or(|soft| soft > hard)) {
        return Err(Invalid::bad(format!(
            "ulimit soft limit must be less than or equal to hard limit: {} > {}",
            soft.map_or(-1, i128::from),
            hard.unwrap_or(0)
        )));
    }
    Ok(Ulimit { resource: *resource, soft, hard })
}

/// The guest sysctl that implements `--memory-swappiness`. A kernel-wide setting is suitable
/// because each container has its own kernel.
const SWAPPINESS: &str = "vm.swappiness";

fn sysctls(host: &HostConfig) -> Result<BTreeMap<String, String>, Invalid> {
    let mut sysctls = host.sysctls.clone().unwrap_or_default();
    match host.memory_swappiness {
        None | Some(-1) => {}
        Some(value @ 0..=100) => {
            sysctls.entry(SWAPPINESS.to_owned()).or_insert_with(|| value.to_string());
        }
        Some(value) => {
            return Err(Invalid::bad(format!(
                "Invalid value: {value}, valid memory swappiness range is 0-100"
            )));
        }
    }
    Ok(sysctls)
}

fn checked_sysctls(sysctls: BTreeMap<String, String>) -> Result<BTreeMap<String, String>, Invalid> {
    for (name, value) in &sysctls {
        let part = |part: &str| {
            !part.is_empty()
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
        };
        if !name.split('.').all(part) || !name.contains('.') || value.contains('\0') {
            return Err(Invalid::bad(format!(
                "sysctl {name:?} is not a valid name; use the form net.core.somaxconn"
            )));
        }
    }
    Ok(sysctls)
}

/// Validates the syntax of a kernel CPU list such as `0-2,4`. The CPU numbers are checked later,
/// once the VM's size is known.
pub fn cpus(list: &str) -> Result<String, Invalid> {
    highest_cpu(list)?;
    Ok(list.to_owned())
}

/// Returns the highest CPU number in a kernel CPU list, or `None` for an empty list.
pub fn highest_cpu(list: &str) -> Result<Option<u64>, Invalid> {
    let invalid = || Invalid::bad(format!("Invalid value {list} for cpuset cpus"));
    let mut highest = None;
    for part in list.split(',').filter(|_| !list.is_empty()) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let number = |text: &str| text.parse::<u16>().map(u64::from).map_err(|_| invalid());
        let (first, last) = (number(first)?, number(last)?);
        if first > last {
            return Err(invalid());
        }
        highest = highest.max(Some(last));
    }
    Ok(highest)
}

/// Rejects control characters in values that are written to a line of a configuration file.
fn words(name: &str, words: Vec<String>) -> Result<Vec<String>, Invalid> {
    let broken = words.iter().find(|word| word.contains(|c: char| c.is_control()));
    match broken {
        Some(word) => Err(Invalid::bad(format!("{name}: {word:?} contains control characters"))),
        None => Ok(words),
    }
}

#[doc(hidden)]
pub use crate::compat::definition::in_confinement::*;

#[cfg(test)]
mod tests {
    use super::super::request::CreateRequest;
    use super::*;
    use serde_json::{Value, json};

    fn check(host: Value) -> Result<Confinement, String> {
        let request =
            CreateRequest::read(json!({"HostConfig": host})).map_err(|e| e.to_string())?;
        read(&request.host_config.unwrap()).map_err(|invalid| invalid.to_string())
    }

    #[test]
    fn capability_adds_and_drops_combine_like_docker_engine() {
        let check = |add: &[&str], drop: &[&str]| {
            check(json!({"CapAdd": add, "CapDrop": drop})).unwrap().capabilities
        };
        let named = |name| Capabilities::named(name).unwrap();
        let default = Capabilities::DOCKER_DEFAULT;
        assert_eq!(
            check(&["sys_time"], &["CAP_CHOWN"]),
            default.with(named("SYS_TIME")).without(named("CHOWN"))
        );
        assert_eq!(check(&["ALL"], &["CHOWN"]), Capabilities::ALL.without(named("CHOWN")));
        assert_eq!(check(&["CHOWN"], &["all"]), named("CHOWN"));
        let unknown = super::capabilities(&["FLY".into()], &[]).unwrap_err().to_string();
        assert_eq!(unknown, "invalid CapAdd: unknown capability: \"FLY\"");
    }

    #[test]
    fn security_options_are_honoured_or_refused() {
        let option = |text: &str| check(json!({"SecurityOpt": [text]}));
        assert!(option("no-new-privileges").unwrap().no_new_privileges);
        assert!(!option("no-new-privileges:false").unwrap().no_new_privileges);
        assert!(!option("seccomp=unconfined").unwrap().no_new_privileges);
        assert!(option("seccomp={}").unwrap_err().contains("--cap-drop"));
        assert!(option("frob").unwrap_err().starts_with("invalid --security-opt"));
    }

    #[test]
    fn writable_cgroups_is_accepted_only_if_it_matches_privileged() {
        let option = |text: &str, privileged: bool| {
            check(json!({"SecurityOpt": [text], "Privileged": privileged})).map(drop)
        };
        assert_eq!(option("writable-cgroups=false", false), Ok(()));
        assert_eq!(option("writable-cgroups", true), Ok(()));
        assert!(option("writable-cgroups=1", false).unwrap_err().contains("not supported yet"));
        assert!(option("writable-cgroups=false", true).unwrap_err().contains("not supported yet"));
        assert!(option("writable-cgroups=maybe", false).unwrap_err().starts_with("invalid"));
    }

    #[test]
    fn ulimits_sysctls_and_cpusets_are_validated() {
        let ulimit = |name: &str, soft: i64, hard: i64| {
            check(json!({"Ulimits": [{"Name": name, "Soft": soft, "Hard": hard}]}))
        };
        assert_eq!(ulimit("nofile", 10, -1).unwrap().ulimits[0].hard, None);
        assert_eq!(ulimit("frob", 1, 1).unwrap_err(), "invalid ulimit type: frob");
        assert!(ulimit("core", 2, 1).unwrap_err().contains("2 > 1"));
        assert!(check(json!({"Sysctls": {"net.core.somaxconn": "1"}})).is_ok());
        for name in ["x", "../x.y", "a..b", "a/b.c"] {
            assert!(check(json!({"Sysctls": {name: "1"}})).is_err(), "{name}");
        }
        let swappiness = |value: i64| check(json!({"MemorySwappiness": value}));
        assert_eq!(swappiness(40).unwrap().sysctls["vm.swappiness"], "40");
        assert!(swappiness(-1).unwrap().sysctls.is_empty() && swappiness(101).is_err());
        assert_eq!(check(json!({"PidsLimit": -1})).unwrap().pids_limit, None);
        assert!(check(json!({"OomScoreAdj": 1001})).is_err());
        assert_eq!(highest_cpu("0-2,4"), Ok(Some(4)));
        for list in ["x", "2-1", "1,", "-1"] {
            assert!(highest_cpu(list).is_err(), "{list}");
        }
    }

    #[test]
    fn privileged_container_masks_only_requested_paths() {
        let privileged = check(json!({"Privileged": true, "MaskedPaths": ["/proc/keys"]})).unwrap();
        assert_eq!(privileged.masked_paths, Some(vec!["/proc/keys".to_owned()]));
        assert_eq!(privileged.read_only_paths, Some(vec![]));
    }

    #[test]
    fn empty_masked_paths_list_masks_nothing() {
        assert_eq!(check(json!({"MaskedPaths": []})).unwrap().masked_paths, Some(vec![]));
        assert_eq!(check(json!({"MaskedPaths": null})).unwrap(), Confinement::default());
    }
}
