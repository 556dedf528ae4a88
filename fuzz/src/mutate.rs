//! Random mutations of fuzz inputs.

use rand::Rng;

/// Byte values that often trigger edge cases: sign boundaries, the length markers of berth's
/// variable-length integers (one, two, four and eight bytes), and JSON delimiters.
const BYTES: [u8; 12] = [0, 1, 0x7f, 0x80, 0xff, 250, 251, 252, 253, 254, b'"', b'{'];
/// Extreme values for length and count fields.
const NUMBERS: [u64; 10] = [
    0,
    1 << 16,
    1 << 20,
    50 << 20,
    (1 << 31) - 1,
    1 << 32,
    (1 << 40) + 1,
    i64::MAX as u64,
    u64::MAX - 3,
    u64::MAX,
];
/// Inputs above this length are not grown by repetition or by splicing in a seed.
const LENGTH_MAX: usize = 64 << 10;

pub fn mutate(input: &mut Vec<u8>, seeds: &[Vec<u8>], words: &[Vec<u8>], random: &mut impl Rng) {
    let from = random.random_range(0..=input.len());
    let length = random.random_range(0..=(input.len() - from).min(64));
    let part = from..from + length;
    let is_long = input.len() > LENGTH_MAX;
    match random.random_range(0..10) {
        0 => input.truncate(from),
        1 => drop(input.drain(part)),
        2 if from < input.len() => input[from] ^= 1 << random.random_range(0..8),
        3 if from < input.len() => input[from] = BYTES[random.random_range(0..BYTES.len())],
        4 => {
            let number = NUMBERS[random.random_range(0..NUMBERS.len())].to_le_bytes();
            let width = [2, 4, 8][random.random_range(0..3)].min(input.len() - from);
            input[from..from + width].copy_from_slice(&number[..width]);
        }
        5 => {
            // Replace the chosen byte range with an extreme length value, encoded as one of berth's
            // variable-length integers.
            let number = NUMBERS[random.random_range(0..NUMBERS.len())].to_le_bytes();
            input.splice(part, [253].into_iter().chain(number));
        }
        6 if !is_long => {
            let repeated: Vec<u8> = input[part.clone()].repeat(random.random_range(1..50));
            input.splice(part, repeated);
        }
        7 if !is_long => {
            let other = &seeds[random.random_range(0..seeds.len())];
            let start = random.random_range(0..=other.len());
            let end = random.random_range(start..=other.len());
            input.splice(part, other[start..end].iter().copied());
        }
        8 if !words.is_empty() => {
            let word = &words[random.random_range(0..words.len())];
            input.splice(part, word.iter().copied());
        }
        _ => {
            let random_bytes: [u8; 4] = random.random();
            input.splice(part, random_bytes);
        }
    }
}
