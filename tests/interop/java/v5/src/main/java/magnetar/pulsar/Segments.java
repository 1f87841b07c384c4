package magnetar.pulsar;

import java.time.Duration;
import java.util.HashMap;
import java.util.HashSet;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;
import magnetar.Check;
import org.apache.pulsar.client.api.HashingScheme;
import org.apache.pulsar.client.api.v5.Checkpoint;
import org.apache.pulsar.client.api.v5.CheckpointConsumer;
import org.apache.pulsar.client.api.v5.Message;
import org.apache.pulsar.client.api.v5.Producer;
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.QueueConsumer;
import org.apache.pulsar.client.api.v5.StreamConsumer;
import org.apache.pulsar.client.api.v5.config.SubscriptionInitialPosition;
import org.apache.pulsar.client.api.v5.schema.Schema;

/**
 * {@code magnetar.pulsar.Segments SERVICE-URL HTTP-URL}: Pulsar 5's own client, which sees every topic as segments, on
 * regular topics. Ends and asks the harness as {@link Main} does.
 */
public final class Segments {
    private static final Duration PATIENCE = Duration.ofSeconds(Broker.PATIENCE_SECONDS);
    private static final int COUNT = 40;

    private final Broker broker;
    private final PulsarClient client;

    private Segments(Broker broker, PulsarClient client) {
        this.broker = broker;
        this.client = client;
    }

    public static void main(String[] args) throws Exception {
        try {
            PulsarClient client = PulsarClient.builder().serviceUrl(args[0]).operationTimeout(PATIENCE).build();
            new Segments(new Broker(args[0], args[1]), client).run();
            System.out.println("ok pulsar segments");
        } catch (Throwable error) {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
        System.out.flush();
        Runtime.getRuntime().halt(0);
    }

    private void run() throws Exception {
        for (int partitions : new int[] {0, 3}) {
            String topic = topic("v5-" + partitions, partitions);
            everyConsumerGetsAll(topic);
            keysGoWhereOlderProducersPutThem(topic);
        }
        streamConsumersShareThePartitions();
        newPartitionsAreUsed();
        allGoOnAfterACrash();
    }

    private String topic(String name, int partitions) throws Exception {
        String topic = Broker.topic(name);
        if (partitions > 0) {
            broker.admin("PUT", Broker.path(topic) + "/partitions", String.valueOf(partitions));
        }
        return topic;
    }

    private Producer<String> producer(String topic) throws Exception {
        return client.newProducer(Schema.string()).topic(topic).create();
    }

    private QueueConsumer<String> queue(String topic) throws Exception {
        return client.newQueueConsumer(Schema.string())
                .topic(topic)
                .subscriptionName("queue")
                .subscriptionInitialPosition(SubscriptionInitialPosition.EARLIEST)
                .subscribe();
    }

    private StreamConsumer<String> stream(String topic) throws Exception {
        return client.newStreamConsumer(Schema.string())
                .topic(topic)
                .subscriptionName("stream")
                .subscriptionInitialPosition(SubscriptionInitialPosition.EARLIEST)
                .subscribe();
    }

    /** Messages {@code from} to before {@code to}, of as many keys. */
    private static Set<String> send(Producer<String> producer, int from, int to) throws Exception {
        for (int i = from; i < to; i++) {
            producer.newMessage().key("k" + i).value("m" + i).send();
        }
        return new HashSet<>(Texts.numbered(from, to));
    }

    private static Message<String> next(QueueConsumer<String> consumer) throws Exception {
        Message<String> message = consumer.receive(PATIENCE);
        Check.that("a message comes", message != null);
        consumer.acknowledge(message.id());
        return message;
    }

    private void everyConsumerGetsAll(String topic) throws Exception {
        try (Producer<String> producer = producer(topic);
                QueueConsumer<String> queue = queue(topic);
                StreamConsumer<String> stream = stream(topic);
                CheckpointConsumer<String> checkpoint = client.newCheckpointConsumer(Schema.string())
                        .topic(topic)
                        .startPosition(Checkpoint.earliest())
                        .create()) {
            Set<String> sent = send(producer, 0, COUNT);
            Set<String> queued = new HashSet<>();
            Set<String> streamed = new HashSet<>();
            Set<String> read = new HashSet<>();
            for (int i = 0; i < COUNT; i++) {
                queued.add(next(queue).value());
                Message<String> message = stream.receive(PATIENCE);
                streamed.add(message.value());
                stream.acknowledgeCumulative(message.id());
                read.add(checkpoint.receive(PATIENCE).value());
            }
            Check.equal("the queue of " + topic, sent, queued);
            Check.equal("the stream of " + topic, sent, streamed);
            Check.equal("what is read of " + topic, sent, read);
        }
    }

    /** With the same hash the messages of a key stay in order while some producers are old and others new. */
    private void keysGoWhereOlderProducersPutThem(String topic) throws Exception {
        Map<String, Set<String>> places = new HashMap<>();
        try (QueueConsumer<String> queue = queue(topic);
                Producer<String> producer = producer(topic);
                org.apache.pulsar.client.api.Producer<String> older = broker.client
                        .newProducer(org.apache.pulsar.client.api.Schema.STRING)
                        .topic(topic)
                        .hashingScheme(HashingScheme.Murmur3_32Hash)
                        .create()) {
            send(producer, 0, COUNT);
            for (int i = 0; i < COUNT; i++) {
                older.newMessage().key("k" + i).value("m" + i).send();
            }
            for (int i = 0; i < 2 * COUNT; i++) {
                Message<String> message = next(queue);
                places.computeIfAbsent(message.value(), text -> new TreeSet<>()).add(message.topic());
            }
        }
        places.forEach((text, topics) -> Check.equal("topics of " + text, 1, topics.size()));
        Check.equal("messages", COUNT, places.size());
    }

    /** Each message comes to one of them; when one goes the other takes over. */
    private void streamConsumersShareThePartitions() throws Exception {
        String topic = topic("v5-shared", 4);
        try (Producer<String> producer = producer(topic); StreamConsumer<String> one = stream(topic)) {
            StreamConsumer<String> two = stream(topic);
            Set<String> sent = send(producer, 0, COUNT);
            Set<String> got = new HashSet<>();
            Patience patience = new Patience();
            int[] shares = new int[2];
            while (got.size() < COUNT) {
                patience.check("both get all together, not only " + got);
                shares[0] += take(one, got);
                shares[1] += take(two, got);
            }
            Check.equal("all", sent, got);
            Check.that("both have a share", shares[0] > 0 && shares[1] > 0);
            two.close();
            sent = send(producer, COUNT, 2 * COUNT);
            got.clear();
            while (got.size() < COUNT) {
                patience.check("the other one gets all, not only " + got);
                take(one, got);
            }
            Check.equal("all after one has left", sent, got);
        }
    }

    private static int take(StreamConsumer<String> consumer, Set<String> got) throws Exception {
        Message<String> message = consumer.receive(Duration.ofMillis(20));
        if (message == null) {
            return 0;
        }
        got.add(message.value());
        consumer.acknowledgeCumulative(message.id());
        return 1;
    }

    private void newPartitionsAreUsed() throws Exception {
        String topic = topic("v5-grows", 1);
        try (Producer<String> producer = producer(topic);
                QueueConsumer<String> queue = queue(topic);
                StreamConsumer<String> stream = stream(topic)) {
            broker.admin("POST", Broker.path(topic) + "/partitions", "4");
            Set<String> topics = new TreeSet<>();
            Set<String> streamed = new HashSet<>();
            Patience patience = new Patience();
            int sent = 0;
            while (topics.size() < 4) {
                patience.check("messages come through new partitions, not only " + topics);
                send(producer, sent, ++sent);
                topics.add(next(queue).topic());
                take(stream, streamed);
            }
            while (streamed.size() < sent) {
                patience.check("the stream has them, too, not only " + streamed.size() + " of " + sent);
                take(stream, streamed);
            }
        }
    }

    private void allGoOnAfterACrash() throws Exception {
        String topic = topic("v5-crash", 2);
        try (Producer<String> producer = producer(topic);
                QueueConsumer<String> queue = queue(topic);
                StreamConsumer<String> stream = stream(topic)) {
            Broker.kill();
            Set<String> sent = send(producer, 0, COUNT);
            Set<String> queued = new HashSet<>();
            Set<String> streamed = new HashSet<>();
            Patience patience = new Patience();
            while (queued.size() < COUNT || streamed.size() < COUNT) {
                patience.check("all come, not only " + queued.size() + " and " + streamed.size());
                if (queued.size() < COUNT) {
                    queued.add(next(queue).value());
                }
                take(stream, streamed);
            }
            Check.equal("the queue after a crash", sent, queued);
            Check.equal("the stream after a crash", sent, streamed);
        }
    }
}
