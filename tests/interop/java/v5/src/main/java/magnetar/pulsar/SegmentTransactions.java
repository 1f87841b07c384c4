package magnetar.pulsar;

import java.time.Duration;
import java.util.List;
import magnetar.Check;
import org.apache.pulsar.client.api.v5.Message;
import org.apache.pulsar.client.api.v5.Producer;
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.QueueConsumer;
import org.apache.pulsar.client.api.v5.StreamConsumer;
import org.apache.pulsar.client.api.v5.Transaction;
import org.apache.pulsar.client.api.v5.config.SubscriptionInitialPosition;
import org.apache.pulsar.client.api.v5.config.TransactionPolicy;
import org.apache.pulsar.client.api.v5.schema.Schema;

/**
 * {@code magnetar.pulsar.SegmentTransactions SERVICE-URL HTTP-URL}: transactions of Pulsar 5's own client stay open
 * across a split and a kill, and also span a regular topic. It ends and asks the harness as {@link Main} does.
 */
public final class SegmentTransactions {
    private static final Duration PATIENCE = Duration.ofSeconds(Broker.PATIENCE_SECONDS);

    private SegmentTransactions() {
    }

    public static void main(String[] args) throws Exception {
        try {
            TransactionPolicy policy = TransactionPolicy.builder().timeout(Duration.ofMinutes(5)).build();
            run(PulsarClient.builder().serviceUrl(args[0]).operationTimeout(PATIENCE).transactionPolicy(policy).build(), args[1]);
            System.out.println("ok pulsar segment transactions");
        } catch (Throwable error) {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
        System.out.flush();
        Runtime.getRuntime().halt(0);
    }

    private static void run(PulsarClient client, String httpUrl) throws Exception {
        ScalableTopic topic = new ScalableTopic(client, new String[] {httpUrl});
        topic.admin("PUT", topic.path("?numInitialSegments=1"), null);
        String regular = Broker.topic("regular");
        topic.admin("PUT", Broker.path(regular), null);
        QueueConsumer<String> queue = client.newQueueConsumer(Schema.string()).topic(regular).subscriptionName("s")
                .subscriptionInitialPosition(SubscriptionInitialPosition.EARLIEST).subscribe();
        Producer<String> beside = client.newProducer(Schema.string()).topic(regular).create();
        StreamConsumer<String> stream = topic.stream("s").subscribe();
        Producer<String> producer = topic.producer();

        Transaction committed = client.newTransaction();
        Transaction aborted = client.newTransaction();
        producer.newMessage().key("k").value("aborted").transaction(aborted).send();
        producer.newMessage().key("k").value("in the parent").transaction(committed).send();
        beside.newMessage().value("regular").transaction(committed).send();
        topic.split();
        producer.newMessage().key("k").value("plain").send();
        producer.newMessage().key("k").value("in a child").transaction(committed).send();
        Broker.kill();
        aborted.abort();
        committed.commit();

        for (String expected : List.of("in the parent", "plain", "in a child")) {
            Message<String> message = stream.receive(PATIENCE);
            Check.equal("the next message of the key", expected, message == null ? null : message.value());
            stream.acknowledgeCumulative(message.id());
        }
        Message<String> message = queue.receive(PATIENCE);
        Check.equal("the message of the regular topic", "regular", message.value());
        Transaction acknowledging = client.newTransaction();
        queue.acknowledge(message.id(), acknowledging);
        acknowledging.abort();
        Check.equal("the message after an aborted acknowledgement", "regular", queue.receive(PATIENCE).value());
    }
}
