//! Tests the options of a queue, and what its cursor remembers about deliveries.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_message::Entry;
use magnetar_proto_pulsar::entry;
use tokio::sync::oneshot;

use crate::dispatch::{Ending, MessageId, Part};
use crate::testing::*;
use crate::*;

/// The id in the key under which a test attaches its queue.
pub(super) const QUEUE: u64 = 99;

pub(super) fn text_of(entry: &Bytes) -> String {
    String::from_utf8_lossy(&entry::split(entry).unwrap().payload).into_owned()
}

/// Gives a message one level of priority for each exclamation mark. One that starts with a tilde lives for a minute, and
/// one that ends with a full stop closes its group.
pub(super) fn describe(entry: &Entry) -> Traits {
    let text = text_of(&entry.bytes);
    Traits {
        priority: text.matches('!').count() as u8,
        ttl_ms: text.starts_with('~').then_some(60_000),
        closes_group: text.ends_with('.'),
    }
}

pub(super) fn plain() -> QueueOptions {
    QueueOptions { drops_head: true, describe, ..QueueOptions::default() }
}

/// Records dead letters, and refuses them while `is_full` is set.
#[derive(Default)]
pub(super) struct Letters {
    pub(super) stored: Mutex<Vec<(String, Exit)>>,
    pub(super) is_full: Mutex<bool>,
}

impl DeadLetterTarget for Letters {
    fn store(
        &self,
        _: MessageId,
        entry: Bytes,
        exit: Exit,
        _: u32,
    ) -> BoxFuture<'static, Result<(), String>> {
        if *self.is_full.lock().unwrap() {
            return std::future::ready(Err("full".into())).boxed();
        }
        self.stored.lock().unwrap().push((text_of(&entry), exit));
        std::future::ready(Ok(())).boxed()
    }
}

/// A protocol with the holders 1 and 2, whose names are 11 and 12.
pub(super) struct Protocol {
    pub(super) peer: Peer,
    pub(super) opened: QueueOpened,
}

impl Protocol {
    pub(super) async fn attach(topic: &Handle, options: QueueOptions) -> Protocol {
        let peer = Peer::new(topic);
        let client = peer.subscribe(QUEUE, "s", SubscriptionType::Shared).client;
        let opened = topic.attach_queue("s", peer.consumer(QUEUE), client, options).await.unwrap();
        Protocol { peer, opened }
    }

    pub(super) fn command(&self, command: QueueCommand) {
        self.peer.topic.command_queue(self.peer.consumer(QUEUE), 0, vec![command]);
    }

    pub(super) fn join(&self, holder: u64, held: &[MessageId]) {
        self.join_as(holder, held, Ending::Failed);
    }

    pub(super) fn join_as(&self, holder: u64, held: &[MessageId], when_lost: Ending) {
        self.command(QueueCommand::Join { holder, name: holder + 10, held: held.to_vec(), when_lost });
        self.command(QueueCommand::Resumed { name: holder + 10 });
    }

    /// Adds a consumer with the holder's number.
    pub(super) async fn consume(&self, holder: u64, credit: i64, was_active: bool) {
        self.peer.join(holder, "s", SubscriptionType::Shared, 0).await;
        self.command(QueueCommand::Consume {
            holder,
            consumer: holder,
            was_active,
            prefetch: 0,
            takes_all: false,
        });
        self.command(QueueCommand::Credit { consumer: holder, change: credit });
    }

    pub(super) fn settle(&self, holder: u64, message: MessageId, how: Settlement) {
        self.command(QueueCommand::Settle { holder, messages: vec![message], how });
    }

    pub(super) async fn status(&self, waits: bool) -> QueueStatus {
        let (reply, status) = oneshot::channel();
        self.command(QueueCommand::Status { waits, reply });
        status.await.unwrap()
    }

    pub(super) async fn pull(&self, holder: u64) -> Option<Delivery> {
        let (reply, pulled) = oneshot::channel();
        self.command(QueueCommand::Pull { terms: PullTerms::one_for(holder), reply });
        pulled.await.unwrap().messages.pop().map(|message| message.delivery)
    }

    /// Pulls with a deadline, and returns each message with its count of failed attempts.
    async fn pop(&self, count_max: usize, seconds: u64, is_ordered: bool) -> Vec<(MessageId, u32)> {
        let invisible_for = Some(Duration::from_secs(seconds));
        let terms = PullTerms { count_max, invisible_for, is_ordered, ..PullTerms::one_for(NO_HOLDER) };
        let (reply, pulled) = oneshot::channel();
        self.command(QueueCommand::Pull { terms, reply });
        let messages = pulled.await.unwrap().messages;
        messages.into_iter().map(|message| (message.id, message.delivery.redelivery_count)).collect()
    }

    fn watch(&self, is_ordered: bool) -> oneshot::Receiver<()> {
        let (reply, woken) = oneshot::channel();
        self.command(QueueCommand::Watch { is_ordered, reply });
        woken
    }

    async fn extend(&self, message: MessageId, attempt: u32, seconds: u64) -> bool {
        let (reply, is_extended) = oneshot::channel();
        let invisible_for = Duration::from_secs(seconds);
        self.command(QueueCommand::Extend { message, attempt: Some(attempt), invisible_for, reply });
        is_extended.await.unwrap()
    }

    /// Pulls all messages for holder 1, and returns each with its count of failed attempts.
    pub(super) async fn pull_all(&self) -> Vec<(String, u32)> {
        let mut pulled = Vec::new();
        while let Some(delivery) = self.pull(1).await {
            pulled.push((text_of(&delivery.bytes), delivery.redelivery_count));
        }
        pulled
    }

    pub(super) async fn pull_texts(&self) -> Vec<String> {
        self.pull_all().await.into_iter().map(|(text, _)| text).collect()
    }
}

pub(super) async fn publish(topic: &Handle, texts: &[&str]) -> Vec<MessageId> {
    Peer::producing(topic).await.send_all(texts).await.into_iter().map(MessageId::from).collect()
}

/// Returns a stored topic and one in memory.
pub(super) async fn both_kinds(world: &World) -> [Handle; 2] {
    let (in_memory, _) = open_in_memory(world.env.clone(), "memory".parse().unwrap()).await.unwrap();
    [world.topic().await, in_memory]
}

#[tokio::test]
async fn a_pulled_message_shows_which_commands_the_queue_has_seen() {
    let world = World::start().await;
    let topic = world.topic().await;
    let queue = Protocol::attach(&topic, plain()).await;
    queue.join(1, &[]);
    publish(&topic, &["first"]).await;
    topic.command_queue(queue.peer.consumer(QUEUE), 7, Vec::new());
    assert_eq!(queue.pull(1).await.unwrap().epoch, Some(7));
}

#[tokio::test]
async fn an_urgent_message_comes_first_after_a_reload_and_after_a_requeue() {
    let world = World::start().await;
    let topic = world.topic().await;
    let options = QueueOptions { priority_max: 2, ..plain() };
    let _before = Protocol::attach(&topic, options.clone()).await;
    Peer::producing(&topic).await.send_all(numbers(0..3_000)).await;
    publish(&topic, &["soon!", "now!!", "also now!!!"]).await;
    let topic = world.reload(&topic).await;
    let queue = Protocol::attach(&topic, options).await;
    queue.join(1, &[]);
    let first = queue.pull(1).await.unwrap();
    queue.settle(1, first.position.into(), Settlement::Requeue);
    assert_eq!(queue.pull_texts().await[..5], ["now!!", "also now!!!", "soon!", "0", "1"]);
}

#[tokio::test]
async fn messages_leave_in_order_by_expiry_overflow_rejection_and_exhaustion() {
    let world = World::start().await;
    for topic in both_kinds(&world).await {
        let letters = Arc::new(Letters::default());
        let options = QueueOptions {
            limit: LengthLimit { messages: None, bytes: Some(3) },
            failed_attempts_max: Some(1),
            message_ttl_ms: Some(1_000),
            dead_letters: Some(letters.clone()),
            ..plain()
        };
        let queue = Protocol::attach(&topic, options).await;
        queue.join(1, &[]);
        publish(&topic, &["a", "b", "c", "d"]).await;
        for how in [Settlement::Reject, Settlement::Requeue, Settlement::Release, Settlement::Requeue] {
            let delivery = queue.pull(1).await.unwrap();
            queue.settle(1, delivery.position.into(), how);
        }
        assert_eq!(queue.status(true).await.ready.messages, 1);
        world.clock.advance(Duration::from_secs(1));
        until("all are stored", || async { letters.stored.lock().unwrap().len() == 4 }).await;
        let expected =
            [("a", Exit::Dropped), ("b", Exit::Rejected), ("c", Exit::Exhausted), ("d", Exit::Expired)];
        assert_eq!(*letters.stored.lock().unwrap(), expected.map(|(text, exit)| (text.to_owned(), exit)));
        assert_eq!(queue.pull_texts().await, [""; 0]);
    }
}

#[tokio::test]
async fn an_expired_message_neither_leaves_nor_is_lent_until_the_policies_are_current() {
    for (message_ttl_ms, expected) in [(Some(60_000), &[][..]), (None, &["old"])] {
        let world = World::start().await;
        let topic = world.topic().await;
        let queue = Protocol::attach(&topic, QueueOptions { message_ttl_ms: Some(60_000), ..plain() }).await;
        queue.join(1, &[]);
        publish(&topic, &["old"]).await;
        world.env.policies_validity.expire();
        world.clock.advance(Duration::from_secs(120));
        assert_eq!(queue.pull_texts().await, [""; 0]);
        assert_eq!(queue.status(true).await.ready.messages, 1);

        queue.command(QueueCommand::Configure(Box::new(QueueOptions { message_ttl_ms, ..plain() })));
        queue.status(true).await;
        world.env.policies_validity.extend(Duration::MAX);
        world.clock.advance(Duration::from_secs(1));
        assert_eq!(queue.pull_texts().await, expected);
    }
}

#[tokio::test]
async fn a_message_stays_until_its_dead_letter_is_stored() {
    let world = World::start().await;
    let topic = world.topic().await;
    let letters = Arc::new(Letters { is_full: Mutex::new(true), ..Letters::default() });
    let options = QueueOptions { message_ttl_ms: Some(0), dead_letters: Some(letters.clone()), ..plain() };
    let queue = Protocol::attach(&topic, options.clone()).await;
    publish(&topic, &["a"]).await;
    assert_eq!(queue.status(true).await.leaving, 1);
    let topic = world.reload(&topic).await;
    *letters.is_full.lock().unwrap() = false;
    let queue = Protocol::attach(&topic, options).await;
    until("it has left", || async { queue.status(true).await.leaving == 0 }).await;
    assert_eq!(*letters.stored.lock().unwrap(), [("a".to_owned(), Exit::Expired)]);
}

/// Returns a queue whose target refuses the dead letters of 151 rejected messages, which is more than are written at a
/// time. The last of them shares a batch with a message that was requeued.
async fn queue_with_stuck_rejections(topic: &Handle) -> Protocol {
    let full = Arc::new(Letters { is_full: Mutex::new(true), ..Letters::default() });
    let queue = Protocol::attach(topic, QueueOptions { dead_letters: Some(full), ..plain() }).await;
    let mut producer = Peer::producing(topic).await;
    producer.send_all(numbers(0..150)).await;
    producer.send_with("batch", batch_of(2));
    producer.receipts(1).await;
    let mut held = Vec::new();
    while held.len() < 152 {
        held.extend(queue.pop(200, 60, false).await);
    }
    for (message, _) in &held[..151] {
        queue.settle(NO_HOLDER, *message, Settlement::Reject);
    }
    queue.settle(NO_HOLDER, held[151].0, Settlement::Requeue);
    assert_eq!(queue.status(true).await.leaving, 151);
    queue
}

#[tokio::test]
async fn a_rejected_message_is_not_delivered_again_if_its_queue_ends_before_its_dead_letter_is_stored() {
    for (detaches, reloads) in [(true, 0), (true, 1), (false, 1), (false, 2)] {
        let world = World::start().await;
        let mut topic = world.topic().await;
        let earlier = queue_with_stuck_rejections(&topic).await;
        if detaches {
            topic.connection_closed(earlier.peer.consumer(QUEUE).connection);
        }
        for _ in 0..reloads {
            topic = world.reload(&topic).await;
        }
        let letters = Arc::new(Letters::default());
        let options = QueueOptions { dead_letters: Some(letters.clone()), ..plain() };
        let queue = Protocol::attach(&topic, options).await;
        queue.join(1, &[]);
        assert_eq!(queue.pull_all().await, [("batch".into(), 1)]);
        until("all have left", || async { queue.status(true).await.leaving == 0 }).await;
        let texts = (0..150).map(|number| number.to_string()).chain(["batch".to_owned()]);
        assert_eq!(*letters.stored.lock().unwrap(), Vec::from_iter(texts.map(|text| (text, Exit::Rejected))));
    }
}

#[tokio::test]
async fn an_unfinished_rejection_discards_nothing_if_the_next_queue_has_no_target() {
    let world = World::start().await;
    let topic = world.topic().await;
    let _earlier = queue_with_stuck_rejections(&topic).await;
    let queue = Protocol::attach(&world.reload(&topic).await, plain()).await;
    queue.join(1, &[]);
    assert_eq!(queue.pull_all().await.len(), 152);
}

#[tokio::test]
async fn the_messages_that_wait_for_their_dead_letters_return_when_the_target_is_removed() {
    let world = World::start().await;
    for topic in both_kinds(&world).await {
        let queue = queue_with_stuck_rejections(&topic).await;
        queue.command(QueueCommand::Configure(Box::new(plain())));
        until("none waits", || async { queue.status(true).await.leaving == 0 }).await;
        queue.join(1, &[]);
        assert_eq!(queue.pull_all().await.len(), 152);
    }
}

#[tokio::test]
async fn a_move_keeps_the_leases_of_the_holders_that_resume_and_counts_the_others() {
    let world = World::start().await;
    let topic = world.topic().await;
    let queue = Protocol::attach(&topic, plain()).await;
    let ids = publish(&topic, &["kept", "abandoned", "waiting"]).await;
    for holder in [1, 2] {
        queue.join(holder, &[]);
        queue.pull(holder).await.unwrap();
    }
    let moved = Protocol::attach(&world.reload(&topic).await, plain()).await;
    assert_eq!((moved.opened.generation, moved.opened.doubtful_through), (queue.opened.generation, None));
    moved.join(1, &ids[..1]);
    moved.status(false).await;
    let mut pulling = std::pin::pin!(moved.pull_all());
    assert_eq!(pulling.as_mut().now_or_never(), None);
    assert_eq!(
        moved.status(false).await.unacknowledged,
        1,
        "nothing is delivered while holder 2 may come back"
    );
    world.clock.advance(Duration::from_secs(2));
    assert_eq!(pulling.await, [("abandoned".into(), 1), ("waiting".into(), 0)]);
    moved.settle(1, ids[0], Settlement::Release);
    assert_eq!(moved.pull_all().await, [("kept".into(), 0)]);
}

#[tokio::test]
async fn a_lease_ends_at_its_deadline_and_keeps_that_and_its_count_across_a_move() {
    let world = World::start().await;
    let topic = world.topic().await;
    let letters = Arc::new(Letters::default());
    let options =
        QueueOptions { failed_attempts_max: Some(1), dead_letters: Some(letters.clone()), ..plain() };
    let queue = Protocol::attach(&topic, options.clone()).await;
    let ids = publish(&topic, &["short", "long"]).await;
    assert_eq!(queue.pop(1, 10, false).await, [(ids[0], 0)]);
    assert_eq!(queue.pop(9, 100, false).await, [(ids[1], 0)]);
    let moved = Protocol::attach(&world.reload(&topic).await, options).await;
    assert_eq!(moved.pop(9, 10, false).await, []);
    let woken = moved.watch(false);
    moved.status(true).await;
    world.clock.advance(Duration::from_secs(11));
    woken.await.unwrap();
    assert_eq!(moved.pop(9, 10, false).await, [(ids[0], 1)]);
    assert!(!moved.extend(ids[0], 1, 1_000).await, "the first delivery's receipt is stale");
    assert!(moved.extend(ids[1], 1, 1_000).await);
    world.clock.advance(Duration::from_secs(200));
    until("it is exhausted", || async { !letters.stored.lock().unwrap().is_empty() }).await;
    assert_eq!(*letters.stored.lock().unwrap(), [("short".to_owned(), Exit::Exhausted)]);
    assert_eq!(moved.pop(9, 10, false).await, []);
}

#[tokio::test]
async fn an_ordered_pull_waits_until_no_earlier_message_is_held() {
    let world = World::start().await;
    let topic = world.topic().await;
    let queue = Protocol::attach(&topic, plain()).await;
    let mut producer = Peer::producing(&topic).await;
    producer.send_with("three", batch_of(3));
    let position = producer.receipts(1).await[0];
    let part = |index| MessageId { position, part: Some(Part { index, size: 3 }) };
    assert_eq!(queue.pop(2, 10, true).await, [(part(0), 0), (part(1), 0)]);
    assert!(queue.extend(part(0), 1, 1).await);
    world.clock.advance(Duration::from_secs(2));
    let mut woken = queue.watch(true);
    assert_eq!(queue.pop(9, 10, true).await, []);
    assert!(woken.try_recv().is_err());
    topic.acknowledge_for("s", Acks { cumulative: false, entries: vec![part(1).into()] }).await.unwrap();
    woken.await.unwrap();
    assert_eq!(queue.pop(9, 10, true).await, [(part(0), 1), (part(2), 0)]);
}

#[tokio::test]
async fn a_subscription_remembers_an_offset_within_a_batch() {
    let world = World::start().await;
    let mut topic = world.topic().await;
    let mut producer = Peer::producing(&topic).await;
    topic.create_subscription("keeps", StartPosition::Earliest, Default::default()).await.unwrap();
    for _ in 0..2 {
        producer.send_with("batch", batch_of(100));
    }
    producer.receipts(2).await;
    for index in [3, 70, 2, 0, 170, 100, 130, 99, 200] {
        topic.index_reader().await.unwrap().commit_offset("s", index).await.unwrap();
        topic = world.reload(&topic).await;
        assert_eq!(topic.subscription_index("s").await.unwrap(), Some(index));
    }
}

#[tokio::test]
async fn a_commit_has_no_effect_until_its_consumer_has_followed_the_last_reset() {
    let world = World::start().await;
    let topic = world.topic().await;
    topic.create_subscription("keeps", StartPosition::Earliest, Default::default()).await.unwrap();
    topic.index().await.unwrap();
    Peer::producing(&topic).await.send_all(numbers(0..6)).await;
    let commit = async |topic: &Handle, index| {
        topic.index_reader().await.unwrap().commit_offset("s", index).await.unwrap();
        topic.subscription_index("s").await.unwrap()
    };
    assert_eq!(commit(&topic, 5).await, Some(5));
    topic.reset_to_index("s", 4).await.unwrap();
    let followed = topic.pending_reset("s").await.unwrap().unwrap();
    topic.reset_to_index("s", 2).await.unwrap();
    topic.clear_pending_reset("s", followed).await.unwrap();

    let after_crash = world.topic().await;
    assert_eq!([commit(&after_crash, 5).await, commit(&after_crash, 1).await], [Some(2), Some(2)]);
    let last = after_crash.pending_reset("s").await.unwrap().unwrap();
    after_crash.clear_pending_reset("s", last).await.unwrap();
    assert_eq!([commit(&after_crash, 5).await, commit(&after_crash, 1).await], [Some(5), Some(1)]);
}

#[tokio::test]
async fn after_a_crash_the_backlog_is_doubtful_only_if_deliveries_had_begun() {
    let world = World::start().await;
    let topic = world.topic().await;
    let _first = Protocol::attach(&topic, plain()).await;
    let ids = publish(&topic, &["a", "b"]).await;
    let _second = Protocol::attach(&world.reload(&topic).await, plain()).await;
    // Opening the topic again without closing it fences the earlier owner.
    let third = Protocol::attach(&world.topic().await, plain()).await;
    assert_eq!(third.opened.doubtful_through, None);
    third.join(1, &[]);
    third.pull(1).await.unwrap();
    let fourth = Protocol::attach(&world.topic().await, plain()).await;
    assert_eq!(fourth.opened.doubtful_through, Some(ids[1].position));
}

#[tokio::test]
async fn the_single_active_consumer_keeps_its_role_across_a_move() {
    let world = World::start().await;
    let topic = world.topic().await;
    let options = QueueOptions { has_single_active_consumer: true, ..plain() };
    let queue = Protocol::attach(&topic, options.clone()).await;
    queue.join(1, &[]);
    queue.join(2, &[]);
    queue.status(true).await;
    let topic = world.reload(&topic).await;
    let mut moved = Protocol::attach(&topic, options).await;
    publish(&topic, &["a", "b"]).await;
    for (holder, was_active) in [(2, false), (1, true)] {
        moved.command(QueueCommand::Join {
            holder,
            name: holder + 10,
            held: Vec::new(),
            when_lost: Ending::Failed,
        });
        moved.consume(holder, 1, was_active).await;
        moved.command(QueueCommand::Resumed { name: holder + 10 });
    }
    assert_eq!(moved.peer.message().await.consumer, 1);
    assert_eq!(moved.status(true).await.ready.messages, 1, "the standby gets nothing although it has credit");
    moved.command(QueueCommand::Cancel { holder: 1, consumer: 1 });
    let next = moved.peer.message().await;
    assert_eq!((next.consumer, &*next.text), (2, "b"));
}

#[tokio::test]
async fn the_messages_of_a_batch_have_their_own_leases_and_counts() {
    let world = World::start().await;
    for (name, priority_max) in [("plain", 0), ("ranked", 1)] {
        let topic = world.named(name).await;
        let queue = Protocol::attach(&topic, QueueOptions { priority_max, ..plain() }).await;
        queue.join(1, &[]);
        let mut producer = Peer::producing(&topic).await;
        producer.send_with("three", batch_of(3));
        let position = producer.receipts(1).await[0];
        let part = |index| MessageId { position, part: Some(Part { index, size: 3 }) };
        let pull =
            || async { queue.pull(1).await.map(|delivery| (delivery.ack_set[0], delivery.redelivery_count)) };
        assert_eq!([pull().await, pull().await], [Some((0b001, 0)), Some((0b010, 0))]);
        queue.settle(1, part(0), Settlement::Requeue);
        assert_eq!(queue.status(true).await.ready.messages, 2);
        assert_eq!([pull().await, pull().await, pull().await], [Some((0b001, 1)), Some((0b100, 0)), None]);
        for index in 0..3 {
            queue.settle(1, part(index), Settlement::Acknowledge);
        }
        assert_eq!(queue.status(true).await.unacknowledged, 0);
        assert_eq!(topic.stats().await.unwrap().subscriptions["s"].msg_backlog, 0);
    }
}

#[tokio::test]
async fn a_purge_leaves_the_held_messages_and_frees_the_memory_of_the_others() {
    let world = World::start().await;
    let (topic, memory) = open_in_memory(world.env.clone(), "memory".parse().unwrap()).await.unwrap();
    let queue = Protocol::attach(&topic, plain()).await;
    queue.join(1, &[]);
    publish(&topic, &["a", "b", "c", "d"]).await;
    let first = queue.pull(1).await.unwrap();
    let second = queue.pull(1).await.unwrap();
    queue.settle(1, first.position.into(), Settlement::Requeue);
    let (reply, before) = oneshot::channel();
    queue.command(QueueCommand::Purge { reply });
    assert_eq!(before.await.unwrap().ready.messages, 3);
    queue.command(QueueCommand::Leave { holder: 1 });
    assert_eq!(queue.pull_all().await, [("b".into(), 1)]);
    queue.settle(1, second.position.into(), Settlement::Acknowledge);
    queue.status(true).await;
    assert_eq!(memory.bytes(), 0);
}

#[tokio::test]
async fn the_redelivery_count_of_every_subscription_type_survives_a_reload() {
    let world = World::start().await;
    for kind in [
        SubscriptionType::Exclusive,
        SubscriptionType::Failover,
        SubscriptionType::Shared,
        SubscriptionType::KeyShared,
    ] {
        let topic = world.named(kind.name()).await;
        let mut consumer = Peer::consuming(&topic, kind).await;
        let position = publish(&topic, &["a"]).await[0].position;
        consumer.message().await;
        topic.redeliver(consumer.consumer(0), vec![position], None);
        assert_eq!(consumer.message().await.redeliveries, 1);
        world.reload(&topic).await;
        let topic = world.named(kind.name()).await;
        assert_eq!(Peer::consuming(&topic, kind).await.message().await.redeliveries, 1, "{kind:?}");
    }
}

#[tokio::test]
async fn dead_letters_are_in_the_order_of_their_rejection() {
    let world = World::start().await;
    let letters = Arc::new(Letters::default());
    let topic = world.topic().await;
    let options = QueueOptions { dead_letters: Some(letters.clone()), ..plain() };
    let _before = Protocol::attach(&topic, options.clone()).await;
    let mut messages = publish(&topic, &["a", "b", "c"]).await;
    let queue = Protocol::attach(&world.reload(&topic).await, options).await;
    queue.join(1, &[]);
    queue.pull_all().await;
    messages.reverse();
    queue.command(QueueCommand::Settle { holder: 1, messages, how: Settlement::Reject });
    until("all are stored", || async { letters.stored.lock().unwrap().len() == 3 }).await;
    assert_eq!(
        Vec::from_iter(letters.stored.lock().unwrap().iter().map(|(text, _)| text.clone())),
        ["c", "b", "a"]
    );
}

#[tokio::test]
async fn only_a_bounded_part_of_a_burst_waits_for_a_consumer_that_does_not_read() {
    let world = World::start().await;
    let limit = LengthLimit { messages: Some(0), bytes: None };
    for (name, options, left_max) in [
        ("ttl", QueueOptions { message_ttl_ms: Some(0), ..plain() }, 0),
        ("limit", QueueOptions { limit, ..plain() }, 256),
    ] {
        let topic = world.named(name).await;
        let mut queue = Protocol::attach(&topic, options).await;
        queue.peer.join(1, "s", SubscriptionType::Shared, 0).await;
        queue.command(QueueCommand::Consume {
            holder: 1,
            consumer: 1,
            was_active: false,
            prefetch: u32::MAX,
            takes_all: false,
        });
        queue.status(true).await;
        publish(&topic, &["taken", "late"]).await;
        queue.command(QueueCommand::Credit { consumer: 1, change: 1 });
        assert_eq!(queue.peer.texts(1).await, ["taken"]);
        world.clock.advance(Duration::from_secs(1));
        assert_eq!(queue.status(true).await.ready.messages, 1);
        publish(&topic, &["later"; 300]).await;
        world.clock.advance(Duration::from_secs(31));
        assert!(queue.status(true).await.ready.messages <= left_max);
    }
}

#[tokio::test]
async fn a_held_message_keeps_only_its_own_ledger_and_no_acknowledged_one_comes_back() {
    let mut world = World::start().await;
    world.env.config.max_entries_per_ledger = 10;
    let mut topic = world.topic().await;
    let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
    let mut producer = Peer::producing(&topic).await;
    let mut positions = Vec::new();
    for round in 0..10 {
        positions.extend(producer.send_all(numbers(10 * round..10 * round + 10)).await);
    }
    consumer.messages(100).await;
    positions.remove(50);
    positions.remove(0);
    consumer.ack(0, &positions).await;
    let stats = |topic: Handle| async move { topic.internal_stats().await.unwrap() };
    until("the other ledgers are deleted", || async { stats(topic.clone()).await.number_of_entries <= 40 })
        .await;
    // The cursor forgets the deleted ledgers after one of its next writes.
    let has_forgotten =
        |stats: InternalStats| stats.cursors["s"].total_non_contiguous_deleted_messages_range <= 4;
    while !has_forgotten(stats(topic.clone()).await) {
        world.clock.advance(Duration::from_millis(1));
        consumer.ack(0, &positions[..1]).await;
    }
    topic.redeliver(consumer.consumer(0), Vec::new(), None);
    for is_reloaded in [false, true] {
        if is_reloaded {
            topic = world.reload(&topic).await;
            consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
        }
        assert_eq!(topic.stats().await.unwrap().subscriptions["s"].msg_backlog, 2);
        let next = publish(&topic, &["next"]).await[0].position;
        assert_eq!(consumer.texts(3).await, ["0", "50", "next"]);
        consumer.ack(0, &[next]).await;
    }
}

#[tokio::test]
async fn a_lease_that_ends_after_a_move_does_not_overtake_an_unread_message() {
    let limited = QueueOptions { limit: LengthLimit { messages: Some(9), bytes: None }, ..plain() };
    for options in [plain(), limited] {
        for how in [Settlement::Requeue, Settlement::Release] {
            let world = World::start().await;
            let topic = world.topic().await;
            let before = Protocol::attach(&topic, options.clone()).await;
            let ids = publish(&topic, &["a", "b", "c"]).await;
            assert_eq!(before.pop(3, 60, true).await.len(), 3);
            before.settle(NO_HOLDER, ids[0], Settlement::Requeue);
            before.status(true).await;

            let topic = world.reload(&topic).await;
            let queue = Protocol::attach(&topic, options.clone()).await;
            let ending = QueueCommand::Settle { holder: NO_HOLDER, messages: ids[1..].to_vec(), how };
            queue.command(ending);
            let mut popped = Vec::new();
            while popped.len() < 3 {
                popped.extend(queue.pop(3, 60, false).await.into_iter().map(|(id, _)| id));
            }
            assert_eq!(popped, ids);
        }
    }
}

#[tokio::test]
async fn a_queue_without_consumers_keeps_no_entries_beyond_the_budget_for_reads() {
    let texts = Vec::from_iter((0..30).map(|number| format!("{number:020000}")));
    for priority_max in [0, 1] {
        let mut world = World::start().await;
        world.env.limits.tail_cache_bytes = 1_000;
        world.env.read_budget = Arc::new(TailBudget::new(1_000));
        for topic in both_kinds(&world).await {
            let queue = Protocol::attach(&topic, QueueOptions { priority_max, ..plain() }).await;
            queue.join(1, &[]);
            publish(&topic, &Vec::from_iter(texts.iter().map(String::as_str))).await;
            queue.status(true).await;
            until("the queue frees what it has read", async || world.env.read_budget.used() <= 1_000).await;
            assert!(queue.pull_texts().await == texts, "every message is still delivered in order");
        }
    }
}

#[tokio::test]
async fn a_queue_without_consumers_does_not_examine_its_first_message_for_each_new_one() {
    static EXAMINED: Mutex<usize> = Mutex::new(0);
    fn counting(entry: &Entry) -> Traits {
        *EXAMINED.lock().unwrap() += usize::from(text_of(&entry.bytes) == "first");
        Traits::default()
    }
    let world = World::start().await;
    for topic in both_kinds(&world).await {
        let queue = Protocol::attach(&topic, QueueOptions { describe: counting, ..plain() }).await;
        queue.join(1, &[]);
        publish(&topic, &["first"]).await;
        queue.status(true).await;
        let before = *EXAMINED.lock().unwrap();
        for _ in 0..3 {
            publish(&topic, &["later"]).await;
        }
        queue.status(false).await;
        assert_eq!(*EXAMINED.lock().unwrap(), before);
        assert_eq!(queue.pull_texts().await, ["first", "later", "later", "later"]);
    }
}
