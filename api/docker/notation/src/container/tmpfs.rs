//! `--tmpfs` and `--mount type=tmpfs`.

use super::request::{HostConfig, size};
use crate::Invalid;
use crate::volume::mounts::{Mount, clean};
use berth_model::Bytes;
use berth_model::guest::TmpfsMount;
use serde::Deserialize;

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TmpfsOptions {
    pub size_bytes: Option<i64>,
    pub mode: Option<u32>,
    /// Mount options, each as `[name]` or `[name, value]`.
    pub options: Option<Vec<Vec<String>>>,
}

pub fn read(host: &HostConfig) -> Result<Vec<TmpfsMount>, Invalid> {
    let mut mounts = Vec::new();
    for (path, options) in host.tmpfs.iter().flatten() {
        mounts.push(parse(path, options.split(',').filter(|option| !option.is_empty()))?);
    }
    for mount in host.mounts.iter().flatten().filter(|mount| mount.is_memory()) {
        mounts.push(of_mount(mount)?);
    }
    let mut paths: Vec<&str> = mounts.iter().map(|mount| mount.path.as_str()).collect();
    paths.sort_unstable();
    if let Some(twice) = paths.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(Invalid::bad(format!("Duplicate mount point: {}", twice[0])));
    }
    Ok(mounts)
}

/// Reads mount options such as `exec` and `mode=700`.
pub fn parse<'a>(
    path: &str,
    options: impl Iterator<Item = &'a str>,
) -> Result<TmpfsMount, Invalid> {
    let mut mount = TmpfsMount::new(&target(path)?);
    for option in options {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        set(&mut mount, name, value)?;
    }
    Ok(mount)
}

/// The inverse of [`parse`], without the size and `ro`.
pub fn options(stored: &TmpfsMount) -> Vec<String> {
    let default = TmpfsMount::new(&stored.path);
    let flags = [("exec", stored.exec), ("suid", stored.suid), ("dev", stored.devices)];
    let values = [
        (stored.mode != default.mode).then(|| format!("mode={:o}", stored.mode)),
        (stored.owner.0 != 0).then(|| format!("uid={}", stored.owner.0)),
        (stored.owner.1 != 0).then(|| format!("gid={}", stored.owner.1)),
        stored.inodes.map(|inodes| format!("nr_inodes={inodes}")),
    ];
    let flags = flags.map(|(name, is_set)| is_set.then(|| name.to_owned()));
    flags.into_iter().chain(values).flatten().collect()
}

pub(crate) fn of_mount(mount: &Mount) -> Result<TmpfsMount, Invalid> {
    let invalid = |text: &str| Err(mount.config_error(text));
    if mount.target.is_empty() {
        return invalid("field Target must not be empty");
    }
    if mount.source.as_ref().is_some_and(|source| !source.is_empty()) {
        return invalid("field Source must not be specified");
    }
    mount.check_options("TmpfsOptions")?;
    let mut tmpfs = TmpfsMount::new(&target(&mount.target)?);
    let options = mount.tmpfs_options.clone().unwrap_or_default();
    match options.size_bytes.map(u64::try_from) {
        Some(Err(_)) => return invalid("the size must not be negative"),
        Some(Ok(size)) if size > 0 => tmpfs.size = Some(Bytes(size)),
        Some(Ok(_)) | None => {}
    }
    if let Some(mode) = options.mode.filter(|mode| *mode > 0) {
        tmpfs.mode = mode;
    }
    for option in options.options.iter().flatten() {
        match option.as_slice() {
            [name] => set(&mut tmpfs, name, "")?,
            [name, value] => set(&mut tmpfs, name, value)?,
            _ => return invalid("invalid option array length"),
        }
    }
    tmpfs.read_only |= mount.read_only.unwrap_or(false);
    Ok(tmpfs)
}

/// Validates and normalizes a mount point.
fn target(path: &str) -> Result<String, Invalid> {
    if !path.starts_with('/') || path.contains('\0') {
        let text = format!("invalid mount path: '{path}' mount path must be absolute");
        return Err(Invalid::bad(text));
    }
    let normalized = clean(path);
    if normalized == "/" {
        return Err(Invalid::bad(format!("invalid tmpfs '{path}': destination can't be '/'")));
    }
    Ok(normalized)
}

fn set(mount: &mut TmpfsMount, name: &str, value: &str) -> Result<(), Invalid> {
    let invalid = || Invalid::bad(format!("invalid tmpfs option [{name:?}]: {value:?}"));
    let number = || value.parse::<u32>().map_err(|_| invalid());
    match (name, value) {
        ("rw", "") => mount.read_only = false,
        ("ro", "") => mount.read_only = true,
        ("exec", "") => mount.exec = true,
        ("noexec", "") => mount.exec = false,
        ("suid", "") => mount.suid = true,
        ("nosuid", "") => mount.suid = false,
        ("dev", "") => mount.devices = true,
        ("nodev", "") => mount.devices = false,
        // These options name properties that every tmpfs of a container has.
        ("defaults" | "async" | "relatime" | "private" | "rprivate", "") => {}
        ("size", value) => mount.size = Some(size(value)?),
        ("mode", value) => mount.mode = u32::from_str_radix(value, 8).map_err(|_| invalid())?,
        ("uid", _) => mount.owner.0 = number()?,
        ("gid", _) => mount.owner.1 = number()?,
        ("nr_inodes", _) => mount.inodes = Some(number()?.into()),
        _ => return Err(invalid()),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::request::CreateRequest;
    use super::*;
    use serde_json::{Value, json};

    fn check(host: Value) -> Result<Vec<TmpfsMount>, String> {
        let request =
            CreateRequest::read(json!({"HostConfig": host})).map_err(|e| e.to_string())?;
        read(&request.host_config.unwrap()).map_err(|invalid| invalid.to_string())
    }

    #[test]
    fn tmpfs_flag_and_mount_option_are_equivalent() {
        let flags = json!({"Tmpfs": {"/run": "size=64m,mode=700,exec,ro"}});
        let options = json!({"SizeBytes": 64 << 20, "Mode": 0o700, "Options": [["exec"]]});
        let mount = json!({"Mounts": [{
            "Type": "tmpfs", "Target": "/run", "ReadOnly": true, "TmpfsOptions": options,
        }]});
        let parsed = check(flags).unwrap();
        assert_eq!(parsed, check(mount).unwrap());
        assert_eq!((parsed[0].mode, parsed[0].exec, parsed[0].suid), (0o700, true, false));
    }

    #[test]
    fn mount_point_is_normalized_before_it_is_checked() {
        for root in ["/", "//", "/.", "/a/.."] {
            let flag = check(json!({"Tmpfs": {root: ""}})).unwrap_err();
            assert!(flag.ends_with("destination can't be '/'"), "{flag}");
            assert_eq!(check(json!({"Mounts": [{"Type": "tmpfs", "Target": root}]})), Err(flag));
        }
        assert_eq!(check(json!({"Tmpfs": {"/a//b/": "rprivate"}})).unwrap()[0].path, "/a/b");
        let twice = json!({"Tmpfs": {"/a/": ""}, "Mounts": [{"Type": "tmpfs", "Target": "/a"}]});
        assert_eq!(check(twice).unwrap_err(), "Duplicate mount point: /a");
    }

    #[test]
    fn invalid_or_duplicate_tmpfs_is_refused() {
        assert!(check(json!({"Tmpfs": {"/run": "frob"}})).unwrap_err().contains("frob"));
        assert!(check(json!({"Tmpfs": {"run": ""}})).unwrap_err().contains("must be absolute"));
        let both = json!({"Tmpfs": {"/a": ""}, "Mounts": [{"Type": "tmpfs", "Target": "/a"}]});
        assert_eq!(check(both).unwrap_err(), "Duplicate mount point: /a");
        let source = json!({"Mounts": [{"Type": "tmpfs", "Target": "/a", "Source": "x"}]});
        assert!(check(source).unwrap_err().contains("Source"));
    }
}
