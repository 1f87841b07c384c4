//! The limit of open files (sockets included), and which connections are refused when it is nearly reached.
//!
//! The kernel gives each new file the lowest free number. So a connection with a number at or above a bound
//! is closed at once, which keeps the numbers above for files and for more important connections. Nothing has
//! to be counted. The bounds for a limit of 1,024:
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

/// What to do about a low limit, for messages.
pub const ADVICE: &str = "allow the process more open files: LimitNOFILE= of its systemd unit, `docker run --ulimit nofile=`, or `ulimit -n`";

/// Time between two log lines about refused connections.
const TELL_EVERY: Duration = Duration::from_secs(60);

/// Who connects to a listener, the first to be refused first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peers {
    /// Producers and consumers: as many as users start.
    Clients,
    /// HTTP and control: needed to see why a process is full.
    Operators,
    /// Writers of entries: brokers and other bookies.
    Bookies,
}

impl Peers {
    /// Numbers of open files that these may take, in sixteenths of the limit.
    const fn sixteenths(self) -> usize {
        match self {
            Peers::Clients => 12,
            Peers::Operators => 13,
            Peers::Bookies => 14,
        }
    }

    /// Whether a connection of these, just accepted, may stay. Costs a system call.
    pub fn admit(self, connection: &impl AsFd) -> bool {
        let number = usize::try_from(connection.as_fd().as_raw_fd()).unwrap_or(usize::MAX);
        self.may_have(number, limit())
    }

    fn may_have(self, number: usize, limit: usize) -> bool {
        number < self.most(limit)
    }

    /// The connections there may be under a limit, if nothing else were open.
    pub fn most(self, limit: usize) -> usize {
        limit / 16 * self.sixteenths()
    }
}

/// Files that this process may have open now.
pub fn limit() -> usize {
    as_count(getrlimit(Resource::Nofile).current)
}

/// Descriptors that all stores of the process may keep open to read faster: half of what connections may not
/// take, and at least 8.
pub fn kept_for_reading() -> usize {
    (limit() / 16).max(8)
}

/// Raises the soft limit to the hard one, and returns the limit that holds now. The usual 1,024 are for
/// programs that use `select`, which this one does not.
pub fn raise_limit() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if as_count(current) < as_count(maximum) {
        // If that is refused, the old limit holds.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    }
    limit()
}

fn as_count(limit: Option<u64>) -> usize {
    limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

/// Counts refused connections, for one log line now and then.
#[derive(Debug, Default)]
pub struct Refusals(Mutex<(Option<Duration>, u64)>);

impl Refusals {
    /// Counts one more. `Some` when a line is due: how many there were since the last one.
    pub fn count(&self, now: Duration) -> Option<u64> {
        let mut state = self.0.lock();
        state.1 += 1;
        if state.0.is_some_and(|told| now < told + TELL_EVERY) {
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
    fn each_kind_of_peer_leaves_room_for_those_that_matter_more() {
        for limit in [64, 1024, 20_000, 1 << 30] {
            let [clients, operators, bookies] =
                [Peers::Clients, Peers::Operators, Peers::Bookies].map(|peers| peers.most(limit));
            assert!(clients < operators && operators < bookies && bookies < limit, "{limit}");
            assert!(Peers::Clients.may_have(clients - 1, limit) && !Peers::Clients.may_have(clients, limit));
            assert!(Peers::Operators.may_have(clients, limit), "health is answered when clients took all");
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
    fn refusals_are_told_at_once_and_then_together_once_a_minute() {
        let refusals = Refusals::default();
        let at = |second| refusals.count(Duration::from_secs(second));
        assert_eq!([at(5), at(6), at(64)], [Some(1), None, None]);
        assert_eq!([at(65), at(66), at(200)], [Some(3), None, Some(2)]);
    }
}
