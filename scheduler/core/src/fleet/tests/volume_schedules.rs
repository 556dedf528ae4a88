//! Tests of volume schedules: authorization and validation.

use super::super::Fleet;
use super::super::testing::*;
use berth_model::change::Change;
use berth_model::command::CommandBody;
use berth_model::{EndpointId, Rejection, VolumeSchedule};

#[test]
fn volume_schedules_are_set_by_operators_and_removed_with_endpoint() {
    let mut cell = Cell::with_volumes(1);
    let schedule = |every_minutes, keep, store: Option<&str>| {
        let (selector, store) = (selector("app=db"), store.map(str::to_owned));
        Some(Box::new(VolumeSchedule { selector, every_minutes, keep, store }))
    };
    let set = |endpoint, name: &str, schedule| {
        let name = name.to_owned();
        CommandBody::SetVolumeSchedule { endpoint, name, schedule }
    };
    let hourly = || set(OTHER_ENDPOINT, "hourly", schedule(60, 63, None));
    assert_eq!(cell.apply(hourly()), Err(Rejection::NoSuchEndpoint));
    cell.apply_as_system(hourly()).unwrap();
    assert_eq!(cell.apply_as_system(hourly()), Ok(Change::Nothing));
    for (name, invalid) in [
        ("a/b", schedule(60, 1, None)),
        ("manual", schedule(60, 1, None)),
        ("a", schedule(4, 1, None)),
        ("a", schedule(527_041, 1, None)),
        ("a", schedule(60, 0, None)),
        ("a", schedule(60, 64, None)),
        ("a", schedule(60, 1001, Some("vault"))),
        ("a", schedule(60, 1, Some(".."))),
    ] {
        let refused = cell.apply_as_system(set(ENDPOINT, name, invalid));
        assert!(matches!(refused, Err(Rejection::Invalid { .. })), "{refused:?}");
    }
    cell.apply_as_system(set(ENDPOINT, "a", schedule(5, 1000, Some("vault")))).unwrap();
    let bytes = cell.fleet.encode();
    let decoded = Fleet::decode(&bytes).unwrap();
    assert!(decoded.volume_schedules().eq(cell.fleet.volume_schedules()));
    assert_eq!((decoded.encode(), decoded.state_hash()), (bytes, cell.fleet.state_hash()));
    cell.apply_as_system(CommandBody::RemoveEndpoint { id: OTHER_ENDPOINT }).unwrap();
    assert!(cell.fleet.volume_schedule(OTHER_ENDPOINT, "hourly").is_none());
    cell.apply_as_system(set(ENDPOINT, "a", None)).unwrap();
    assert_eq!(cell.fleet.volume_schedules().count(), 0);
    assert_eq!(
        cell.apply_as_system(set(EndpointId::SYSTEM, "a", None)),
        Err(Rejection::NoSuchEndpoint)
    );
}
