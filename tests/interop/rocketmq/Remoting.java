import static java.nio.charset.StandardCharsets.UTF_8;

import java.nio.file.*;
import java.util.*;
import java.util.concurrent.*;
import java.util.stream.*;
import org.apache.rocketmq.client.consumer.*;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.client.consumer.store.ReadOffsetType;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.*;
import org.apache.rocketmq.client.utils.MessageUtil;
import org.apache.rocketmq.common.MQVersion;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.*;

/**
 * Scenarios for RocketMQ's remoting protocol, for the Java clients 4.9 and 5.x.
 *
 * <p>Usage: java -cp CLASSES:JARS Remoting NAMESERVER [SCENARIO...]
 *
 * <p>The optional system properties are accessKey, secretKey, securityToken, and timeout (the seconds that each wait
 * may take). Set rocketmq.log.root to keep the client's logs.
 */
@SuppressWarnings({"deprecation", "unchecked", "rawtypes"})
public class Remoting extends RemotingScenario {
    static DefaultMQPullConsumer reader;

    static Map<String, Steps<Remoting>> scenarios() {
        Map<String, Steps<Remoting>> all = new LinkedHashMap<>();
        all.put("send", Remoting::send);
        all.put("compressed", Remoting::compressed);
        all.put("create-by-use", Remoting::createByUse);
        all.put("clustering", Remoting::clustering);
        all.put("broadcast", Remoting::broadcast);
        all.put("ordered", Remoting::ordered);
        all.put("tags", Remoting::tags);
        all.put("sql", Remoting::sql);
        all.put("sql-invalid", Remoting::sqlInvalid);
        all.put("lite-pull", Remoting::litePull);
        all.put("timestamp", Remoting::timestamp);
        all.put("delay-level", Remoting::delayLevel);
        all.put("timer", Remoting::timer);
        all.put("retry", Remoting::retry);
        all.put("transaction", Remoting::transaction);
        all.put("query", Remoting::query);
        all.put("request-reply", Remoting::requestReply);
        return all;
    }

    Remoting(String name) {
        super(name);
    }

    /** Every way of sending appends to the chosen queue, and the reported offsets are those that a pull returns. */
    void send() throws Exception {
        MessageQueue queue = createTopic(2).get(1);
        Message first = new Message(topic, "tag", "key1 key2", 7, bytes("m0"), true);
        first.putUserProperty("colour", "gr\u00fcn");
        SendResult sync = producer.send(first, queue);
        equal(SendStatus.SEND_OK, sync.getSendStatus(), "status");
        equal(queue, sync.getMessageQueue(), "queue");
        equal(0L, sync.getQueueOffset(), "offset of the synchronous send");

        CompletableFuture<SendResult> async = new CompletableFuture<>();
        producer.send(message("m1"), queue, new SendCallback() {
            public void onSuccess(SendResult result) {
                async.complete(result);
            }

            public void onException(Throwable error) {
                async.completeExceptionally(error);
            }
        });
        equal(1L, async.get(TIMEOUT_MS, TimeUnit.MILLISECONDS).getQueueOffset(), "offset of the asynchronous send");

        SendResult batch = producer.send(List.of(message("m2"), message("m3"), message("m4")), queue);
        equal(2L, batch.getQueueOffset(), "offset of the batch");
        equal(3, Set.of(batch.getOffsetMsgId().split(",")).size(), "distinct server ids of the batch");
        equal(5L, producer.send(message("m5"), queue).getQueueOffset(), "offset after the batch");
        producer.sendOneway(message("m6"), queue);

        List<MessageExt> read = read(7, queue);
        equal(numbered("m", 0, 7), bodies(read), "bodies");
        for (int i = 0; i < read.size(); i++) {
            equal((long) i, read.get(i).getQueueOffset(), "pulled offset");
            equal(queue.getQueueId(), read.get(i).getQueueId(), "pulled queue id");
        }
        MessageExt stored = read.get(0);
        equal(topic, stored.getTopic(), "topic");
        equal(sync.getMsgId(), stored.getMsgId(), "client id of the message");
        equal(sync.getOffsetMsgId(), ((MessageClientExt) stored).getOffsetMsgId(), "server id of the message");
        equal("tag", stored.getTags(), "tag");
        equal("key1 key2", stored.getKeys(), "keys");
        equal(7, stored.getFlag(), "flag");
        equal("gr\u00fcn", stored.getUserProperty("colour"), "property");
        equal(0L, reader.minOffset(queue), "first offset");
        equal(7L, reader.maxOffset(queue), "end offset");
        equal(List.of("m3"), bodies(reader.pull(queue, "*", 3, 1).getMsgFoundList()), "pull inside the batch");
        equal(PullStatus.NO_NEW_MSG, reader.pull(queue, "*", 7, 1).getPullStatus(), "pull at the end");
        equal(PullStatus.OFFSET_ILLEGAL, reader.pull(queue, "*", 99, 1).getPullStatus(), "pull beyond the end");
    }

    /** The client compresses bodies of 4 KiB and more. */
    void compressed() throws Exception {
        MessageQueue queue = createTopic(1).get(0);
        byte[] body = new byte[100 * 1024];
        Random random = new Random(1);
        for (int i = 0; i < body.length; i++) body[i] = (byte) ('a' + random.nextInt(8));
        producer.send(new Message(topic, body.clone()), queue);
        check(Arrays.equals(body, read(1, queue).get(0).getBody()), "the body changed");
    }

    void createByUse() throws Exception {
        check(route(topic).isEmpty(), "the topic has a route before its first message");
        SendResult sent = producer.send(message("first"));
        await("a route with the queue of the first message", () -> route(topic).contains(sent.getMessageQueue()));
        equal(List.of("first"), bodies(read(1, sent.getMessageQueue())), "bodies");
    }

    /** Two members split the queues. When one leaves, the other continues from the offsets that it stored. */
    void clustering() throws Exception {
        List<MessageQueue> queues = createTopic(4);
        Member a = new Member().start();
        await("the first member to own every queue", () -> a.queues().size() == queues.size());
        Member b = new Member().start();
        await("the members to split the queues", () -> areSplit(queues, a, b));
        sendInTurns(queues, 0, 40);
        await("40 messages", () -> a.received.size() + b.received.size() >= 40);
        for (Member member : List.of(a, b)) {
            check(!member.received.isEmpty(), "a member received nothing");
            for (MessageExt message : member.received) {
                check(member.queues().contains(queueOf(message)), "a member received from the other's queue");
            }
        }
        b.consumer.shutdown();
        await("the remaining member to own every queue", () -> a.queues().size() == queues.size());
        sendInTurns(queues, 40, 60);
        await("60 messages", () -> a.received.size() + b.received.size() >= 60);
        List<MessageExt> all = new ArrayList<>(a.received);
        all.addAll(b.received);
        sameItems(numbered("m", 0, 60), bodies(all), "bodies");
    }

    void broadcast() throws Exception {
        List<MessageQueue> queues = createTopic(2);
        List<Member> members = List.of(new Member(), new Member());
        for (Member member : members) {
            // The enum MessageModel is in different packages in 4.9 and 5.x.
            Class model = member.consumer.getMessageModel().getClass();
            DefaultMQPushConsumer.class.getMethod("setMessageModel", model)
                    .invoke(member.consumer, Enum.valueOf(model, "BROADCASTING"));
            member.start();
        }
        sendInTurns(queues, 0, 10);
        for (Member member : members) sameItems(numbered("m", 0, 10), bodies(member.awaitMessages(10)), "bodies");
    }

    /** A queue is locked by one member at a time, and a failed message holds back those behind it. */
    void ordered() throws Exception {
        List<MessageQueue> queues = createTopic(4);
        List<MessageExt> consumed = new CopyOnWriteArrayList<>();
        Member a = new Member();
        Member b = new Member();
        for (Member member : List.of(a, b)) {
            member.consumer.setSuspendCurrentQueueTimeMillis(50);
            member.consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                MessageExt message = messages.get(0);
                if (message.getQueueOffset() == 2 && message.getReconsumeTimes() == 0) {
                    return ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT;
                }
                member.received.add(message);
                consumed.add(message);
                return ConsumeOrderlyStatus.SUCCESS;
            });
            member.start();
        }
        await("the members to split and lock the queues", () -> {
            // A client that was refused a lock would otherwise retry only after 20 seconds.
            for (Member member : List.of(a, b)) {
                member.consumer.getDefaultMQPushConsumerImpl().doRebalance();
                member.consumer.getDefaultMQPushConsumerImpl().getRebalanceImpl().lockAll();
            }
            return areSplit(queues, a, b);
        });
        MessageQueue taken = a.queues().iterator().next();
        check(!b.consumer.getDefaultMQPushConsumerImpl().getRebalanceImpl().lock(taken), "two members locked one queue");
        sendInTurns(queues, 0, 80);
        await("80 messages", () -> consumed.size() >= 80);
        check(!a.received.isEmpty() && !b.received.isEmpty(), "a member received nothing");
        for (int q = 0; q < queues.size(); q++) {
            MessageQueue queue = queues.get(q);
            List<String> expected = new ArrayList<>();
            for (int i = q; i < 80; i += queues.size()) expected.add("m" + i);
            equal(expected, bodies(consumed.stream().filter(m -> queueOf(m).equals(queue)).toList()), "order in " + queue);
        }
    }

    void tags() throws Exception {
        MessageQueue queue = createTopic(1).get(0);
        // The tags Aa and BB have the same hash code.
        for (String tag : List.of("other", "Aa", "BB", "", "C")) producer.send(new Message(topic, tag, bytes("tag " + tag)), queue);
        Member member = new Member();
        member.consumer.subscribe(topic, "Aa || C");
        equal(List.of("tag Aa", "tag C"), bodies(member.start().awaitMessages(2)), "bodies");
        PullResult none = reader.pull(queue, "absent", 0, 32);
        equal(PullStatus.NO_MATCHED_MSG, none.getPullStatus(), "status of a pull that the server filters entirely");
        equal(5L, none.getNextBeginOffset(), "next offset after the filtered messages");
    }

    /** The client never evaluates SQL92, so every wrong message here is the server's. */
    void sql() throws Exception {
        MessageQueue queue = createTopic(1).get(0);
        producer.send(message("no properties"), queue);
        for (int i = 0; i < 10; i++) {
            Message message = new Message(topic, i % 2 == 0 ? "even" : "odd", bytes("m" + i));
            message.putUserProperty("n", "" + i);
            message.putUserProperty("region", i == 9 ? "eu-west" : "us");
            producer.send(message, queue);
        }
        Member member = new Member();
        member.consumer.subscribe(topic, MessageSelector.bySql("(TAGS = 'even' AND n BETWEEN 3 AND 6) OR region IN ('eu-west')"));
        equal(List.of("m4", "m6", "m9"), bodies(member.start().awaitMessages(3)), "bodies");
    }

    void sqlInvalid() throws Exception {
        createTopic(1);
        Member member = new Member();
        member.consumer.subscribe(topic, MessageSelector.bySql("n > AND ("));
        try {
            member.start();
        } catch (MQClientException error) {
            equal(23, error.getResponseCode(), "response code of " + error);
            return;
        }
        throw new AssertionError("the invalid filter was accepted");
    }

    void litePull() throws Exception {
        MessageQueue queue = createTopic(1).get(0);
        sendInTurns(List.of(queue), 0, 10);
        DefaultLitePullConsumer first = liteConsumer();
        first.start();
        first.assign(List.of(queue));
        equal(numbered("m", 0, 10), poll(first, 10), "bodies");
        first.seek(queue, 4);
        equal(numbered("m", 4, 10), poll(first, 6), "bodies after the seek");
        await("the server to store the committed offset", () -> {
            first.commitSync();
            first.getOffsetStore().persist(queue);
            return first.getOffsetStore().readOffset(queue, ReadOffsetType.READ_FROM_STORE) == 10;
        });
        first.shutdown();

        sendInTurns(List.of(queue), 10, 13);
        DefaultLitePullConsumer second = liteConsumer();
        second.subscribe(topic, "*");
        second.start();
        equal(numbered("m", 10, 13), poll(second, 3), "bodies after the restart");
    }

    /**
     * A consumer seeks to the offset of a time. The setting CONSUME_FROM_TIMESTAMP is not used, because a new group on a
     * young topic always starts at offset 0.
     */
    void timestamp() throws Exception {
        MessageQueue queue = createTopic(1).get(0);
        sendInTurns(List.of(queue), 0, 3);
        long between = read(3, queue).get(2).getStoreTimestamp() + 1;
        await("the clock to advance", () -> System.currentTimeMillis() > between + 1);
        sendInTurns(List.of(queue), 3, 6);
        read(6, queue);
        equal(0L, reader.searchOffset(queue, between - 3_600_000), "offset of a time before the first message");
        equal(3L, reader.searchOffset(queue, between), "offset of a time between two messages");

        DefaultLitePullConsumer consumer = liteConsumer();
        consumer.start();
        consumer.assign(List.of(queue));
        equal(numbered("m", 0, 6), poll(consumer, 6), "bodies");
        consumer.seek(queue, consumer.offsetForTimestamp(queue, between));
        equal(numbered("m", 3, 6), poll(consumer, 3), "bodies from the time on");
    }

    void delayLevel() throws Exception {
        MessageQueue queue = createTopic(2).get(1);
        Message message = new Message(topic, "tag", bytes("delayed"));
        message.setDelayTimeLevel(1);
        long start = System.currentTimeMillis();
        SendResult sent = producer.send(message, queue);
        MessageExt read = read(1, queue).get(0);
        check(read.getStoreTimestamp() - start >= 1000, "stored after " + (read.getStoreTimestamp() - start) + " ms");
        equal(sent.getMsgId(), read.getMsgId(), "id");
        equal("tag", read.getTags(), "tag");
    }

    /** A timer message gets its offset when it is due, so a later plain message comes first. */
    void timer() throws Exception {
        MessageQueue queue = createTopic(1).get(0);
        long due = System.currentTimeMillis() + 5000;
        Message message = message("timer");
        MessageAccessor.putProperty(message, "TIMER_DELIVER_MS", "" + due);
        producer.send(message, queue);
        equal(0L, producer.send(message("plain"), queue).getQueueOffset(), "offset of the plain message");
        equal(List.of("plain", "timer"), bodies(read(2, queue)), "bodies");
        // Apache's broker rounds the time down to a whole second.
        long early = due - System.currentTimeMillis();
        check(early <= 1000, "the message came " + early + " ms early");
    }

    void retry() throws Exception {
        MessageQueue queue = createTopic(1).get(0);
        // Without a route at its start, the consumer would find the retry topic only after 30 seconds.
        if (route("%RETRY%" + group).isEmpty()) createTopic("%RETRY%" + group, 1);
        Member member = new Member();
        member.consumer.setMaxReconsumeTimes(2);
        List<String> attempts = new CopyOnWriteArrayList<>();
        member.consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            MessageExt message = messages.get(0);
            attempts.add(body(message) + " " + message.getReconsumeTimes() + " " + message.getTopic() + " " + message.getMsgId());
            context.setDelayLevelWhenNextConsume(1);
            boolean fails = body(message).equals("poison") || message.getReconsumeTimes() == 0;
            return fails ? ConsumeConcurrentlyStatus.RECONSUME_LATER : ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        member.start();
        String flaky = producer.send(message("flaky"), queue).getMsgId();
        String poison = producer.send(message("poison"), queue).getMsgId();
        await("five attempts", () -> attempts.size() >= 5);
        await("the dead-letter topic", () -> !route("%DLQ%" + group).isEmpty());
        List<MessageExt> dead = read(1, route("%DLQ%" + group).toArray(MessageQueue[]::new));
        equal(List.of("poison"), bodies(dead), "dead letters");
        equal(poison, dead.get(0).getMsgId(), "id of the dead letter");
        equal(topic, dead.get(0).getProperty("RETRY_TOPIC"), "original topic of the dead letter");
        List<String> expected = new ArrayList<>();
        for (int i = 0; i < 2; i++) expected.add("flaky " + i + " " + topic + " " + flaky);
        for (int i = 0; i < 3; i++) expected.add("poison " + i + " " + topic + " " + poison);
        sameItems(expected, attempts, "attempts");
    }

    void transaction() throws Exception {
        List<MessageQueue> queues = createTopic(1);
        Set<String> checked = ConcurrentHashMap.newKeySet();
        CountDownLatch mayDecide = new CountDownLatch(1);
        TransactionMQProducer sender = configure(new TransactionMQProducer(group, credentials()));
        sender.setSendMsgTimeout(REQUEST_TIMEOUT_MS);
        // The server learns from a heartbeat which connection takes the check-backs.
        sender.setHeartbeatBrokerInterval(1000);
        sender.setTransactionListener(new TransactionListener() {
            public LocalTransactionState executeLocalTransaction(Message message, Object state) {
                return (LocalTransactionState) state;
            }

            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                try {
                    mayDecide.await();
                } catch (InterruptedException error) {
                    return LocalTransactionState.UNKNOW;
                }
                checked.add(message.getTopic() + " " + body(message));
                return body(message).endsWith("commit") ? LocalTransactionState.COMMIT_MESSAGE : LocalTransactionState.ROLLBACK_MESSAGE;
            }
        });
        sender.start();
        cleanup.push(sender::shutdown);
        for (String body : List.of("checked rollback", "checked commit")) {
            Message message = message(body);
            MessageAccessor.putProperty(message, "CHECK_IMMUNITY_TIME_IN_SECONDS", "2");
            sender.sendMessageInTransaction(message, LocalTransactionState.UNKNOW);
        }
        sender.sendMessageInTransaction(message("rollback"), LocalTransactionState.ROLLBACK_MESSAGE);
        String id = sender.sendMessageInTransaction(message("commit"), LocalTransactionState.COMMIT_MESSAGE).getMsgId();
        MessageQueue[] all = queues.toArray(MessageQueue[]::new);
        List<MessageExt> early = read(1, all);
        equal(List.of("commit"), bodies(early), "bodies while two messages are undecided");
        equal(id, early.get(0).getMsgId(), "id");
        mayDecide.countDown();
        await("two check-backs", () -> checked.size() >= 2);
        List<MessageExt> late = read(2, all);
        sameItems(List.of("commit", "checked commit"), bodies(late), "bodies after the check-backs");
        sameItems(List.of(topic + " checked rollback", topic + " checked commit"), checked, "check-backs");
    }

    void query() throws Exception {
        List<MessageQueue> queues = createTopic(2);
        long start = System.currentTimeMillis() - 60_000;
        producer.send(new Message(topic, "", "order-1 shared", bytes("one")), queues.get(0));
        SendResult two = producer.send(new Message(topic, "", "order-2 shared", bytes("two")), queues.get(1));
        producer.send(new Message(topic, "", "order-22", bytes("three")), queues.get(1));
        await("the last key to be found", () -> !byKey("order-22", start).isEmpty());
        equal(List.of("two"), byKey("order-2", start), "messages with one key");
        sameItems(List.of("one", "two"), byKey("shared", start), "messages with the shared key");
        equal(List.of(), byKey("absent", start), "messages with an unused key");
        // A client 4.9 leaves the topic out of this request, and Magnetar's ids are unique only within a topic.
        if (!MQVersion.getVersionDesc(MQVersion.CURRENT_VERSION).startsWith("V4")) {
            equal("two", body(producer.viewMessage(topic, two.getOffsetMsgId())), "message with the server's id");
        }
        equal("two", body(producer.viewMessage(topic, two.getMsgId())), "message with the client's id");
    }

    List<String> byKey(String key, long start) throws Exception {
        try {
            return bodies(producer.queryMessage(topic, key, 32, start, start + 600_000).getMessageList());
        } catch (MQClientException error) {
            if (error.getResponseCode() == 208) return List.of();
            throw error;
        }
    }

    void requestReply() throws Exception {
        createTopic(1);
        CompletableFuture<SendResult> replied = new CompletableFuture<>();
        Member member = new Member();
        member.consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            try {
                MessageExt request = messages.get(0);
                replied.complete(producer.send(MessageUtil.createReplyMessage(request, bytes("re: " + body(request)))));
            } catch (Exception error) {
                replied.completeExceptionally(error);
            }
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        member.start();
        DefaultMQProducer requester = configure(new DefaultMQProducer(group, credentials()));
        requester.start();
        cleanup.push(requester::shutdown);
        try {
            equal("re: ping", body(requester.request(message("ping"), TIMEOUT_MS)), "reply");
        } finally {
            // A failure to send the reply explains more than the requester's timeout does.
            if (replied.isCompletedExceptionally()) replied.get();
        }
        equal(SendStatus.SEND_OK, replied.get(TIMEOUT_MS, TimeUnit.MILLISECONDS).getSendStatus(), "status of the reply");
    }

    /** A push consumer of the scenario's group, with a connection of its own and one consuming thread. */
    class Member {
        final List<MessageExt> received = new CopyOnWriteArrayList<>();
        final DefaultMQPushConsumer consumer = configure(new DefaultMQPushConsumer(
                group, credentials(), new org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely()));

        Member() throws Exception {
            consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
            // The client can skip the heartbeat that announces a new subscription, and pulls fail until the next one.
            consumer.setHeartbeatBrokerInterval(2000);
            consumer.setConsumeThreadMin(1);
            consumer.setConsumeThreadMax(1);
            consumer.setAwaitTerminationMillisWhenShutdown(2000);
            consumer.subscribe(topic, "*");
            consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                received.addAll(messages);
                return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
            });
        }

        Member start() throws Exception {
            cleanup.push(consumer::shutdown);
            consumer.start();
            return this;
        }

        Set<MessageQueue> queues() {
            return consumer.getDefaultMQPushConsumerImpl().getRebalanceImpl().getProcessQueueTable().entrySet().stream()
                    .filter(entry -> entry.getKey().getTopic().equals(topic) && !entry.getValue().isDropped())
                    .map(Map.Entry::getKey)
                    .collect(Collectors.toSet());
        }

        List<MessageExt> awaitMessages(int count) throws Exception {
            await(count + " messages", () -> received.size() >= count);
            return received;
        }
    }

    static boolean areSplit(List<MessageQueue> queues, Member a, Member b) {
        Set<MessageQueue> first = a.queues();
        Set<MessageQueue> second = b.queues();
        return first.size() == queues.size() / 2 && second.size() == first.size() && Collections.disjoint(first, second);
    }

    DefaultLitePullConsumer liteConsumer() {
        DefaultLitePullConsumer consumer = configure(new DefaultLitePullConsumer(group, credentials()));
        consumer.setAutoCommit(false);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        cleanup.push(consumer::shutdown);
        return consumer;
    }

    static List<String> poll(DefaultLitePullConsumer consumer, int count) throws Exception {
        List<String> polled = new ArrayList<>();
        await(count + " polled messages", () -> {
            polled.addAll(bodies(consumer.poll(100)));
            return polled.size() >= count;
        });
        return polled;
    }

    List<MessageQueue> createTopic(int queues) throws Exception {
        return createTopic(topic, queues);
    }

    /** Creates the given number of queues under each broker name, and returns all of the topic's queues. */
    static List<MessageQueue> createTopic(String name, int queues) throws Exception {
        var brokers = admin.examineBrokerClusterInfo().getBrokerAddrTable().values();
        for (var broker : brokers) admin.createAndUpdateTopicConfig(broker.selectBrokerAddr(), new TopicConfig(name, queues, queues, 6));
        await("the route of " + name, () -> route(name).size() == queues * brokers.size());
        return route(name);
    }

    /** Returns the topic's queues in order, or an empty list if the topic does not exist. */
    static List<MessageQueue> route(String name) throws Exception {
        List<MessageQueue> queues = new ArrayList<>();
        try {
            for (var data : admin.examineTopicRouteInfo(name).getQueueDatas()) {
                for (int i = 0; i < data.getReadQueueNums(); i++) queues.add(new MessageQueue(name, data.getBrokerName(), i));
            }
        } catch (MQClientException error) {
            if (error.getResponseCode() != 17) throw error;
        }
        Collections.sort(queues);
        return queues;
    }

    /** Waits until the queues hold at least the given number of messages, and returns all that they hold. */
    static List<MessageExt> read(int count, MessageQueue... queues) throws Exception {
        List<MessageExt> read = new ArrayList<>();
        await(count + " messages in " + queues[0].getTopic(), () -> {
            read.clear();
            for (MessageQueue queue : queues) {
                PullResult result = reader.pull(queue, "*", 0, 32);
                while (result.getPullStatus() == PullStatus.FOUND) {
                    read.addAll(result.getMsgFoundList());
                    result = reader.pull(queue, "*", result.getNextBeginOffset(), 32);
                }
            }
            return read.size() >= count;
        });
        return read;
    }

    void sendInTurns(List<MessageQueue> queues, int from, int to) throws Exception {
        for (int i = from; i < to; i++) producer.send(message("m" + i), queues.get(i % queues.size()));
    }

    Message message(String body) {
        return new Message(topic, bytes(body));
    }

    static MessageQueue queueOf(MessageExt message) {
        return new MessageQueue(message.getTopic(), message.getBrokerName(), message.getQueueId());
    }

    static byte[] bytes(String text) {
        return text.getBytes(UTF_8);
    }

    static String body(Message message) {
        return new String(message.getBody(), UTF_8);
    }

    static List<String> bodies(List<MessageExt> messages) {
        return messages.stream().map(Remoting::body).toList();
    }

    static List<String> numbered(String prefix, int from, int to) {
        return IntStream.range(from, to).mapToObj(i -> prefix + i).toList();
    }

    public static void main(String[] args) throws Exception {
        Map<String, Steps<Remoting>> all = scenarios();
        List<String> names = selected(args, 1, all.keySet(), "Remoting NAMESERVER");
        Path scratch = Files.createTempDirectory("rocketmq-client");
        connect(args[0], scratch);
        reader = configure(new DefaultMQPullConsumer("reader-" + RUN, credentials()));
        reader.start();

        boolean passed = runAll(names, all, Remoting::new);
        deleteFolder(scratch);
        System.exit(passed ? 0 : 1);
    }
}
