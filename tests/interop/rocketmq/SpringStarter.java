package example;

import java.util.*;
import java.util.concurrent.*;
import org.apache.rocketmq.spring.annotation.*;
import org.apache.rocketmq.spring.core.*;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.ApplicationContext;
import org.springframework.core.io.DefaultResourceLoader;
import org.springframework.messaging.Message;
import org.springframework.messaging.support.MessageBuilder;

/**
 * Sends with RocketMQTemplate and receives with an annotated listener.
 *
 * <p>Usage: java -cp JARS SpringStarter.java NAMESERVER
 */
@EnableAutoConfiguration
public class SpringStarter {
    static final BlockingQueue<String> RECEIVED = new LinkedBlockingQueue<>();

    public static class Order {
        public String item;
    }

    @RocketMQMessageListener(topic = "${topic}", consumerGroup = "group-${topic}", selectorExpression = "paid")
    public static class PaidOrders implements RocketMQListener<Order> {
        @Override
        public void onMessage(Order order) {
            RECEIVED.add(order.item);
        }
    }

    @RocketMQTransactionListener
    public static class Payments implements RocketMQLocalTransactionListener {
        @Override
        public RocketMQLocalTransactionState executeLocalTransaction(Message message, Object state) {
            return (RocketMQLocalTransactionState) state;
        }

        @Override
        public RocketMQLocalTransactionState checkLocalTransaction(Message message) {
            return RocketMQLocalTransactionState.ROLLBACK;
        }
    }

    static Message<Order> order(String item) {
        Order order = new Order();
        order.item = item;
        return MessageBuilder.withPayload(order).build();
    }

    static ApplicationContext start(String nameServer, String topic, Class<?>... beans) {
        SpringApplication application = new SpringApplication(new DefaultResourceLoader(SpringStarter.class.getClassLoader()), beans);
        return application.run("--rocketmq.name-server=" + nameServer, "--topic=" + topic,
                "--rocketmq.producer.group=producer-" + topic, "--rocketmq.producer.send-message-timeout=10000",
                "--spring.main.banner-mode=off", "--logging.level.root=error");
    }

    static void run(String nameServer) throws Exception {
        String topic = "spring-" + UUID.randomUUID();
        RocketMQTemplate template = start(nameServer, topic, SpringStarter.class, Payments.class).getBean(RocketMQTemplate.class);
        // The first message creates the topic. A listener that started earlier would find the topic only after 30 seconds.
        template.syncSend(topic + ":unpaid", order("filtered"));
        template.syncSend(topic + ":paid", order("plain"));
        template.syncSendOrderly(topic + ":paid", order("ordered"), "customer-1");
        template.syncSend(topic + ":paid", List.of(order("batch 1"), order("batch 2")));
        template.sendMessageInTransaction(topic + ":paid", order("rolled back"), RocketMQLocalTransactionState.ROLLBACK);
        template.sendMessageInTransaction(topic + ":paid", order("committed"), RocketMQLocalTransactionState.COMMIT);

        System.setProperty("rocketmq.client.name", "listener");
        start(nameServer, topic, SpringStarter.class, PaidOrders.class);
        template.syncSend(topic + ":paid", order("delayed"), 10_000, 1);
        List<String> expected = List.of("batch 1", "batch 2", "committed", "delayed", "ordered", "plain");
        List<String> received = new ArrayList<>();
        while (received.size() < expected.size()) {
            String item = RECEIVED.poll(25, TimeUnit.SECONDS);
            if (item == null) break;
            received.add(item);
        }
        Collections.sort(received);
        if (!received.equals(expected)) throw new AssertionError("expected " + expected + ", got " + received);
    }

    public static void main(String[] args) {
        // A client without a name server address would ask a public host for one.
        System.setProperty("rocketmq.namesrv.domain", "127.0.0.1:1");
        Thread.currentThread().setContextClassLoader(SpringStarter.class.getClassLoader());
        try {
            run(args[0]);
        } catch (Throwable error) {
            System.out.println("FAIL spring: " + error);
            System.exit(1);
        }
        System.out.println("ok   spring");
        System.exit(0);
    }
}
