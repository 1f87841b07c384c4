//! Decides how a job of ActiveMQ's scheduler is scheduled again, and searches for the times of jobs. No IO.
//!
//! The scheduler lists a job as its message was sent, without its next time or its remaining repeats. But it can list the jobs
//! of a range of time, so a search finds the second in which each is due. Times are those of the source's clock.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::Result;
use magnetar_proto_openwire::ids::DestinationKind;
use magnetar_proto_openwire::{Map, Message, Value};

use super::openwire::properties_of;

pub(super) const JOB_ID: &str = "scheduledJobId";
pub(super) const DELAY: &str = "AMQ_SCHEDULED_DELAY";
const PERIOD: &str = "AMQ_SCHEDULED_PERIOD";
const REPEAT: &str = "AMQ_SCHEDULED_REPEAT";
const CRON: &str = "AMQ_SCHEDULED_CRON";
pub(super) const OF_TIMING: [&str; 4] = [DELAY, PERIOD, REPEAT, CRON];
/// A job that is due sooner is left to the source, which might otherwise release it between its copy and its removal.
const NOTICE_MS: i64 = 3_000;
/// The seconds since 1970 that are searched.
const ALL_SECONDS: Range<i64> = 0..1 << 40;

/// A job as the scheduler has listed it.
pub(super) struct Job {
    pub(super) id: String,
    pub(super) properties: Map,
    pub(super) message: Message,
}

impl Job {
    /// Returns `None` for a message that is no part of a listing.
    pub(super) fn of(message: Message) -> Result<Option<Job>> {
        let properties = properties_of(&message)?;
        let Some(Value::Text(id)) = properties.get(JOB_ID).cloned() else { return Ok(None) };
        Ok(Some(Job { id, properties, message }))
    }

    fn number(&self, name: &str) -> i64 {
        let number = match self.properties.get(name) {
            Some(Value::Text(text)) => text.parse().ok(),
            other => other.and_then(Value::as_integer),
        };
        number.unwrap_or(0)
    }

    fn has_cron(&self) -> bool {
        matches!(self.properties.get(CRON), Some(Value::Text(entry)) if !entry.is_empty())
    }

    /// Returns the time of the first occurrence by the producer's clock, unless the job has a cron entry.
    pub(super) fn first_ms(&self) -> i64 {
        let delay_ms = self.number(DELAY);
        self.message.fields.timestamp_ms.saturating_add(if delay_ms > 0 {
            delay_ms
        } else {
            self.number(PERIOD)
        })
    }

    /// Returns the reason why the job cannot be moved, whatever its time is.
    pub(super) fn obstacle(&self) -> Option<&'static str> {
        match self.message.fields.original_destination.as_ref().map(|destination| destination.kind) {
            None => Some("this release of ActiveMQ does not list their destinations"),
            Some(DestinationKind::TemporaryQueue | DestinationKind::TemporaryTopic) => {
                Some("some are for a temporary destination")
            }
            // Such a job is listed with the cron entry that has started it. Only its id, which names no producer, differs.
            _ if self.has_cron() && self.id.matches(':').count() < 3 => {
                Some("some are the repeats that a cron entry has started")
            }
            _ => None,
        }
    }

    /// Returns the message that schedules the job in Magnetar, if it is due in the given second. Returns `None` if the job
    /// is almost due, or if an unknown part of its repeats is over.
    pub(super) fn rescheduled(mut self, second: i64, source_now_ms: i64, own_now_ms: i64) -> Option<Message> {
        let due_ms = second * 1_000;
        let notice_ms = due_ms - source_now_ms;
        if notice_ms < NOTICE_MS {
            return None;
        }
        if !self.has_cron() {
            let period_ms = self.number(PERIOD);
            let is_first = notice_ms > period_ms
                || due_ms.abs_diff(self.first_ms()).saturating_add(1_000) < period_ms.unsigned_abs() / 2;
            if self.number(REPEAT) > 0 && !is_first {
                return None;
            }
            // The end of the second is never too early.
            self.properties.set(DELAY, Value::Long(notice_ms + 1_000));
        }
        self.properties.0.retain(|(name, _)| name != JOB_ID);
        let fields = &mut self.message.fields;
        fields.properties = Some(self.properties.encode());
        fields.destination = fields.original_destination.take();
        // Magnetar takes a job's id from its message.
        fields.id.as_mut()?.text = Some(self.id);
        // The listing has overwritten these two.
        fields.jms_type = None;
        fields.is_persistent = true;
        fields.transaction = None;
        fields.is_first_of_group = false;
        // Both schedulers start the time to live at the release. Magnetar takes its length from the time of this send.
        if fields.expiration_ms > 0 && fields.timestamp_ms > 0 {
            fields.expiration_ms = own_now_ms.saturating_add(fields.expiration_ms - fields.timestamp_ms);
        }
        Some(self.message)
    }
}

/// The ids of jobs, each with the time in ms at which it is probably due.
pub(super) type Sought = BTreeMap<String, i64>;

pub(super) enum Step {
    /// The jobs of these seconds must be listed, and be passed to [`Search::narrow`].
    List(Range<i64>),
    /// These jobs are due in this second, unless they have been released meanwhile.
    Found(i64, Sought),
}

/// A search that splits ranges of seconds until each is one second long. It finds the earliest jobs first.
#[derive(Default)]
pub(super) struct Search {
    /// The ranges that have jobs. The earliest one is last.
    open: Vec<(Range<i64>, Sought)>,
}

impl Search {
    pub(super) fn new(jobs: Sought) -> Search {
        let mut search = Search::default();
        search.add(ALL_SECONDS, jobs);
        search
    }

    fn add(&mut self, seconds: Range<i64>, jobs: Sought) {
        if !jobs.is_empty() {
            self.open.push((seconds, jobs));
        }
    }

    pub(super) fn next_step(&mut self) -> Option<Step> {
        let (seconds, jobs) = self.open.last()?;
        if seconds.end - seconds.start == 1 {
            return self.open.pop().map(|(seconds, jobs)| Step::Found(seconds.start, jobs));
        }
        // A split at the expected times saves most steps. The scheduler rounds a time up, so it may be in the next second.
        let expected = jobs.values().flat_map(|ms| ms / 1_000..ms / 1_000 + 3);
        let mut bounds =
            Vec::from_iter(expected.filter(|bound| seconds.start < *bound && *bound < seconds.end));
        bounds.sort_unstable();
        let split = bounds.get(bounds.len() / 2).copied().unwrap_or(seconds.start.midpoint(seconds.end));
        Some(Step::List(seconds.start..split))
    }

    pub(super) fn narrow(&mut self, listed: Range<i64>, ids: &BTreeSet<String>) {
        let Some((seconds, jobs)) = self.open.pop() else { return };
        let (early, late): (Sought, Sought) = jobs.into_iter().partition(|(id, _)| ids.contains(id));
        self.add(listed.end..seconds.end, late);
        self.add(listed, early);
    }
}

#[cfg(test)]
mod tests {
    use magnetar_proto_openwire::ids::{Destination, MessageId};

    use super::*;

    const SENT_MS: i64 = 1_000_000;
    const ID: &str = "ID:host-1:1:1:1:7";

    fn listed(id: &str, timing: &[(&str, Value)]) -> Job {
        let mut properties = Map::default();
        properties.set(JOB_ID, Value::Text(id.into()));
        for (name, value) in timing {
            properties.set(name, value.clone());
        }
        let mut message = Message::default();
        message.fields.id = Some(MessageId::default());
        message.fields.timestamp_ms = SENT_MS;
        message.fields.expiration_ms = SENT_MS + 500_000;
        message.fields.original_destination =
            Some(Destination { kind: DestinationKind::Queue, name: "q".into() });
        message.fields.properties = Some(properties.encode());
        Job::of(message).unwrap().unwrap()
    }

    #[test]
    fn a_job_keeps_its_id_destination_time_and_time_to_live() {
        let job = listed(ID, &[(DELAY, Value::Text("60000".into()))]);
        let message = job.rescheduled(1_060, SENT_MS + 20_000, 7).unwrap();
        assert_eq!(properties_of(&message).unwrap(), Map(vec![(DELAY.into(), Value::Long(41_000))]));
        assert_eq!(message.fields.id.unwrap().to_string(), ID);
        assert_eq!(message.fields.destination.unwrap().name, "q");
        assert_eq!(message.fields.expiration_ms, 500_007);
    }

    #[test]
    fn a_job_stays_if_it_is_almost_due_or_its_limited_repeats_have_begun() {
        for (repeats, second, now_ms, is_moved) in [
            (0, 1_060, SENT_MS + 58_000, false),
            (5, 1_060, SENT_MS + 10_000, true),
            (5, 1_120, SENT_MS + 70_000, false),
            (-1, 1_120, SENT_MS + 70_000, true),
        ] {
            let job = listed(ID, &[(PERIOD, Value::Long(60_000)), (REPEAT, Value::Int(repeats))]);
            assert_eq!(job.rescheduled(second, now_ms, 0).is_some(), is_moved, "{repeats} {second}");
        }
    }

    #[test]
    fn the_repeats_of_a_cron_entry_are_not_taken_for_a_second_entry() {
        let timing = [(CRON, Value::Text("0 * * * *".into())), (REPEAT, Value::Int(3))];
        assert_eq!(listed(ID, &timing).obstacle(), None);
        assert!(listed("ID:host-1:1", &timing).obstacle().is_some());
    }

    #[test]
    fn the_search_finds_each_second_in_order_also_if_the_expected_times_are_wrong() {
        let due = [("a", 1_000_i64), ("b", 1_001), ("c", 1_001), ("d", 9_000_000)];
        for (error_ms, listings_max) in [(0, 12), (-700, 12), (3_600_000, 160), (i64::MIN, 160)] {
            let sought = due.iter().map(|(id, second)| ((*id).to_owned(), second * 1_000 + error_ms));
            let mut search = Search::new(sought.collect());
            let mut found = Vec::new();
            let mut listings = 0;
            while let Some(step) = search.next_step() {
                match step {
                    Step::List(seconds) => {
                        let within = due.iter().filter(|(_, second)| seconds.contains(second));
                        let ids = BTreeSet::from_iter(within.map(|(id, _)| (*id).to_owned()));
                        search.narrow(seconds, &ids);
                        listings += 1;
                    }
                    Step::Found(second, jobs) => found.extend(jobs.into_keys().map(|id| (id, second))),
                }
            }
            assert_eq!(found, due.map(|(id, second)| (id.to_owned(), second)));
            assert!(listings <= listings_max, "{listings} listings with an error of {error_ms} ms");
        }
    }
}
