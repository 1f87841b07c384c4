package magnetar.pulsar;

import java.time.Duration;
import java.util.ArrayList;
import java.util.BitSet;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import magnetar.Check;
import org.apache.pulsar.client.api.v5.CheckpointConsumer;
import org.apache.pulsar.client.api.v5.Message;
import org.apache.pulsar.client.api.v5.QueueConsumer;
import org.apache.pulsar.client.api.v5.StreamConsumer;

/** What the consumers of one subscription have got of {@link Sent}'s messages, each in a thread of its own. */
final class Received implements AutoCloseable {
    private static final Duration POLL = Duration.ofMillis(200);

    final String name;
    /** From a send to its first arrival. */
    final Sent.Longest delay = new Sent.Longest();
    /** How many each consumer has got. */
    final List<AtomicInteger> shares = new ArrayList<>();
    private final boolean isOrdered;
    private final BitSet got = new BitSet();
    /** Numbers by key, as they first came. */
    private final Map<String, List<Integer>> byKey = new HashMap<>();
    private final List<Thread> threads = new ArrayList<>();
    private int repeats;
    private volatile boolean closed;
    private volatile Exception failure;

    Received(String name, boolean isOrdered) {
        this.name = name;
        this.isOrdered = isOrdered;
    }

    Received by(StreamConsumer<String> consumer) {
        return run(consumer, () -> consumer.receive(POLL), message -> consumer.acknowledgeCumulative(message.id()));
    }

    Received by(QueueConsumer<String> consumer) {
        return run(consumer, () -> consumer.receive(POLL), message -> consumer.acknowledge(message.id()));
    }

    Received by(CheckpointConsumer<String> consumer) {
        return run(consumer, () -> consumer.receive(POLL), message -> { });
    }

    private Received run(AutoCloseable consumer, Callable<Message<String>> receive, Consumer<Message<String>> acknowledge) {
        AtomicInteger share = new AtomicInteger();
        shares.add(share);
        threads.add(Thread.ofPlatform().daemon().start(() -> {
            try (consumer) {
                while (!closed) {
                    Message<String> message = receive.call();
                    if (message != null) {
                        note(message);
                        share.incrementAndGet();
                        acknowledge.accept(message);
                    }
                }
            } catch (Exception error) {
                failure = error;
            }
        }));
        return this;
    }

    synchronized void note(Message<String> message) {
        String[] parts = message.value().split(" ");
        int number = Integer.parseInt(parts[0]);
        if (got.get(number)) {
            repeats++;
            return;
        }
        got.set(number);
        byKey.computeIfAbsent(parts[1], key -> new ArrayList<>()).add(number);
        delay.since(Long.parseLong(parts[2]));
    }

    synchronized int repeats() {
        return repeats;
    }

    private synchronized int lacks(BitSet wanted) {
        BitSet missing = (BitSet) wanted.clone();
        missing.andNot(got);
        return missing.cardinality();
    }

    void await(BitSet wanted) throws Exception {
        Await.progress(name + " gets all", () -> {
            if (failure != null) {
                throw failure;
            }
            return lacks(wanted);
        });
    }

    /** All that was confirmed comes, and each key's in order if this kind of consumer promises that. */
    void check(BitSet confirmed) throws Exception {
        await(confirmed);
        Check.equal("messages of " + name + " behind a later one of their key", 0, isOrdered ? overtaken(confirmed) : 0);
    }

    /** The same, and nothing else comes or comes twice. */
    void checkExactly(BitSet confirmed) throws Exception {
        check(confirmed);
        synchronized (this) {
            Check.equal("messages of " + name, confirmed.cardinality(), got.cardinality() + repeats);
        }
    }

    /** Nothing is promised of a message whose send has failed. */
    synchronized int overtaken(BitSet confirmed) {
        int overtaken = 0;
        for (List<Integer> numbers : byKey.values()) {
            int highest = -1;
            for (int number : numbers) {
                if (confirmed.get(number)) {
                    overtaken += number < highest ? 1 : 0;
                    highest = Math.max(highest, number);
                }
            }
        }
        return overtaken;
    }

    @Override
    public void close() throws InterruptedException {
        closed = true;
        for (Thread thread : threads) {
            thread.join();
        }
    }
}
