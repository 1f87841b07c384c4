//! Manages the limit of open files, including sockets, and rejects connections when the limit is nearly
//! reached.
//!
//! The kernel assigns each new file the lowest free descriptor number. A connection whose descriptor is at or
//! above a bound is closed at once, which reserves the higher numbers for files and more important
//! connections without counting anything. These are the bounds for a limit of 1,024:
//!
//! ```text
//! 0 ............. 768 ........ 832 ........ 896 ........ 1024
//! Peers::Clients ──┘            │            │             │
//! Peers::Operators ─────────────┘            │             │
//! Peers::Bookies ────────────────────────────┘             │
//! files, and connections that the process makes itself ────┘
//! ```

use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Open-file limit below which a server warns, because a few hundred clients can exhaust it.
pub const FEW: usize = 4096;

/// Advice on how to raise the limit of open files, for use in log and error messages.
pub const ADVICE: &str = "raise the limit of open files with LimitNOFILE= in the systemd unit, `docker run --ulimit nofile=`, \
     or `ulimit -n`";

/// Minimum interval between two log lines about rejected connections.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The class of peers that a listener serves. When file descriptors run low, the classes are rejected in the
/// order listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peers {
    /// Producers and consumers, whose number only the users control.
    Clients,
    /// HTTP and control connections, which operators need to diagnose an overloaded process.
    Operators,
    /// Brokers and other bookies that write entries to a bookie.
    Bookies,
}

impl Peers {
    /// Returns the share of the descriptor limit that this class may use, in sixteenths.
    const fn sixteenths(self) -> usize {
        match self {
            Peers::Clients => 12,
            Peers::Operators => 13,
            Peers::Bookies => 14,
        }
    }

    /// Returns whether a newly accepted connection of this class may stay open. Makes one system call.
    pub fn admit(self, connection: &impl AsFd) -> bool {
        let number = usize::try_from(connection.as_fd().as_raw_fd()).unwrap_or(usize::MAX);
        self.may_have(number, limit())
    }

    fn may_have(self, number: usize, limit: usize) -> bool {
        number < self.most(limit)
    }

    /// Returns the maximum number of connections of this class under `limit`, if no other file were open.
    pub fn most(self, limit: usize) -> usize {
        limit / 16 * self.sixteenths()
    }
}

/// Returns the process's current soft limit of open files.
pub fn limit() -> usize {
    as_count(getrlimit(Resource::Nofile).current)
}

/// Returns how many descriptors all stores of the process may cache for reading. This is half of the share
/// that is reserved from connections, and at least 8.
pub(crate) fn kept_for_reading() -> usize {
    (limit() / 16).max(8)
}

/// Raises the soft limit of open files to the hard limit, and returns the resulting limit. The usual soft
/// limit of 1,024 protects programs that use `select`, which Magnetar does not.
pub fn raise_limit() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if as_count(current) < as_count(maximum) {
        // If the call fails, the old limit stays in effect.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    }
    limit()
}

fn as_count(limit: Option<u64>) -> usize {
    limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

/// A counter of rejected connections that rate-limits the log lines about them.
#[derive(Debug, Default)]
pub struct RejectionCounter(Mutex<(Option<Duration>, u64)>);

impl RejectionCounter {
    /// Counts a rejected connection. If a log line is due, returns the number of rejections since the
    /// previous line.
    pub fn count(&self, now: Duration) -> Option<u64> {
        let mut state = self.0.lock();
        state.1 += 1;
        if state.0.is_some_and(|logged| now < logged + LOG_INTERVAL) {
            return None;
        }
        state.0 = Some(now);
        Some(std::mem::take(&mut state.1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_peer_class_reserves_descriptors_for_more_important_ones() {
        for limit in [64, 1024, 20_000, 1 << 30] {
            let [clients, operators, bookies] =
                [Peers::Clients, Peers::Operators, Peers::Bookies].map(|peers| peers.most(limit));
            assert!(clients < operators && operators < bookies && bookies < limit, "{limit}");
            assert!(Peers::Clients.may_have(clients - 1, limit) && !Peers::Clients.may_have(clients, limit));
            assert!(
                Peers::Operators.may_have(clients, limit),
                "health checks are accepted when clients have used up their share"
            );
        }
        assert!(Peers::Clients.may_have(70_000, usize::MAX), "no limit at all");
    }

    #[test]
    fn the_limit_is_raised_to_the_hard_one() {
        let hard = as_count(getrlimit(Resource::Nofile).maximum);
        assert_eq!(raise_limit(), hard);
        assert_eq!(limit(), hard);
        let socket = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        assert!(Peers::Clients.admit(&socket));
    }

    #[test]
    fn rejections_are_logged_at_once_and_then_once_a_minute() {
        let rejections = RejectionCounter::default();
        let at = |second| rejections.count(Duration::from_secs(second));
        assert_eq!([at(5), at(6), at(64)], [Some(1), None, None]);
        assert_eq!([at(65), at(66), at(200)], [Some(3), None, Some(2)]);
    }
}
