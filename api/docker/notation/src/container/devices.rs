//! `--device` and `--device-cgroup-rule`. Both refer to devices of the guest kernel. Host devices
//! are not accessible.

use crate::Invalid;
use crate::volume::mounts::clean;
use berth_model::container::definition::{ConfinementDefinition, DeviceDefinition};
use berth_model::container::device::{Device, DeviceKind};
use serde::Deserialize;

/// Maximum number of devices and rules per container. Each adds a few instructions to the guest's
/// device filter.
const DEVICES_MAX: usize = 256;
const LOOP_MAJOR: u32 = 7;

/// Character devices that every guest kernel has or can load, with their major and minor numbers.
const GUEST_DEVICES: [(&str, u32, u32); 11] = [
    ("/dev/net/tun", 10, 200),
    ("/dev/fuse", 10, 229),
    ("/dev/cuse", 10, 203),
    ("/dev/loop-control", 10, 237),
    ("/dev/mapper/control", 10, 236),
    ("/dev/kmsg", 1, 11),
    ("/dev/null", 1, 3),
    ("/dev/zero", 1, 5),
    ("/dev/full", 1, 7),
    ("/dev/random", 1, 8),
    ("/dev/urandom", 1, 9),
];

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeviceMapping {
    pub path_on_host: Option<String>,
    pub path_in_container: Option<String>,
    pub cgroup_permissions: Option<String>,
}

pub fn resolve(confinement: &ConfinementDefinition) -> Result<Vec<Device>, Invalid> {
    let mapped = confinement.devices.iter().map(mapped);
    let rules = confinement.device_rules.iter().map(|text| {
        rule(text).ok_or_else(|| {
            Invalid::bad(format!(
                "invalid device cgroup rule format: {text:?}; write it as \"c 10:200 rwm\""
            ))
        })
    });
    let devices: Vec<Device> = mapped.chain(rules).collect::<Result<_, _>>()?;
    if devices.len() > DEVICES_MAX {
        let text = format!("a container can have at most {DEVICES_MAX} devices and device rules");
        return Err(Invalid::bad(text));
    }
    Ok(devices)
}

fn mapped(device: &DeviceDefinition) -> Result<Device, Invalid> {
    let DeviceDefinition { source, path: target, permissions: mode } = device;
    let (kind, major, minor) = find(&clean(source)).ok_or_else(|| {
        let known: Vec<&str> = GUEST_DEVICES.iter().map(|(path, ..)| *path).collect();
        Invalid::bad(format!(
            "HostConfig.Devices: {source:?} is refused: a container VM cannot use devices of its \
             host; its own kernel has {} and /dev/loop0 to /dev/loop255",
            known.join(", ")
        ))
    })?;
    if !target.starts_with('/') || clean(target) == "/" || target.contains('\0') {
        return Err(Invalid::bad(format!("device path {target:?} is not an absolute path")));
    }
    let access = access(mode).ok_or_else(|| {
        Invalid::bad(format!("invalid device mode {mode:?}; use the letters r, w and m"))
    })?;
    Ok(Device { kind, major: Some(major), minor: Some(minor), access, path: clean(target) })
}

fn find(path: &str) -> Option<(DeviceKind, u32, u32)> {
    if let Some((_, major, minor)) = GUEST_DEVICES.iter().find(|(known, ..)| *known == path) {
        return Some((DeviceKind::Character, *major, *minor));
    }
    let number: u8 = path.strip_prefix("/dev/loop")?.parse().ok()?;
    Some((DeviceKind::Block, LOOP_MAJOR, number.into()))
}

/// Parses a device cgroup rule such as `c 10:200 rwm`, `b 7:* rw` or `a *:* m`.
fn rule(text: &str) -> Option<Device> {
    let [kind, numbers, mode] = text.split(' ').collect::<Vec<_>>()[..] else { return None };
    let kind = match kind {
        "a" => DeviceKind::All,
        "b" => DeviceKind::Block,
        "c" => DeviceKind::Character,
        _ => return None,
    };
    let number = |text: &str| if text == "*" { Some(None) } else { text.parse().ok().map(Some) };
    let (major, minor) = numbers.split_once(':')?;
    let (major, minor) = (number(major)?, number(minor)?);
    Some(Device { kind, major, minor, access: access(mode)?, path: String::new() })
}

fn access(mode: &str) -> Option<u8> {
    let bits = mode.chars().try_fold(0, |bits, letter| match letter {
        'r' => Some(bits | Device::READ),
        'w' => Some(bits | Device::WRITE),
        'm' => Some(bits | Device::MKNOD),
        _ => None,
    });
    bits.filter(|bits| *bits != 0)
}

#[doc(hidden)]
pub use crate::compat::definition::in_devices::*;

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// Parses a `HostConfig` and formats each device as `kind major:minor access path`.
    fn check(host: Value) -> Result<Vec<String>, String> {
        let devices = read(&serde_json::from_value(host).unwrap()).map_err(|e| e.to_string())?;
        let show = |Device { kind, major, minor, access, path }: Device| {
            format!("{kind:?} {major:?}:{minor:?} {access} {path}")
        };
        Ok(devices.into_iter().map(show).collect())
    }

    #[test]
    fn devices_and_rules_resolve_to_major_and_minor_numbers() {
        let host = json!({
            "Devices": [
                {"PathOnHost": "/dev/net/tun"},
                {"PathOnHost": "/dev/loop3", "PathInContainer": "/dev//disk", "CgroupPermissions": "r"},
            ],
            "DeviceCgroupRules": ["b 7:* mw"],
        });
        let expected = [
            "Character Some(10):Some(200) 7 /dev/net/tun",
            "Block Some(7):Some(3) 2 /dev/disk",
            "Block Some(7):None 5 ",
        ];
        assert_eq!(check(host).unwrap(), expected);
    }

    #[test]
    fn host_devices_and_malformed_requests_are_refused() {
        for path in ["/dev/sda", "/dev/dri", "/dev/ttyUSB0", "/dev/loop256", ""] {
            let refused = check(json!({"Devices": [{"PathOnHost": path}]})).unwrap_err();
            assert!(refused.contains("its own kernel has /dev/net/tun"), "{refused}");
        }
        for (member, value) in [("PathInContainer", "fuse"), ("CgroupPermissions", "rx")] {
            let device = json!({"PathOnHost": "/dev/fuse", member: value});
            assert!(check(json!({"Devices": [device]})).unwrap_err().contains(value));
        }
        for rule in ["", "c 1:3", "x 1:3 r", "c 1 r", "c -1:3 r", "c 1:3 ", "c 1:3 r r"] {
            let refused = check(json!({"DeviceCgroupRules": [rule]})).unwrap_err();
            assert!(refused.starts_with("invalid device cgroup rule format"), "{refused}");
        }
        let many = json!({"DeviceCgroupRules": vec!["c 1:3 r"; DEVICES_MAX + 1]});
        assert!(check(many).unwrap_err().contains("at most 256"));
    }
}
