//! Datastores: file storage that is local to one host or shared by many, depending on which hosts
//! reach it.

use crate::ids::{DatastoreId, HostId};
use crate::meta::Meta;
use crate::units::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

/// The prefix of a host label that reports a datastore fault. The datastore's name follows the
/// prefix, and the value is the name of a [`DatastoreFault`].
pub const DATASTORE_LABEL: &str = "berth.datastore.";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Datastore {
    pub id: DatastoreId,
    /// The datastore's name, unique in the cell.
    pub name: String,
    pub capacity: Bytes,
    /// An operator-defined name for the kind of storage. May be empty.
    pub class: String,
    /// Free space, as last reported by any host that reaches the datastore.
    pub free: Bytes,
    /// Total provisioned size of all disks on the datastore, thin or not. Updated as commands are
    /// applied.
    pub charged: Bytes,
    /// The hosts whose nodes last reported that they can reach the datastore.
    pub hosts: Arc<BTreeSet<HostId>>,
    /// Whether the datastore is in maintenance, in which it accepts no new disks. Existing disks
    /// stay in use. Serde skips this field, because Raft snapshots store it in a separate section.
    #[serde(skip)]
    pub maintenance: bool,
    pub meta: Meta,
}

/// A fault that a host has detected on one of its configured datastores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DatastoreFault {
    /// The datastore is missing, or has not responded for a long time.
    Gone,
    ReadOnly,
    /// The datastore is unusable for another reason, which the node's log records.
    Unusable,
    /// The datastore works, but responds slowly to the reporting host. New placements on that host
    /// do not use it.
    Slow,
}

impl DatastoreFault {
    const ALL: [DatastoreFault; 4] = [
        DatastoreFault::Gone,
        DatastoreFault::ReadOnly,
        DatastoreFault::Unusable,
        DatastoreFault::Slow,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            DatastoreFault::Gone => "gone",
            DatastoreFault::ReadOnly => "read-only",
            DatastoreFault::Unusable => "unusable",
            DatastoreFault::Slow => "slow",
        }
    }

    /// Parses a fault name. An unknown name, as a later release may send, means `Unusable`.
    pub fn named(name: &str) -> DatastoreFault {
        let known = Self::ALL.into_iter().find(|fault| fault.name() == name);
        known.unwrap_or(DatastoreFault::Unusable)
    }
}

impl fmt::Display for DatastoreFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
