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
    /// Unique in the cell.
    pub name: String,
    pub capacity: Bytes,
    /// What kind of storage it is, in the operator's words; may be empty.
    pub class: String,
    /// As last reported by any host that reaches it.
    pub free: Bytes,
    /// Sum of the sizes of all disks placed here, thin or not; kept by apply.
    pub charged: Bytes,
    /// Hosts whose node last said that they reach it.
    pub hosts: Arc<BTreeSet<HostId>>,
    /// Nothing new is placed on it; what is there goes on. Snapshots hold this apart.
    #[serde(skip)]
    pub maintenance: bool,
    pub meta: Meta,
}

/// A fault that a host has detected on one of its configured datastores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DatastoreFault {
    /// Not there, or without an answer for long.
    Gone,
    ReadOnly,
    /// It cannot serve for another reason, which stands in the node's log.
    Unusable,
    /// It serves, and gets nothing new from this host.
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
        let known = Self::ALL.into_iter().find(|trouble| trouble.name() == name);
        known.unwrap_or(DatastoreFault::Unusable)
    }
}

impl fmt::Display for DatastoreFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
