//! Version 8 of the snapshot, frozen once it is released: version 7, followed by all non-empty
//! extensions, in the order of [`Fleet::extensions`].
//!
//! The section is a byte string that is decoded last. A build that lacks one of its settings
//! therefore reports the snapshot's feature level, and not an unknown tag.

use super::super::Fleet;
use super::super::format::FormatError;
use super::{v5, v6, v7};
use berth_model::monitoring::ListenAddress;
use berth_model::{Extension, Record};
use berth_wire::codec;
use std::sync::Arc;

pub(super) const VERSION: u16 = 8;

pub(super) type SnapshotIn = (v5::SnapshotIn, v6::Tenancy, Vec<(u64, ListenAddress)>, Vec<u8>);

pub(super) fn encode(fleet: &Fleet) -> Vec<u8> {
    let section = codec::encode(&fleet.extensions().collect::<Vec<_>>());
    let mut payload = v7::encode(fleet);
    payload.extend(codec::encode(&section));
    payload
}

/// Decodes a fleet, without rebuilding its names and indexes.
pub(super) fn decode(payload: &[u8]) -> Result<Fleet, FormatError> {
    fleet_of(codec::decode(payload, payload.len())?, payload.len())
}

/// `size` is the length of the whole payload, which bounds the allocations.
pub(super) fn fleet_of(snapshot: SnapshotIn, size: usize) -> Result<Fleet, FormatError> {
    let (read, tenancy, addresses, section) = snapshot;
    let mut fleet = v6::fleet_of(read, tenancy)?;
    fleet.api_addresses = addresses.into_iter().collect();
    let extensions: Vec<(Record, Extension)> = codec::decode(&section, size)?;
    for (record, extension) in extensions {
        let missing =
            || FormatError::Contradiction(format!("{record:?} has settings but does not exist"));
        if let Record::Endpoint(id) = &record {
            Arc::make_mut(fleet.endpoints.get_mut(id).ok_or_else(missing)?).extension = extension;
        } else if let Record::ContainerVm(id) = &record {
            Arc::make_mut(fleet.containers.get_mut(id).ok_or_else(missing)?).extension = extension;
        } else {
            fleet.extensions.insert(record, extension);
        }
    }
    Ok(fleet)
}
