//! Coverage-guided fuzzing, for `cargo xtask fuzz`.
//!
//! libFuzzer exits the process, so each process fuzzes one parser. A test may call [`Fuzz::run`]
//! several times, and `BERTH_FUZZ_TARGET` selects the call by its index, counted from 0.

use crate::Fuzz;
use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{env, fs};

static CALLS: AtomicUsize = AtomicUsize::new(0);

/// Writes the seeds and the dictionary into `BERTH_FUZZ_DIRECTORY`, and fuzzes the parser if
/// `BERTH_FUZZ_TARGET` selects it. Returns false if these environment variables are not set.
pub fn run<T, E: Display>(fuzz: &Fuzz, parse: &mut impl FnMut(&[u8]) -> Result<T, E>) -> bool {
    let Some(directory) = env::var_os("BERTH_FUZZ_DIRECTORY").map(PathBuf::from) else {
        return false;
    };
    let call = CALLS.fetch_add(1, Ordering::Relaxed).to_string();
    if env::var("BERTH_FUZZ_TARGET") != Ok(call) {
        return true;
    }
    let corpus = directory.join("corpus");
    fs::create_dir_all(&corpus).expect("a writable directory");
    for (number, seed) in fuzz.seeds.iter().enumerate() {
        fs::write(corpus.join(format!("seed-{number}")), seed).expect("a writable corpus");
    }
    let mut dictionary = String::from("# The words of the test.\n");
    // libFuzzer accepts only dictionary entries of 1 to 64 bytes.
    for word in fuzz.words.iter().filter(|word| (1..=64).contains(&word.len())) {
        let escaped: String = word.iter().map(|byte| format!("\\x{byte:02x}")).collect();
        dictionary += &format!("\"{escaped}\"\n");
    }
    fs::write(directory.join("dictionary"), dictionary).expect("a writable directory");
    // Also format the parser's error, to check that formatting does not panic.
    search(|input| drop(fuzz.parse_within_memory(input, parse).map(|error| error.to_string())));
    panic!("bolero returned without running libFuzzer");
}

fn search(check: impl FnMut(&[u8])) {
    let mut check = AssertUnwindSafe(check);
    bolero::check!().for_each(move |input: &[u8]| (*check)(input));
}
