//! The data on volumes, by the names that users give it: projects and directories.

use crate::CommandBody;
use crate::command::NewVolume;
use crate::container::ContainerSpec;
use crate::files::{is_valid_path, is_within};
use crate::ids::{DatastoreId, EndpointId, Epoch, VolumeId};
use crate::pod::{DIRECTORY_LABEL, POD_LABEL, PROJECT_LABEL};
use crate::protection::ProtectionCommand;
use crate::units::{Bytes, Timestamp};
use crate::volume::{Volume, VolumeState, VolumeWork};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// In the selector of a schedule, the values of this label are [`DataName`]s.
pub const DATA_LABEL: &str = "berth.data";
pub const COMPOSE_PROJECT_LABEL: &str = "com.docker.compose.project";
const DOCKER_PROJECT_LABELS: [&str; 2] = ["com.docker.stack.namespace", COMPOSE_PROJECT_LABEL];
/// Starts the project name of a pod without a project, whose name a Compose project may have too.
const POD_PREFIX: &str = "pod:";
const CHECKOUT_LABELS: [&str; 2] = [DIRECTORY_LABEL, "com.docker.compose.project.working_dir"];
/// A JSON array. Clients cannot set it.
const FORMER_DIRECTORIES_OPTION: &str = "FormerDirectories";
const FORMER_DIRECTORIES_MAX: usize = 4;
/// A longer name or path is not recorded.
const TEXT_MAX: usize = 1024;

/// A part of an endpoint's data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataName {
    Volume(String),
    /// The absolute path of a bind mount's source, or of a directory that contains some.
    Directory(String),
    /// A Compose project or stack, or `pod:NAME` for a pod without a project.
    Project(String),
    /// All data of the endpoint with this name.
    Endpoint(String),
    /// The endpoint's volumes on a datastore.
    Datastore(String),
}

/// A container's mount of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataUse {
    pub project: Option<String>,
    /// The project's directory on the client.
    pub checkout: Option<String>,
    /// The source of a writable bind mount.
    pub path: Option<String>,
}

/// The facts about a volume's data that outlive its containers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    /// Each use, with the time of its last start.
    pub uses: Vec<(DataUse, Timestamp)>,
    /// The pushed paths that were restored, each with the time of the first start since. An implicit
    /// push adds only newer files to their writable mounts.
    pub restored: BTreeMap<String, Option<Timestamp>>,
}

/// The facts that a backup stores beside the volume's record, so that a restore needs no cell.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupOrigin {
    pub endpoint_name: String,
    /// Ordered by the time of the last start.
    pub uses: Vec<DataUse>,
    /// The names of all volumes of each project that used this one.
    pub members: BTreeMap<String, BTreeSet<String>>,
    /// The directory from which each of those projects last started.
    pub checkouts: BTreeMap<String, String>,
    /// The volumes with the option `o=bind` whose directories this one stores.
    pub aliases: Vec<Volume>,
    /// The names of the volumes that should be captured at the same instant.
    pub peers: BTreeSet<String>,
    /// Equal in the backups that were captured at one instant.
    pub instant: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogEntry {
    /// The endpoint under which the store files the backup. It may belong to another cell.
    pub endpoint: EndpointId,
    pub volume: String,
    pub name: String,
    /// The error is the reason why the manifest cannot be read.
    pub details: Result<BackupDetails, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupDetails {
    pub volume: Volume,
    pub origin: BackupOrigin,
    /// The size of the distinct chunks before compression.
    pub data: Bytes,
    pub is_encrypted: bool,
}

/// The part of a restore that its job has no fields for. It stays until a restore succeeds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSource {
    /// See [`CatalogEntry::endpoint`].
    pub endpoint: EndpointId,
    pub skips_damaged: bool,
    /// For a file disk, its [former directories](Volume::former_directories).
    pub directories: Vec<String>,
    pub uses: Vec<DataUse>,
    /// The volume gets these labels, unless it has their keys.
    pub labels: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRestore {
    pub target: RestoreTarget,
    pub store: String,
    pub backup: String,
    /// A smaller volume grows to this size.
    pub size: Bytes,
    pub source: RestoreSource,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreTarget {
    Existing(VolumeId),
    New(Box<NewVolume>),
    /// The volume's datastore is lost, so it gets a new disk on this one.
    Relocated(VolumeId, DatastoreId),
}

/// Each command takes effect wholly or not at all. The order of the variants is the stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataCommand {
    StartJobs {
        volumes: BTreeSet<VolumeId>,
        work: VolumeWork,
    },
    Restore(Vec<VolumeRestore>),
    /// Gives the file disks and uses at and below a pushed path another path.
    MovePath {
        from: String,
        to: String,
    },
    /// Drops the uses at and below pushed paths that have been removed.
    ForgetPaths(Vec<String>),
    /// Accepts the present data of a volume whose restore failed, beside volumes that were restored.
    GiveUpRestore(VolumeId),
}

/// The points at which a node's snapshot or backup waits for the leader, in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CaptureStep {
    Ready,
    Frozen,
    /// Only a backup waits here, for its turn to upload.
    Captured,
}

impl CaptureStep {
    pub const ALL: [CaptureStep; 3] =
        [CaptureStep::Ready, CaptureStep::Frozen, CaptureStep::Captured];

    /// The `layer` of the progress message with which a node reports the step.
    pub const fn name(self) -> &'static str {
        match self {
            CaptureStep::Ready => "ready",
            CaptureStep::Frozen => "frozen",
            CaptureStep::Captured => "captured",
        }
    }
}

/// The input of a job beyond the volume's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobDetails {
    /// With peers, the node reports each [`CaptureStep`], and awaits an encoded
    /// [`BackupOrigin::instant`] as `Data`.
    Capture(BackupOrigin),
    Restore(RestoreSource),
}

impl From<DataCommand> for CommandBody {
    fn from(command: DataCommand) -> CommandBody {
        CommandBody::Protection(Box::new(ProtectionCommand::Data(command)))
    }
}

impl RestoreTarget {
    pub fn id(&self) -> VolumeId {
        match self {
            RestoreTarget::Existing(id) | RestoreTarget::Relocated(id, _) => *id,
            RestoreTarget::New(new) => new.id,
        }
    }
}

impl DataUse {
    pub fn of(spec: &ContainerSpec, path: Option<&str>) -> DataUse {
        let checkout = first_of(&spec.labels, &CHECKOUT_LABELS).filter(|it| is_valid_path(it));
        let path = path.filter(|it| it.len() <= TEXT_MAX).map(str::to_owned);
        DataUse { project: project_of(&spec.labels), checkout, path }
    }

    pub fn is_within(&self, directory: &str) -> bool {
        self.path.as_ref().is_some_and(|path| is_within(path, directory))
    }

    pub fn moved(&self, from: &str, to: &str) -> DataUse {
        let follow = |path: &Option<String>| path.as_ref().map(|it| moved_path(it, from, to));
        DataUse {
            project: self.project.clone(),
            checkout: follow(&self.checkout),
            path: follow(&self.path),
        }
    }
}

impl Volume {
    /// Whether a container or a copy may have written to the disk.
    pub fn holds_data(&self) -> bool {
        self.datastore().is_some()
            && (self.state == VolumeState::Ready
                || self.state == VolumeState::Planned && self.epoch > Epoch(0))
    }

    /// Returns the paths under which a file disk or its snapshots may have their files, oldest first.
    /// The guest agent moves the files when it mounts the disk.
    pub fn former_directories(&self) -> Vec<String> {
        let text = self.options.get(FORMER_DIRECTORIES_OPTION);
        text.and_then(|it| serde_json::from_str(it).ok()).unwrap_or_default()
    }

    pub fn set_former_directories(&mut self, mut all: Vec<String>) {
        all.dedup();
        // Only the oldest contents may lack a record of their directory.
        while all.len() > FORMER_DIRECTORIES_MAX {
            all.remove(1);
        }
        self.set_own_option(FORMER_DIRECTORIES_OPTION, &serde_json::Value::from(all).to_string());
    }

    /// Returns the projects that created the volume or have one of these uses.
    pub fn projects(&self, uses: &[DataUse]) -> BTreeSet<String> {
        let own = project_of(&self.meta.labels);
        uses.iter().filter_map(|it| it.project.clone()).chain(own).collect()
    }

    /// Returns the directory of a file disk, or else the paths of these uses.
    pub fn paths(&self, uses: &[DataUse]) -> BTreeSet<String> {
        match self.file_disk_directory() {
            Some(directory) => [directory.to_owned()].into(),
            None => uses.iter().filter_map(|it| it.path.clone()).collect(),
        }
    }
}

fn project_of(labels: &BTreeMap<String, String>) -> Option<String> {
    let pod = || first_of(labels, &[POD_LABEL]).map(|name| format!("{POD_PREFIX}{name}"));
    first_of(labels, &[PROJECT_LABEL])
        .or_else(pod)
        .or_else(|| first_of(labels, &DOCKER_PROJECT_LABELS))
}

fn first_of(labels: &BTreeMap<String, String>, keys: &[&str]) -> Option<String> {
    keys.iter()
        .find_map(|key| labels.get(*key))
        .filter(|it| (1..=TEXT_MAX).contains(&it.len()))
        .cloned()
}

/// Returns the place of `path` after the directory `from` has become `to`.
pub fn moved_path(path: &str, from: &str, to: &str) -> String {
    match path.strip_prefix(from).filter(|rest| rest.is_empty() || rest.starts_with('/')) {
        Some(rest) => format!("{to}{rest}"),
        None => path.to_owned(),
    }
}

impl std::str::FromStr for DataName {
    type Err = String;

    fn from_str(text: &str) -> Result<DataName, String> {
        if is_valid_path(text) {
            return Ok(DataName::Directory(text.to_owned()));
        }
        let (kind, name) = text.split_once(':').unwrap_or(("volume", text));
        let is_name = !name.is_empty() && !name.contains(['/', ':']);
        match kind {
            "volume" if is_name => Ok(DataName::Volume(name.to_owned())),
            "project" | "stack" if is_name => Ok(DataName::Project(name.to_owned())),
            "pod" if is_name => Ok(DataName::Project(text.to_owned())),
            "endpoint" if is_name => Ok(DataName::Endpoint(name.to_owned())),
            "datastore" if is_name => Ok(DataName::Datastore(name.to_owned())),
            _ => Err(format!(
                "{text:?} is not a volume, the path of a directory, project:NAME, stack:NAME, pod:NAME or endpoint:NAME"
            )),
        }
    }
}

impl fmt::Display for DataName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DataName::Volume(name) | DataName::Directory(name) => f.write_str(name),
            DataName::Project(name) if name.starts_with(POD_PREFIX) => f.write_str(name),
            DataName::Project(name) => write!(f, "project:{name}"),
            DataName::Endpoint(name) => write!(f, "endpoint:{name}"),
            DataName::Datastore(name) => write!(f, "datastore:{name}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_name_round_trips_and_malformed_names_are_refused() {
        for text in
            ["tables", "/p/a:b c", "project:shop", "pod:shop", "endpoint:default", "datastore:ssd"]
        {
            assert_eq!(text.parse::<DataName>().unwrap().to_string(), text);
        }
        for text in ["", "/", "./data", "/p/../q", "project:", "projects:shop", "a/b"] {
            assert!(text.parse::<DataName>().is_err(), "{text}");
        }
    }

    #[test]
    fn pod_belongs_to_its_project_and_otherwise_to_no_project_of_its_name() {
        let name = |labels: &[(&str, &str)]| {
            let labels = labels.iter().map(|it| (it.0.to_owned(), it.1.to_owned())).collect();
            DataName::Project(project_of(&labels).unwrap())
        };
        let [project, pod] = ["project:shop", "pod:shop"].map(|it| it.parse().unwrap());
        assert_eq!(name(&[(COMPOSE_PROJECT_LABEL, "shop")]), project);
        assert_eq!(name(&[(POD_LABEL, "shop-pod"), (PROJECT_LABEL, "shop")]), project);
        assert_eq!(name(&[(POD_LABEL, "shop")]), pod);
        assert_ne!(pod, project);
    }

    #[test]
    fn only_paths_in_a_moved_directory_follow_it() {
        let moved = ["/shop", "/shop/data", "/shopping"].map(|it| moved_path(it, "/shop", "/a/b"));
        assert_eq!(moved, ["/a/b", "/a/b/data", "/shopping"]);
    }
}
