package magnetar.pulsar;

import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import magnetar.Check;
import org.apache.pulsar.client.api.Consumer;
import org.apache.pulsar.client.api.DeadLetterPolicy;
import org.apache.pulsar.client.api.Message;
import org.apache.pulsar.client.api.MessageId;
import org.apache.pulsar.client.api.Producer;
import org.apache.pulsar.client.api.PulsarClient;
import org.apache.pulsar.client.api.Reader;
import org.apache.pulsar.client.api.SubscriptionInitialPosition;
import org.apache.pulsar.client.api.SubscriptionType;
import org.apache.pulsar.client.api.transaction.Transaction;

/** A transaction's messages and acknowledgements take effect together, or not at all. */
final class Transactions {
    private final Broker broker;
    private final PulsarClient client;

    private Transactions(Broker broker, PulsarClient client) {
        this.broker = broker;
        this.client = client;
    }

    static void run(Broker broker) throws Exception {
        try (PulsarClient client = broker.builder().enableTransaction(true).build()) {
            Transactions cases = new Transactions(broker, client);
            cases.inputAndOutputEndTogether();
            cases.anOpenTransactionCommitsAfterAKill();
            cases.aTimeoutFreesTheReaders();
            cases.aReaderEndsAtTheLastCommittedMessage();
            cases.chunksAndDeadLettersObeyTheOutcome();
            cases.aDeletedTopicHoldsUpNoOther();
        }
    }

    private Transaction begin() throws Exception {
        return client.newTransaction().withTransactionTimeout(5, TimeUnit.MINUTES).build().get();
    }

    private Producer<byte[]> producer(String topic) throws Exception {
        return client.newProducer().topic(topic).sendTimeout(0, TimeUnit.SECONDS).create();
    }

    private Consumer<byte[]> consumer(String topic) throws Exception {
        return client.newConsumer().topic(topic).subscriptionName("s").subscriptionType(SubscriptionType.Shared)
                .subscriptionInitialPosition(SubscriptionInitialPosition.Earliest)
                .enableBatchIndexAcknowledgment(true).subscribe();
    }

    private static void send(Producer<byte[]> producer, Transaction transaction, String text) throws Exception {
        producer.newMessage(transaction).value(Texts.bytes(text)).send();
    }

    private Transaction copy(Consumer<byte[]> input, Producer<byte[]> output, int count) throws Exception {
        Transaction transaction = begin();
        for (int i = 0; i < count; i++) {
            Message<byte[]> message = Texts.next(input);
            send(output, transaction, Texts.text(message));
            input.acknowledgeAsync(message.getMessageId(), transaction).get();
        }
        return transaction;
    }

    private void inputAndOutputEndTogether() throws Exception {
        String in = Broker.topic("input");
        String out = Broker.topic("output");
        try (Consumer<byte[]> input = consumer(in); Consumer<byte[]> results = consumer(out);
                Producer<byte[]> source = producer(in); Producer<byte[]> output = producer(out)) {
            Texts.send(source, Texts.numbered(0, 6));
            Transaction first = copy(input, output, 3);
            Transaction aborted = copy(input, output, 3);
            Texts.nothingComes(results);
            first.commit().get();
            aborted.abort().get();
            copy(input, output, 3).commit().get();
            Check.equal("the results", Texts.numbered(0, 6), Texts.drain(results, 6).stream().sorted().toList());
            Texts.nothingComes(results);
            Texts.nothingComes(input);
        }
        Broker.nothingIsLeft(in, "s");
    }

    private void anOpenTransactionCommitsAfterAKill() throws Exception {
        String in = Broker.topic("input");
        String out = Broker.topic("output");
        try (Consumer<byte[]> input = consumer(in); Consumer<byte[]> results = consumer(out);
                Producer<byte[]> source = producer(in); Producer<byte[]> output = producer(out)) {
            Texts.send(source, Texts.numbered(0, 2));
            Transaction transaction = copy(input, output, 2);
            Broker.kill();
            transaction.commit().get();
            Check.equal("the results", Texts.numbered(0, 2), Texts.drain(results, 2));
            Texts.send(source, List.of("next"));
            Check.equal("the remaining input", List.of("next"), Texts.drain(input, 1));
        }
    }

    private void aTimeoutFreesTheReaders() throws Exception {
        String topic = Broker.topic("timeout");
        try (Consumer<byte[]> consumer = consumer(topic); Producer<byte[]> producer = producer(topic)) {
            Transaction transaction = client.newTransaction().withTransactionTimeout(3, TimeUnit.SECONDS).build().get();
            send(producer, transaction, "abandoned");
            Texts.send(producer, List.of("plain"));
            Check.equal("the messages", List.of("plain"), Texts.drain(consumer, 1));
            Check.fails("a commit after the timeout", ExecutionException.class, () -> transaction.commit().get());
        }
    }

    private void aReaderEndsAtTheLastCommittedMessage() throws Exception {
        String topic = Broker.topic("reader");
        consumer(topic).close();
        try (Producer<byte[]> producer = producer(topic)) {
            List<Transaction> transactions = List.of(begin(), begin(), begin());
            send(producer, transactions.get(0), "committed");
            transactions.get(0).commit().get();
            send(producer, transactions.get(1), "aborted");
            transactions.get(1).abort().get();
            send(producer, transactions.get(2), "open");
            try (Reader<byte[]> reader = client.newReader().topic(topic).startMessageId(MessageId.earliest).create()) {
                Check.that("a message is available", reader.hasMessageAvailable());
                Check.equal("the message", "committed", Texts.text(reader.readNext()));
                Check.that("no other message is available", !reader.hasMessageAvailable());
            }
            transactions.get(2).abort().get();
            try (Reader<byte[]> reader = client.newReader().topic(topic).startMessageId(MessageId.latest)
                    .startMessageIdInclusive().create()) {
                Check.that("the last message is available", reader.hasMessageAvailable());
                Check.equal("the last message", "committed", Texts.text(reader.readNext()));
            }
        }
    }

    private void chunksAndDeadLettersObeyTheOutcome() throws Exception {
        String topic = Broker.topic("chunks");
        DeadLetterPolicy policy = DeadLetterPolicy.builder().maxRedeliverCount(1).deadLetterTopic(topic + "-dead").build();
        try (Consumer<byte[]> dead = consumer(topic + "-dead");
                Consumer<byte[]> consumer = client.newConsumer().topic(topic).subscriptionName("s")
                        .subscriptionType(SubscriptionType.Shared).deadLetterPolicy(policy)
                        .negativeAckRedeliveryDelay(1, TimeUnit.MILLISECONDS).subscribe();
                Producer<byte[]> producer = client.newProducer().topic(topic).enableBatching(false)
                        .enableChunking(true).chunkMaxMessageSize(300).create()) {
            Transaction aborted = begin();
            Transaction committed = begin();
            send(producer, aborted, "a".repeat(1_000));
            send(producer, committed, "c".repeat(1_000));
            send(producer, committed, "poison");
            aborted.abort().get();
            committed.commit().get();
            Check.equal("the large message", List.of("c".repeat(1_000)), Texts.drain(consumer, 1));
            consumer.negativeAcknowledge(Texts.next(consumer));
            consumer.negativeAcknowledge(Texts.next(consumer));
            Check.equal("the dead letters", List.of("poison"), Texts.drain(dead, 1));
        }
    }

    private void aDeletedTopicHoldsUpNoOther() throws Exception {
        String deleted = Broker.topic("deleted");
        String kept = Broker.topic("kept");
        try (Consumer<byte[]> consumer = consumer(kept); Producer<byte[]> producer = producer(kept)) {
            Transaction transaction = begin();
            try (Producer<byte[]> doomed = producer(deleted)) {
                send(doomed, transaction, "gone");
            }
            send(producer, transaction, "kept");
            broker.admin("DELETE", Broker.path(deleted) + "?force=true", null);
            transaction.commit().get();
            Check.equal("the messages", List.of("kept"), Texts.drain(consumer, 1));
        }
    }
}
