//! Tests the plan cache in a nearly full cluster with continuous VM arrivals and departures.

use super::*;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Uses a fuller cluster, and more VM arrivals and departures, than the random-operation tests.
    /// Most host failures leave enough capacity to restart all VMs, but some hosts are nearly full,
    /// and departures free capacity on hosts that many restart plans skip.
    #[test]
    fn cached_plans_match_recomputed_plans_under_churn_in_full_cluster(
        seed in any::<u64>(),
        packed in any::<bool>(),
        tolerance in prop_oneof![Just(Tolerance::One), Just(Tolerance::Two)],
    ) {
        busy(seed, packed, tolerance);
    }
}

/// SplitMix64 generator. The sequence of operations is too long for proptest to generate
/// individually.
fn next_random(state: &mut u64, bound: u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut word = *state;
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (word ^ (word >> 31)) % bound
}

fn busy(seed: u64, packed: bool, tolerance: Tolerance) {
    const HOSTS: u32 = 12;
    const LIMIT: u64 = 40;
    let mut state = seed;
    let mut failover = Failover::new(&plain_hosts(HOSTS as usize, LIMIT), tolerance);
    failover.set_scope(0, |slot| Some(slot / 2));
    for group in 0..6 {
        failover.set_group(group, 0, 2);
    }
    let mut used = [0u64; HOSTS as usize];
    let mut running: Vec<(Handle, u64, Slot)> = Vec::new();
    let mut vacant: Vec<Handle> = (0..200).rev().collect();
    let mut answers = (0, 0);
    for round in 0..240 {
        let memory = [1, 1, 2, 3, 5, 8][next_random(&mut state, 6) as usize];
        let full = used.iter().sum::<u64>() * 100 / (LIMIT * u64::from(HOSTS));
        if full >= 70 && next_random(&mut state, 3) > 0 && !running.is_empty() {
            let nth = next_random(&mut state, running.len() as u64) as usize;
            let (handle, memory, slot) = running.swap_remove(nth);
            used[slot as usize] -= memory;
            failover.remove(handle);
            vacant.push(handle);
        }
        let turn = if packed { 0 } else { next_random(&mut state, u64::from(HOSTS)) as u32 };
        let mut slots = (0..HOSTS).map(|nth| (turn + nth) % HOSTS);
        let Some(slot) = slots.find(|slot| used[*slot as usize] + memory <= LIMIT) else {
            continue;
        };
        let grouped = next_random(&mut state, 8) == 0;
        let groups = grouped.then(|| next_random(&mut state, 6) as u32).into_iter().collect();
        let demand = CpuMemory::new(0, memory);
        let hash = next_random(&mut state, u64::MAX);
        let vm = Vm { demand, priority: 0, hash, class: ANY_HOST, groups };
        let handle = vacant.pop().expect("fewer VMs than handles");
        if failover.would_hold(handle, &vm, slot).is_ok() {
            failover.place(handle, vm, slot);
            used[slot as usize] += memory;
            running.push((handle, memory, slot));
            answers.0 += 1;
        } else {
            vacant.push(handle);
            answers.1 += 1;
        }
        if round % 30 == 29 {
            check_plans(&mut failover);
        }
    }
    assert!(answers.0 > 30, "too few placements were accepted: {answers:?}");
}
