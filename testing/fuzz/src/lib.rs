//! A mutation fuzzer for parsers. It needs no instrumented build, so it runs wherever the tests do. See docs/develop/testing.md.
//!
//! A target is an ignored test next to the parser. It fails if it panics or takes too long. Accepted inputs become samples, so that inputs
//! drift away from the originals but stay mostly valid.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Number of inputs per target if [`EXECUTIONS`] is not set.
const DEFAULT_EXECUTIONS: u64 = 20_000;
/// Environment variable with the number of inputs per target.
pub const EXECUTIONS: &str = "PRIMACY_FUZZ_EXECUTIONS";
/// Environment variable with the seconds after which a target gets no further input. The default is no limit.
pub const SECONDS: &str = "PRIMACY_FUZZ_SECONDS";
/// Environment variable with the seed. The default is random.
pub const SEED: &str = "PRIMACY_FUZZ_SEED";

/// Maximum input length in bytes. Input sizes are limited elsewhere, and longer inputs would only slow the fuzzer down.
const MAX_INPUT_BYTES: usize = 4096;
/// Maximum size of the sample pool.
const MAX_SAMPLES: usize = 400;
/// Maximum time for one input on a busy machine. It detects exponential run time. The inputs are too short to reveal quadratic time.
const INPUT_TIMEOUT: Duration = Duration::from_secs(5);

/// Boundary values for arithmetic, and characters that are special in grammars.
const SPECIAL_TOKENS: [&[u8]; 36] = [
    b"0",
    b"-1",
    b"9223372036854775807",
    b"-9223372036854775808",
    b"18446744073709551616",
    b"4294967296",
    b"1e309",
    b"1e-400",
    b"NaN",
    b".",
    b"0x",
    b"00",
    b"\0",
    b"\xff",
    b"\xef\xbb\xbf",
    b"\xed\xa0\x80",
    b"\r\n",
    b"\n",
    b"\t",
    b" ",
    b"\"",
    b"'",
    b"\\",
    b"{",
    b"}",
    b"[",
    b"]",
    b":",
    b",",
    b"null",
    b"true",
    b"/",
    b"%",
    b"=",
    "\u{2028}".as_bytes(),
    "\u{10ffff}".as_bytes(),
];

/// Calls `target` with mutations of the samples. `target` returns true if it accepts the input.
///
/// # Panics
/// If `target` panics or takes too long. The output includes the input and the seed.
pub fn bytes(samples: &[&[u8]], target: impl Fn(&[u8]) -> bool) {
    let seed = number(SEED).unwrap_or_else(|| rand::rng().next_u64());
    bytes_with_seed(seed, samples, target);
}

fn bytes_with_seed(seed: u64, samples: &[&[u8]], target: impl Fn(&[u8]) -> bool) {
    let executions = number(EXECUTIONS).unwrap_or(DEFAULT_EXECUTIONS);
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut pool: Vec<Vec<u8>> = samples.iter().map(|sample| sample.to_vec()).collect();
    let accepted = Cell::new(0_u64);
    let limit = number(SECONDS).map_or(Duration::MAX, Duration::from_secs);
    let (start, mut execution) = (Instant::now(), 0);
    while execution < executions && start.elapsed() < limit {
        // Start with the unchanged samples.
        let input = match samples.get(usize::try_from(execution).unwrap_or(usize::MAX)) {
            Some(sample) => sample.to_vec(),
            None => mutated(&pool, &mut rng),
        };
        let began = Instant::now();
        match catch_unwind(AssertUnwindSafe(|| target(&input))) {
            Ok(false) => {}
            Ok(true) => {
                accepted.set(accepted.get() + 1);
                let place = if pool.len() < MAX_SAMPLES {
                    pool.push(Vec::new());
                    pool.len() - 1
                } else {
                    rng.random_range(samples.len().min(MAX_SAMPLES - 1)..MAX_SAMPLES)
                };
                pool[place].clone_from(&input);
            }
            Err(panic) => {
                eprintln!(
                    "{SEED}={seed}, input {execution}: b\"{}\"",
                    input.escape_ascii()
                );
                resume_unwind(panic);
            }
        }
        let took = began.elapsed();
        assert!(
            took < INPUT_TIMEOUT,
            "{SEED}={seed}, input {execution} took {took:?}: b\"{}\"",
            input.escape_ascii()
        );
        execution += 1;
    }
    println!(
        "{execution} inputs, {} of them accepted; {SEED}={seed}",
        accepted.get()
    );
}

/// Like [`bytes`], for a target that takes text. Replaces invalid UTF-8.
pub fn text(samples: &[&str], target: impl Fn(&str) -> bool) {
    let samples: Vec<&[u8]> = samples.iter().map(|sample| sample.as_bytes()).collect();
    bytes(&samples, |input| target(&String::from_utf8_lossy(input)));
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Returns a mutated sample or, rarely, random bytes.
fn mutated(pool: &[Vec<u8>], rng: &mut ChaCha8Rng) -> Vec<u8> {
    if pool.is_empty() || rng.random_ratio(1, 50) {
        let mut noise = vec![0; rng.random_range(0..64)];
        rng.fill_bytes(&mut noise);
        return noise;
    }
    let mut input = pool[rng.random_range(0..pool.len())].clone();
    for _ in 0..=rng.random_range(0_u32..5) {
        let other = &pool[rng.random_range(0..pool.len())];
        change(&mut input, other, rng);
    }
    input.truncate(MAX_INPUT_BYTES);
    input
}

fn change(input: &mut Vec<u8>, other: &[u8], rng: &mut ChaCha8Rng) {
    let at = rng.random_range(0..=input.len());
    let end = at + rng.random_range(0..=(input.len() - at).min(32));
    match rng.random_range(0..8) {
        0 if at < input.len() => input[at] ^= 1 << rng.random_range(0..8),
        1 if at < input.len() => input[at] = rng.random(),
        2 => drop(input.drain(at..end)),
        3 => input.truncate(at),
        4 => {
            let again = input[at..end].repeat(rng.random_range(1..8));
            drop(input.splice(at..at, again));
        }
        5 => {
            let from = rng.random_range(0..=other.len());
            let to = from + rng.random_range(0..=(other.len() - from).min(64));
            drop(input.splice(at..end, other[from..to].to_vec()));
        }
        6 => {
            let token = SPECIAL_TOKENS[rng.random_range(0..SPECIAL_TOKENS.len())];
            drop(input.splice(at..end, token.to_vec()));
        }
        // Replace a whole word with one from another sample.
        _ => {
            let word = |byte: &u8| byte.is_ascii_alphanumeric();
            let from = input[..at]
                .iter()
                .rposition(|byte| !word(byte))
                .map_or(0, |place| place + 1);
            let to = input[at..]
                .iter()
                .position(|byte| !word(byte))
                .map_or(input.len(), |place| at + place);
            let words: Vec<&[u8]> = other
                .split(|byte| !word(byte))
                .filter(|word| !word.is_empty())
                .collect();
            if !words.is_empty() {
                let new = words[rng.random_range(0..words.len())];
                drop(input.splice(from..to, new.to_vec()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No sample triggers the fault, but a small mutation does. The seed is fixed, because a few seeds miss it.
    #[test]
    #[should_panic(expected = "found")]
    fn a_hidden_fault_is_found() {
        bytes_with_seed(1, &[b"{\"lag\": 10}", b"{\"lag\": -5}"], |input| {
            assert!(!input.windows(3).any(|part| part == b"-10"), "found");
            input.starts_with(b"{")
        });
    }
}
