//! Tests the search against brute force, and on deliberately broken histories.

use super::search::{NOTHING, ObservedValue, SearchOutcome, SearchStep, search};
use super::{History, HistoryError, RegisterAction, Span, steps};
use proptest::prelude::*;

type Told = (u64, Option<u64>, RegisterAction<u32>);

/// Checks the history of one key.
fn check(told: &[Told]) -> Result<(), HistoryError<&'static str, u32>> {
    let mut history = History::default();
    for (called, answered, deed) in told {
        history.record("x", Span { called: *called, answered: *answered }, deed.clone());
    }
    history.check()
}

/// Returns the first operation that makes the history non-linearizable.
fn violation(told: &[Told]) -> RegisterAction<u32> {
    match check(told) {
        Err(HistoryError::Violation(violation)) => violation.answer.deed,
        other => panic!("a broken history was taken for {other:?}"),
    }
}

#[test]
fn what_was_under_way_at_once_may_have_come_in_any_order() {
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
fn a_stale_read_is_found() {
    let history = [
        (0, Some(1), RegisterAction::Write(1)),
        (2, Some(3), RegisterAction::Write(2)),
        (4, Some(5), RegisterAction::Read(Some(1))),
        (6, Some(7), RegisterAction::Read(Some(2))),
    ];
    assert_eq!(violation(&history), RegisterAction::Read(Some(1)));
}

#[test]
fn a_read_that_goes_back_behind_another_is_found() {
    let history = [
        (0, Some(1), RegisterAction::Write(1)),
        (2, Some(20), RegisterAction::Write(2)),
        (3, Some(4), RegisterAction::Read(Some(2))),
        (5, Some(6), RegisterAction::Read(Some(1))),
    ];
    assert_eq!(violation(&history), RegisterAction::Read(Some(1)));
}

#[test]
fn a_lost_write_is_found() {
    let history =
        [(0, Some(1), RegisterAction::Create(1)), (2, Some(3), RegisterAction::Read(None))];
    assert_eq!(violation(&history), RegisterAction::Read(None));
}

#[test]
fn a_write_that_happened_twice_is_found() {
    let history = [
        (0, None, RegisterAction::Write(1)),
        (2, Some(3), RegisterAction::Read(Some(1))),
        (4, Some(5), RegisterAction::Write(2)),
        (6, Some(7), RegisterAction::Read(Some(1))),
    ];
    assert_eq!(violation(&history), RegisterAction::Read(Some(1)));
}

#[test]
fn a_value_from_nowhere_is_found() {
    let history =
        [(0, Some(1), RegisterAction::Write(1)), (0, Some(3), RegisterAction::Read(Some(7)))];
    assert_eq!(violation(&history), RegisterAction::Read(Some(7)));
}

#[test]
fn a_name_given_away_twice_is_found() {
    let history =
        [(0, Some(9), RegisterAction::Create(1)), (0, Some(9), RegisterAction::Create(2))];
    assert!(matches!(violation(&history), RegisterAction::Create(_)));
}

#[test]
fn an_update_lost_between_two_that_saw_the_same_is_found() {
    let history = [
        (0, Some(1), RegisterAction::Create(1)),
        (2, Some(9), RegisterAction::Replace { from: 1, to: 2 }),
        (2, Some(8), RegisterAction::Replace { from: 1, to: 3 }),
    ];
    assert_eq!(violation(&history), RegisterAction::Replace { from: 1, to: 2 });
}

#[test]
fn a_write_of_unknown_outcome_may_come_late_or_never() {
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
fn each_key_is_a_history_of_its_own() {
    let span = |called| Span { called, answered: Some(called + 1) };
    let (mut one, mut other) = (History::default(), History::default());
    one.record("a", span(0), RegisterAction::Write(1));
    other.record("b", span(2), RegisterAction::Read(None));
    one.extend(other);
    assert_eq!(one.check(), Ok(()));
    one.record("b", span(4), RegisterAction::Read(Some(1)));
    let fault = one.check().expect_err("the value is that of another key");
    let expected =
        "no order explains what \"b\" answered: Read(Some(1)), called at 4, answered at 5";
    assert_eq!(fault.to_string(), expected);
}

/// Generates a linearizable history with about `clients` concurrent operations. One in
/// `loss_one_in` responses is lost.
fn of_a_register(operations: u32, clients: u64, deaf: u32, conditional: bool) -> Vec<Told> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut draw = |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963);
        (state >> 33) % below
    };
    let (mut value, mut told) = (None, Vec::new());
    for instant in 0..operations {
        let at = 10 * u64::from(instant);
        let span = (at.saturating_sub(draw(10 * clients)), at + draw(10 * clients));
        let deed = match (draw(4), value) {
            (0 | 1, _) => RegisterAction::Read(value),
            (2, Some(_)) if conditional => RegisterAction::Remove,
            (_, Some(from)) if conditional => RegisterAction::Replace { from, to: instant },
            (_, None) if conditional => RegisterAction::Create(instant),
            _ => RegisterAction::Write(instant),
        };
        match &deed {
            RegisterAction::Read(_) | RegisterAction::Occupied | RegisterAction::Differs(_) => {}
            RegisterAction::Remove => value = None,
            RegisterAction::Write(to)
            | RegisterAction::Create(to)
            | RegisterAction::Replace { to, .. } => value = Some(*to),
        }
        let heard = draw(u64::from(deaf)) > 0;
        told.push((span.0, heard.then_some(span.1), deed));
    }
    told
}

#[test]
fn thousands_of_operations_on_one_key_are_decided() {
    for (clients, conditional) in [(4, false), (64, false), (16, true)] {
        let mut told = of_a_register(4000, clients, 40, conditional);
        assert_eq!(check(&told), Ok(()), "{clients} clients, conditional: {conditional}");
        let end = told.iter().filter_map(|(_, answered, _)| *answered).max().unwrap_or_default();
        told.push((end + 1, Some(end + 2), RegisterAction::Write(9999)));
        told.push((end + 3, Some(end + 4), RegisterAction::Read(Some(1))));
        assert_eq!(violation(&told), RegisterAction::Read(Some(1)));
    }
}

/// Checks linearizability by brute force, trying every order of the steps in `left`.
fn tried_out(left: &[SearchStep], value: usize) -> bool {
    if left.iter().all(|step| step.answered.is_none()) {
        return true;
    }
    let may_come_first = |step: &SearchStep| {
        left.iter().all(|other| other.answered.is_none_or(|answered| step.called <= answered))
    };
    let fits = |step: &SearchStep| match step.sight {
        ObservedValue::Unseen => true,
        ObservedValue::Is(seen) => seen == value,
        ObservedValue::IsNot(other) => other != value,
    };
    (0..left.len()).any(|at| {
        let mut rest = left.to_vec();
        let step = rest.remove(at);
        may_come_first(&step) && fits(&step) && tried_out(&rest, step.leaves.unwrap_or(value))
    })
}

fn deeds() -> impl Strategy<Value = RegisterAction<u32>> {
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

fn plain_deeds() -> impl Strategy<Value = RegisterAction<u32>> {
    let value = 1..5_u32;
    prop_oneof![
        prop::option::of(value.clone()).prop_map(RegisterAction::Read),
        value.prop_map(RegisterAction::Write),
    ]
}

fn histories(deed: impl Strategy<Value = RegisterAction<u32>>) -> impl Strategy<Value = Vec<Told>> {
    let told = (0..12_u64, 0..8_u64, prop::bool::weighted(0.8), deed)
        .prop_map(|(called, length, heard, deed)| (called, heard.then_some(called + length), deed));
    prop::collection::vec(told, 1..8)
}

fn agrees(told: &[Told]) -> Result<(), TestCaseError> {
    let operations: Vec<_> = told
        .iter()
        .map(|(called, answered, deed)| super::Operation {
            span: Span { called: *called, answered: *answered },
            deed: deed.clone(),
        })
        .collect();
    let steps = steps(&operations);
    let expected = if tried_out(&steps, NOTHING) {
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
    fn agrees_with_trying_every_order(told in histories(deeds())) {
        agrees(&told)?;
    }

    #[test]
    fn agrees_with_trying_every_order_of_plain_ones(told in histories(plain_deeds())) {
        agrees(&told)?;
    }
}
