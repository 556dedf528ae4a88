//! Reads a client's mount options: `-v`, `--mount`, `--volumes-from` and `--volume-driver`.
//!
//! Guarantees: paths are normalized, so two spellings of a path are the same mount point.
//!
//! Does not: look up volumes, or read tmpfs options (see `tmpfs`).

use super::{VolumeRequest, VolumeSettings};
use crate::container::request::{CreateRequest, HostConfig};
use crate::container::tmpfs::{self, TmpfsOptions};
use crate::{Invalid, POD_ADVICE};
use berth_model::container::definition::{MountDefinition, StorageDefinition, VolumeDefinition};
use berth_model::docker_socket;
use berth_model::docker_socket::SocketMount;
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
    pub sockets: Vec<SocketMount>,
}

/// A request to bind-mount a path from the files that were uploaded with `berth files push`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BindRequest {
    pub source: String,
    pub read_only: bool,
    /// Whether to create the bind source as a directory if it is missing but is below a directory
    /// that was uploaded with `berth files push`.
    pub create: bool,
}

/// A request to mount one volume at a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeMountRequest {
    pub volume: VolumeSettings,
    pub read_only: bool,
    /// If true, an empty volume is populated with the image's files at the mount point.
    pub copy: bool,
    /// The file or directory to mount, relative to the volume's root. Empty for the whole volume.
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
    resolve(decode(request)?)
}

pub(crate) fn decode(request: &CreateRequest) -> Result<StorageDefinition, Invalid> {
    let default_config = HostConfig::default();
    let host = request.host_config.as_ref().unwrap_or(&default_config);
    let tmpfs = tmpfs::read(host)?.into_iter().map(|it| Ok(MountDefinition::Tmpfs(it)));
    let driver = host.volume_driver.as_deref();
    let binds = host.binds.iter().flatten().map(|bind| parse_bind_spec(bind, driver));
    let mounts = host.mounts.iter().flatten().filter(|mount| !mount.is_memory()).map(parse_mount);
    let volumes_from = host.volumes_from.iter().flatten().map(|other| parse_volumes_from(other));
    Ok(StorageDefinition {
        mounts: tmpfs.chain(binds).chain(mounts).collect::<Result<_, _>>()?,
        volumes_from: volumes_from.collect::<Result<_, _>>()?,
        declared: request.volumes.iter().flatten().map(|(path, _)| path.clone()).collect(),
        driver: host.volume_driver.clone(),
    })
}

/// Checks the mounts, and sorts them by kind and mount point.
pub fn resolve(storage: StorageDefinition) -> Result<MountRequests, Invalid> {
    let StorageDefinition { mounts, volumes_from: from, declared, driver: _ } = storage;
    let declared = declared.iter().map(|path| target(path)).collect::<Result<_, _>>()?;
    let (mut all, mut taken) =
        (MountRequests { from, declared, ..MountRequests::default() }, BTreeSet::new());
    let mut claim = |path: &str| match target(path)? {
        path if taken.insert(path.clone()) => Ok(path),
        path => Err(Invalid::bad(format!("Duplicate mount point: {path}"))),
    };
    for mount in mounts {
        match mount {
            MountDefinition::Volume { path, volume, read_only, copy, subpath } => {
                let subpath = checked_subpath(&volume, read_only, &subpath)
                    .map_err(|text| config_error("volume", text))?;
                let VolumeDefinition { name, driver, options, labels } = volume;
                let volume = VolumeRequest {
                    name,
                    driver,
                    driver_opts: Some(options),
                    labels: Some(labels),
                };
                all.volumes.insert(
                    claim(&path)?,
                    VolumeMountRequest { volume: volume.validate()?, read_only, copy, subpath },
                );
            }
            MountDefinition::Files { path, source, read_only, .. }
                if source.starts_with('/')
                    && docker_socket::SOURCES.contains(&&*clean(&source)) =>
            {
                all.sockets.push(SocketMount { source, path: claim(&path)?, read_only });
            }
            MountDefinition::Files { path, source, read_only, create } => {
                let source = checked_source(&source)?;
                all.binds.insert(claim(&path)?, BindRequest { source, read_only, create });
            }
            MountDefinition::Tmpfs(mount) => _ = all.memory.insert(claim(&mount.path)?),
        }
    }
    Ok(all)
}

fn checked_subpath(
    volume: &VolumeDefinition,
    read_only: bool,
    subpath: &str,
) -> Result<String, &'static str> {
    match volume.name {
        None if read_only => Err("must not set ReadOnly mode when using anonymous volumes"),
        None if !subpath.is_empty() => Err("must not set Subpath when using anonymous volumes"),
        _ => within_volume(subpath).ok_or("subpath must be a relative path within the volume"),
    }
}

fn config_error(kind: &str, text: &str) -> Invalid {
    Invalid::bad(format!("invalid mount config for type \"{kind}\": {text}"))
}

/// Parses a `-v` value: `name:/path`, `name:/path:ro,nocopy`, `/source:/path`, or a path alone.
fn parse_bind_spec(bind: &str, driver: Option<&str>) -> Result<MountDefinition, Invalid> {
    let parts: Vec<&str> = bind.split(':').collect();
    let (name, path, modes) = match parts.as_slice() {
        [path] => (None, *path, ""),
        [name, path] if !name.is_empty() => (Some(*name), *path, ""),
        [name, path, modes] if !name.is_empty() => (Some(*name), *path, *modes),
        _ => return Err(Invalid::bad(format!("invalid volume specification: '{bind}'"))),
    };
    if let Some(source) = name.filter(|name| name.starts_with(['/', '.', '~'])) {
        check_mode_groups(modes)?;
        let (mut read_only, invalid) = (false, || Invalid::bad(format!("invalid mode: {modes}")));
        for mode in modes.split(',') {
            match mode {
                "ro" => read_only = true,
                "" | "rw" | "z" | "Z" | "cached" | "consistent" | "delegated" => {}
                "shared" | "rshared" | "slave" | "rslave" | "private" | "rprivate" => {
                    check_propagation(mode)?
                }
                _ => return Err(invalid()),
            }
        }
        return Ok(MountDefinition::Files {
            path: path.to_owned(),
            source: source.to_owned(),
            read_only,
            create: true,
        });
    }
    let (name, driver) = (name.map(str::to_owned), driver.map(str::to_owned));
    let volume = VolumeDefinition { name, driver, ..VolumeDefinition::default() };
    let (read_only, copy) = read_modes(modes)?;
    Ok(MountDefinition::Volume {
        path: path.to_owned(),
        volume,
        read_only,
        copy,
        subpath: String::new(),
    })
}

fn checked_source(source: &str) -> Result<String, Invalid> {
    if source.is_empty() {
        return Err(config_error("bind", "field Source must not be empty"));
    }
    if !source.starts_with('/') || source.contains('\0') {
        return Err(Invalid::bad(format!(
            "invalid mount path: '{source}' mount path must be absolute"
        )));
    }
    let source = clean(source);
    if source.ends_with("/docker.sock") {
        return Err(Invalid::bad(format!(
            "{source} cannot be mounted: a container VM has no access to a host's sockets; mount \
             /var/run/docker.sock for a read-only view of the endpoint, or {POD_ADVICE}"
        )));
    }
    if ["", "dev", "proc", "sys"].contains(&source.split('/').nth(1).unwrap_or_default()) {
        return Err(Invalid::bad(format!(
            "{source} cannot be mounted: a container VM has its own kernel and never sees a host's \
             files; mount a directory that you have uploaded with `berth files push`, or \
             {POD_ADVICE}"
        )));
    }
    Ok(source)
}

/// Rejects shared mount propagation for a bind mount. The private and slave modes are accepted but
/// have no effect, because nothing is ever mounted below the bind source.
fn check_propagation(mode: &str) -> Result<(), Invalid> {
    match mode {
        "" | "private" | "rprivate" | "slave" | "rslave" => Ok(()),
        _ => Err(Invalid::bad(format!(
            "mount propagation {mode} is refused: mounts do not propagate between container VMs; \
             leave it out, or {POD_ADVICE}"
        ))),
    }
}

fn parse_bind_mount(mount: &Mount) -> Result<MountDefinition, Invalid> {
    mount.check_options("BindOptions")?;
    let options = mount.bind_options.as_ref().unwrap_or(&Value::Null);
    check_propagation(options["Propagation"].as_str().unwrap_or_default())?;
    let create = options["CreateMountpoint"] == true;
    Ok(MountDefinition::Files {
        path: mount.target.clone(),
        source: mount.source.clone().unwrap_or_default(),
        read_only: mount.read_only.unwrap_or(false),
        create,
    })
}

pub(crate) fn parse_mount(mount: &Mount) -> Result<MountDefinition, Invalid> {
    if !matches!(mount.kind.as_deref(), Some("bind" | "volume")) {
        return Err(mount.config_error("mount type unknown"));
    }
    if mount.target.is_empty() {
        return Err(mount.config_error("field Target must not be empty"));
    }
    if mount.kind.as_deref() == Some("bind") {
        return parse_bind_mount(mount);
    }
    mount.check_options("VolumeOptions")?;
    let options = mount.volume_options.clone().unwrap_or_default();
    let driver = options.driver_config.unwrap_or_default();
    Ok(MountDefinition::Volume {
        path: mount.target.clone(),
        volume: VolumeDefinition {
            name: mount.source.clone().filter(|name| !name.is_empty()),
            driver: driver.name,
            options: driver.options.unwrap_or_default(),
            labels: options.labels.unwrap_or_default(),
        },
        read_only: mount.read_only.unwrap_or(false),
        copy: !options.no_copy.unwrap_or(false),
        subpath: options.subpath.unwrap_or_default(),
    })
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
pub fn parse_volumes_from(text: &str) -> Result<(String, bool), Invalid> {
    let (container, modes) = text.split_once(':').unwrap_or((text, ""));
    if container.is_empty() {
        return Err(Invalid::bad(format!("malformed volumes-from specification: {text}")));
    }
    Ok((container.to_owned(), read_modes(modes)?.0))
}

/// Parses comma-separated mount modes into `(read_only, copy)`.
fn read_modes(modes: &str) -> Result<(bool, bool), Invalid> {
    check_mode_groups(modes)?;
    let (mut read_only, mut copy) = (false, true);
    for mode in modes.split(',').filter(|mode| !mode.is_empty()) {
        match mode {
            "ro" => read_only = true,
            "nocopy" => copy = false,
            // `z` and `Z` request SELinux relabelling. They have no effect, because berth does not
            // use SELinux labels to share volumes.
            "rw" | "z" | "Z" => {}
            // The consistency modes apply only to Docker Desktop's file sharing.
            "cached" | "consistent" | "delegated" => {}
            _ => return Err(Invalid::bad(format!("invalid mode: {modes}"))),
        }
    }
    Ok((read_only, copy))
}

/// Rejects a list that has several modes for one setting, such as `ro,rw`.
fn check_mode_groups(modes: &str) -> Result<(), Invalid> {
    let groups: [&[&str]; 4] = [
        &["ro", "rw"],
        &["z", "Z"],
        &["cached", "consistent", "delegated"],
        &["private", "rprivate", "shared", "rshared", "slave", "rslave"],
    ];
    for group in groups {
        if modes.split(',').filter(|mode| group.contains(mode)).count() > 1 {
            return Err(Invalid::bad(format!("invalid mode: {modes}")));
        }
    }
    Ok(())
}

impl Mount {
    pub fn is_memory(&self) -> bool {
        self.kind.as_deref() == Some("tmpfs")
    }

    pub fn config_error(&self, text: &str) -> Invalid {
        config_error(self.kind.as_deref().unwrap_or_default(), text)
    }

    /// Rejects a mount that sets the options of another mount type. `own` names the only options
    /// field allowed, such as `BindOptions`.
    pub fn check_options(&self, own: &str) -> Result<(), Invalid> {
        let option_fields = [
            ("BindOptions", self.bind_options.is_some()),
            ("VolumeOptions", self.volume_options.is_some()),
            ("ImageOptions", self.image_options.is_some()),
            ("TmpfsOptions", self.tmpfs_options.is_some()),
        ];
        match option_fields.iter().find(|(name, is_set)| *is_set && *name != own) {
            Some((name, _)) => {
                Err(self.config_error(&format!("field {name} must not be specified")))
            }
            None => Ok(()),
        }
    }
}

/// Validates and normalizes a mount point.
fn target(path: &str) -> Result<String, Invalid> {
    let clean = clean(path);
    let reason = if !path.starts_with('/') || path.contains('\0') {
        "mount path must be absolute"
    } else if clean == "/" {
        "destination can't be '/'"
    } else {
        return Ok(clean);
    };
    Err(Invalid::bad(format!("invalid volume specification: '{path}': {reason}")))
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
    fn volume_flag_and_mount_flag_parse_to_same_request() {
        let flags = check(json!({"Binds": ["data:/var//lib/:ro,nocopy,cached"]})).unwrap();
        let mount = json!({
            "Type": "volume", "Source": "data", "Target": "/var/lib", "ReadOnly": true,
            "VolumeOptions": {"NoCopy": true},
        });
        assert_eq!(flags, check(json!({"Mounts": [mount]})).unwrap());
        let mount_request = &flags.volumes["/var/lib"];
        assert_eq!(mount_request.volume.name.as_deref(), Some("data"));
        assert!(mount_request.read_only && !mount_request.copy);
    }

    #[test]
    fn mount_carries_volume_labels_and_driver_options() {
        let config = json!({"Name": "local", "Options": {"Capacity": "32"}});
        let mount = json!({"Type": "volume", "Source": "data", "Target": "/a",
            "VolumeOptions": {"Labels": {"a": "b"}, "DriverConfig": config}});
        let requests = check(json!({"Mounts": [mount]})).unwrap();
        let volume = &requests.volumes["/a"].volume;
        assert_eq!(volume.capacity, Some(berth_model::Bytes::mib(32)));
        assert_eq!(volume.labels["a"], "b");
        let anonymous = json!({"Type": "volume", "Target": "/a"});
        assert_eq!(
            check(json!({"Mounts": [anonymous]})).unwrap().volumes["/a"],
            VolumeMountRequest::default()
        );
    }

    #[test]
    fn volumes_from_option_tmpfs_and_declared_volumes_are_parsed_into_own_fields() {
        let requests =
            check(json!({"VolumesFrom": ["db", "web:ro,z"], "Tmpfs": {"/run/": ""}})).unwrap();
        assert_eq!(requests.from, [("db".to_owned(), false), ("web".to_owned(), true)]);
        assert_eq!(requests.memory, BTreeSet::from(["/run".to_owned()]));
        let request = CreateRequest::read(json!({"Volumes": {"/data/": {}}})).unwrap();
        assert_eq!(read(&request).unwrap().declared, BTreeSet::from(["/data".to_owned()]));
    }

    #[test]
    fn duplicate_mount_point_is_refused() {
        for host in [
            json!({"Binds": ["a1:/p", "b1:/p/"]}),
            json!({"Binds": ["a1:/p"], "Tmpfs": {"/p": ""}}),
            json!({"Binds": ["a1:/p"], "Mounts": [{"Type": "volume", "Target": "/p"}]}),
        ] {
            assert_eq!(refused(host), "Duplicate mount point: /p");
        }
    }

    #[test]
    fn invalid_mounts_get_docker_engine_error_messages() {
        let mount = |mount: Value| refused(json!({"Mounts": [mount]}));
        for (text, expected) in [
            (refused(json!({"Binds": ["a1:/p:frob"]})), "invalid mode: frob"),
            (refused(json!({"Binds": ["a1:p"]})), "mount path must be absolute"),
            (refused(json!({"Binds": ["a1:/"]})), "destination can't be '/'"),
            (refused(json!({"Binds": [":/p"]})), "invalid volume specification"),
            (refused(json!({"Binds": ["a1:/p:ro,rw"]})), "invalid mode: ro,rw"),
            (refused(json!({"Binds": ["/a:/p:z,Z"]})), "invalid mode: z,Z"),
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
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn refusals_of_host_paths_and_propagation_end_with_pod_advice() {
        for bind in ["/run/user/docker.sock:/s", "/sys:/s", "/:/host", "/data:/data:rshared"] {
            let message = refused(json!({"Binds": [bind]}));
            assert!(message.ends_with(POD_ADVICE), "{message}");
        }
    }

    #[test]
    fn paths_are_normalized() {
        for (path, text) in
            [("data", "/data"), ("//a/./b/../c/", "/a/c"), ("/../..", "/"), ("", "/")]
        {
            assert_eq!(clean(path), text);
        }
    }

    #[test]
    fn subpath_cannot_escape_volume() {
        let subpath = |path: &str| {
            let options = json!({"Subpath": path});
            let mount = json!({"Type": "volume", "Source": "data", "Target": "/p", "VolumeOptions": options});
            check(json!({"Mounts": [mount]})).map(|requests| requests.volumes["/p"].subpath.clone())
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
