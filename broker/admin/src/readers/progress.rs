//! Decides whether a Kafka group that has members keeps up with its topic. This module does no I/O.

use magnetar_broker_maintenance::inventory::history::{Point, STEP_SECONDS};
use magnetar_broker_topic::Why;
use magnetar_common::text::{age, count};

use super::Reader;

/// Age of the oldest uncommitted message from which a group is behind. It is twice the commit interval of Kafka Streams.
const BEHIND_SECONDS: u64 = 60;
/// Number of points of the history that span that interval. A backlog rises and falls within them.
const COMMIT_POINTS: usize = 3;

impl Reader {
    /// Completes the diagnosis of a Kafka group with its progress and its assignment. `history` is that of the topic.
    pub fn explain_group(&self, history: &[Point], why: &mut Why) {
        if why.flowing
            && let Some(reason) = falling_behind(self.lag.messages, self.age_seconds, history)
        {
            why.flowing = false;
            why.because += &format!("; {reason}");
        }
        why.because += &self.explain_assignment();
    }
}

fn falling_behind(lag: u64, age_seconds: Option<u64>, history: &[Point]) -> Option<String> {
    let seconds = age_seconds.filter(|seconds| lag > 0 && *seconds >= STEP_SECONDS)?;
    // The history has the sum over all readers, so it describes only a group that has most of the backlog.
    if let Some(points @ [first, .., last]) = history.last_chunk::<{ 3 * COMMIT_POINTS }>()
        && is_rising(points)
        && lag > last.msg_backlog / 2
    {
        return Some(format!(
            "it is falling behind: the topic's backlog has grown from {} to {} in {}",
            count(first.msg_backlog),
            count(last.msg_backlog),
            age(last.time - first.time)
        ));
    }
    (seconds >= BEHIND_SECONDS)
        .then(|| format!("it is behind: the oldest of them was published {} ago", age(seconds)))
}

/// Returns whether the backlog has left its earlier range, and has not fallen since the last commit interval.
fn is_rising(points: &[Point]) -> bool {
    let backlogs = Vec::from_iter(points.iter().map(|point| point.msg_backlog));
    let (earlier, latest) = backlogs.split_at(backlogs.len() - COMMIT_POINTS);
    latest.iter().min() > earlier[..COMMIT_POINTS].iter().max() && latest.last() > earlier.last()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(lag: u64, age_seconds: u64, backlogs: &[u64]) -> Option<String> {
        let point = |(step, backlog): (u64, &u64)| Point {
            time: step * STEP_SECONDS,
            msg_backlog: *backlog,
            ..Point::default()
        };
        falling_behind(lag, Some(age_seconds), &Vec::from_iter((0..).zip(backlogs).map(point)))
    }

    #[test]
    fn a_lag_that_grows_steadily_or_is_old_is_reported() {
        assert_eq!(
            reason(950, 12, &[5_000, 0, 220, 478, 452, 709, 674, 932, 907, 990]).unwrap(),
            "it is falling behind: the topic's backlog has grown from 0 to 990 in 80 s"
        );
        assert_eq!(reason(5, 300, &[]).unwrap(), "it is behind: the oldest of them was published 5 min ago");
    }

    #[test]
    fn rare_commits_and_the_backlog_of_another_reader_are_not_reported() {
        assert_eq!(reason(290, 29, &[0, 100, 200, 5, 105, 205, 9, 109, 209]), None);
        let rising = Vec::from_iter((1..=9).map(|step| step * 100));
        assert_eq!(reason(290, 29, &rising), None);
        assert_eq!(reason(900, 4, &rising), None);
    }

    #[test]
    fn a_group_that_catches_up_after_a_burst_is_not_falling_behind() {
        assert_eq!(reason(500, 50, &[0, 0, 0, 0, 900, 800, 700, 600, 500]), None);
    }
}
