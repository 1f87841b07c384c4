//! Releases and parks the messages of a holding log. The target's owner recognises a repeated release by the message's id.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use magnetar_broker_topic::dead_letter_notes;
use magnetar_common::crash_points::{self, CrashPoint};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;

use super::{
    CLOCK_SKEW_MS, Checked, Due, HeldMessage, Host, Log, Rank, Release, Schedule, Sender, Source, Verdict,
    Verdicts, logs,
};

/// Maximum number of entries of one release. They must fit into one packet between brokers.
const RELEASED_MAX: usize = 128;

/// The log of delayed messages, as the runner sees it.
pub(super) struct Delayed<'a, H> {
    pub(super) schedule: &'a Schedule,
    pub(super) host: &'a H,
}

impl<H: Host> Source for Delayed<'_, H> {
    type Target = TopicName;
    type Message = HeldMessage;
    type Error = H::Error;

    const SORTS_BACKLOG: bool = false;

    fn parse(&self, position: Position, stored: Bytes) -> Option<Due<TopicName, HeldMessage>> {
        let message = HeldMessage::parse(&self.schedule.log.name, position, stored)?;
        // A committed or parked message has no time, and follows those that wait already.
        let due_ms = message.due_ms().unwrap_or_else(|| self.host.messaging().node.clock.unix_ms());
        let rank = Rank { due_ms, first_position: position, position };
        Some(Due { target: message.target.clone(), rank, message })
    }

    fn sender_of(&self, message: &HeldMessage) -> Option<Sender> {
        message.sender()
    }

    fn prepare(&self) -> BoxFuture<'_, Result<(), H::Error>> {
        self.schedule.note_doubt(self.host);
        Box::pin(async { Ok(()) })
    }

    fn release<'a>(
        &'a self,
        _: &'a TopicName,
        messages: Vec<Checked<HeldMessage>>,
        verdicts: &'a mut Verdicts,
    ) -> BoxFuture<'a, Result<(), H::Error>> {
        Box::pin(self.schedule.release_due(self.host, messages, verdicts))
    }
}

/// The state of one attempt.
struct Progress<'a, H: Host> {
    /// The messages that need no retry once their entries are acknowledged.
    passed_on: Vec<Position>,
    verdicts: &'a mut Verdicts,
    last_error: Option<H::Error>,
}

impl<H: Host> Progress<'_, H> {
    /// Notes why a message was not stored, and returns whether later ones may pass it.
    fn note_error(&mut self, position: Position, error: H::Error) -> bool {
        let is_refused = H::refuses_one_message(&error);
        if is_refused {
            self.verdicts.insert(position, Verdict::Refused);
        }
        self.last_error = Some(error);
        is_refused
    }
}

impl Schedule {
    /// Releases or parks the messages that nobody has recalled, and then acknowledges their entries.
    async fn release_due<H: Host>(
        &self,
        host: &H,
        messages: Vec<Checked<HeldMessage>>,
        verdicts: &mut Verdicts,
    ) -> Result<(), H::Error> {
        let node = &host.messaging().node;
        let mut positions = Vec::new();
        let mut turns = Vec::new();
        for Checked { message, .. } in &messages {
            positions.push(message.position);
            turns.push(self.turns.lock(&message.position).await);
        }
        let are_held = self.log.are_held(positions).await?;
        if !node.ownership.is_owned(&self.log.name) {
            // A new owner may have accepted a recall. It has then fenced the cursor, so this write fails.
            self.log.acknowledge(Vec::new()).await?;
        }
        let mut progress = Progress::<H> { passed_on: Vec::new(), verdicts, last_error: None };
        let mut permitted = Vec::new();
        let mut parked = Vec::new();
        for (Checked { message, lost_access }, is_held) in messages.into_iter().zip(are_held) {
            if !is_held {
                progress.verdicts.insert(message.position, Verdict::Ended);
            } else if let Some(lost) = lost_access {
                if message.has_target(node).await? {
                    parked.push(message.parked(&lost));
                } else {
                    progress.passed_on.push(message.position);
                }
            } else {
                permitted.push(message);
            }
        }
        park(host, &parked, &mut progress).await;
        self.release_in_order(host, &permitted, &mut progress).await;
        if !progress.passed_on.is_empty() {
            crash_points::reached(CrashPoint::HeldMessageReleased).await;
            self.log.acknowledge(progress.passed_on.clone()).await?;
            for position in &progress.passed_on {
                progress.verdicts.insert(*position, Verdict::Ended);
            }
        }
        progress.last_error.map_or(Ok(()), Err)
    }

    /// Releases messages until their target takes no more.
    async fn release_in_order<H: Host>(
        &self,
        host: &H,
        messages: &[HeldMessage],
        progress: &mut Progress<'_, H>,
    ) {
        let mut next = 0;
        let mut end = messages.len();
        while next < messages.len() {
            let released = self.release(host, &messages[next..end]).await;
            match released {
                Ok(count) => {
                    for message in &messages[next..next + count] {
                        progress.passed_on.push(message.position);
                    }
                    next += count;
                    end = messages.len();
                }
                Err(error) => {
                    if !progress.note_error(messages[next].position, error) {
                        return;
                    }
                    next += 1;
                    // A run of refused messages would otherwise be sent again for each of them.
                    end = next + 1;
                }
            }
        }
    }

    /// Appends the first messages to their common target, and returns how many need no retry. That is at least one, and an error
    /// is about the first message.
    pub(super) async fn release<H: Host>(
        &self,
        host: &H,
        messages: &[HeldMessage],
    ) -> Result<usize, H::Error> {
        let first = &messages[0];
        // A message without an id goes alone, because a repeated release would not be recognised.
        let is_alike = |next: &&HeldMessage| {
            first.id().is_some() && next.id().is_some() && next.incarnation() == first.incarnation()
        };
        let messages =
            &messages[..1 + messages[1..].iter().take(RELEASED_MAX - 1).take_while(is_alike).count()];
        if !first.has_target(&host.messaging().node).await? {
            tracing::debug!(topic = %first.target, "dropping held messages, because their topic was deleted");
            return Ok(messages.len());
        }
        let now_ms = host.messaging().node.clock.unix_ms();
        let earliest_ms =
            messages.iter().map(|message| message.earliest_release_ms(self.kind)).min().unwrap_or(0);
        let release = Release {
            entries: messages.iter().map(|message| message.released(now_ms)).collect(),
            ids: messages.iter().map(HeldMessage::id).collect(),
            since_ms: earliest_ms.saturating_sub(CLOCK_SKEW_MS),
            may_be_repeated: messages.iter().any(HeldMessage::is_overdue)
                || earliest_ms <= self.doubtful_until_ms.load(Ordering::Relaxed),
        };
        let stored = host.release(&first.target, release).await;
        if !stored.as_ref().is_ok_and(|count| *count == messages.len()) {
            self.note_doubt(host);
        }
        stored
    }
}

/// Holds messages again for the topic of parked messages, so that a failure there delays no message of their old target.
async fn park<H: Host>(host: &H, parked: &[HeldMessage], progress: &mut Progress<'_, H>) {
    let mut appends = Vec::new();
    for message in parked {
        appends.push(logs::append(host, Log::Delayed, &message.target, None, message.overdue()));
    }
    let results = join_all(appends).await;
    let count = results.iter().filter(|result| result.is_ok()).count();
    for (message, result) in parked.iter().zip(results) {
        match result {
            Ok(_) => progress.passed_on.push(message.position),
            Err(error) => _ = progress.note_error(message.position, error),
        }
    }
    if count > 0 {
        let reason = parked[0].property(dead_letter_notes::REASON);
        tracing::warn!(topic = %parked[0].target, count, reason, "parked delayed messages; an administrator can replay or skip them");
    }
}
