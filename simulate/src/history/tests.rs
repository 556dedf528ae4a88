//! Tests the search against brute force, and on deliberately broken histories.

use super::search::{NOTHING, ObservedValue, SearchOutcome, SearchStep, search};
use super::{History, HistoryError, RegisterAction, Span, steps};
use proptest::prelude::*;

type TimedAction = (u64, Option<u64>, RegisterAction<u32>);

/// Checks the history of one key.
fn check(timed_actions: &[TimedAction]) -> Result<(), HistoryError<&'static str, u32>> {
    let mut history = History::default();
    for (called, answered, action) in timed_actions {
        history.record("x", Span { called: *called, answered: *answered }, action.clone());
    }
    history.check()
}

/// Returns the first operation that makes the history non-linearizable.
fn violation(timed_actions: &[TimedAction]) -> RegisterAction<u32> {
    match check(timed_actions) {
        Err(HistoryError::Violation(violation)) => violation.answer.deed,
        other => panic!("expected a violation for an invalid history, got {other:?}"),
    }
}

#[test]
fn concurrent_operations_may_take_effect_in_any_order() {
    let history = [
        (0, Some(10), RegisterAction::Write(1)),
        (1, Some(9), RegisterAction::Write(2)),
        (2, Some(3), RegisterAction::Read(None)),
        (4, Some(5), RegisterAction::Read(Some(2))),
        (11, Some(12), RegisterAction::Read(Some(1))),
    ];
    assert_eq!(check(&history), Ok(()));
}

#[test]
fn stale_read_is_detected() {
    let history = [
        (0, Some(1), RegisterAction::Write(1)),
        (2, Some(3), RegisterAction::Write(2)),
        (4, Some(5), RegisterAction::Read(Some(1))),
        (6, Some(7), RegisterAction::Read(Some(2))),
    ];
    assert_eq!(violation(&history), RegisterAction::Read(Some(1)));
}

#[test]
fn non_monotonic_read_is_detected() {
    let history = [
        (0, Some(1), RegisterAction::Write(1)),
        (2, Some(20), RegisterAction::Write(2)),
        (3, Some(4), RegisterAction::Read(Some(2))),
        (5, Some(6), RegisterAction::Read(Some(1))),
    ];
    assert_eq!(violation(&history), RegisterAction::Read(Some(1)));
}

#[test]
fn lost_write_is_detected() {
    let history =
        [(0, Some(1), RegisterAction::Create(1)), (2, Some(3), RegisterAction::Read(None))];
    assert_eq!(violation(&history), RegisterAction::Read(None));
}

#[test]
fn write_applied_twice_is_detected() {
    let history = [
        (0, None, RegisterAction::Write(1)),
        (2, Some(3), RegisterAction::Read(Some(1))),
        (4, Some(5), RegisterAction::Write(2)),
        (6, Some(7), RegisterAction::Read(Some(1))),
    ];
    assert_eq!(violation(&history), RegisterAction::Read(Some(1)));
}

#[test]
fn read_of_unwritten_value_is_detected() {
    let history =
        [(0, Some(1), RegisterAction::Write(1)), (0, Some(3), RegisterAction::Read(Some(7)))];
    assert_eq!(violation(&history), RegisterAction::Read(Some(7)));
}

#[test]
fn duplicate_create_of_one_key_is_detected() {
    let history =
        [(0, Some(9), RegisterAction::Create(1)), (0, Some(9), RegisterAction::Create(2))];
    assert!(matches!(violation(&history), RegisterAction::Create(_)));
}

#[test]
fn lost_update_between_concurrent_replaces_is_detected() {
    let history = [
        (0, Some(1), RegisterAction::Create(1)),
        (2, Some(9), RegisterAction::Replace { from: 1, to: 2 }),
        (2, Some(8), RegisterAction::Replace { from: 1, to: 3 }),
    ];
    assert_eq!(violation(&history), RegisterAction::Replace { from: 1, to: 2 });
}

#[test]
fn unanswered_write_may_take_effect_late_or_never() {
    let late = [
        (0, None, RegisterAction::Write(1)),
        (2, Some(3), RegisterAction::Write(2)),
        (4, Some(5), RegisterAction::Read(Some(2))),
        (6, Some(7), RegisterAction::Read(Some(1))),
    ];
    assert_eq!(check(&late), Ok(()));
    assert_eq!(check(&late[..3]), Ok(()));
    let early = [(0, Some(1), RegisterAction::Read(Some(1))), (2, None, RegisterAction::Write(1))];
    assert_eq!(violation(&early), RegisterAction::Read(Some(1)));
}

#[test]
fn keys_are_checked_independently() {
    let span = |called| Span { called, answered: Some(called + 1) };
    let (mut one, mut other) = (History::default(), History::default());
    one.record("a", span(0), RegisterAction::Write(1));
    other.record("b", span(2), RegisterAction::Read(None));
    one.extend(other);
    assert_eq!(one.check(), Ok(()));
    one.record("b", span(4), RegisterAction::Read(Some(1)));
    let fault = one.check().expect_err("the value was written to another key");
    let expected =
        "no order explains what \"b\" answered: Read(Some(1)), called at 4, answered at 5";
    assert_eq!(fault.to_string(), expected);
}

/// Generates a linearizable history with about `clients` concurrent operations. One in
/// `loss_one_in` responses is lost.
fn linearizable_history(
    operations: u32,
    clients: u64,
    loss_one_in: u32,
    conditional: bool,
) -> Vec<TimedAction> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut random_below = |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963);
        (state >> 33) % below
    };
    let (mut value, mut timed_actions) = (None, Vec::new());
    for instant in 0..operations {
        let at = 10 * u64::from(instant);
        let span = (at.saturating_sub(random_below(10 * clients)), at + random_below(10 * clients));
        let action = match (random_below(4), value) {
            (0 | 1, _) => RegisterAction::Read(value),
            (2, Some(_)) if conditional => RegisterAction::Remove,
            (_, Some(from)) if conditional => RegisterAction::Replace { from, to: instant },
            (_, None) if conditional => RegisterAction::Create(instant),
            _ => RegisterAction::Write(instant),
        };
        match &action {
            RegisterAction::Read(_) | RegisterAction::Occupied | RegisterAction::Differs(_) => {}
            RegisterAction::Remove => value = None,
            RegisterAction::Write(to)
            | RegisterAction::Create(to)
            | RegisterAction::Replace { to, .. } => value = Some(*to),
        }
        let is_answered = random_below(u64::from(loss_one_in)) > 0;
        timed_actions.push((span.0, is_answered.then_some(span.1), action));
    }
    timed_actions
}

#[test]
fn long_single_key_histories_are_checked_within_search_limit() {
    for (clients, conditional) in [(4, false), (64, false), (16, true)] {
        let mut timed_actions = linearizable_history(4000, clients, 40, conditional);
        assert_eq!(check(&timed_actions), Ok(()), "{clients} clients, conditional: {conditional}");
        let end =
            timed_actions.iter().filter_map(|(_, answered, _)| *answered).max().unwrap_or_default();
        timed_actions.push((end + 1, Some(end + 2), RegisterAction::Write(9999)));
        timed_actions.push((end + 3, Some(end + 4), RegisterAction::Read(Some(1))));
        assert_eq!(violation(&timed_actions), RegisterAction::Read(Some(1)));
    }
}

/// Checks linearizability by brute force, trying every order of the steps in `left`.
fn brute_force(left: &[SearchStep], value: usize) -> bool {
    if left.iter().all(|step| step.answered.is_none()) {
        return true;
    }
    let may_come_first = |step: &SearchStep| {
        left.iter().all(|other| other.answered.is_none_or(|answered| step.called <= answered))
    };
    let fits = |step: &SearchStep| match step.observed {
        ObservedValue::Unseen => true,
        ObservedValue::Is(seen) => seen == value,
        ObservedValue::IsNot(other) => other != value,
    };
    (0..left.len()).any(|at| {
        let mut rest = left.to_vec();
        let step = rest.remove(at);
        may_come_first(&step) && fits(&step) && brute_force(&rest, step.writes.unwrap_or(value))
    })
}

fn actions() -> impl Strategy<Value = RegisterAction<u32>> {
    let value = 1..4_u32;
    prop_oneof![
        4 => prop::option::of(value.clone()).prop_map(RegisterAction::Read),
        3 => value.clone().prop_map(RegisterAction::Write),
        1 => value.clone().prop_map(RegisterAction::Create),
        1 => (value.clone(), value.clone()).prop_map(|(from, to)| RegisterAction::Replace { from, to }),
        1 => value.prop_map(RegisterAction::Differs),
        1 => Just(RegisterAction::Occupied),
        1 => Just(RegisterAction::Remove),
    ]
}

fn plain_actions() -> impl Strategy<Value = RegisterAction<u32>> {
    let value = 1..5_u32;
    prop_oneof![
        prop::option::of(value.clone()).prop_map(RegisterAction::Read),
        value.prop_map(RegisterAction::Write),
    ]
}

fn histories(
    action: impl Strategy<Value = RegisterAction<u32>>,
) -> impl Strategy<Value = Vec<TimedAction>> {
    let timed_action = (0..12_u64, 0..8_u64, prop::bool::weighted(0.8), action).prop_map(
        |(called, length, is_answered, action)| {
            (called, is_answered.then_some(called + length), action)
        },
    );
    prop::collection::vec(timed_action, 1..8)
}

fn agrees(timed_actions: &[TimedAction]) -> Result<(), TestCaseError> {
    let operations: Vec<_> = timed_actions
        .iter()
        .map(|(called, answered, action)| super::Operation {
            span: Span { called: *called, answered: *answered },
            deed: action.clone(),
        })
        .collect();
    let steps = steps(&operations);
    let expected = if brute_force(&steps, NOTHING) {
        SearchOutcome::Linearizable
    } else {
        SearchOutcome::Broken
    };
    prop_assert_eq!(search(&steps), expected);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3000))]

    #[test]
    fn search_agrees_with_brute_force(told in histories(actions())) {
        agrees(&told)?;
    }

    #[test]
    fn search_agrees_with_brute_force_on_plain_reads_and_writes(told in histories(plain_actions())) {
        agrees(&told)?;
    }
}
