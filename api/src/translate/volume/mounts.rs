//! Reads a client's mount options: `-v`, `--mount`, `--volumes-from` and `--volume-driver`.
//!
//! Guarantees: paths are normalized, so two spellings of a path are the same mount point.
//!
//! Does not: look up volumes, or read tmpfs options (see `tmpfs`).

use super::{VolumeRequest, VolumeSettings};
use crate::translate::Invalid;
use crate::translate::container::request::{CreateRequest, HostConfig};
use crate::translate::container::tmpfs::{self, TmpfsOptions};
use serde::Deserialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// An entry of `HostConfig.Mounts`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Mount {
    #[serde(rename = "Type")]
    pub kind: Option<String>,
    pub target: String,
    pub source: Option<String>,
    pub read_only: Option<bool>,
    pub bind_options: Option<Value>,
    pub volume_options: Option<VolumeOptions>,
    pub image_options: Option<Value>,
    pub tmpfs_options: Option<TmpfsOptions>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeOptions {
    pub no_copy: Option<bool>,
    pub labels: Option<BTreeMap<String, String>>,
    pub driver_config: Option<DriverConfig>,
    pub subpath: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DriverConfig {
    pub name: Option<String>,
    pub options: Option<BTreeMap<String, String>>,
}

/// All mounts that a create request specifies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MountRequests {
    /// Volume mounts, keyed by mount point.
    pub volumes: BTreeMap<String, VolumeMountRequest>,
    /// Bind mounts, keyed by mount point.
    pub binds: BTreeMap<String, BindRequest>,
    /// `--volumes-from` entries, as `(container, read_only)`.
    pub from: Vec<(String, bool)>,
    /// Paths that get an anonymous volume unless something else is mounted there.
    pub declared: BTreeSet<String>,
    /// Mount points of tmpfs mounts.
    pub memory: BTreeSet<String>,
}

/// A request to mount a pushed path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BindRequest {
    pub source: String,
    pub read_only: bool,
    /// If true, a missing source below a pushed directory is created as a directory.
    pub create: bool,
}

enum Requested {
    Volume(VolumeMountRequest),
    Bind(BindRequest),
}

/// A request to mount one volume at a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeMountRequest {
    pub volume: VolumeSettings,
    pub read_only: bool,
    /// If true, an empty volume is populated with the image's files at the mount point.
    pub copy: bool,
    /// See `VolumeMount::subpath`.
    pub subpath: String,
}

impl Default for VolumeMountRequest {
    /// Returns a writable mount of an anonymous volume.
    fn default() -> Self {
        Self {
            volume: VolumeSettings::default(),
            read_only: false,
            copy: true,
            subpath: String::new(),
        }
    }
}

pub fn read(request: &CreateRequest) -> Result<MountRequests, Invalid> {
    let nothing = HostConfig::default();
    let host = request.host_config.as_ref().unwrap_or(&nothing);
    let memory = tmpfs::read(host)?.iter().map(|mount| clean(&mount.path)).collect();
    let mut wishes = MountRequests { memory, ..MountRequests::default() };
    let driver = host.volume_driver.as_deref();
    let binds = host.binds.iter().flatten().map(|bind| of_bind(bind, driver));
    let mounts = host.mounts.iter().flatten().filter(|mount| !mount.is_memory()).map(of_mount);
    for wish in binds.chain(mounts) {
        let (path, wish) = wish?;
        if wishes.memory.contains(&path)
            || wishes.volumes.contains_key(&path)
            || wishes.binds.contains_key(&path)
        {
            return Err(Invalid::bad(format!("Duplicate mount point: {path}")));
        }
        match wish {
            Requested::Volume(volume) => drop(wishes.volumes.insert(path, volume)),
            Requested::Bind(bind) => drop(wishes.binds.insert(path, bind)),
        }
    }
    let others = host.volumes_from.iter().flatten().map(|other| of_other(other));
    wishes.from = others.collect::<Result<_, _>>()?;
    let declared = request.volumes.iter().flatten().map(|(path, _)| target(path));
    wishes.declared = declared.collect::<Result<_, _>>()?;
    Ok(wishes)
}

/// Parses a `-v` value: `name:/path`, `name:/path:ro,nocopy`, `/source:/path`, or a path alone.
fn of_bind(bind: &str, driver: Option<&str>) -> Result<(String, Requested), Invalid> {
    let parts: Vec<&str> = bind.split(':').collect();
    let (name, path, modes) = match parts.as_slice() {
        [path] => (None, *path, ""),
        [name, path] => (Some(*name), *path, ""),
        [name, path, modes] => (Some(*name), *path, *modes),
        _ => return Err(Invalid::bad(format!("invalid volume specification: '{bind}'"))),
    };
    if let Some(source) = name.filter(|name| name.starts_with(['/', '.', '~'])) {
        let (mut read_only, wrong) = (false, || Invalid::bad(format!("invalid mode: {modes}")));
        for mode in modes.split(',') {
            match mode {
                "ro" => read_only = true,
                "" | "rw" | "z" | "Z" | "cached" | "consistent" | "delegated" => {}
                "shared" | "rshared" | "slave" | "rslave" | "private" | "rprivate" => {
                    check_propagation(mode)?
                }
                _ => return Err(wrong()),
            }
        }
        return of_source(source, path, read_only, true);
    }
    let (name, driver) = (name.map(str::to_owned), driver.map(str::to_owned));
    let request = VolumeRequest { name, driver, ..VolumeRequest::default() };
    let (read_only, copy) = read_modes(modes)?;
    Ok((
        target(path)?,
        Requested::Volume(VolumeMountRequest {
            volume: request.wish()?,
            read_only,
            copy,
            ..VolumeMountRequest::default()
        }),
    ))
}

fn of_source(
    source: &str,
    path: &str,
    read_only: bool,
    create: bool,
) -> Result<(String, Requested), Invalid> {
    if !source.starts_with('/') || source.contains('\0') {
        return Err(Invalid::bad(format!(
            "invalid mount path: '{source}' mount path must be absolute"
        )));
    }
    let source = clean(source);
    if source.ends_with("/docker.sock") {
        return Err(Invalid::bad(format!(
            "{source} cannot be mounted: a container VM has no access to a host's sockets; run the \
             container in a pod, which has its own Docker Engine, see `berth pod create`"
        )));
    }
    if ["", "dev", "proc", "sys"].contains(&source.split('/').nth(1).unwrap_or_default()) {
        return Err(Invalid::bad(format!(
            "{source} cannot be mounted: a container VM has its own kernel and never sees a host's \
             files; mount a directory that you have uploaded with `berth files push`"
        )));
    }
    Ok((target(path)?, Requested::Bind(BindRequest { source, read_only, create })))
}

/// Rejects shared propagation. The other modes have no effect, because nothing else mounts below a
/// pushed path.
fn check_propagation(mode: &str) -> Result<(), Invalid> {
    match mode {
        "" | "private" | "rprivate" | "slave" | "rslave" => Ok(()),
        _ => Err(Invalid::bad(format!(
            "mount propagation {mode} is refused: mounts do not propagate between container VMs; \
             leave it out, or use a pod, see `berth pod create`"
        ))),
    }
}

fn of_bind_mount(mount: &Mount) -> Result<(String, Requested), Invalid> {
    mount.check_options("BindOptions")?;
    let source = mount.source.as_deref().filter(|source| !source.is_empty());
    let source = source.ok_or_else(|| mount.wrong("field Source must not be empty"))?;
    let options = mount.bind_options.as_ref().unwrap_or(&Value::Null);
    check_propagation(options["Propagation"].as_str().unwrap_or_default())?;
    let create = options["CreateMountpoint"] == true;
    of_source(source, &mount.target, mount.read_only.unwrap_or(false), create)
}

fn of_mount(mount: &Mount) -> Result<(String, Requested), Invalid> {
    if !matches!(mount.kind.as_deref(), Some("bind" | "volume")) {
        return Err(mount.wrong("mount type unknown"));
    }
    if mount.target.is_empty() {
        return Err(mount.wrong("field Target must not be empty"));
    }
    if mount.kind.as_deref() == Some("bind") {
        return of_bind_mount(mount);
    }
    mount.check_options("VolumeOptions")?;
    let name = mount.source.clone().filter(|name| !name.is_empty());
    let read_only = mount.read_only.unwrap_or(false);
    if read_only && name.is_none() {
        return Err(mount.wrong("must not set ReadOnly mode when using anonymous volumes"));
    }
    let options = mount.volume_options.clone().unwrap_or_default();
    let asked = options.subpath.unwrap_or_default();
    if !asked.is_empty() && name.is_none() {
        return Err(mount.wrong("must not set Subpath when using anonymous volumes"));
    }
    let subpath = within_volume(&asked)
        .ok_or_else(|| mount.wrong("subpath must be a relative path within the volume"))?;
    let DriverConfig { name: driver, options: driver_opts } =
        options.driver_config.unwrap_or_default();
    let volume = VolumeRequest { name, driver, driver_opts, labels: options.labels }.wish()?;
    let copy = !options.no_copy.unwrap_or(false);
    Ok((
        target(&mount.target)?,
        Requested::Volume(VolumeMountRequest { volume, read_only, copy, subpath }),
    ))
}

/// Normalizes a relative path. Returns `None` if the path is absolute or escapes its root.
fn within_volume(path: &str) -> Option<String> {
    let depth = path.split('/').try_fold(0_usize, |depth, part| match part {
        "" | "." => Some(depth),
        ".." => depth.checked_sub(1),
        _ => Some(depth + 1),
    });
    let is_local = depth.is_some() && !path.starts_with('/') && !path.contains('\0');
    is_local.then(|| clean(path).split_off(1))
}

/// Parses a `--volumes-from` value, `container` or `container:ro`, into `(container, read_only)`.
fn of_other(text: &str) -> Result<(String, bool), Invalid> {
    let (container, modes) = text.split_once(':').unwrap_or((text, ""));
    if container.is_empty() {
        return Err(Invalid::bad(format!("malformed volumes-from specification: {text}")));
    }
    Ok((container.to_owned(), read_modes(modes)?.0))
}

/// Parses comma-separated mount modes into `(read_only, copy)`.
fn read_modes(modes: &str) -> Result<(bool, bool), Invalid> {
    let (mut read_only, mut copy) = (false, true);
    for mode in modes.split(',').filter(|mode| !mode.is_empty()) {
        match mode {
            "ro" => read_only = true,
            "nocopy" => copy = false,
            // `z` and `Z` are no-ops: volumes are not shared under SELinux labels.
            "rw" | "z" | "Z" => {}
            _ => return Err(Invalid::bad(format!("invalid mode: {modes}"))),
        }
    }
    Ok((read_only, copy))
}

impl Mount {
    pub fn is_memory(&self) -> bool {
        self.kind.as_deref() == Some("tmpfs")
    }

    pub fn wrong(&self, text: &str) -> Invalid {
        let kind = self.kind.as_deref().unwrap_or_default();
        Invalid::bad(format!("invalid mount config for type \"{kind}\": {text}"))
    }

    /// Rejects the options of every mount type except `own`.
    pub fn check_options(&self, own: &str) -> Result<(), Invalid> {
        let given = [
            ("BindOptions", self.bind_options.is_some()),
            ("VolumeOptions", self.volume_options.is_some()),
            ("ImageOptions", self.image_options.is_some()),
            ("TmpfsOptions", self.tmpfs_options.is_some()),
        ];
        match given.iter().find(|(name, is_given)| *is_given && *name != own) {
            Some((name, _)) => Err(self.wrong(&format!("field {name} must not be specified"))),
            None => Ok(()),
        }
    }
}

/// Validates and normalizes a mount point.
fn target(path: &str) -> Result<String, Invalid> {
    let clean = clean(path);
    if path.starts_with('/') && clean != "/" && !path.contains('\0') {
        return Ok(clean);
    }
    Err(Invalid::bad(format!(
        "invalid volume specification: '{path}' must be an absolute path other than /"
    )))
}

/// Normalizes `path` into an absolute path without `//`, `.` and `..`.
pub fn clean(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn check(host: Value) -> Result<MountRequests, String> {
        let request =
            CreateRequest::read(json!({"HostConfig": host})).map_err(|e| e.to_string())?;
        read(&request).map_err(|invalid| invalid.to_string())
    }

    fn refused(host: Value) -> String {
        check(host).unwrap_err()
    }

    #[test]
    fn both_ways_to_ask_say_the_same() {
        let flags = check(json!({"Binds": ["data:/var//lib/:ro,nocopy"]})).unwrap();
        let mount = json!({
            "Type": "volume", "Source": "data", "Target": "/var/lib", "ReadOnly": true,
            "VolumeOptions": {"NoCopy": true},
        });
        assert_eq!(flags, check(json!({"Mounts": [mount]})).unwrap());
        let wish = &flags.volumes["/var/lib"];
        assert_eq!(wish.volume.name.as_deref(), Some("data"));
        assert!(wish.read_only && !wish.copy);
    }

    #[test]
    fn a_mount_says_what_its_volume_is_to_be() {
        let config = json!({"Name": "local", "Options": {"Capacity": "32"}});
        let mount = json!({"Type": "volume", "Source": "data", "Target": "/a",
            "VolumeOptions": {"Labels": {"a": "b"}, "DriverConfig": config}});
        let wishes = check(json!({"Mounts": [mount]})).unwrap();
        let volume = &wishes.volumes["/a"].volume;
        assert_eq!(volume.capacity, Some(berth_model::Bytes::mib(32)));
        assert_eq!(volume.labels["a"], "b");
        let own = json!({"Type": "volume", "Target": "/a"});
        assert_eq!(
            check(json!({"Mounts": [own]})).unwrap().volumes["/a"],
            VolumeMountRequest::default()
        );
    }

    #[test]
    fn what_others_have_and_what_is_declared_is_kept_apart() {
        let wishes =
            check(json!({"VolumesFrom": ["db", "web:ro,z"], "Tmpfs": {"/run/": ""}})).unwrap();
        assert_eq!(wishes.from, [("db".to_owned(), false), ("web".to_owned(), true)]);
        assert_eq!(wishes.memory, BTreeSet::from(["/run".to_owned()]));
        let request = CreateRequest::read(json!({"Volumes": {"/data/": {}}})).unwrap();
        assert_eq!(read(&request).unwrap().declared, BTreeSet::from(["/data".to_owned()]));
    }

    #[test]
    fn two_things_at_one_path_are_refused() {
        for host in [
            json!({"Binds": ["a1:/p", "b1:/p/"]}),
            json!({"Binds": ["a1:/p"], "Tmpfs": {"/p": ""}}),
            json!({"Binds": ["a1:/p"], "Mounts": [{"Type": "volume", "Target": "/p"}]}),
        ] {
            assert_eq!(refused(host), "Duplicate mount point: /p");
        }
    }

    #[test]
    fn what_makes_no_sense_is_refused_in_the_engine_s_words() {
        let mount = |mount: Value| refused(json!({"Mounts": [mount]}));
        for (text, said) in [
            (refused(json!({"Binds": ["a1:/p:frob"]})), "invalid mode: frob"),
            (refused(json!({"Binds": ["a1:p"]})), "must be an absolute path"),
            (refused(json!({"Binds": ["a1:/"]})), "other than /"),
            (refused(json!({"Binds": ["a1:/p:ro:x"]})), "invalid volume specification"),
            (refused(json!({"Binds": ["a b:/p"]})), "includes invalid characters"),
            (refused(json!({"VolumesFrom": [":ro"]})), "malformed volumes-from"),
            (
                refused(json!({"VolumeDriver": "nfs", "Binds": ["a1:/p"]})),
                "plugin \"nfs\" not found",
            ),
            (mount(json!({"Target": "/p"})), "mount type unknown"),
            (mount(json!({"Type": "volume"})), "field Target must not be empty"),
            (
                mount(json!({"Type": "volume", "Target": "/p", "ReadOnly": true})),
                "anonymous volumes",
            ),
            (mount(json!({"Type": "volume", "Target": "/p", "TmpfsOptions": {}})), "TmpfsOptions"),
            (
                mount(json!({"Type": "volume", "Target": "/p", "VolumeOptions": {"Subpath": "a"}})),
                "must not set Subpath",
            ),
        ] {
            assert!(text.contains(said), "{text}");
        }
    }

    #[test]
    fn a_path_has_one_text() {
        for (path, text) in
            [("data", "/data"), ("//a/./b/../c/", "/a/c"), ("/../..", "/"), ("", "/")]
        {
            assert_eq!(clean(path), text);
        }
    }

    #[test]
    fn a_subpath_stays_within_its_volume() {
        let subpath = |path: &str| {
            let options = json!({"Subpath": path});
            let mount = json!({"Type": "volume", "Source": "data", "Target": "/p", "VolumeOptions": options});
            check(json!({"Mounts": [mount]})).map(|wishes| wishes.volumes["/p"].subpath.clone())
        };
        for (path, clean) in [("a", "a"), ("./a//b/", "a/b"), ("a/../b", "b"), (".", ""), ("", "")]
        {
            assert_eq!(subpath(path).unwrap(), clean);
        }
        for path in ["/a", "..", "a/../../b", "a\0"] {
            assert!(subpath(path).unwrap_err().ends_with("within the volume"), "{path}");
        }
    }
}
