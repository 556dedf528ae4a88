//! Property test with random valid and invalid commands. `apply` never panics, the invariants hold
//! after each command, identical logs produce identical fleets, a rejection changes nothing, and a
//! snapshot round-trips.

pub mod strategies;

use super::super::testing::*;
use super::super::{ApplyContext, Fleet, admit::AdmissionRequest};
use super::oracle;
use berth_model::change::Change;
use berth_model::command::{CommandBody, Decision, PlaceItem, Planned};
use berth_model::event::FleetEventKind;
use berth_model::{ContainerId, EndpointId, FeatureLevel, Timestamp};
use proptest::prelude::*;
use strategies::{step, with_current_job, with_migration_number, with_service_version};

/// Returns the number of items that a command places or preempts, or `None` if it is not a
/// placement command.
fn placed_items(body: &CommandBody) -> Option<usize> {
    if let CommandBody::Place { items, .. } = body {
        return Some(items.len());
    }
    let CommandBody::Reserve(reserve) = body else { return None };
    Some(reserve.items.iter().map(|item| 1 + item.victims.len()).sum())
}

/// Encodes the fleet after advancing its index and time, which also runs expiry. A rejected command
/// must produce exactly this state.
fn encode_advanced(fleet: &Fleet, index: u64, time: Timestamp) -> Vec<u8> {
    let mut fleet = fleet.clone();
    fleet.advance(index, time);
    fleet.encode()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn random_commands_preserve_invariants_and_determinism(
        newest in any::<bool>(),
        steps in prop::collection::vec(step(), 1..60),
    ) {
        let (mut one, mut two) = (Fleet::default(), Fleet::default());
        let (mut index, mut time) = (0, Timestamp(0));
        let to = if newest { FeatureLevel::NEWEST } else { FeatureLevel::FIRST };
        let raise = CommandBody::RaiseLevel { to, replicas: vec![1] };
        for body in [bootstrap(), speaks(1, to), raise] {
            let command = command(ENDPOINT, body);
            one.apply(0, time, command.clone()).unwrap();
            two.apply(0, time, command).unwrap();
        }
        for (command, elapsed_ms, plan) in steps {
            index += 1;
            time = Timestamp(time.0 + elapsed_ms);
            let before = encode_advanced(&one, index, time);
            let untouched = one.clone();
            let placed = placed_items(&command.body);
            let command = with_migration_number(&one, with_current_job(&one, command));
            let command = with_service_version(&one, command);
            let answer = one.apply(index, time, command.clone());
            prop_assert_eq!(&answer, &two.apply(index, time, command));
            prop_assert_eq!(one.check_invariants(), Ok(()));
            if answer.is_err() {
                prop_assert_eq!(&before, &one.encode());
            }
            oracle::check_step(&untouched, &one)?;
            if let Some(items) = placed {
                oracle::check_rules(&untouched, &one, items == 1)?;
            }
            if plan {
                plan_and_apply(&mut one, &mut two, index + 1, time)?;
                index += 2;
            }
        }
        prop_assert_eq!(one.state_hash(), two.state_hash());
        let restored = Fleet::decode(&one.encode()).unwrap();
        prop_assert_eq!(restored.encode(), one.encode());
        prop_assert_eq!(restored.state_hash(), one.state_hash());
        two = restored;
        [&mut one, &mut two].into_iter().for_each(|it| it.rewind(index + 1, Timestamp(time.0 / 2)));
        prop_assert_eq!(one.check_invariants(), Ok(()));
        prop_assert_eq!(one.state_hash(), two.state_hash());
    }
}

/// Builds and applies a first-fit plan. Checks that the fleet accepts every item, that no charge
/// exceeds its limit, and that the VMs left waiting fit nowhere.
fn plan_and_apply(
    one: &mut Fleet,
    two: &mut Fleet,
    index: u64,
    time: Timestamp,
) -> Result<(), TestCaseError> {
    let mut working = one.clone();
    let mut items = Vec::new();
    let waiting: Vec<ContainerId> = one.unplaced().map(|vm| vm.id).collect();
    for id in waiting {
        if let Some(decision) = first_fit(&working, id) {
            let item = PlaceItem { container: id, decision };
            prop_assert_eq!(working.place_at(index, item.clone()), Ok(id));
            items.push(item);
        }
    }
    let before = one.clone();
    apply_plan(one, two, index, time, &items)?;
    oracle::check_step(&before, one)?;
    oracle::check_rules(&before, one, items.len() == 1)?;
    for vm in one.unplaced().filter(|vm| !items.iter().any(|item| item.container == vm.id)) {
        prop_assert_eq!(first_fit(one, vm.id), None);
    }
    Ok(())
}

fn first_fit(fleet: &Fleet, id: ContainerId) -> Option<Decision> {
    let vm = fleet.container(id)?;
    let matched = fleet.matched(vm.endpoint(), vm.labels());
    let image = fleet.image_datastores(vm);
    // Release the VM's own reservation in a copy of the fleet, so that the reserved capacity counts
    // as free for this VM.
    let mut without = fleet.clone();
    if let Some(held) = vm.reservation {
        without.end_reservation(
            ApplyContext { index: fleet.index(), time: fleet.time(), endpoint: EndpointId::SYSTEM },
            held,
            FleetEventKind::Removed,
        );
    }
    let Some(datastore) = vm.datastore else {
        let request = AdmissionRequest::create(&vm.spec.demand, image).by(vm.endpoint(), &matched);
        let wanted = vm.spec.demand.datastore;
        let mut stores =
            without.datastores().filter(|store| wanted.is_none_or(|wanted| wanted == store.id));
        let fits = stores.find(|store| without.admit_delta(store, &request).is_ok())?;
        return Some(Decision::Datastore(fits.id));
    };
    let request =
        AdmissionRequest::start(&vm.spec.demand, image, datastore).by(vm.endpoint(), &matched);
    let host = without.hosts().find(|host| without.admit(host, &request).is_ok())?;
    Some(Decision::Host { host: host.id, epoch: vm.epoch.next() })
}

/// Applies the same placement decisions to two replicas of the fleet, and checks that both accept
/// every decision and return equal results.
fn apply_plan(
    one: &mut Fleet,
    two: &mut Fleet,
    index: u64,
    time: Timestamp,
    items: &[PlaceItem],
) -> Result<(), TestCaseError> {
    let body =
        CommandBody::Place { planned: Planned { at: one.index(), by: 0 }, items: items.to_vec() };
    let command = command(EndpointId::SYSTEM, body);
    let answer = one.apply(index, time, command.clone());
    prop_assert_eq!(&answer, &two.apply(index, time, command));
    prop_assert_eq!(one.check_invariants(), Ok(()));
    let Ok(Change::Placed { items: answers }) = answer else {
        return Err(TestCaseError::fail(format!("{answer:?}")));
    };
    prop_assert!(answers.iter().all(Result::is_ok), "{items:?} {answers:?}");
    Ok(())
}
