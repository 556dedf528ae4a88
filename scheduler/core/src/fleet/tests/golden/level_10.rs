//! Golden tests of the stored formats of feature level 10.

use super::*;
use berth_model::placement::explanation::ClosedReason;
use berth_model::{ChangedPart, FleetEventKind, PlacementRefusal};

fn stored(value: &impl serde::Serialize) -> String {
    hex(&berth_wire::codec::encode(value))
}

#[test]
fn the_variants_of_feature_level_10() {
    let unpin = CommandBody::UnpinContainer { id: vm_id(1) };
    let parts = [ChangedPart::Name, ChangedPart::Drain, ChangedPart::MigrationCancelled];
    let closed = [ClosedReason::Maintenance, ClosedReason::Full, ClosedReason::Slow]
        .map(|reason| PlacementRefusal::DatastoreClosed { datastore: "a".to_owned(), reason });
    let all = [stored(&unpin), stored(&parts.map(FleetEventKind::Updated)), stored(&closed)];
    expect!["54200101010101010101010101010101010101010101010101010101010101010101 1600160c1617 150161001501610115016102"].assert_eq(&all.join(" "));
}
