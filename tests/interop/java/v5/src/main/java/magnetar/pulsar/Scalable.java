package magnetar.pulsar;

import io.opentelemetry.api.OpenTelemetry;
import java.time.Duration;
import java.util.ArrayList;
import java.util.BitSet;
import java.util.List;
import java.util.Map;
import java.util.concurrent.FutureTask;
import magnetar.Check;
import org.apache.pulsar.client.api.v5.Checkpoint;
import org.apache.pulsar.client.api.v5.CheckpointConsumer;
import org.apache.pulsar.client.api.v5.Message;
import org.apache.pulsar.client.api.v5.Producer;
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.QueueConsumer;
import org.apache.pulsar.client.api.v5.StreamConsumer;
import org.apache.pulsar.client.api.v5.config.BackoffPolicy;
import org.apache.pulsar.client.api.v5.config.ConnectionPolicy;
import org.apache.pulsar.client.api.v5.config.DeadLetterPolicy;
import org.apache.pulsar.client.api.v5.config.SubscriptionInitialPosition;
import org.apache.pulsar.client.api.v5.schema.Schema;

/**
 * {@code magnetar.pulsar.Scalable SERVICE-URL HTTP-URL[,HTTP-URL] SUBJECT…}: Pulsar 5's own client on scalable topics. It asks for
 * nothing that is Magnetar's own, so it runs against Apache Pulsar too. A subject that fails does not keep the next from running.
 */
public final class Scalable {
    private static final Duration PATIENCE = Duration.ofSeconds(Broker.PATIENCE_SECONDS);
    private static final int COUNT = 200;

    private final ScalableTopic topic;
    private final Sent sent = new Sent();

    private Scalable(ScalableTopic topic) {
        this.topic = topic;
    }

    public static void main(String[] args) throws Exception {
        // The client doubles its wait for a broker that restarts; a minute of it would be a minute of this test.
        BackoffPolicy backoff = BackoffPolicy.exponential(Duration.ofMillis(100), Duration.ofSeconds(1));
        int failed = 0;
        for (String subject : List.of(args).subList(2, args.length)) {
            try {
                PulsarClient client = PulsarClient.builder()
                        .serviceUrl(args[0])
                        .openTelemetry(OpenTelemetry.noop())
                        .connectionPolicy(ConnectionPolicy.builder().ioThreads(1).callbackThreads(1).connectionBackoff(backoff).build())
                        .build();
                new Scalable(new ScalableTopic(client, args[1].split(","))).run(subject);
                System.out.println("ok " + subject);
            } catch (Exception | AssertionError error) {
                error.printStackTrace();
                System.out.println("FAILED " + subject + ": " + error.toString().lines().findFirst().orElseThrow());
                failed++;
            }
        }
        System.out.flush();
        Runtime.getRuntime().halt(failed);
    }

    private void run(String subject) throws Exception {
        switch (subject) {
            case "late" -> aLateSubscriptionGetsAllInOrderOrOnlyWhatFollows();
            case "away" -> aSubscriptionWithoutConsumersMissesNothing();
            case "resume" -> aCheckpointLeadsOnThroughChanges();
            case "buckets" -> streamConsumersShareASegmentByItsBuckets();
            case "crowd" -> consumersWithoutASegmentGetOne();
            case "migrate_plain" -> aRegularTopicMigratesUnderItsClients(0, true);
            case "migrate_partitioned" -> aRegularTopicMigratesUnderItsClients(3, true);
            case "migrate_queues" -> aRegularTopicMigratesUnderItsClients(3, false);
            case "namespace" -> aNamespacesConsumerFindsNewTopicsByTheirProperties();
            case "dead_letters" -> deadLettersGoToAScalableTopic();
            case "seek" -> aSubscriptionSkipsAndGoesBack();
            case "lost_ack" -> aLostAcknowledgementAtTheEndOfASegmentHoldsNothingUp();
            case "bursts" -> aProducerThatIsBusyAtEachChangeGetsAllItsReceipts();
            case "deduplication" -> deduplicationDropsNoNewMessageAfterAKill();
            case "idle_regular" -> manyTopicsRest("persistent");
            case "idle_scalable" -> manyTopicsRest("topic");
            case "reshaping" -> new Reshaping(topic).nothingIsLostOrReordered();
            case "chunks" -> new Reshaping(topic).aMessageInChunksThatIsCutOffHoldsNothingUp();
            case "kills" -> new Reshaping(topic).norWhenBrokersAreKilled();
            case "forgetting" -> new Reshaping(topic).sealedSegmentsLeaveOnceTheyAreConsumed();
            case "delays" -> new Reshaping(topic).printDelays();
            case "swell" -> new Swell(topic).inSmall();
            case "swell_as_shipped" -> new Swell(topic).asShipped();
            default -> throw new IllegalArgumentException("no such subject");
        }
    }

    /** Messages in four generations of segments. */
    private void sendThroughChanges(Producer<String> producer) throws Exception {
        sent.send(producer, COUNT);
        topic.split();
        sent.send(producer, COUNT);
        topic.split();
        sent.send(producer, COUNT);
        topic.merge();
        sent.send(producer, COUNT);
    }

    private BitSet sentFrom(int first) {
        BitSet confirmed = sent.confirmed();
        confirmed.clear(0, first);
        return confirmed;
    }

    private void aLateSubscriptionGetsAllInOrderOrOnlyWhatFollows() throws Exception {
        SubscriptionInitialPosition latest = SubscriptionInitialPosition.LATEST;
        try (Producer<String> producer = topic.producer()) {
            sendThroughChanges(producer);
            int before = sent.count();
            try (Received all = new Received("earliest", true).by(topic.stream("all").subscribe()).by(topic.stream("all").subscribe());
                    Received queue = new Received("queue", false).by(topic.queue("queue").subscriptionInitialPosition(latest).subscribe());
                    Received stream = new Received("latest", true).by(topic.stream("new").subscriptionInitialPosition(latest).subscribe())) {
                sent.send(producer, COUNT);
                all.checkExactly(sent.confirmed());
                queue.checkExactly(sentFrom(before));
                stream.checkExactly(sentFrom(before));
            }
        }
    }

    /** The client gives a batch the sequence id of its last message. */
    private void deduplicationDropsNoNewMessageAfterAKill() throws Exception {
        topic.policy("deduplication", "true");
        try (Producer<String> producer = topic.producer()) {
            sent.send(producer, 10 * COUNT);
            Broker.kill();
            for (int round = 0; round < 10; round++) {
                sent.send(producer, 1);
            }
        }
        try (Received all = new Received("deduplicated", true).by(topic.stream("all").subscribe())) {
            all.checkExactly(sent.confirmed());
        }
    }

    private void aSubscriptionWithoutConsumersMissesNothing() throws Exception {
        SubscriptionInitialPosition latest = SubscriptionInitialPosition.LATEST;
        try (Producer<String> producer = topic.producer()) {
            topic.stream("stream").subscribe().close();
            topic.queue("queue").subscribe().close();
            sendThroughChanges(producer);
        }
        try (Received queue = new Received("queue", false).by(topic.queue("queue").subscriptionInitialPosition(latest).subscribe());
                Received stream = new Received("stream", true).by(topic.stream("stream").subscriptionInitialPosition(latest).subscribe())) {
            queue.checkExactly(sent.confirmed());
            stream.checkExactly(sent.confirmed());
        }
    }

    private void aCheckpointLeadsOnThroughChanges() throws Exception {
        try (Producer<String> producer = topic.producer(); Received received = new Received("checkpoint", true)) {
            sendThroughChanges(producer);
            Checkpoint checkpoint;
            try (CheckpointConsumer<String> first = topic.checkpoint().create()) {
                for (int i = 0; i < 3 * COUNT / 2; i++) {
                    received.note(first.receive(PATIENCE));
                }
                checkpoint = Checkpoint.fromByteArray(first.checkpoint().toByteArray());
            }
            sendThroughChanges(producer);
            received.by(topic.checkpoint().startPosition(checkpoint).create()).checkExactly(sent.confirmed());
        }
    }

    private void allGetAShare(Received received) throws Exception {
        try (Producer<String> producer = topic.producer()) {
            Await.until("every consumer has a share", () -> {
                sent.send(producer, COUNT);
                received.await(sent.confirmed());
                return received.shares.stream().allMatch(share -> share.get() > 0);
            });
            sendThroughChanges(producer);
            received.checkExactly(sent.confirmed());
        }
    }

    private Received threeStreams() throws Exception {
        Received received = new Received("stream", true);
        for (int i = 0; i < 3; i++) {
            received.by(topic.stream("s").subscribe());
        }
        return received;
    }

    private void streamConsumersShareASegmentByItsBuckets() throws Exception {
        topic.admin("PUT", topic.path(""), null);
        topic.post("/rebucket/0?bucketCount=8");
        try (Received received = threeStreams()) {
            allGetAShare(received);
        }
    }

    private void consumersWithoutASegmentGetOne() throws Exception {
        topic.policy("scalableTopicAutoScalePolicy", "{\"splitCooldownSeconds\": 0}");
        try (Received received = threeStreams()) {
            allGetAShare(received);
        }
    }

    private void aRegularTopicMigratesUnderItsClients(int partitions, boolean withStreams) throws Exception {
        String regular = topic.name.replace("topic://", "persistent://");
        topic.admin("PUT", Broker.path(regular) + (partitions > 0 ? "/partitions" : ""), partitions > 0 ? "" + partitions : null);
        List<Received> all = new ArrayList<>();
        all.add(new Received("queue", false).by(topic.queue("queue").topic(regular).subscribe()));
        if (withStreams) {
            topic.stream("away").topic(regular).subscribe().close();
            all.add(new Received("stream", true).by(topic.stream("stream").topic(regular).subscribe()));
            all.add(new Received("checkpoint", true).by(topic.checkpoint().topic(regular).create()));
        }
        try (Producer<String> producer = topic.client.newProducer(Schema.string()).topic(regular).create()) {
            sent.send(producer, COUNT);
            sent.keepSending(producer, () -> 1_000, false);
            topic.post("/migrate");
            sent.stop();
            sendThroughChanges(producer);
        }
        Check.equal("sends that failed", 0, sent.failed());
        all.add(new Received("late", true).by(topic.stream("late").subscribe()));
        if (withStreams) {
            all.add(new Received("away", true)
                    .by(topic.stream("away").subscriptionInitialPosition(SubscriptionInitialPosition.LATEST).subscribe()));
        }
        for (Received received : all) {
            try (received) {
                received.checkExactly(sent.confirmed());
            }
        }
    }

    private void aNamespacesConsumerFindsNewTopicsByTheirProperties() throws Exception {
        String other = "scalable/" + topic.namespace + "/other";
        topic.admin("PUT", other, "{\"team\": \"b\"}");
        try (Producer<String> producer = topic.client.newProducer(Schema.string()).topic(other.replace("scalable/", "topic://")).create()) {
            producer.newMessage().value("1000000 other 0").send();
        }
        try (Received received = new Received("namespace", true).by(topic.client.newStreamConsumer(Schema.string())
                .namespace(topic.namespace, Map.of("team", "a"))
                .subscriptionName("s")
                .subscriptionInitialPosition(SubscriptionInitialPosition.EARLIEST)
                .subscribe())) {
            topic.admin("PUT", topic.path(""), "{\"team\": \"a\"}");
            try (Producer<String> producer = topic.producer()) {
                sendThroughChanges(producer);
            }
            received.checkExactly(sent.confirmed());
        }
    }

    private void deadLettersGoToAScalableTopic() throws Exception {
        Duration soon = Duration.ofMillis(10);
        try (Producer<String> producer = topic.producer();
                QueueConsumer<String> queue = topic.queue("s")
                        .negativeAckRedeliveryBackoff(BackoffPolicy.exponential(soon, soon))
                        .deadLetterPolicy(DeadLetterPolicy.builder().maxRedeliverCount(1).build())
                        .subscribe();
                QueueConsumer<String> dead = topic.queue("s").topic(topic.name + "-DLQ").subscribe()) {
            producer.newMessage().key("k").value("poison").send();
            for (int i = 0; i < 2; i++) {
                queue.negativeAcknowledge(queue.receive(PATIENCE).id());
            }
            Message<String> letter = dead.receive(PATIENCE);
            Check.equal("the dead letter", "poison", letter == null ? null : letter.value());
        }
    }

    /** The broker forgets the acknowledgement, as after a crash, and the client does not. */
    private void aLostAcknowledgementAtTheEndOfASegmentHoldsNothingUp() throws Exception {
        try (Producer<String> producer = topic.producer(); Received received = new Received("stream", true).by(topic.stream("s").subscribe())) {
            sent.send(producer, COUNT);
            Await.progress("all is acknowledged", () -> topic.get("/stats").getAsJsonObject("subscriptions").getAsJsonObject("s").get("msgBacklog").getAsInt());
            topic.post("/subscriptions/s/seek?timestamp=0");
            topic.split();
            sent.send(producer, COUNT);
            received.check(sent.confirmed());
        }
    }

    /** The client closes a segment's producer while another thread is sending with it. */
    private void aProducerThatIsBusyAtEachChangeGetsAllItsReceipts() throws Exception {
        try (Producer<String> producer = topic.producer()) {
            for (int i = 0; i < Integer.getInteger("magnetar.changes", 200); i++) {
                boolean splits = i % 2 == 0;
                FutureTask<Void> change = new FutureTask<>(() -> {
                    if (splits) {
                        topic.split();
                    } else {
                        topic.merge();
                    }
                    return null;
                });
                Thread.ofPlatform().daemon().start(change);
                do {
                    sent.send(producer, 10 * COUNT);
                } while (!change.isDone());
                change.get();
            }
        }
    }

    /** Each with a producer and a stream consumer that stay connected, and one message. The harness measures the brokers. */
    private void manyTopicsRest(String scheme) throws Exception {
        topic.policy("scalableTopicAutoScalePolicy", "{}");
        for (int i = 0; i < 1_000; i++) {
            String name = scheme + "://" + topic.namespace + "/t" + i;
            StreamConsumer<String> consumer = topic.stream("s").topic(name).subscribe();
            topic.client.newProducer(Schema.string()).topic(name).create().newMessage().value("m").send();
            consumer.acknowledgeCumulative(consumer.receive(PATIENCE).id());
        }
        Broker.ask("MEASURE");
    }

    private void aSubscriptionSkipsAndGoesBack() throws Exception {
        try (Producer<String> producer = topic.producer()) {
            topic.admin("PUT", topic.path("/subscriptions/s"), null);
            sendThroughChanges(producer);
            topic.post("/subscriptions/s/skip-all");
            int skipped = sent.count();
            sent.send(producer, COUNT);
            try (Received received = new Received("after a skip", true).by(topic.stream("s").subscribe())) {
                received.checkExactly(sentFrom(skipped));
            }
        }
        String seek = topic.path("/subscriptions/s/seek?timestamp=0");
        Await.until("the consumer has left", () -> topic.call("POST", seek, null).statusCode() < 300);
        try (Received received = new Received("after a seek", true).by(topic.stream("s").subscribe())) {
            received.checkExactly(sent.confirmed());
        }
    }
}
