//! Docker events: the events of an endpoint's containers, images, volumes and networks, as shown by
//! `docker events`.
//!
//! Each event stores its subject's name at the time, so it can be reported after the subject is
//! removed. The fleet events of `/v1` are separate, see [`crate::event`].

use crate::container::NetworkMode;
use crate::container::health::Health;
use crate::ids::{ContainerId, EndpointId, Epoch, ExecId, NetworkId, SecretId, ServiceId};
use crate::units::{Bytes, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One Docker event, with its log index, time and endpoint. `told` is its subject and action.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerEvent {
    pub index: u64,
    pub at: Timestamp,
    pub endpoint: EndpointId,
    /// The event's subject and action.
    pub told: DockerEventBody,
}

/// The subject and action (`deed`) of a Docker event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerEventBody {
    pub subject: DockerEventSubject,
    /// The action that the event reports.
    pub deed: DockerAction,
}

/// The subject of a Docker event, with its name at the time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DockerEventSubject {
    Container {
        id: ContainerId,
        name: String,
        /// The image reference that the client specified.
        image: String,
        /// The container's network mode, without the list of attached networks. Connecting to or
        /// disconnecting from a network has its own Docker event.
        network: NetworkMode,
        labels: BTreeMap<String, String>,
    },
    Image {
        /// The image's ID (`sha256:…`), or its reference (`name:tag`) if the event concerns that
        /// reference.
        id: String,
        name: String,
        labels: BTreeMap<String, String>,
    },
    Volume {
        name: String,
    },
    Network {
        id: NetworkId,
        name: String,
        /// The container that was connected or disconnected.
        container: Option<ContainerId>,
        /// Whether the network is an external network.
        outer: bool,
    },
    Service {
        id: ServiceId,
        attributes: BTreeMap<String, String>,
    },
    Secret {
        id: SecretId,
        name: String,
        is_config: bool,
    },
}

/// The action of a Docker event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DockerAction {
    // The following are container actions whose events are published when the fleet applies the
    // corresponding command. `Created` and `Removed` are also used for volumes and networks.
    Created,
    Started,
    Died {
        epoch: Epoch,
        code: i32,
        lasted_ms: u64,
    },
    OutOfMemory,
    Removed,
    Renamed {
        before: String,
    },
    Paused,
    Unpaused,
    Updated,
    Checked(Health),
    Signalled {
        signal: u8,
    },
    Stopped,
    ExecEnded {
        exec: ExecId,
        code: i32,
    },
    // The following are container actions whose events are published by the replica that performed
    // the action.
    Restarted,
    Attached,
    Detached,
    Resized {
        rows: u16,
        columns: u16,
    },
    ProcessesListed,
    Exported,
    PathRead {
        path: String,
    },
    PathWritten {
        path: String,
    },
    ExecCreated {
        exec: ExecId,
        command: String,
    },
    ExecStarted {
        exec: ExecId,
        command: String,
    },
    ExecDetached {
        exec: ExecId,
    },
    // Image actions.
    Committed {
        comment: String,
    },
    Deleted,
    Imported,
    Loaded,
    Pulled,
    Pushed,
    Saved,
    Tagged,
    Untagged,
    /// A prune of containers or images, with the total space that it reclaimed.
    Pruned {
        reclaimed: Bytes,
    },
    // The following are network actions whose events are published when the fleet applies the
    // corresponding command.
    Connected,
    Disconnected,
    /// A container's run ended before its cached writes were flushed.
    WritesMayBeLost,
}

impl DockerEventBody {
    /// Estimates the memory used by the event's variable-length fields.
    pub fn text_bytes(&self) -> usize {
        let (names, labels) = match &self.subject {
            DockerEventSubject::Container { name, image, labels, .. } => {
                (name.len() + image.len(), Some(labels))
            }
            DockerEventSubject::Image { id, name, labels } => (id.len() + name.len(), Some(labels)),
            DockerEventSubject::Service { attributes, .. } => (0, Some(attributes)),
            DockerEventSubject::Secret { name, .. }
            | DockerEventSubject::Volume { name }
            | DockerEventSubject::Network { name, .. } => (name.len(), None),
        };
        let action_bytes = match &self.deed {
            DockerAction::Renamed { before: text }
            | DockerAction::PathRead { path: text }
            | DockerAction::PathWritten { path: text }
            | DockerAction::ExecCreated { command: text, .. }
            | DockerAction::ExecStarted { command: text, .. }
            | DockerAction::Committed { comment: text } => text.len(),
            DockerAction::Created
            | DockerAction::Started
            | DockerAction::Died { .. }
            | DockerAction::OutOfMemory
            | DockerAction::WritesMayBeLost
            | DockerAction::Removed
            | DockerAction::Paused
            | DockerAction::Unpaused
            | DockerAction::Updated
            | DockerAction::Checked(_)
            | DockerAction::Signalled { .. }
            | DockerAction::Stopped
            | DockerAction::ExecEnded { .. }
            | DockerAction::Restarted
            | DockerAction::Attached
            | DockerAction::Detached
            | DockerAction::Resized { .. }
            | DockerAction::ProcessesListed
            | DockerAction::Exported
            | DockerAction::ExecDetached { .. }
            | DockerAction::Deleted
            | DockerAction::Imported
            | DockerAction::Loaded
            | DockerAction::Pulled
            | DockerAction::Pushed
            | DockerAction::Saved
            | DockerAction::Tagged
            | DockerAction::Untagged
            | DockerAction::Pruned { .. }
            | DockerAction::Connected
            | DockerAction::Disconnected => 0,
        };
        // Add 64 bytes per label for its map entry.
        let pair = |(name, value): (&String, &String)| name.len() + value.len() + 64;
        names + action_bytes + labels.into_iter().flatten().map(pair).sum::<usize>()
    }
}
