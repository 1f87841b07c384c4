package magnetar.pulsar;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import org.apache.pulsar.client.api.Producer;
import org.apache.pulsar.client.api.PulsarClient;
import org.apache.pulsar.client.api.transaction.Transaction;

/**
 * {@code magnetar.pulsar.TransactionLoad SERVICE-URL SECONDS LOAD...}: runs each load of {@code bench transactions} for
 * this long. It prints {@code START} before a load and {@code END COUNT P50-MICROSECONDS} after it, and waits for an
 * answer each time.
 */
public final class TransactionLoad {
    private static final byte[] VALUE = new byte[1024];
    private static final int IN_FLIGHT_MAX = 1_000;
    private static final long COMMIT_INTERVAL_NANOS = TimeUnit.MILLISECONDS.toNanos(100);

    private final PulsarClient client;
    private final Producer<byte[]> producer;
    private final Semaphore window = new Semaphore(IN_FLIGHT_MAX);
    private final List<Long> latencies = new ArrayList<>();
    private long count;
    private CompletableFuture<Transaction> next;
    private CompletableFuture<Void> committing = CompletableFuture.completedFuture(null);

    private TransactionLoad(PulsarClient client, boolean isBatched) throws Exception {
        this.client = client;
        producer = client.newProducer().topic(Broker.topic("load")).sendTimeout(0, TimeUnit.SECONDS)
                .enableBatching(isBatched).create();
    }

    public static void main(String[] args) throws Exception {
        PulsarClient client = PulsarClient.builder().serviceUrl(args[0]).enableTransaction(true).ioThreads(1).build();
        for (int i = 2; i < args.length; i++) {
            new TransactionLoad(client, args[i].startsWith("stream")).run(args[i], Long.parseLong(args[1]));
        }
        Runtime.getRuntime().halt(0);
    }

    private void run(String load, long seconds) throws Exception {
        step(load);
        latencies.clear();
        count = 0;
        Broker.ask("START");
        long end = System.nanoTime() + TimeUnit.SECONDS.toNanos(seconds);
        for (long began = System.nanoTime(); began < end; began = System.nanoTime()) {
            step(load);
            latencies.add(System.nanoTime() - began);
        }
        producer.flush();
        committing.get();
        latencies.sort(null);
        double overrun = (double) (System.nanoTime() - end) / TimeUnit.SECONDS.toNanos(seconds);
        Broker.ask("END " + count / (1 + overrun) + " " + latencies.get(latencies.size() / 2) / 1_000);
        producer.close();
    }

    private void step(String load) throws Exception {
        switch (load) {
            case "publish" -> {
                producer.send(VALUE);
                count++;
            }
            case "transaction" -> {
                Transaction transaction = begin();
                producer.newMessage(transaction).value(VALUE).send();
                transaction.commit().get();
                count++;
            }
            case "stream" -> stream(null);
            case "stream_in_transactions" -> {
                Transaction transaction = begin();
                stream(transaction);
                producer.flush();
                transaction.commit().get();
            }
            case "stream_with_async_commits" -> {
                Transaction transaction = next == null ? begin() : next.get();
                next = beginAsync();
                stream(transaction);
                // The flush closes the batch, so that it has no message of the next transaction.
                producer.flushAsync();
                committing.get();
                committing = transaction.commit();
            }
            default -> throw new IllegalArgumentException("there is no load " + load);
        }
    }

    private Transaction begin() throws Exception {
        return beginAsync().get();
    }

    private CompletableFuture<Transaction> beginAsync() {
        return client.newTransaction().withTransactionTimeout(1, TimeUnit.MINUTES).build();
    }

    /** Sends as fast as the window allows, for one commit interval. */
    private void stream(Transaction transaction) {
        for (long end = System.nanoTime() + COMMIT_INTERVAL_NANOS; System.nanoTime() < end; count++) {
            window.acquireUninterruptibly();
            (transaction == null ? producer.newMessage() : producer.newMessage(transaction)).value(VALUE).sendAsync()
                    .thenRun(window::release);
        }
    }
}
