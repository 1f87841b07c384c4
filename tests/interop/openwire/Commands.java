import jakarta.jms.*;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.Collections;
import java.util.HashMap;
import java.util.Map;
import java.util.TreeMap;
import javax.transaction.xa.XAResource;
import org.apache.activemq.ActiveMQConnection;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.ActiveMQSession;
import org.apache.activemq.ActiveMQXAConnectionFactory;
import org.apache.activemq.command.ActiveMQDestination;
import org.apache.activemq.command.XATransactionId;

/** Runs one command from each line of its input, and prints one line with the result or the exception. */
public class Commands {
    static final Map<String, Session> SESSIONS = new HashMap<>();
    static final Map<String, MessageConsumer> CONSUMERS = new HashMap<>();
    /** A session that has run "produce" keeps one producer. The others create one for each message. */
    static final Map<Session, MessageProducer> PRODUCERS = new HashMap<>();
    /** The only XA branch, which "prepare" leaves in doubt until "decide" commits it. */
    static final XATransactionId BRANCH = new XATransactionId();

    static {
        BRANCH.setGlobalTransactionId(new byte[] {1});
        BRANCH.setBranchQualifier(new byte[] {1});
    }

    public static void main(String[] arguments) throws Exception {
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line; (line = input.readLine()) != null; ) {
            try {
                System.out.println(run(line.split(" ")));
            } catch (Exception failure) {
                System.out.println(failure.getClass().getSimpleName() + ": " + String.valueOf(failure.getMessage()).replace('\n', ' '));
            }
        }
        System.exit(0);
    }

    static Destination destination(String name) {
        return ActiveMQDestination.createDestination(name, ActiveMQDestination.QUEUE_TYPE);
    }

    /** The first word is the command, and the second one names a session, and also that session's consumer. */
    static String run(String[] words) throws Exception {
        Session session = SESSIONS.get(words[1]);
        switch (words[0]) {
            case "connect", "transact" -> {
                Connection connection = new ActiveMQConnectionFactory(words[2]).createConnection();
                connection.start();
                SESSIONS.put(words[1], connection.createSession(words[0].equals("transact"), Session.AUTO_ACKNOWLEDGE));
            }
            case "close" -> ((ActiveMQSession) session).getConnection().close();
            // The broker sees what it would see after a crash of the application.
            case "cut" -> ((ActiveMQSession) session).getConnection().getTransport().narrow(java.net.Socket.class).close();
            case "commit" -> session.commit();
            case "rollback" -> session.rollback();
            case "prepare" -> {
                XAConnection connection = new ActiveMQXAConnectionFactory(words[1]).createXAConnection();
                XASession branch = connection.createXASession();
                branch.getXAResource().start(BRANCH, XAResource.TMNOFLAGS);
                branch.createProducer(destination(words[2])).send(branch.createTextMessage("prepared"));
                branch.getXAResource().end(BRANCH, XAResource.TMSUCCESS);
                branch.getXAResource().prepare(BRANCH);
                SESSIONS.put(words[1], branch);
            }
            case "decide" -> ((XASession) session).getXAResource().commit(BRANCH, false);
            case "consume" -> CONSUMERS.put(words[1], session.createConsumer(destination(words[2])));
            case "subscribe" -> CONSUMERS.put(words[1], session.createDurableSubscriber((Topic) destination(words[2]), "durable", words.length > 3 ? words[3] : null, false));
            case "temporary" -> {
                Queue queue = session.createTemporaryQueue();
                CONSUMERS.put(words[1], session.createConsumer(queue));
                return queue.toString();
            }
            case "produce" -> PRODUCERS.put(session, session.createProducer(null));
            case "send" -> {
                Message message = session.createTextMessage(words[3].matches("\\d+M") ? "x".repeat(Integer.parseInt(words[3].replace("M", "")) << 20) : words[3]);
                long timeToLive = Message.DEFAULT_TIME_TO_LIVE;
                for (int at = 4; at < words.length; at += 2) {
                    if (words[at].equals("TimeToLive")) {
                        timeToLive = Long.parseLong(words[at + 1]);
                        continue;
                    }
                    if (words[at].equals("JMSReplyTo")) {
                        message.setJMSReplyTo(destination(words[at + 1]));
                        continue;
                    }
                    message.setObjectProperty(words[at], words[at + 1].matches("\\d+") ? (Object) Integer.valueOf(words[at + 1]) : words[at + 1]);
                }
                MessageProducer producer = PRODUCERS.containsKey(session) ? PRODUCERS.get(session) : session.createProducer(null);
                producer.send(destination(words[2]), message, DeliveryMode.PERSISTENT, Message.DEFAULT_PRIORITY, timeToLive);
            }
            case "delete" -> ((ActiveMQConnection) ((ActiveMQSession) session).getConnection()).destroyDestination((ActiveMQDestination) destination(words[2]));
            case "fill" -> {
                MessageProducer producer = session.createProducer(destination(words[2]));
                producer.setDeliveryMode(DeliveryMode.NON_PERSISTENT);
                for (int number = 0; number < Integer.parseInt(words[3]); number++) {
                    producer.send(session.createTextMessage(Integer.toString(number)));
                }
                // The broker answers this after it has taken the messages.
                producer.close();
                session.createTemporaryQueue().delete();
            }
            case "receive" -> {
                return describe(CONSUMERS.get(words[1]).receive(1000 * Long.getLong("timeout", 20)));
            }
            default -> throw new IllegalArgumentException(words[0]);
        }
        return "ok";
    }

    static String describe(Message message) throws JMSException {
        if (message == null) {
            return "nothing";
        }
        Map<String, Object> properties = new TreeMap<>();
        for (Object name : Collections.list((java.util.Enumeration<?>) message.getPropertyNames())) {
            properties.put((String) name, message.getObjectProperty((String) name));
        }
        properties.remove("JMSXDeliveryCount");
        if (message.getJMSCorrelationID() != null) {
            properties.put("JMSCorrelationID", message.getJMSCorrelationID());
        }
        String body = message instanceof TextMessage text ? "text " + text.getText() : "bytes " + new String(message.getBody(byte[].class), StandardCharsets.UTF_8);
        return body + " " + properties;
    }
}
