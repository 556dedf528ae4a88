//! Version 7 of the snapshot, frozen once it is released: version 6, followed by the API address of
//! each replica, in replica order.

use super::super::Fleet;
use super::super::format::FormatError;
use super::{v5, v6};
use berth_model::monitoring::ListenAddress;
use berth_wire::codec;

pub(super) const VERSION: u16 = 7;

type Addresses = Vec<(u64, ListenAddress)>;

pub(super) fn encode(fleet: &Fleet) -> Vec<u8> {
    let addresses: Addresses = fleet.api_addresses.iter().map(|(id, at)| (*id, *at)).collect();
    let mut payload = v6::encode(fleet);
    payload.extend(codec::encode(&addresses));
    payload
}

/// Decodes a fleet, without rebuilding its names and indexes.
pub(super) fn decode(payload: &[u8]) -> Result<Fleet, FormatError> {
    let (read, tenancy, addresses): (v5::SnapshotIn, v6::Tenancy, Addresses) =
        codec::decode(payload, payload.len())?;
    let mut fleet = v6::fleet_of(read, tenancy)?;
    fleet.api_addresses = addresses.into_iter().collect();
    Ok(fleet)
}
