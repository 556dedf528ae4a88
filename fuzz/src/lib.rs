//! The harness of the fuzz tests. A parser must not panic on any input, nor allocate out of
//! proportion to it.
//!
//! `cargo xtask fuzz` builds the tests with coverage instrumentation, and [`Fuzz::run`] then hands
//! the parser to libFuzzer through bolero. That is the search for bugs.
//!
//! An ordinary build runs a smoke test: it mutates the seeds for `BERTH_FUZZ` seconds (default 2),
//! keeps inputs that cause a new kind of error as further seeds, and prints a failing input in hex.

#[cfg(fuzzing)]
mod guided;
mod mutate;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::{Duration, Instant};

use rand::Rng as _;

/// Number of inputs that the smoke test tries between two checks of its time limit.
const BURST: usize = 64;
/// Maximum size of the seed corpus. Beyond it, an input that causes a new kind of error is no
/// longer kept as a seed.
const SEEDS_MAX: usize = 4096;
/// Maximum number of mutations per input.
const MUTATIONS_MAX: usize = 6;

/// The configuration of a fuzz run: seeds, dictionary and memory limit.
#[derive(Clone, Debug)]
pub struct Fuzz {
    seeds: Vec<Vec<u8>>,
    words: Vec<Vec<u8>>,
    memory: usize,
    memory_per_byte: usize,
}

impl Fuzz {
    /// `seeds` are valid inputs, which the parser must accept.
    pub fn new(seeds: impl IntoIterator<Item = Vec<u8>>) -> Fuzz {
        let seeds: Vec<Vec<u8>> = seeds.into_iter().collect();
        assert!(!seeds.is_empty(), "at least one valid input is needed");
        Fuzz { seeds, words: Vec::new(), memory: 4 << 20, memory_per_byte: 64 }
    }

    /// Adds dictionary tokens, which mutations insert into inputs.
    pub fn with_words(mut self, words: &[&str]) -> Fuzz {
        self.words.extend(words.iter().map(|word| word.as_bytes().to_vec()));
        self
    }

    /// Limits the parser's peak memory to `bytes`, plus `per_byte` for each byte of input. The
    /// defaults are 4 MiB and 64. The fixed part is this large because serde preallocates up to 1
    /// MiB for a list, and for each nested list, before it reads an element.
    pub fn with_memory(mut self, bytes: usize, per_byte: usize) -> Fuzz {
        (self.memory, self.memory_per_byte) = (bytes, per_byte);
        self
    }

    /// Fuzzes `parse`.
    ///
    /// # Panics
    /// If `parse` rejects a seed, panics, or exceeds the memory limit.
    pub fn run<T, E: Display>(mut self, mut parse: impl FnMut(&[u8]) -> Result<T, E>) {
        for seed in &self.seeds {
            if let Err(error) = parse(seed) {
                panic!("a valid input is refused: {error}");
            }
        }
        #[cfg(fuzzing)]
        if guided::run(&self, &mut parse) {
            return;
        }
        let (started, mut random) = (now(), rand::rng());
        let (mut tried, mut error_kinds) = (0_u64, BTreeSet::new());
        while started.elapsed() < duration() {
            for _ in 0..BURST {
                let mut input = self.seeds[random.random_range(0..self.seeds.len())].clone();
                for _ in 0..random.random_range(1..=MUTATIONS_MAX) {
                    mutate::mutate(&mut input, &self.seeds, &self.words, &mut random);
                }
                if let Some(error_kind) = self.try_one(&input, &mut parse)
                    && self.seeds.len() < SEEDS_MAX
                    && error_kinds.insert(error_kind)
                {
                    self.seeds.push(input);
                }
                tried += 1;
            }
        }
        eprintln!("{tried} inputs, {} kinds of refusals", error_kinds.len());
    }

    /// Runs the parser on one input and returns its error, if any. Panics if the parser exceeds the
    /// memory limit.
    fn parse_within_memory<T, E>(
        &self,
        input: &[u8],
        parse: &mut impl FnMut(&[u8]) -> Result<T, E>,
    ) -> Option<E> {
        let mut error = None;
        let allocations = allocation_counter::measure(|| error = parse(input).err());
        let limit = self.memory + self.memory_per_byte * input.len();
        assert!(
            allocations.bytes_max <= limit as u64,
            "{} bytes of memory for {} bytes of input",
            allocations.bytes_max,
            input.len()
        );
        error
    }

    /// Returns the kind of the parser's error, if any.
    fn try_one<T, E: Display>(
        &self,
        input: &[u8],
        parse: &mut impl FnMut(&[u8]) -> Result<T, E>,
    ) -> Option<String> {
        let guard = PrintOnPanic(input);
        let error = self.parse_within_memory(input, parse);
        drop(guard);
        Some(kind(&error?.to_string()))
    }
}

/// Reduces an error message to its kind, by removing input-specific numbers and quoted text.
fn kind(error: &str) -> String {
    let pieces = error.split(['"', '`', '\'']).step_by(2);
    pieces.flat_map(str::chars).filter(|c| c.is_alphabetic()).take(200).collect()
}

/// A guard that prints the input if it is dropped during a panic.
struct PrintOnPanic<'a>(&'a [u8]);

impl Drop for PrintOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the input was, in hex: {}", hex::encode(self.0));
        }
    }
}

fn duration() -> Duration {
    let seconds = match std::env::var("BERTH_FUZZ") {
        Ok(seconds) => seconds.parse().expect("BERTH_FUZZ is a number of seconds"),
        Err(_) => 2,
    };
    Duration::from_secs(seconds)
}

#[expect(clippy::disallowed_methods, reason = "the smoke test runs for a fixed wall-clock time")]
fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::panic::{AssertUnwindSafe, catch_unwind};

    /// Fuzzes a toy parser, whose input is a length byte, the byte 7 and a payload, with the bug
    /// `fault` injected. Returns whether the fuzzer found a failure.
    fn finds_fault(fault: fn(&[u8])) -> bool {
        let parse = |input: &[u8]| {
            let [length, 7, rest @ ..] = input else { return Err("no header") };
            fault(input);
            if usize::from(*length) == rest.len() { Ok(()) } else { Err("wrong length") }
        };
        let fuzz = Fuzz::new([vec![3, 7, 1, 2, 3]]);
        catch_unwind(AssertUnwindSafe(|| fuzz.run(parse))).is_err()
    }

    #[test]
    fn errors_differing_only_in_values_have_same_kind() {
        assert_eq!(kind("field `a1` is 7 bytes long"), kind("field `b` is 12 bytes long"));
        assert_ne!(kind("too long"), kind("too short"));
    }

    #[test]
    fn fuzzer_finds_no_fault_in_correct_parser() {
        assert!(!finds_fault(|_| ()));
    }

    #[test]
    fn unchecked_length_field_is_detected() {
        assert!(finds_fault(|input| {
            let _ = input[2..][usize::from(input[0]) - 1];
        }));
    }

    #[test]
    fn excessive_allocation_from_length_field_is_detected() {
        assert!(finds_fault(|input| drop(vec![0_u8; usize::from(input[0]) << 16])));
    }
}
