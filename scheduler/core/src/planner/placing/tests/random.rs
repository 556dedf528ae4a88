//! Random requests to three placement workers, whose commands are delivered in any order or lost.

use super::*;
use proptest::prelude::*;

/// One random request: worker index, number of items, CPU in quarter cores, and whether it is a
/// gang, is a dry run and waits for capacity.
type Ask = (usize, usize, u64, bool, bool, bool);

fn ask() -> impl Strategy<Value = Ask> {
    (0..3_usize, 1..5_usize, 1..9_u64, any::<bool>(), prop::bool::weighted(0.2), any::<bool>())
}

/// One step of a random test: submit a request, run a worker, apply a command, report a command's
/// outcome as unknown, or release a reservation.
#[derive(Clone, Debug)]
enum Step {
    Ask(Ask),
    Turn(usize),
    Deliver(usize),
    Lose(usize),
    Release(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => ask().prop_map(Step::Ask),
        4 => (0..3_usize).prop_map(Step::Turn),
        4 => (0..8_usize).prop_map(Step::Deliver),
        1 => (0..8_usize).prop_map(Step::Lose),
        1 => (0..8_usize).prop_map(Step::Release),
    ]
}

fn check_capacity(fleet: &Fleet) {
    for host in fleet.hosts() {
        let limit = fleet.limit_of_host(host);
        let charged = fleet.load_of_host(host).charged;
        assert!(charged.cpu <= limit.cpu && charged.memory <= limit.memory);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]
    #[test]
    fn three_workers_never_oversubscribe_and_answer_every_request(
        steps in prop::collection::vec(step(), 1..60),
    ) {
        let mut world = World::new(3, 3);
        let (mut requests, mut number) = (Vec::new(), 0_u8);
        let (mut released, mut lost) = (false, false);
        for step in steps {
            world.ms += 10;
            match step {
                Step::Ask((worker, items, quarters, gang, dry, wait)) => {
                    let demand = Demand { cpu: MilliCpus(250 * quarters), ..small() };
                    if usize::from(world.last_id) + items > 250 {
                        continue;
                    }
                    number += 1;
                    let mut request = world.new_request(items, demand);
                    request.gang = gang.then(|| GangId::from_bytes([number; 16]));
                    if dry {
                        request.mode = PlaceMode::Decide;
                    }
                    requests.push(request.clone());
                    if wait {
                        world.wait(worker, "any", request, 300);
                    } else {
                        world.submit(worker, "any", request);
                    }
                }
                Step::Turn(worker) => world.turn(worker),
                Step::Deliver(position) if position < world.log.len() => world.deliver(position),
                Step::Lose(position) if position < world.log.len() => {
                    let (worker, proposal) = world.log.remove(position);
                    let (fleet, now) = (Arc::new(world.cell.fleet.clone()), world.now());
                    world.workers[worker].settle(proposal.number, ReserveOutcome::Unknown, &fleet, now);
                    lost = true;
                }
                Step::Release(position) => {
                    let held = world.cell.fleet.reservations().nth(position).map(|held| held.id);
                    if let Some(id) = held {
                        world.release(id);
                        released = true;
                    }
                }
                Step::Deliver(_) | Step::Lose(_) => {}
            }
            check_capacity(&world.cell.fleet);
        }
        world.run();
        world.ms += 1000;
        world.run();
        check_capacity(&world.cell.fleet);
        prop_assert_eq!(world.answers.len(), requests.len());
        for request in requests.iter().filter(|request| request.gang.is_some()) {
            let held = |item: &&PlaceItemRequest| world.cell.fleet.reservation(item.id).is_some();
            let held = request.items.iter().filter(held).count();
            let dry = request.mode == PlaceMode::Decide;
            prop_assert!(held == 0 || released || (!dry && held == request.items.len()));
        }
        for (_, answer) in &world.answers {
            let answer = match answer {
                Ok(answer) => answer,
                Err(PlaceFailure::Unknown) if lost => continue,
                Err(failure) => return Err(TestCaseError::fail(format!("{failure:?}"))),
            };
            let placed = answer.items.iter().filter(|item| item.is_ok()).count();
            prop_assert!(answer.blocker.is_none() || placed == 0);
        }
    }
}
