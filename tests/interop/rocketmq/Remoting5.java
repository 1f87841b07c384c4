import static java.nio.charset.StandardCharsets.UTF_8;

import java.nio.file.*;
import java.util.*;
import java.util.concurrent.*;
import java.util.stream.*;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.*;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.*;

/**
 * Scenarios for the parts of RocketMQ's remoting protocol that only the 5.x Java client has.
 *
 * <p>Usage: java -cp CLASSES:JARS Remoting5 NAMESERVER [SCENARIO...]. The system properties are those of Remoting.java.
 */
@SuppressWarnings("deprecation")
public class Remoting5 extends RemotingScenario {
    static final Map<String, Steps<Remoting5>> SCENARIOS = new TreeMap<>(Map.of(
            "recall", Remoting5::recall, "rewind", Remoting5::rewind, "pop", Remoting5::pop, "pop-retry", Remoting5::popRetry));

    final List<String> received = new CopyOnWriteArrayList<>();

    Remoting5(String name) {
        super(name);
    }

    /** The recalled message is due first, so it would have arrived before the other one. */
    void recall() throws Exception {
        create(MessageRequestMode.PULL);
        consumer(MessageRequestMode.PULL, "*");
        long now = System.currentTimeMillis();
        Message recalled = message("recalled", "");
        recalled.setDeliverTimeMs(now + 5000);
        String handle = producer.send(recalled).getRecallHandle();
        check(handle != null, "the send result has no recall handle");
        equal(MessageClientIDSetter.getUniqID(recalled), producer.recallMessage(topic, handle), "id of the recalled message");
        Message kept = message("kept", "");
        kept.setDeliverTimeMs(now + 7000);
        producer.send(kept);
        await("a message", () -> !received.isEmpty());
        equal(List.of("kept 0"), received, "messages");
    }

    /** An administrator rewinds a running group to a time. The 4.9 client does this too, but pauses for 20 seconds. */
    void rewind() throws Exception {
        create(MessageRequestMode.PULL);
        consumer(MessageRequestMode.PULL, "*");
        MessageQueue queue = producer.send(message("before", "")).getMessageQueue();
        await("the first message", () -> received.size() == 1);
        long between = System.currentTimeMillis() + 1;
        await("the clock to advance", () -> System.currentTimeMillis() > between + 1);
        producer.send(message("after", ""), queue);
        await("the second message", () -> received.size() == 2);
        received.clear();
        equal(1L, admin.resetOffsetByTimestamp(topic, group, between, true).get(queue), "offset after rewinding");
        // Apache's broker applies the new offset only when the waiting pull ends, which this message causes.
        producer.send(message("wake", ""), queue);
        await("the redelivery", () -> received.containsAll(List.of("after 0", "wake 0")));
        check(!received.contains("before 0"), "a message from before the time was redelivered");
    }

    /** Two consumers pop from the same queue with a tag filter, and each message is delivered once. */
    void pop() throws Exception {
        create(MessageRequestMode.POP);
        consumer(MessageRequestMode.POP, "wanted");
        consumer(MessageRequestMode.POP, "wanted");
        for (int i = 0; i < 60; i++) producer.send(message("m" + i, i % 3 == 0 ? "other" : "wanted"));
        await("40 messages", () -> received.size() >= 40);
        List<String> expected = IntStream.range(0, 60).filter(i -> i % 3 != 0).mapToObj(i -> "m" + i + " 0").sorted().toList();
        equal(expected, received.stream().sorted().toList(), "messages");
    }

    /** The client hides a failed message for 10 seconds, which is the shortest time that it offers. */
    void popRetry() throws Exception {
        create(MessageRequestMode.POP);
        consumer(MessageRequestMode.POP, "*");
        producer.send(message("good", ""));
        long start = System.currentTimeMillis();
        producer.send(message("flaky", ""));
        await("the second attempt", () -> received.size() >= 3);
        check(System.currentTimeMillis() - start >= 10_000, "the message was redelivered while it was invisible");
        equal(List.of("flaky 0", "flaky 1", "good 0"), received.stream().sorted().toList(), "messages");
    }

    void create(MessageRequestMode mode) throws Exception {
        for (var broker : admin.examineBrokerClusterInfo().getBrokerAddrTable().values()) {
            admin.createAndUpdateTopicConfig(broker.selectBrokerAddr(), new TopicConfig(topic, 1, 1, 6));
            if (mode == MessageRequestMode.POP) admin.setMessageRequestMode(broker.selectBrokerAddr(), topic, group, mode, 8, REQUEST_TIMEOUT_MS);
        }
        await("the topic's route", () -> {
            try {
                return admin.examineTopicRouteInfo(topic) != null;
            } catch (MQClientException error) {
                if (error.getResponseCode() == 17) return false;
                throw error;
            }
        });
    }

    void consumer(MessageRequestMode mode, String tags) throws Exception {
        DefaultMQPushConsumer consumer = configure(new DefaultMQPushConsumer(group, credentials()));
        consumer.setClientRebalance(mode == MessageRequestMode.PULL);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        // The client can skip the heartbeat that announces a new subscription, and pulls fail until the next one.
        consumer.setHeartbeatBrokerInterval(2000);
        consumer.subscribe(topic, tags);
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            String attempt = new String(messages.get(0).getBody(), UTF_8) + " " + messages.get(0).getReconsumeTimes();
            received.add(attempt);
            return attempt.equals("flaky 0") ? ConsumeConcurrentlyStatus.RECONSUME_LATER : ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        cleanup.add(consumer::shutdown);
        consumer.start();
        var rebalance = consumer.getDefaultMQPushConsumerImpl().getRebalanceImpl();
        var queues = mode == MessageRequestMode.POP ? rebalance.getPopProcessQueueTable() : rebalance.getProcessQueueTable();
        await("an assignment in the mode " + mode, () -> queues.keySet().stream().anyMatch(queue -> queue.getTopic().equals(topic)));
    }

    Message message(String body, String tag) {
        return new Message(topic, tag, body.getBytes(UTF_8));
    }

    public static void main(String[] args) throws Exception {
        List<String> names = selected(args, 1, SCENARIOS.keySet(), "Remoting5 NAMESERVER");
        Path scratch = Files.createTempDirectory("rocketmq-client");
        connect(args[0], scratch);

        boolean passed = runAll(names, SCENARIOS, Remoting5::new);
        deleteFolder(scratch);
        System.exit(passed ? 0 : 1);
    }
}
