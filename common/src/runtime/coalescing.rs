//! When idle workers let requests gather instead of waking for each, as a network card coalesces interrupts.
//!
//! A wake-up with its system calls and its sync costs ten times as much as a small message, and disks allow only so many
//! syncs a second. But clients that wait for each answer would only be slowed. So it is tried, and kept for as long as the
//! same number of bytes a second arrives with it as without. Sans-IO: time and counts in, pauses out.

use std::ops::RangeInclusive;
use std::time::Duration;

/// Over which a rate is measured.
const WINDOW: Duration = Duration::from_millis(50);
/// With fewer, too little would gather.
const READS_PER_SECOND_MIN: f64 = 2_500.0;
/// Larger reads are worth their wake-up.
const READ_BYTES_MAX: u64 = 16 << 10;
/// With a smaller share of the rate, clients wait for us. What is missing to 1 is the noise of a window.
const SHARE_MIN: f64 = 0.85;
/// Coalescing lasts so long before the rate without it is measured again; longer each time.
const SPAN: RangeInclusive<Duration> = Duration::from_millis(200)..=Duration::from_secs(3);
/// After a try that slowed clients; longer each time.
const BACKOFF: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(15);
const GROWTH: u32 = 4;

/// From all clients, since the start.
#[derive(Clone, Copy, Default)]
pub(super) struct Received {
    pub(super) reads: u64,
    pub(super) bytes: u64,
}

#[derive(Clone, Copy, Default)]
struct Sample {
    at: Duration,
    received: Received,
}

impl Sample {
    fn bytes_per_second(self, since: Sample) -> f64 {
        (self.received.bytes - since.received.bytes) as f64 / (self.at - since.at).as_secs_f64()
    }

    fn is_dense(self, since: Sample) -> bool {
        let reads = self.received.reads - since.received.reads;
        reads as f64 >= READS_PER_SECOND_MIN * (self.at - since.at).as_secs_f64()
            && self.received.bytes - since.received.bytes <= reads * READ_BYTES_MAX
    }
}

enum Mode {
    Off { until: Duration },
    On { since: Sample, rate_before: f64 },
}

/// Shared by all workers, which pause until the same moment.
pub(super) struct Coalescing {
    pause: Duration,
    mode: Mode,
    window: Sample,
    span: Duration,
    backoff: Duration,
    /// The end of the last pause, and what had arrived before it.
    paused: Sample,
}

impl Coalescing {
    pub(super) fn new(pause: Duration) -> Self {
        Coalescing {
            pause,
            mode: Mode::Off { until: Duration::ZERO },
            window: Sample::default(),
            span: *SPAN.start(),
            backoff: *BACKOFF.start(),
            paused: Sample::default(),
        }
    }

    /// How long a worker without tasks pauses before it looks at its sockets.
    pub(super) fn on_idle(&mut self, now: Duration, received: Received) -> Duration {
        if now >= self.window.at + WINDOW {
            self.end_window(Sample { at: now, received });
        }
        // No second pause before a socket was read: a worker that finds tasks after a pause has not looked at any.
        let has_read = received.reads > self.paused.received.reads;
        if matches!(self.mode, Mode::On { .. }) && has_read && now >= self.paused.at {
            self.paused = Sample { at: now + self.pause, received };
        }
        self.paused.at.saturating_sub(now)
    }

    fn end_window(&mut self, now: Sample) {
        let begun = std::mem::replace(&mut self.window, now);
        match self.mode {
            Mode::Off { until } if now.at >= until && now.is_dense(begun) => {
                self.mode = Mode::On { since: now, rate_before: now.bytes_per_second(begun) };
            }
            Mode::On { since, rate_before } if now.bytes_per_second(since) < rate_before * SHARE_MIN => {
                self.mode = Mode::Off { until: now.at + self.backoff };
                (self.span, self.backoff) = (*SPAN.start(), (self.backoff * GROWTH).min(*BACKOFF.end()));
            }
            Mode::On { since, .. } if now.at >= since.at + self.span => {
                self.mode = Mode::Off { until: now.at };
                (self.span, self.backoff) = ((self.span * GROWTH).min(*SPAN.end()), *BACKOFF.start());
            }
            Mode::On { .. } | Mode::Off { .. } => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAUSE: Duration = Duration::from_micros(500);
    const SECONDS: u64 = 60;

    struct Server {
        machine: Coalescing,
        now: Duration,
        received: Received,
    }

    impl Server {
        fn new() -> Self {
            Server { machine: Coalescing::new(PAUSE), now: Duration::ZERO, received: Received::default() }
        }

        fn idle(&mut self) -> Duration {
            self.machine.on_idle(self.now, self.received)
        }

        /// Wake-ups a second under a client that sends `bytes` each `gap_us`; one that `waits` counts that from its last
        /// answer.
        fn serve(&mut self, gap_us: u64, bytes: u64, waits: bool) -> u64 {
            let (end, before) = (self.now + Duration::from_secs(SECONDS), self.received.reads);
            let mut next = self.now;
            while self.now < end {
                self.now = next.max(self.now + self.idle());
                self.received.reads += 1;
                while next <= self.now {
                    self.received.bytes += bytes;
                    next = if waits { self.now } else { next } + Duration::from_micros(gap_us);
                }
            }
            (self.received.reads - before) / SECONDS
        }
    }

    #[test]
    fn a_dense_stream_is_served_once_a_pause() {
        let wake_ups = Server::new().serve(100, 1024, false);
        assert!((2_000..2_200).contains(&wake_ups), "{wake_ups} for 10,000 messages");
    }

    #[test]
    fn sparse_and_large_messages_never_wait() {
        for (gap_us, bytes) in [(1_000, 1024), (100, 64 << 10)] {
            let mut server = Server::new();
            server.serve(gap_us, bytes, false);
            assert_eq!(server.machine.paused.at, Duration::ZERO, "{bytes} bytes each {gap_us} µs");
        }
    }

    #[test]
    fn a_client_that_waits_for_each_answer_keeps_its_rate_also_between_streams() {
        let mut server = Server::new();
        assert!(server.serve(200, 1024, true) > 4_950);
        assert!(server.serve(100, 1024, false) < 4_300);
        assert!(server.serve(200, 1024, true) > 4_800);
    }

    #[test]
    fn workers_pause_until_the_same_moment_and_not_again_before_a_read() {
        let mut server = Server::new();
        (server.now, server.received) = (WINDOW, Received { reads: 500, bytes: 500 });
        for left in [PAUSE, PAUSE / 2, Duration::ZERO, Duration::ZERO] {
            assert_eq!(server.idle(), left);
            server.now += PAUSE / 2;
        }
        server.received.reads += 1;
        assert_eq!(server.idle(), PAUSE);
    }
}
