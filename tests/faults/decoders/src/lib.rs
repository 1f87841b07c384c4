//! Checks the decoders of AMQP, OpenWire, RocketMQ, Kafka, Pulsar and selectors with arbitrary input.
//!
//! The property tests of this crate and the fuzz targets in `fuzz/` call the same checks. A check panics if a
//! decoder panics, if a result depends on how the input was split, if a round trip changes a value, or if a
//! decoder allocates far more than the size of its input. This crate must never depend on topics or connections.
//!
//! The first byte of a protocol's input selects a decoder, so that a mutation reaches an inner decoder without
//! having to keep the lengths and checksums around it valid.

mod amqp;
mod entries;
mod kafka;
mod memory;
mod openwire;
mod pulsar;
mod rocketmq;
mod seeds;
mod selector;
mod stream;
#[cfg(test)]
mod tests;

use std::fmt::Debug;

use memory::Meter;

/// The check of one protocol, with its valid inputs and its memory limit.
pub struct Target {
    /// The name of the fuzz target.
    pub name: &'static str,
    /// Returns valid inputs, from which mutations start.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Returns whether the decoders have accepted the input.
    check: fn(&[u8], &mut Meter) -> bool,
    /// Maximum number of bytes that a decoder may allocate for each byte of input. Decoded values are much larger
    /// than empty encoded ones, and a growing list briefly holds three times the size of its items.
    ratio_max: usize,
    /// Number of bytes that a decoder may allocate in addition, whatever the size of its input.
    fixed_bytes: usize,
}

pub const AMQP: Target = Target {
    name: "amqp",
    seeds: seeds::amqp::all,
    check: amqp::check,
    ratio_max: 128,
    fixed_bytes: 4 << 10,
};

pub const OPENWIRE: Target = Target {
    name: "openwire",
    seeds: seeds::openwire::all,
    check: openwire::check,
    ratio_max: 128,
    fixed_bytes: 4 << 10,
};

pub const ROCKETMQ: Target = Target {
    name: "rocketmq",
    seeds: seeds::rocketmq::all,
    check: rocketmq::check,
    ratio_max: 192,
    fixed_bytes: 4 << 10,
};

pub const KAFKA: Target = Target {
    name: "kafka",
    seeds: seeds::kafka::all,
    check: kafka::check,
    ratio_max: 192,
    // The generated decoders reserve up to 1024 items of each nested list, if that many bytes are left.
    fixed_bytes: 128 << 10,
};

pub const PULSAR: Target = Target {
    name: "pulsar",
    seeds: seeds::pulsar::all,
    check: pulsar::check,
    ratio_max: 320,
    // The frame decoder grows the read buffer for the next read.
    fixed_bytes: 2 * pulsar::FRAME_BYTES_MAX,
};

pub const SELECTOR: Target = Target {
    name: "selector",
    seeds: seeds::selector::all,
    check: selector::check,
    ratio_max: 192,
    fixed_bytes: 4 << 10,
};

pub const TARGETS: [Target; 6] = [AMQP, OPENWIRE, ROCKETMQ, KAFKA, PULSAR, SELECTOR];

/// The result of a check that has found no fault.
pub struct Outcome {
    /// Whether the decoders have accepted the input.
    pub is_accepted: bool,
    /// The highest ratio of a decoder's peak memory to the size of its input. It is 0 for a small input.
    pub memory_ratio: usize,
}

impl Target {
    /// Checks the decoders with one input, and panics on a fault.
    pub fn run(&self, input: &[u8]) -> Outcome {
        let mut meter = Meter::new(self.ratio_max, self.fixed_bytes);
        let is_accepted = (self.check)(input, &mut meter);
        Outcome { is_accepted, memory_ratio: meter.worst_ratio() }
    }
}

/// Asserts that two values are equal. Values that print the same count as equal, because NaN differs from itself.
#[track_caller]
fn assert_same<T: PartialEq + Debug>(left: &T, right: &T, fault: &str) {
    if left != right {
        assert_eq!(format!("{left:?}"), format!("{right:?}"), "{fault}");
    }
}
