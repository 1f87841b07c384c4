import java.util.concurrent.*;
import java.util.concurrent.atomic.LongAdder;
import java.util.concurrent.locks.LockSupport;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.client.producer.*;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;

/**
 * Sends messages of 1 KiB to a new RocketMQ topic with four queues, consumes them, and prints the rate each second.
 *
 * <p>The load begins when the consumer reads every queue. The producer neither makes up for lost time nor gets far ahead of the
 * consumer, so each second has as many sends as deliveries.
 *
 * <p>Usage: java -cp JARS Load.java NAMESERVER TOPIC RATE SECONDS. With a rate of 0, it sends as fast as the receipts come.
 */
public class Load {
    static final int IN_FLIGHT = 500;
    static final int UNCONSUMED_MAX = 2_000;
    static final long DELAY_MAX_NANOS = 100_000_000;

    public static void main(String[] args) throws Exception {
        // A client without a name server address would ask a public host for one.
        System.setProperty("rocketmq.namesrv.domain", "127.0.0.1:1");
        // The client's threads would keep the process alive after a failed start.
        Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });
        String topic = args[1];
        int rate = Integer.parseInt(args[2]);
        byte[] body = new byte[1024];
        ThreadLocalRandom.current().nextBytes(body);

        var producer = new DefaultMQProducer("producer-" + topic);
        producer.setNamesrvAddr(args[0]);
        producer.setSendMsgTimeout(10_000);
        producer.start();
        producer.send(new Message(topic, body));
        var queues = producer.fetchPublishMessageQueues(topic);
        for (var queue : queues) producer.send(new Message(topic, body), queue);

        var received = new LongAdder();
        var consumed = new Semaphore(0);
        var consumer = new DefaultMQPushConsumer("consumer-" + topic);
        consumer.setNamesrvAddr(args[0]);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setConsumeMessageBatchMaxSize(32);
        consumer.setHeartbeatBrokerInterval(2000);
        consumer.subscribe(topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            received.add(messages.size());
            consumed.release(messages.size());
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        if (!consumed.tryAcquire(1 + queues.size(), 90, TimeUnit.SECONDS)) throw new TimeoutException("the consumer does not read every queue");
        consumed.release(UNCONSUMED_MAX);
        received.reset();

        var room = new Semaphore(IN_FLIGHT);
        var failed = new LongAdder();
        var receipts = new SendCallback() {
            public void onSuccess(SendResult result) {
                room.release();
            }

            public void onException(Throwable error) {
                failed.increment();
                consumed.release();
                room.release();
            }
        };
        long start = System.nanoTime();
        Executors.newSingleThreadScheduledExecutor().scheduleAtFixedRate(() -> {
            long second = Math.round((System.nanoTime() - start) / 1e9);
            System.out.printf("time %d s, received: %d msg/s, failed sends: %d%n", second, received.sumThenReset(), failed.sum());
            if (second >= Integer.parseInt(args[3])) Runtime.getRuntime().halt(0);
        }, 1, 1, TimeUnit.SECONDS);
        for (long due = start; ; ) {
            if (rate > 0) {
                due = Math.max(due + 1_000_000_000L / rate, System.nanoTime() - DELAY_MAX_NANOS);
                LockSupport.parkNanos(due - System.nanoTime());
            }
            consumed.acquire();
            room.acquire();
            producer.send(new Message(topic, body), receipts);
        }
    }
}
