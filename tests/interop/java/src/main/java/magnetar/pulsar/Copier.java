package magnetar.pulsar;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import org.apache.pulsar.client.api.Consumer;
import org.apache.pulsar.client.api.Message;
import org.apache.pulsar.client.api.Producer;
import org.apache.pulsar.client.api.PulsarClient;
import org.apache.pulsar.client.api.PulsarClientException;
import org.apache.pulsar.client.api.SubscriptionInitialPosition;
import org.apache.pulsar.client.api.SubscriptionType;
import org.apache.pulsar.client.api.transaction.Transaction;

/**
 * {@code magnetar.pulsar.Copier SERVICE-URL INPUT OUTPUT}: copies each message exactly once, until it is killed. It
 * aborts every fifth transaction, and starts over with a new client after any failure.
 */
public final class Copier {
    private static final int TIMEOUT_SECONDS = 8;
    private static final int MESSAGES_PER_TRANSACTION = 50;

    private Copier() {
    }

    public static void main(String[] args) throws Exception {
        while (true) {
            PulsarClient client = null;
            try {
                client = PulsarClient.builder().serviceUrl(args[0]).enableTransaction(true)
                        .operationTimeout(TIMEOUT_SECONDS, TimeUnit.SECONDS)
                        .maxBackoffInterval(200, TimeUnit.MILLISECONDS).ioThreads(1).listenerThreads(1).build();
                copy(client, args[1], args[2]);
            } catch (PulsarClientException | ExecutionException | TimeoutException error) {
                System.err.println("the copier starts over: " + error);
            }
            if (client != null) {
                client.shutdown();
            }
        }
    }

    private static void copy(PulsarClient client, String from, String to) throws Exception {
        Consumer<byte[]> input = client.newConsumer().topic(from).subscriptionName("copier")
                .subscriptionType(SubscriptionType.Shared).enableBatchIndexAcknowledgment(true)
                .subscriptionInitialPosition(SubscriptionInitialPosition.Earliest).subscribe();
        Producer<byte[]> output = client.newProducer().topic(to).sendTimeout(0, TimeUnit.SECONDS).create();
        while (true) {
            Message<byte[]> message = input.receive();
            Transaction transaction = client.newTransaction()
                    .withTransactionTimeout(TIMEOUT_SECONDS, TimeUnit.SECONDS).build().get(TIMEOUT_SECONDS, TimeUnit.SECONDS);
            List<CompletableFuture<?>> steps = new ArrayList<>();
            for (int count = 1; message != null; count++) {
                steps.add(output.newMessage(transaction).value(message.getValue()).sendAsync());
                steps.add(input.acknowledgeAsync(message.getMessageId(), transaction));
                message = count < MESSAGES_PER_TRANSACTION ? input.receive(50, TimeUnit.MILLISECONDS) : null;
            }
            boolean isWritten = CompletableFuture.allOf(steps.toArray(CompletableFuture[]::new))
                    .handle((result, error) -> error == null).get(TIMEOUT_SECONDS, TimeUnit.SECONDS);
            boolean commits = isWritten && ThreadLocalRandom.current().nextInt(5) > 0;
            (commits ? transaction.commit() : transaction.abort()).get(TIMEOUT_SECONDS, TimeUnit.SECONDS);
            if (!isWritten) {
                // A message whose acknowledgement failed is not part of the transaction, so the abort does not redeliver it.
                input.redeliverUnacknowledgedMessages();
            }
        }
    }
}
