import jakarta.jms.*;
import java.util.ArrayList;
import java.util.List;
import org.apache.activemq.ActiveMQConnectionFactory;

/** Stores the JMS part of a sample, or prints it. Its arguments are `store` or `read`, and the broker's URL. */
public class JmsSample {
    static final String VIRTUAL_TOPIC = "VirtualTopic.Sales";
    static final String END = "end";
    static Session session;
    static MessageProducer producer;

    public static void main(String[] arguments) throws JMSException {
        try (Connection connection = new ActiveMQConnectionFactory(arguments[1]).createConnection()) {
            connection.setClientID("office");
            connection.start();
            session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
            producer = session.createProducer(null);
            if (arguments[0].equals("store")) {
                store();
            } else {
                read();
            }
        }
    }

    static MessageConsumer durableSubscriber() throws JMSException {
        return session.createDurableSubscriber(session.createTopic("news"), "desk", "n > 0", false);
    }

    static MessageConsumer consumerOf(String queue) throws JMSException {
        return session.createConsumer(session.createQueue(queue));
    }

    static Message text(String body, int number) throws JMSException {
        Message message = session.createTextMessage(body);
        message.setIntProperty("n", number);
        return message;
    }

    static void store() throws JMSException {
        durableSubscriber().close();
        consumerOf("Consumer.A." + VIRTUAL_TOPIC).close();
        for (int number = 0; number < 3; number++) {
            Message message = text("t" + number, number);
            producer.send(session.createQueue("letters"), message, DeliveryMode.PERSISTENT, 2 + number, 0);
            producer.send(session.createTopic("news"), message);
            producer.send(session.createTopic(VIRTUAL_TOPIC), message);
        }
        MapMessage map = session.createMapMessage();
        map.setInt("n", 7);
        producer.send(session.createQueue("letters"), map, DeliveryMode.PERSISTENT, 0, 0);
        Message scheduled = session.createTextMessage("due");
        scheduled.setLongProperty("AMQ_SCHEDULED_DELAY", 15_000);
        scheduled.setLongProperty("AMQ_SCHEDULED_PERIOD", 200);
        scheduled.setIntProperty("AMQ_SCHEDULED_REPEAT", 1);
        producer.send(session.createQueue("later"), scheduled);
    }

    static void read() throws JMSException {
        System.out.println(readToEnd(consumerOf("letters"), session.createQueue("letters")));
        System.out.println(readToEnd(durableSubscriber(), session.createTopic("news")));
        System.out.println(readToEnd(consumerOf("Consumer.A." + VIRTUAL_TOPIC), session.createTopic(VIRTUAL_TOPIC)));
        MessageConsumer later = consumerOf("later");
        System.out.println(List.of(receive(later), receive(later)));
    }

    /** Appends an end marker with the lowest priority, and returns the messages that come before it. */
    static List<String> readToEnd(MessageConsumer consumer, Destination source) throws JMSException {
        producer.send(source, text(END, 1), DeliveryMode.PERSISTENT, 0, 0);
        List<String> found = new ArrayList<>();
        for (String body; !(body = receive(consumer)).equals(END); ) {
            found.add(body);
        }
        return found;
    }

    static String receive(MessageConsumer consumer) throws JMSException {
        Message message = consumer.receive(1000 * Long.getLong("timeout"));
        if (message == null) {
            throw new JMSException("no message has arrived");
        }
        return message instanceof MapMessage map ? "map" + map.getInt("n") : ((TextMessage) message).getText();
    }
}
