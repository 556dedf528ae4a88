//! Golden tests of the stored formats of feature level 10.

use super::*;
use berth_model::placement::explanation::ClosedReason;
use berth_model::{ChangedPart, FleetEventKind, PlacementRefusal};

fn encode_hex(value: &impl serde::Serialize) -> String {
    hex(&berth_wire::codec::encode(value))
}

#[test]
fn level_10_enum_variant_encodings_are_stable() {
    let unpin = CommandBody::UnpinContainer { id: vm_id(1) };
    let parts = [ChangedPart::Name, ChangedPart::Drain, ChangedPart::MigrationCancelled];
    let closed = [ClosedReason::Maintenance, ClosedReason::Full, ClosedReason::Slow]
        .map(|reason| PlacementRefusal::DatastoreClosed { datastore: "a".to_owned(), reason });
    let all =
        [encode_hex(&unpin), encode_hex(&parts.map(FleetEventKind::Updated)), encode_hex(&closed)];
    expect!["54200101010101010101010101010101010101010101010101010101010101010101 1600160c1617 150161001501610115016102"].assert_eq(&all.join(" "));
}
