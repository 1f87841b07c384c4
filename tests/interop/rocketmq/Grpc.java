import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.*;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.nio.file.*;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.regex.Pattern;
import java.util.stream.*;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;
import org.apache.rocketmq.client.apis.*;
import org.apache.rocketmq.client.apis.consumer.*;
import org.apache.rocketmq.client.apis.message.*;
import org.apache.rocketmq.client.apis.producer.*;

/**
 * Scenarios for RocketMQ's gRPC API. Topics and groups are created over remoting, because gRPC has no administration.
 *
 * <p>Usage: java -cp CLASSES:JARS Grpc ENDPOINT NAMESERVER [SCENARIO...]
 *
 * <p>The optional system properties are tls, accessKey, secretKey, securityToken, and timeout (the seconds that each
 * wait may take). Set rocketmq.log.root to keep the client's logs.
 */
public class Grpc extends Scenario {
    static final Duration SHORT = Duration.ofSeconds(2);
    static final Duration LONG = Duration.ofSeconds(120);
    static ClientServiceProvider provider;
    static ClientConfiguration configuration;
    static String nameServer;

    static Map<String, Steps<Grpc>> scenarios() {
        Map<String, Steps<Grpc>> all = new LinkedHashMap<>();
        all.put("normal", Grpc::normal);
        all.put("invisible", Grpc::invisible);
        all.put("change-invisible", Grpc::changeInvisible);
        all.put("tags", Grpc::tags);
        all.put("delay", Grpc::delay);
        all.put("transaction", Grpc::transaction);
        all.put("push-retry", Grpc::pushRetry);
        all.put("fifo", Grpc::fifo);
        return all;
    }

    Grpc(String name) {
        super("grpc-" + name);
    }

    void normal() throws Exception {
        create("NORMAL");
        SimpleConsumer consumer = simpleConsumer(topic, "*");
        Producer producer = producer().build();
        SendReceipt sent = producer.send(message("first").setTag("tag").setKeys("k1", "k2").addProperty("colour", "gr\u00fcn").build());
        MessageView first = consume(consumer, 1).get(0);
        equal("first", body(first), "body");
        equal(topic, first.getTopic(), "topic");
        equal(sent.getMessageId(), first.getMessageId(), "id");
        equal(Optional.of("tag"), first.getTag(), "tag");
        equal(Set.of("k1", "k2"), Set.copyOf(first.getKeys()), "keys");
        equal("gr\u00fcn", first.getProperties().get("colour"), "property");
        equal(1, first.getDeliveryAttempt(), "attempt");
        String large = "0123456789".repeat(10_240);
        producer.sendAsync(message(large).build()).get(TIMEOUT_MS, TimeUnit.MILLISECONDS);
        check(List.of(large).equals(bodies(consume(consumer, 1))), "the large body changed");
    }

    /** Only the message that was not acknowledged is redelivered when the invisible time ends. */
    void invisible() throws Exception {
        create("NORMAL");
        SimpleConsumer consumer = simpleConsumer(topic, "*");
        Producer producer = producer().build();
        producer.send(message("acknowledged").build());
        consumer.ack(receive(consumer, SHORT));
        SendReceipt sent = producer.send(message("ignored").build());
        long start = System.nanoTime();
        equal("ignored", body(receive(consumer, SHORT)), "body");
        List<MessageView> again = consume(consumer, 1);
        check(System.nanoTime() - start >= SHORT.toNanos(), "the message was redelivered while it was invisible");
        equal(List.of("ignored"), bodies(again), "redelivered bodies");
        equal(sent.getMessageId(), again.get(0).getMessageId(), "id");
        equal(topic, again.get(0).getTopic(), "topic");
        equal(2, again.get(0).getDeliveryAttempt(), "attempt");
    }

    void changeInvisible() throws Exception {
        create("NORMAL");
        SimpleConsumer consumer = simpleConsumer(topic, "*");
        Producer producer = producer().build();
        producer.send(message("extended").build());
        MessageView extended = receive(consumer, SHORT);
        consumer.changeInvisibleDuration(extended, LONG);
        producer.send(message("shortened").build());
        MessageView shortened = receive(consumer, LONG);
        equal("shortened", body(shortened), "body");
        consumer.changeInvisibleDuration(shortened, SHORT.multipliedBy(2));
        equal(List.of("shortened"), bodies(consume(consumer, 1)), "redelivered bodies");
        consumer.ack(extended);
    }

    void tags() throws Exception {
        create("NORMAL");
        SimpleConsumer consumer = simpleConsumer(topic, "A || C");
        Producer producer = producer().build();
        producer.send(message("none").build());
        for (String tag : List.of("B", "A", "D", "C")) producer.send(message(tag).setTag(tag).build());
        sameItems(List.of("A", "C"), bodies(consume(consumer, 2)), "bodies");
    }

    void delay() throws Exception {
        create("DELAY");
        SimpleConsumer consumer = simpleConsumer(topic, "*");
        Producer producer = producer().build();
        long due = System.currentTimeMillis() + 4000;
        producer.send(message("delayed").setDeliveryTimestamp(due).build());
        MessageView received = consume(consumer, 1).get(0);
        // Apache's broker rounds the time down to a whole second.
        long early = due - System.currentTimeMillis();
        check(early <= 1000, "the message came " + early + " ms early");
        equal(Optional.of(due), received.getDeliveryTimestamp(), "delivery time");
    }

    void transaction() throws Exception {
        create("TRANSACTION");
        SimpleConsumer consumer = simpleConsumer(topic, "*");
        Set<String> checked = ConcurrentHashMap.newKeySet();
        Producer producer = producer().setTransactionChecker(message -> {
            checked.add(body(message));
            return body(message).endsWith("commit") ? TransactionResolution.COMMIT : TransactionResolution.ROLLBACK;
        }).build();
        for (String body : List.of("checked rollback", "checked commit", "rollback", "commit")) {
            Transaction transaction = producer.beginTransaction();
            producer.send(message(body).build(), transaction);
            if (body.equals("rollback")) transaction.rollback();
            if (body.equals("commit")) transaction.commit();
        }
        await("two check-backs", () -> checked.size() >= 2);
        sameItems(List.of("commit", "checked commit"), bodies(consume(consumer, 2)), "bodies");
        sameItems(List.of("checked rollback", "checked commit"), checked, "check-backs");
    }

    /** The group allows two retries, one second apart. */
    void pushRetry() throws Exception {
        create("NORMAL");
        List<String> attempts = new CopyOnWriteArrayList<>();
        pushConsumer(message -> {
            attempts.add(body(message) + " " + message.getDeliveryAttempt());
            boolean fails = body(message).equals("poison") || message.getDeliveryAttempt() == 1;
            return fails ? ConsumeResult.FAILURE : ConsumeResult.SUCCESS;
        });
        Producer producer = producer().build();
        producer.send(message("flaky").build());
        SendReceipt poison = producer.send(message("poison").build());
        await("five attempts", () -> attempts.size() >= 5);
        equal(poison.getMessageId(), deadLetter().getMessageId(), "id of the dead letter");
        sameItems(List.of("flaky 1", "flaky 2", "poison 1", "poison 2", "poison 3"), attempts, "attempts");
    }

    /** Each message group keeps its order across a retry, and continues after one of its messages is a dead letter. */
    void fifo() throws Exception {
        create("FIFO");
        Map<String, List<String>> consumed = Map.of("a", new CopyOnWriteArrayList<>(), "b", new CopyOnWriteArrayList<>());
        pushConsumer(message -> {
            String body = body(message);
            if (body.equals("b5") || body.equals("a3") && message.getDeliveryAttempt() == 1) return ConsumeResult.FAILURE;
            consumed.get(message.getMessageGroup().orElseThrow()).add(body);
            return ConsumeResult.SUCCESS;
        });
        Producer producer = producer().build();
        for (int i = 0; i < 10; i++) {
            for (String key : consumed.keySet()) producer.send(message(key + i).setMessageGroup(key).build());
        }
        await("19 messages", () -> consumed.get("a").size() + consumed.get("b").size() >= 19);
        equal(IntStream.range(0, 10).mapToObj(i -> "a" + i).toList(), consumed.get("a"), "order of a");
        equal(IntStream.range(0, 10).filter(i -> i != 5).mapToObj(i -> "b" + i).toList(), consumed.get("b"), "order of b");
        equal("b5", body(deadLetter()), "dead letter");
    }

    MessageView deadLetter() throws Exception {
        String name = "%DLQ%" + group;
        await("the dead-letter topic", () -> remoting(nameServer, 105, Map.of("topic", name), "").code() == 0);
        Grpc reader = new Grpc("reader-" + topic);
        // A dead letter keeps its count of attempts, so the group that reads it needs a higher limit.
        reader.create("NORMAL", 16);
        return consume(reader.simpleConsumer(name, "*"), 1).get(0);
    }

    ProducerBuilder producer() {
        return provider.newProducerBuilder().setClientConfiguration(configuration).setTopics(topic);
    }

    MessageBuilder message(String body) {
        return provider.newMessageBuilder().setTopic(topic).setBody(body.getBytes(UTF_8));
    }

    SimpleConsumer simpleConsumer(String from, String tags) throws Exception {
        return provider.newSimpleConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup(group)
                .setSubscriptionExpressions(Map.of(from, new FilterExpression(tags))).setAwaitDuration(Duration.ofSeconds(5)).build();
    }

    void pushConsumer(MessageListener listener) throws Exception {
        provider.newPushConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup(group)
                .setSubscriptionExpressions(Map.of(topic, FilterExpression.SUB_ALL)).setConsumptionThreadCount(4)
                .setMessageListener(listener).build();
    }

    /** Receives one message without acknowledging it. */
    static MessageView receive(SimpleConsumer consumer, Duration invisible) throws Exception {
        List<MessageView> received = new ArrayList<>();
        await("a message", () -> received.addAll(consumer.receive(1, invisible)));
        return received.get(0);
    }

    /** Receives and acknowledges at least the given number of messages. */
    static List<MessageView> consume(SimpleConsumer consumer, int count) throws Exception {
        List<MessageView> received = new ArrayList<>();
        await(count + " messages", () -> {
            for (MessageView message : consumer.receive(16, LONG)) {
                consumer.ack(message);
                received.add(message);
            }
            return received.size() >= count;
        });
        return received;
    }

    /** Creates the scenario's topic and group under each broker name. */
    void create(String type) throws Exception {
        create(type, 2);
    }

    void create(String type, int retries) throws Exception {
        String settings = """
                {"groupName":"%s","consumeMessageOrderly":%s,"retryMaxTimes":%d,
                 "groupRetryPolicy":{"type":"CUSTOMIZED","customizedRetryPolicy":{"next":[1000,1000,1000]}}}"""
                .formatted(group, type.equals("FIFO"), retries);
        Map<String, String> fields = Map.of("topic", topic, "defaultTopic", "TBW102", "readQueueNums", "2", "writeQueueNums", "2",
                "perm", "6", "topicFilterType", "SINGLE_TAG", "order", "false", "attributes", "+message.type=" + type);
        String cluster = remoting(nameServer, 106, Map.of(), "").successfulBody();
        for (var broker : Pattern.compile("\\{\"?0\"?:\"([^\"]+)\"").matcher(cluster).results().toList()) {
            remoting(broker.group(1), 17, fields, "").successfulBody();
            remoting(broker.group(1), 200, Map.of(), settings).successfulBody();
        }
        await("the topic's route", () -> remoting(nameServer, 105, Map.of("topic", topic), "").code() == 0);
    }

    record Response(int code, String header, String body) {
        String successfulBody() {
            check(code == 0, "an admin request failed: " + header);
            return body;
        }
    }

    static Response remoting(String address, int code, Map<String, String> arguments, String body) throws Exception {
        Map<String, String> fields = new TreeMap<>(arguments);
        if (accessKey() != null) {
            fields.put("AccessKey", accessKey());
            if (System.getProperty("securityToken") != null) fields.put("SecurityToken", System.getProperty("securityToken"));
            Mac mac = Mac.getInstance("HmacSHA1");
            mac.init(new SecretKeySpec(secretKey().getBytes(UTF_8), "HmacSHA1"));
            byte[] signature = mac.doFinal((String.join("", fields.values()) + body).getBytes(UTF_8));
            fields.put("Signature", Base64.getEncoder().encodeToString(signature));
        }
        String pairs = fields.entrySet().stream().map(e -> "\"" + e.getKey() + "\":\"" + e.getValue() + "\"").collect(Collectors.joining(","));
        byte[] header = "{\"code\":%d,\"extFields\":{%s},\"flag\":0,\"language\":\"JAVA\",\"opaque\":1,\"version\":513}"
                .formatted(code, pairs).getBytes(UTF_8);
        byte[] payload = body.getBytes(UTF_8);
        int length = 4 + header.length + payload.length;
        int colon = address.lastIndexOf(':');
        try (Socket socket = new Socket(address.substring(0, colon), Integer.parseInt(address.substring(colon + 1)))) {
            socket.setSoTimeout((int) TIMEOUT_MS);
            socket.getOutputStream().write(ByteBuffer.allocate(4 + length).putInt(length).putInt(header.length).put(header).put(payload).array());
            DataInputStream in = new DataInputStream(socket.getInputStream());
            int rest = in.readInt() - 4;
            int headerLength = in.readInt();
            String answer = new String(in.readNBytes(headerLength), UTF_8);
            String result = Pattern.compile("\"code\":(\\d+)").matcher(answer).results().findFirst().orElseThrow().group(1);
            return new Response(Integer.parseInt(result), answer, new String(in.readNBytes(rest - headerLength), UTF_8));
        }
    }

    static String accessKey() {
        return System.getProperty("accessKey", System.getProperty("securityToken") == null ? null : "token");
    }

    static String secretKey() {
        return System.getProperty("secretKey", "unused");
    }

    static String body(MessageView message) {
        return UTF_8.decode(message.getBody()).toString();
    }

    static List<String> bodies(List<MessageView> messages) {
        return messages.stream().map(Grpc::body).toList();
    }

    public static void main(String[] args) throws Exception {
        Map<String, Steps<Grpc>> all = scenarios();
        List<String> names = selected(args, 2, all.keySet(), "Grpc ENDPOINT NAMESERVER");
        nameServer = args[1];
        Path scratch = Files.createTempDirectory("rocketmq-client");
        System.setProperty("rocketmq.log.root", System.getProperty("rocketmq.log.root", scratch.toString()));
        provider = ClientServiceProvider.loadService();
        ClientConfigurationBuilder builder = ClientConfiguration.newBuilder().setEndpoints(args[0])
                .enableSsl(Boolean.getBoolean("tls")).setRequestTimeout(Duration.ofSeconds(10));
        String token = System.getProperty("securityToken");
        if (token != null) {
            builder.setCredentialProvider(new StaticSessionCredentialsProvider(accessKey(), secretKey(), token));
        } else if (accessKey() != null) {
            builder.setCredentialProvider(new StaticSessionCredentialsProvider(accessKey(), secretKey()));
        }
        configuration = builder.build();

        boolean passed = runAll(names, all, Grpc::new);
        deleteFolder(scratch);
        // The clients are not closed, because closing a push consumer waits for the end of its long poll.
        Runtime.getRuntime().halt(passed ? 0 : 1);
    }
}
