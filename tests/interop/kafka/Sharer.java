import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.List;
import java.util.Properties;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/**
 * Consumes as a member of a share group, and prints the offset, the value and the delivery count of each record.
 *
 * <p>The arguments are {@code --bootstrap-server ADDRESS GROUP TOPIC COUNT}. A record whose value is
 * {@code release} or {@code reject} is treated that way, one with {@code crash} ends the process at its first
 * delivery, and all others are accepted.
 */
public final class Sharer {
    private Sharer() {}

    public static void main(String[] arguments) {
        Properties settings = new Properties();
        settings.put("bootstrap.servers", arguments[1]);
        settings.put("group.id", arguments[2]);
        settings.put("share.acknowledgement.mode", "explicit");
        int left = Integer.parseInt(arguments[4]);
        ByteArrayDeserializer bytes = new ByteArrayDeserializer();
        try (KafkaShareConsumer<byte[], byte[]> consumer = new KafkaShareConsumer<>(settings, bytes, bytes)) {
            consumer.subscribe(List.of(arguments[3]));
            while (left > 0) {
                for (ConsumerRecord<byte[], byte[]> record : consumer.poll(Duration.ofSeconds(1))) {
                    String value = new String(record.value(), StandardCharsets.UTF_8);
                    short deliveries = record.deliveryCount().orElseThrow();
                    System.out.println(record.offset() + ":" + value + ":" + deliveries);
                    if (value.equals("crash") && deliveries == 1) {
                        Runtime.getRuntime().halt(0);
                    }
                    consumer.acknowledge(record, outcomeOf(value));
                    left -= 1;
                }
                consumer.commitSync().values().forEach(error -> error.ifPresent(cause -> {
                    throw cause;
                }));
            }
        }
    }

    private static AcknowledgeType outcomeOf(String value) {
        return switch (value) {
            case "release" -> AcknowledgeType.RELEASE;
            case "reject" -> AcknowledgeType.REJECT;
            default -> AcknowledgeType.ACCEPT;
        };
    }
}
