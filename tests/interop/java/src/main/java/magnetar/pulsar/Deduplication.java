package magnetar.pulsar;

import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import magnetar.Check;
import org.apache.pulsar.client.api.BatcherBuilder;
import org.apache.pulsar.client.api.Consumer;
import org.apache.pulsar.client.api.Message;
import org.apache.pulsar.client.api.Producer;
import org.apache.pulsar.client.api.ProducerBuilder;
import org.apache.pulsar.client.api.SubscriptionInitialPosition;
import org.apache.pulsar.client.impl.TypedMessageBuilderImpl;

/** Deduplication drops repeated messages and no others, also after the broker was killed. */
final class Deduplication {
    private static final String END = "end";

    private final Broker broker;
    private final String namespace = "public/n" + UUID.randomUUID().toString().substring(0, 8);

    private Deduplication(Broker broker) throws Exception {
        this.broker = broker;
        broker.admin("PUT", "namespaces/" + namespace, "{}");
        broker.admin("POST", "namespaces/" + namespace + "/deduplication", "true");
        broker.admin("POST", "namespaces/" + namespace + "/retention", "{\"retentionTimeInMinutes\": -1, \"retentionSizeInMB\": -1}");
    }

    static void ofProducers(Broker broker) throws Exception {
        new Deduplication(broker).everyKindOfBatchGoesOnAfterAKill();
    }

    static void ofReplicators(Broker broker) throws Exception {
        new Deduplication(broker).replicatedMessagesAreComparedByTheirSourcePosition();
    }

    private ProducerBuilder<byte[]> producer(String topic) {
        return broker.client.newProducer()
                .topic(namespace + "/" + topic)
                .sendTimeout(0, TimeUnit.SECONDS)
                .batchingMaxPublishDelay(1, TimeUnit.HOURS);
    }

    private void everyKindOfBatchGoesOnAfterAKill() throws Exception {
        List<Producer<byte[]>> producers = List.of(
                producer("default").create(),
                producer("by-key").batcherBuilder(BatcherBuilder.KEY_BASED).create(),
                producer("single").enableBatching(false).create(),
                producer("chunks").enableBatching(false).enableChunking(true).chunkMaxMessageSize(2).create());
        send(producers, 0, 60);
        Broker.kill();
        for (int from = 60; from < 120; from += 10) {
            send(producers, from, from + 10);
        }
        for (Producer<byte[]> producer : producers) {
            List<String> expected = Texts.numbered(0, 120).stream().sorted().toList();
            Check.equal(producer.getTopic(), expected, readAll(producer.getTopic()).stream().sorted().toList());
        }
    }

    private static void send(List<Producer<byte[]>> producers, int from, int to) throws Exception {
        List<CompletableFuture<?>> receipts = new ArrayList<>();
        for (Producer<byte[]> producer : producers) {
            for (int n = from; n < to; n++) {
                receipts.add(producer.newMessage().key("k" + n % 3).value(Texts.bytes("m" + n)).sendAsync());
            }
            receipts.add(producer.flushAsync());
        }
        CompletableFuture.allOf(receipts.toArray(CompletableFuture[]::new)).get(Broker.PATIENCE_SECONDS, TimeUnit.SECONDS);
    }

    private void replicatedMessagesAreComparedByTheirSourcePosition() throws Exception {
        Producer<byte[]> replicator = producer("replicated").producerName("pulsar.repl.a-->standalone").enableBatching(false).create();
        for (int entry = 0; entry < 10; entry++) {
            replicate(replicator, entry, 1_000, "m" + entry);
        }
        Broker.kill();
        for (int entry = 5; entry < 15; entry++) {
            replicate(replicator, entry, 1_000, "m" + entry);
        }
        // The source cluster was rebuilt, and uses the same positions again.
        for (int entry = 0; entry < 5; entry++) {
            replicate(replicator, entry, 2_000, "m" + (15 + entry));
        }
        // A local producer has the name of one in the source.
        try (Producer<byte[]> local = producer("replicated").producerName("p0").enableBatching(false).create()) {
            local.newMessage().sequenceId(0).value(Texts.bytes("m20")).send();
        }
        Check.equal("replicated messages", Texts.numbered(0, 21), readAll(replicator.getTopic()));
    }

    /** Sends what Apache Pulsar's replicator sends for a topic on which two producers take turns. */
    private static void replicate(Producer<byte[]> replicator, int entry, long publishTime, String text) throws Exception {
        TypedMessageBuilderImpl<byte[]> message = (TypedMessageBuilderImpl<byte[]>) replicator.newMessage();
        message.getMetadataBuilder().setReplicatedFrom("a").setProducerName("p" + entry % 2).setPublishTime(publishTime);
        message.sequenceId(entry / 2).property("__MSG_PROP_REPL_SOURCE_POSITION", "7:" + entry).value(Texts.bytes(text));
        message.sendAsync().get(Broker.PATIENCE_SECONDS, TimeUnit.SECONDS);
    }

    /** Returns the topic's messages. A last message from a new producer marks their end. */
    private List<String> readAll(String topic) throws Exception {
        try (Producer<byte[]> last = broker.client.newProducer().topic(topic).create();
                Consumer<byte[]> consumer = broker.client.newConsumer()
                        .topic(topic)
                        .subscriptionName("s")
                        .subscriptionInitialPosition(SubscriptionInitialPosition.Earliest)
                        .subscribe()) {
            last.send(Texts.bytes(END));
            List<String> texts = new ArrayList<>();
            for (Message<byte[]> message = Texts.next(consumer); !Texts.text(message).equals(END); message = Texts.next(consumer)) {
                texts.add(Texts.text(message));
            }
            return texts;
        }
    }
}
