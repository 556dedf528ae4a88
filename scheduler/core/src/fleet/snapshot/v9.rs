//! Version 9 of the snapshot, frozen once it is released: version 8, followed by the swarms, the
//! services and the secrets and configs, each in key order.

use super::super::Fleet;
use super::super::format::FormatError;
use super::v8;
use berth_model::secret::Secret;
use berth_model::service::{Service, Swarm};
use berth_wire::codec;
use std::sync::Arc;

pub(super) const VERSION: u16 = 9;

type Section = (Vec<Arc<Swarm>>, Vec<Arc<Service>>, Vec<Arc<Secret>>);

pub(super) fn encode(fleet: &Fleet) -> Vec<u8> {
    let section: Section = (
        fleet.swarms.values().cloned().collect(),
        fleet.services.values().cloned().collect(),
        fleet.secrets.values().cloned().collect(),
    );
    let mut payload = v8::encode(fleet);
    payload.extend(codec::encode(&codec::encode(&section)));
    payload
}

/// Decodes a fleet, without rebuilding its names and indexes.
pub(super) fn decode(payload: &[u8]) -> Result<Fleet, FormatError> {
    let (read, section): (v8::SnapshotIn, Vec<u8>) = codec::decode(payload, payload.len())?;
    let mut fleet = v8::fleet_of(read, payload.len())?;
    let (swarms, services, secrets): Section = codec::decode(&section, payload.len())?;
    fleet.swarms = swarms.into_iter().map(|swarm| (swarm.meta.endpoint, swarm)).collect();
    fleet.services = services.into_iter().map(|service| (service.id, service)).collect();
    fleet.secrets = secrets.into_iter().map(|secret| (secret.id, secret)).collect();
    Ok(fleet)
}
