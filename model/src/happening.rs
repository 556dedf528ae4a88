//! Docker events: the events of an endpoint's containers, images, volumes and networks, as shown by
//! `docker events`.
//!
//! Each event stores its subject's name at the time, so it can be reported after the subject is
//! removed. The fleet events of `/v1` are separate, see [`crate::event`].

use crate::container::NetworkMode;
use crate::container::health::Health;
use crate::ids::{ContainerId, EndpointId, Epoch, ExecId, NetworkId};
use crate::units::{Bytes, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One Docker event, with its log index, time and endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Happening {
    pub index: u64,
    pub at: Timestamp,
    pub endpoint: EndpointId,
    pub told: Told,
}

/// The subject and action of a Docker event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Told {
    pub subject: Named,
    pub deed: Deed,
}

/// The subject of a Docker event, with its name at the time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Named {
    Container {
        id: ContainerId,
        name: String,
        /// As its client had named it.
        image: String,
        /// Only its kind: what is on networks has events of its own for them.
        network: NetworkMode,
        labels: BTreeMap<String, String>,
    },
    Image {
        /// `sha256:…`, or the reference where that is what it is about.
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
        /// Who was connected or disconnected.
        container: Option<ContainerId>,
        /// Whether it is one of the building.
        outer: bool,
    },
}

/// The action of a Docker event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deed {
    // Of containers, the first and `Removed` of volumes and networks too; the fleet finds these itself.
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
    // Of containers; whoever did it tells of it.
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
    // Of images.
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
    /// Of all that a prune took, containers or images.
    Pruned {
        reclaimed: Bytes,
    },
    // Of networks; the fleet finds these itself.
    Connected,
    Disconnected,
}

impl Told {
    /// How much text there is in it: all that makes one larger than another.
    pub fn text_bytes(&self) -> usize {
        let (names, labels) = match &self.subject {
            Named::Container { name, image, labels, .. } => {
                (name.len() + image.len(), Some(labels))
            }
            Named::Image { id, name, labels } => (id.len() + name.len(), Some(labels)),
            Named::Volume { name } | Named::Network { name, .. } => (name.len(), None),
        };
        let deed = match &self.deed {
            Deed::Renamed { before: text }
            | Deed::PathRead { path: text }
            | Deed::PathWritten { path: text }
            | Deed::ExecCreated { command: text, .. }
            | Deed::ExecStarted { command: text, .. }
            | Deed::Committed { comment: text } => text.len(),
            Deed::Created
            | Deed::Started
            | Deed::Died { .. }
            | Deed::OutOfMemory
            | Deed::Removed
            | Deed::Paused
            | Deed::Unpaused
            | Deed::Updated
            | Deed::Checked(_)
            | Deed::Signalled { .. }
            | Deed::Stopped
            | Deed::ExecEnded { .. }
            | Deed::Restarted
            | Deed::Attached
            | Deed::Detached
            | Deed::Resized { .. }
            | Deed::ProcessesListed
            | Deed::Exported
            | Deed::ExecDetached { .. }
            | Deed::Deleted
            | Deed::Imported
            | Deed::Loaded
            | Deed::Pulled
            | Deed::Pushed
            | Deed::Saved
            | Deed::Tagged
            | Deed::Untagged
            | Deed::Pruned { .. }
            | Deed::Connected
            | Deed::Disconnected => 0,
        };
        // Each label costs a place in a map as well.
        let pair = |(name, value): (&String, &String)| name.len() + value.len() + 64;
        names + deed + labels.into_iter().flatten().map(pair).sum::<usize>()
    }
}
