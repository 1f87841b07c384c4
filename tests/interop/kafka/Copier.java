import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ThreadLocalRandom;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * {@code Copier.java BOOTSTRAP INPUT OUTPUT}: copies the first partition of a topic exactly once, until it is killed. It
 * aborts every fifth transaction, and starts over with new clients after any failure.
 */
public final class Copier {
    private Copier() {
    }

    public static void main(String[] args) {
        Map<String, Object> settings = Map.of("bootstrap.servers", args[0], "transactional.id", "java", "group.id", "java",
                "transaction.timeout.ms", 8_000, "request.timeout.ms", 3_000, "reconnect.backoff.max.ms", 200,
                "metadata.max.age.ms", 1_000, "isolation.level", "read_committed", "enable.auto.commit", false,
                "auto.offset.reset", "earliest");
        while (true) {
            var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer());
            try (var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
                producer.initTransactions();
                copy(consumer, new TopicPartition(args[1], 0), producer, args[2]);
            } catch (KafkaException | IllegalStateException error) {
                System.err.println("the copier starts over: " + error);
            }
            producer.close(Duration.ZERO);
        }
    }

    private static void copy(KafkaConsumer<byte[], byte[]> consumer, TopicPartition input,
            KafkaProducer<byte[], byte[]> producer, String output) {
        consumer.assign(List.of(input));
        while (true) {
            ConsumerRecords<byte[], byte[]> records = consumer.poll(Duration.ofMillis(100));
            if (records.isEmpty()) {
                continue;
            }
            producer.beginTransaction();
            records.forEach(record -> producer.send(new ProducerRecord<>(output, record.value(), record.value())));
            producer.sendOffsetsToTransaction(records.nextOffsets(), consumer.groupMetadata());
            if (ThreadLocalRandom.current().nextInt(5) > 0) {
                producer.commitTransaction();
            } else {
                producer.flush();
                producer.abortTransaction();
                consumer.seek(input, records.records(input).get(0).offset());
            }
        }
    }
}
