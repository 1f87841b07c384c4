package magnetar.pulsar;

import java.util.ArrayList;
import java.util.BitSet;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import java.util.function.IntSupplier;
import org.apache.pulsar.client.api.v5.Producer;
import org.apache.pulsar.client.api.v5.PulsarClientException;

/** Numbered messages with keys, and which of them the broker has confirmed. A message is {@code NUMBER KEY NANOSECONDS}. */
final class Sent {
    private static final int KEYS = 64;

    /** From a send to its receipt, for those that do not and those that do block. */
    final Longest async = new Longest();
    final Longest blocking = new Longest();
    private final BitSet confirmed = new BitSet();
    private final List<Thread> threads = new ArrayList<>();
    private int count;
    private int answered;
    private volatile boolean stopped;

    /** The longest time since it was last taken. */
    static final class Longest {
        private final AtomicLong nanos = new AtomicLong();

        void since(long began) {
            nanos.accumulateAndGet(System.nanoTime() - began, Math::max);
        }

        long takeMillis() {
            return nanos.getAndSet(0) / 1_000_000;
        }
    }

    private synchronized int next() {
        return count++;
    }

    private synchronized void answer(int number, boolean isConfirmed) {
        confirmed.set(number, isConfirmed);
        answered++;
    }

    synchronized int count() {
        return count;
    }

    synchronized BitSet confirmed() {
        return (BitSet) confirmed.clone();
    }

    synchronized int failed() {
        return answered - confirmed.cardinality();
    }

    /** Returns when all of them are confirmed. */
    void send(Producer<String> producer, int messages) throws Exception {
        List<CompletableFuture<?>> receipts = new ArrayList<>();
        for (int i = 0; i < messages; i++) {
            receipts.add(sendAsync(producer));
        }
        CompletableFuture.allOf(receipts.toArray(CompletableFuture<?>[]::new)).get(Await.PATIENCE_SECONDS, TimeUnit.SECONDS);
    }

    private CompletableFuture<?> sendAsync(Producer<String> producer) {
        int number = next();
        String key = "a" + number % KEYS;
        long began = System.nanoTime();
        return producer.async().newMessage().key(key).value(number + " " + key + " " + began).send().whenComplete((id, error) -> {
            async.since(began);
            answer(number, error == null);
        });
    }

    /** Its keys are its own: order holds for each producer. */
    private void sendBlocking(Producer<String> producer) {
        int number = next();
        String key = "b" + number % KEYS;
        long began = System.nanoTime();
        try {
            producer.newMessage().key(key).value(number + " " + key + " " + began).send();
            answer(number, true);
        } catch (PulsarClientException error) {
            answer(number, false);
        }
        blocking.since(began);
    }

    /** Sends so many a second until {@link #stop}. */
    void keepSending(Producer<String> producer, IntSupplier rate, boolean blocks) {
        threads.add(Thread.ofPlatform().daemon().start(() -> {
            long due = System.nanoTime();
            while (!stopped) {
                if (blocks) {
                    sendBlocking(producer);
                    due = System.nanoTime();
                } else {
                    sendAsync(producer);
                }
                due += 1_000_000_000L / rate.getAsInt();
                if (due - System.nanoTime() > 1_000_000) {
                    LockSupport.parkNanos(due - System.nanoTime());
                }
            }
        }));
    }

    /** Returns when every send has its answer. */
    void stop() throws Exception {
        stopped = true;
        for (Thread thread : threads) {
            thread.join();
        }
        Await.progress("every send is answered", this::unanswered);
    }

    private synchronized int unanswered() {
        return count - answered;
    }
}
