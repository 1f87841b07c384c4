//! Measures the peak memory of a decoder, and panics if it exceeds a limit.
//!
//! `allocation_counter` installs the global allocator and counts for each thread. It does not see the allocations
//! of zstd's C library.

/// Minimum size of an input whose ratio is recorded. Fixed costs dominate the ratio of a smaller one.
const RATIO_INPUT_BYTES_MIN: usize = 4 << 10;

/// Limits the memory of decoders in proportion to their input.
pub(crate) struct Meter {
    ratio_max: usize,
    fixed_bytes: usize,
    worst_ratio: usize,
}

impl Meter {
    pub(crate) fn new(ratio_max: usize, fixed_bytes: usize) -> Meter {
        Meter { ratio_max, fixed_bytes, worst_ratio: 0 }
    }

    pub(crate) fn worst_ratio(&self) -> usize {
        self.worst_ratio
    }

    /// Runs a decoder whose input has `input_bytes` bytes.
    #[track_caller]
    pub(crate) fn measure<T>(&mut self, input_bytes: usize, decode: impl FnOnce() -> T) -> T {
        let bytes_max = input_bytes * self.ratio_max + self.fixed_bytes;
        let (decoded, peak_bytes) = with_peak(bytes_max, decode);
        if input_bytes >= RATIO_INPUT_BYTES_MIN {
            self.worst_ratio = self.worst_ratio.max(peak_bytes / input_bytes);
        }
        decoded
    }
}

/// Runs work whose memory limit does not depend on the size of its input, such as decompression.
#[track_caller]
pub(crate) fn within<T>(bytes_max: usize, work: impl FnOnce() -> T) -> T {
    with_peak(bytes_max, work).0
}

#[track_caller]
fn with_peak<T>(bytes_max: usize, work: impl FnOnce() -> T) -> (T, usize) {
    let mut result = None;
    let peak_bytes = allocation_counter::measure(|| result = Some(work())).bytes_max as usize;
    assert!(peak_bytes <= bytes_max, "a decoder allocated {peak_bytes} bytes, but its limit is {bytes_max}");
    (result.expect("`measure` calls its closure"), peak_bytes)
}
