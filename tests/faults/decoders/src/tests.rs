//! Runs each check on its valid inputs, on their beginnings, and on mutations of them.
//!
//! The random seed is fixed. `PROPTEST_RNG_SEED` selects another one, and `PROPTEST_CASES` sets the number of
//! mutated inputs.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, RngSeed, TestRunner};

use crate::{AMQP, KAFKA, OPENWIRE, PULSAR, ROCKETMQ, SELECTOR, Target};

const CASES: u32 = 10_000;
const RNG_SEED: u64 = 1;

/// Maximum size of a valid input that is cut at every position and mutated. Larger ones take most of the time.
const SMALL_BYTES_MAX: usize = 2 << 10;

/// Extreme lengths and counts, as fixed-size numbers and as varints.
const NUMBERS: [&[u8]; 8] = [
    b"\0\0\0\0",
    b"\0\x10\0\0",
    b"\x7f\xff\xff\xff",
    b"\xff\xff\xff\xff",
    b"\x7f\xff",
    b"\x80\x80\x80\x01",
    b"\xff\xff\xff\xff\x07",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
];

#[derive(Clone, Debug)]
enum Mutation {
    Overwrite(Vec<u8>),
    Insert(Vec<u8>),
    Add(i8),
    Remove(usize),
    Duplicate(usize),
    Truncate,
}

impl Mutation {
    fn apply(&self, input: &mut Vec<u8>, at: usize) {
        let mut tail = input.split_off(at);
        match self {
            Mutation::Overwrite(bytes) => {
                input.extend_from_slice(bytes);
                tail.drain(..bytes.len().min(tail.len()));
            }
            Mutation::Insert(bytes) => input.extend_from_slice(bytes),
            Mutation::Add(difference) => {
                if let Some(byte) = tail.first_mut() {
                    *byte = byte.wrapping_add_signed(*difference);
                }
            }
            Mutation::Remove(length) => {
                tail.drain(..tail.len().min(*length));
            }
            Mutation::Duplicate(length) => input.extend(tail.iter().take(*length)),
            Mutation::Truncate => tail.clear(),
        }
        input.append(&mut tail);
    }
}

fn mutation() -> impl Strategy<Value = Mutation> {
    let bytes = || prop_oneof![2 => vec(any::<u8>(), 1), 1 => select(&NUMBERS[..]).prop_map(Vec::from)];
    prop_oneof![
        6 => bytes().prop_map(Mutation::Overwrite),
        2 => bytes().prop_map(Mutation::Insert),
        4 => (-4..=4_i8).prop_map(Mutation::Add),
        2 => (1..8_usize).prop_map(Mutation::Remove),
        2 => (1..32_usize).prop_map(Mutation::Duplicate),
        1 => Just(Mutation::Truncate),
    ]
}

/// Generates a mutated seed. A long seed is chosen more often, because it has more positions.
fn mutated(seeds: &[Vec<u8>]) -> impl Strategy<Value = Vec<u8>> {
    let weighted = Vec::from_iter(seeds.iter().flat_map(|seed| vec![seed; seed.len().div_ceil(16)]));
    (any::<Index>(), vec((mutation(), any::<Index>()), 1..4)).prop_map(move |(seed, mutations)| {
        let mut input = seed.get(&weighted).to_vec();
        for (mutation, at) in mutations {
            let at = at.index(input.len() + 1);
            mutation.apply(&mut input, at);
        }
        input
    })
}

fn config() -> Config {
    // The default configuration has the values of the environment variables.
    let mut config = Config { failure_persistence: None, ..Config::default() };
    if std::env::var_os("PROPTEST_CASES").is_none() {
        config.cases = CASES;
    }
    if config.rng_seed == RngSeed::Random {
        config.rng_seed = RngSeed::Fixed(RNG_SEED);
    }
    config
}

fn test(target: &Target) {
    let mut seeds = (target.seeds)();
    let mut worst_ratio = 0;
    for seed in &seeds {
        let outcome = target.run(seed);
        assert!(outcome.is_accepted, "a valid input is refused: {}", seed.escape_ascii());
        worst_ratio = worst_ratio.max(outcome.memory_ratio);
    }
    println!(
        "{}: {} valid inputs, which need up to {worst_ratio} times their size",
        target.name,
        seeds.len()
    );
    seeds.retain(|seed| seed.len() <= SMALL_BYTES_MAX);
    for seed in &seeds {
        for length in 0..seed.len() {
            target.run(&seed[..length]);
        }
    }
    let result = TestRunner::new(config()).run(&mutated(&seeds), |input| {
        target.run(&input);
        Ok(())
    });
    if let Err(failure) = result {
        panic!("{failure}");
    }
}

#[test]
fn amqp_decoders_withstand_damaged_input() {
    test(&AMQP);
}

#[test]
fn openwire_decoders_withstand_damaged_input() {
    test(&OPENWIRE);
}

#[test]
fn rocketmq_decoders_withstand_damaged_input() {
    test(&ROCKETMQ);
}

#[test]
fn kafka_decoders_withstand_damaged_input() {
    test(&KAFKA);
}

#[test]
fn pulsar_decoders_withstand_damaged_input() {
    test(&PULSAR);
}

#[test]
fn selectors_withstand_damaged_input() {
    test(&SELECTOR);
}
