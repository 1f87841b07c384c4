import jakarta.jms.*;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.Comparator;
import java.util.List;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.apache.activemq.ActiveMQConnection;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.ActiveMQSession;
import org.apache.activemq.advisory.DestinationSource;
import org.apache.activemq.command.ActiveMQQueue;

/**
 * Uses JMS through ActiveMQ's client. Each public method is a scenario that passes on ActiveMQ too.
 * Arguments: the broker's URL, and optionally a part of the names of the scenarios to run.
 */
public class Scenarios {
    static final long TIMEOUT_MS = 1000 * Long.getLong("timeout", 20);
    static final String QUICK_RETRIES = "jms.redeliveryPolicy.initialRedeliveryDelay=0&jms.redeliveryPolicy.maximumRedeliveries=2";
    static String url;

    final String name = "s" + UUID.randomUUID().toString().substring(0, 8);
    final List<Connection> connections = new ArrayList<>();

    public static void main(String[] arguments) throws Exception {
        url = arguments[0];
        Method[] methods = Scenarios.class.getDeclaredMethods();
        Arrays.sort(methods, Comparator.comparing(Method::getName));
        int failures = 0;
        for (Method method : methods) {
            if (method.getModifiers() != Modifier.PUBLIC || (arguments.length > 1 && !method.getName().contains(arguments[1]))) {
                continue;
            }
            Scenarios scenario = new Scenarios();
            try {
                method.invoke(scenario);
                for (Connection connection : scenario.connections) {
                    connection.close();
                }
                System.out.println("ok   " + method.getName());
            } catch (Exception failure) {
                failures++;
                System.out.println("FAIL " + method.getName());
                Objects.requireNonNullElse(failure.getCause(), failure).printStackTrace(System.out);
            }
        }
        System.exit(failures);
    }

    Connection connect(String options) throws JMSException {
        ActiveMQConnectionFactory factory = new ActiveMQConnectionFactory(url + (options.isEmpty() ? "" : "?" + options));
        factory.setTrustAllPackages(true);
        Connection connection = factory.createConnection();
        connections.add(connection);
        connection.start();
        return connection;
    }

    Session session(String options, int mode) throws JMSException {
        return connect(options).createSession(mode == Session.SESSION_TRANSACTED, mode);
    }

    Session session() throws JMSException {
        return session("", Session.AUTO_ACKNOWLEDGE);
    }

    static void same(Object expected, Object actual) {
        if (!Objects.deepEquals(expected, actual)) {
            throw new AssertionError("expected " + expected + ", but got " + actual);
        }
    }

    static void fails(Class<?> expected, Callable<?> action) {
        try {
            action.call();
        } catch (Exception failure) {
            same(expected, failure.getClass());
            return;
        }
        throw new AssertionError("expected " + expected);
    }

    static void send(Session session, Destination destination, String... texts) throws JMSException {
        MessageProducer producer = session.createProducer(destination);
        for (String text : texts) {
            Message message = session.createTextMessage(text);
            message.setStringProperty("text", text);
            producer.send(message);
        }
        producer.close();
    }

    static Message next(MessageConsumer consumer) throws JMSException {
        return Objects.requireNonNull(consumer.receive(TIMEOUT_MS), "no message came");
    }

    static String text(Message message) throws JMSException {
        return ((TextMessage) message).getText();
    }

    /** Receives these texts in this order, and returns the last message. */
    static Message expect(MessageConsumer consumer, String... texts) throws JMSException {
        Message message = null;
        for (String text : texts) {
            message = next(consumer);
            same(text, text(message));
        }
        return message;
    }

    static List<String> browse(Session session, Queue queue, String selector) throws JMSException {
        QueueBrowser browser = session.createBrowser(queue, selector);
        List<String> texts = new ArrayList<>();
        for (Object message : Collections.list((java.util.Enumeration<?>) browser.getEnumeration())) {
            texts.add(text((Message) message));
        }
        browser.close();
        return texts;
    }

    MessageConsumer deadLetters() throws JMSException {
        Session session = session();
        return session.createConsumer(session.createQueue("ActiveMQ.DLQ"), "text LIKE '" + name + "%'");
    }

    public void everyTypeOfMessageArrivesWhole() throws JMSException {
        for (String options : List.of("", "jms.useCompression=true", "wireFormat.version=9")) {
            Session session = session(options, Session.AUTO_ACKNOWLEDGE);
            Queue queue = session.createQueue(name);
            String text = "a\0\u00e4\u20ac\ud83d\ude00".repeat(20_000);
            byte[] bytes = new byte[300_000];
            new java.util.Random(1).nextBytes(bytes);
            BytesMessage ofBytes = session.createBytesMessage();
            ofBytes.writeBytes(bytes);
            MapMessage map = session.createMapMessage();
            map.setChar("c", 'x');
            StreamMessage stream = session.createStreamMessage();
            stream.writeDouble(1.5);
            MessageProducer producer = session.createProducer(queue);
            for (Message message : List.of(session.createTextMessage(text), session.createTextMessage(), session.createTextMessage(""),
                    session.createTextMessage("half \ud83d"), ofBytes, map, stream, session.createObjectMessage(new ArrayList<>(List.of(7))),
                    session.createMessage())) {
                producer.send(message);
            }
            MessageConsumer consumer = session.createConsumer(queue);
            expect(consumer, text, null, "", "half \ud83d");
            BytesMessage received = (BytesMessage) next(consumer);
            byte[] read = new byte[(int) received.getBodyLength()];
            received.readBytes(read);
            same(bytes, read);
            same('x', ((MapMessage) next(consumer)).getChar("c"));
            same(1.5, ((StreamMessage) next(consumer)).readDouble());
            same(List.of(7), ((ObjectMessage) next(consumer)).getObject());
            same("ActiveMQMessage", next(consumer).getClass().getSimpleName());
            // The client compresses the unused part of its buffer too.
            BytesMessage small = session.createBytesMessage();
            small.writeBytes(new byte[3]);
            producer.send(small);
            same(3L, ((BytesMessage) next(consumer)).getBodyLength());
            consumer.close();
        }
    }

    public void headersAndTypedPropertiesArriveAndAreSelected() throws JMSException {
        Session session = session();
        Queue queue = session.createQueue(name);
        send(session, queue, "other");
        Message sent = session.createTextMessage("wanted");
        List<Object> values = List.of(true, (byte) 1, (short) 2, 3, 4L, 5.5f, 6.5, "seven");
        for (int index = 0; index < values.size(); index++) {
            sent.setObjectProperty("p" + index, values.get(index));
        }
        sent.setJMSType("order");
        sent.setJMSCorrelationID("c-1");
        sent.setJMSReplyTo(session.createTopic("replies"));
        session.createProducer(queue).send(sent, DeliveryMode.PERSISTENT, 3, 600_000);
        String selector = "p0 AND p3 = 3 AND p5 > 5 AND p7 LIKE 's%' AND JMSType = 'order' AND JMSCorrelationID = 'c-1' AND JMSPriority = 3"
                + " AND JMSMessageID = '" + sent.getJMSMessageID() + "'";
        Message received = expect(session.createConsumer(queue, selector), "wanted");
        for (int index = 0; index < values.size(); index++) {
            same(values.get(index), received.getObjectProperty("p" + index));
        }
        same(List.of(sent.getJMSMessageID(), sent.getJMSTimestamp(), sent.getJMSExpiration(), queue, sent.getJMSReplyTo(), false),
                List.of(received.getJMSMessageID(), received.getJMSTimestamp(), received.getJMSExpiration(), received.getJMSDestination(),
                        received.getJMSReplyTo(), received.getJMSRedelivered()));
        expect(session.createConsumer(queue), "other");
    }

    public void onlyMessagesThatTheApplicationSawAreRedelivered() throws JMSException {
        Session session = session("", Session.CLIENT_ACKNOWLEDGE);
        Queue queue = session.createQueue(name);
        send(session, queue, "acknowledged", "seen", "prefetched");
        MessageConsumer consumer = session.createConsumer(queue);
        expect(consumer, "acknowledged").acknowledge();
        expect(consumer, "seen");
        session.close();
        consumer = session().createConsumer(queue);
        same(2, expect(consumer, "seen").getIntProperty("JMSXDeliveryCount"));
        same(false, expect(consumer, "prefetched").getJMSRedelivered());
    }

    public void everyModeOfAcknowledgementSettlesMoreThanOneWindow() throws JMSException {
        Session sender = session("jms.useAsyncSend=true&jms.producerWindowSize=8192", Session.AUTO_ACKNOWLEDGE);
        Queue queue = sender.createQueue(name);
        String[] texts = new String[45];
        Arrays.setAll(texts, Integer::toString);
        for (int mode : List.of(Session.AUTO_ACKNOWLEDGE, Session.DUPS_OK_ACKNOWLEDGE, Session.CLIENT_ACKNOWLEDGE, Session.SESSION_TRANSACTED, -1)) {
            Session session = mode < 0 ? session("jms.prefetchPolicy.all=10&jms.optimizeAcknowledge=true", Session.AUTO_ACKNOWLEDGE)
                    : session("jms.prefetchPolicy.all=10", mode);
            send(sender, queue, texts);
            Message last = expect(session.createConsumer(queue), texts);
            last.acknowledge();
            if (mode == Session.SESSION_TRANSACTED) {
                session.commit();
            }
            connections.remove(connections.size() - 1).close();
            same(List.of(), browse(sender, queue, null));
        }
    }

    public void anIndividualAcknowledgementLeavesTheOthers() throws JMSException {
        Session session = session("", ActiveMQSession.INDIVIDUAL_ACKNOWLEDGE);
        Queue queue = session.createQueue(name);
        send(session, queue, "a", "b", "c");
        MessageConsumer consumer = session.createConsumer(queue);
        expect(consumer, "a", "b").acknowledge();
        session.close();
        expect(session().createConsumer(queue), "a", "c");
    }

    public void aConsumerWithoutPrefetchHoldsNoMessage() throws JMSException {
        Session session = session("jms.prefetchPolicy.all=0", Session.AUTO_ACKNOWLEDGE);
        Queue queue = session.createQueue(name);
        MessageConsumer idle = session.createConsumer(queue);
        same(null, idle.receiveNoWait());
        same(null, idle.receive(20));
        send(session, queue, "a", "b", "c");
        expect(session.createConsumer(queue), "a", "b");
        expect(idle, "c");
        session.close();
        session = session("jms.prefetchPolicy.all=0", Session.CLIENT_ACKNOWLEDGE);
        MessageConsumer holder = session.createConsumer(queue);
        for (String text : List.of("unacknowledged", "next")) {
            send(session, queue, text);
            expect(holder, text);
            same(null, holder.receive(20));
        }
    }

    public void aTransactionTakesEffectWhollyOrNotAtAll() throws JMSException {
        Session other = session();
        Queue in = other.createQueue(name + ".in");
        Queue out = other.createQueue(name + ".out");
        Topic topic = other.createTopic(name + ".events");
        MessageConsumer subscriber = other.createConsumer(topic);
        send(other, in, "a", "b");
        Session session = session(QUICK_RETRIES, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(in);
        for (String attempt : List.of("rolled back", "committed")) {
            same(attempt.equals("committed"), expect(consumer, "a", "b").getJMSRedelivered());
            send(session, out, attempt);
            send(session, topic, attempt);
            same(List.of(), browse(other, out, null));
            if (attempt.equals("committed")) {
                session.commit();
            } else {
                session.rollback();
            }
        }
        session.close();
        expect(subscriber, "committed");
        same(List.of(List.of(), List.of("committed")), List.of(browse(other, in, null), browse(other, out, null)));
    }

    public void aMessageThatKeepsFailingBecomesADeadLetterIfItIsPersistent() throws JMSException {
        Session sender = session();
        Queue queue = sender.createQueue(name);
        Message transientMessage = sender.createTextMessage(name + " dropped");
        transientMessage.setStringProperty("text", name);
        Session session = session(QUICK_RETRIES, Session.SESSION_TRANSACTED);
        MessageConsumer consumer = session.createConsumer(queue);
        sender.createProducer(queue).send(transientMessage, DeliveryMode.NON_PERSISTENT, 4, 0);
        for (String text : List.of(name + " dropped", name + " kept")) {
            for (int attempt = 1; attempt <= 3; attempt++) {
                same(attempt, expect(consumer, text).getIntProperty("JMSXDeliveryCount"));
                session.rollback();
            }
            send(sender, queue, name + " kept");
        }
        Message letter = expect(deadLetters(), name + " kept");
        same(queue, ((org.apache.activemq.command.Message) letter).getOriginalDestination());
        same(true, letter.propertyExists("dlqDeliveryFailureCause"));
    }

    public void anExpiredMessageBecomesADeadLetter() throws JMSException {
        Session session = session();
        Queue queue = session.createQueue(name);
        Message message = session.createTextMessage("expired");
        message.setStringProperty("text", name);
        session.createProducer(queue).send(message, DeliveryMode.PERSISTENT, 4, 300);
        MessageConsumer idle = session.createConsumer(session.createQueue(name + ".empty"));
        while (System.currentTimeMillis() <= message.getJMSExpiration()) {
            idle.receive(50);
        }
        send(session, queue, "fresh");
        expect(session.createConsumer(queue), "fresh");
        Message letter = expect(deadLetters(), "expired");
        same(List.of(0L, message.getJMSExpiration()), List.of(letter.getJMSExpiration(), letter.getLongProperty("originalExpiration")));
    }

    public void prioritiesLeaveTheOrderAndADelayHoldsAMessageBack() throws JMSException {
        Session session = session();
        Queue queue = session.createQueue(name);
        MessageProducer producer = session.createProducer(queue);
        for (int priority : List.of(1, 4, 9)) {
            producer.send(session.createTextMessage("p" + priority), DeliveryMode.PERSISTENT, priority, 0);
        }
        MessageConsumer consumer = session.createConsumer(queue);
        expect(consumer, "p1", "p4", "p9");
        Message delayed = session.createTextMessage("delayed");
        delayed.setLongProperty("AMQ_SCHEDULED_DELAY", 1_000);
        producer.send(delayed);
        Message received = expect(consumer, "delayed");
        same(true, System.currentTimeMillis() >= delayed.getJMSTimestamp() + 1_000);
        same(false, received.propertyExists("AMQ_SCHEDULED_DELAY"));
    }

    public void aScheduledMessageIsRepeatedListedAndCancelled() throws JMSException {
        Session session = session();
        Queue queue = session.createQueue(name);
        MessageProducer producer = session.createProducer(queue);
        MessageConsumer consumer = session.createConsumer(queue);
        Message hourly = session.createTextMessage("hourly");
        hourly.setStringProperty("AMQ_SCHEDULED_CRON", "0 * * * *");
        hourly.setLongProperty("AMQ_SCHEDULED_DELAY", 600_000);
        producer.send(hourly);
        Message repeated = session.createTextMessage("repeated");
        repeated.setLongProperty("AMQ_SCHEDULED_PERIOD", 100);
        repeated.setIntProperty("AMQ_SCHEDULED_REPEAT", 2);
        producer.send(repeated, DeliveryMode.PERSISTENT, 4, TIMEOUT_MS);
        List<String> ids = new ArrayList<>();
        for (int count = 0; count < 3; count++) {
            Message received = expect(consumer, "repeated");
            same(repeated.getJMSMessageID(), received.getStringProperty("scheduledJobId"));
            same(TIMEOUT_MS, received.getJMSExpiration() - received.getJMSTimestamp());
            same(false, ids.contains(received.getJMSMessageID()) || received.propertyExists("AMQ_SCHEDULED_REPEAT"));
            ids.add(received.getJMSMessageID());
        }

        MessageProducer scheduler = session.createProducer(session.createTopic("ActiveMQ.Scheduler.Management"));
        Queue replies = session.createTemporaryQueue();
        MessageConsumer listing = session.createConsumer(replies, "scheduledJobId = '" + hourly.getJMSMessageID() + "'");
        Message browse = session.createMessage();
        browse.setStringProperty("AMQ_SCHEDULER_ACTION", "BROWSE");
        browse.setJMSReplyTo(replies);
        scheduler.send(browse);
        same("0 * * * *", expect(listing, "hourly").getStringProperty("AMQ_SCHEDULED_CRON"));
        Message remove = session.createMessage();
        remove.setStringProperty("AMQ_SCHEDULER_ACTION", "REMOVE");
        remove.setStringProperty("scheduledJobId", hourly.getJMSMessageID());
        scheduler.send(remove);
        scheduler.send(browse);
        Message last = session.createTextMessage("last");
        last.setStringProperty("scheduledJobId", hourly.getJMSMessageID());
        session.createProducer(replies).send(last);
        expect(listing, "last");
    }

    public void aBrowserSelectsAndTakesNothing() throws JMSException {
        for (String options : List.of("jms.prefetchPolicy.all=2", "jms.prefetchPolicy.all=0")) {
            Session session = session(options, Session.AUTO_ACKNOWLEDGE);
            Queue queue = session.createQueue(name);
            send(session, queue, "a", "b", "c", "d", "e");
            same(List.of("a", "b", "c", "d", "e"), browse(session, queue, null));
            same(List.of("b", "e"), browse(session, queue, "text IN ('b', 'e')"));
            expect(session.createConsumer(queue), "a", "b", "c", "d", "e");
            session.close();
        }
    }

    public void eachSubscriberOfATopicGetsWhatItSelectsFromItsStartOn() throws JMSException {
        Session session = session();
        Topic topic = session.createTopic(name);
        send(session, topic, "early");
        MessageConsumer all = session.createConsumer(topic);
        MessageConsumer selective = session.createConsumer(topic, "text <> 'a'");
        MessageConsumer foreign = session.createConsumer(topic, null, true);
        send(session, topic, "a", "b");
        send(session(), topic, "c");
        expect(all, "a", "b", "c");
        expect(selective, "b", "c");
        expect(foreign, "c");
    }

    public void aQueueAndATopicOfOneNameStayApart() throws JMSException {
        Session session = session();
        MessageConsumer ofQueue = session.createConsumer(session.createQueue(name));
        MessageConsumer ofTopic = session.createConsumer(session.createTopic(name));
        for (String text : List.of("1", "2")) {
            send(session, session.createTopic(name), "t" + text);
            send(session, session.createQueue(name), "q" + text);
        }
        expect(ofQueue, "q1", "q2");
        expect(ofTopic, "t1", "t2");
    }

    public void aDurableSubscriptionKeepsMessagesUntilItChangesOrIsDeleted() throws JMSException {
        Session sender = session();
        Topic topic = sender.createTopic(name);
        session("jms.clientID=" + name, Session.AUTO_ACKNOWLEDGE).createDurableSubscriber(topic, "d", "text <> 'x'", false);
        fails(InvalidClientIDException.class, () -> connect("jms.clientID=" + name));
        connections.remove(1).close();
        send(sender, topic, "x", "kept");
        Session session = session("jms.clientID=" + name, Session.AUTO_ACKNOWLEDGE);
        MessageConsumer subscriber = session.createDurableSubscriber(topic, "d", "text <> 'x'", false);
        expect(subscriber, "kept");
        fails(JMSException.class, () -> session.createDurableSubscriber(topic, "d", "text <> 'x'", false));
        fails(JMSException.class, () -> { session.unsubscribe("d"); return null; });
        subscriber.close();
        send(sender, topic, "lost with the old selector");
        subscriber = session.createDurableSubscriber(topic, "d");
        send(sender, topic, "x");
        expect(subscriber, "x");
        subscriber.close();
        send(sender, topic, "lost with the subscription");
        session.unsubscribe("d");
        fails(InvalidDestinationException.class, () -> { session.unsubscribe("d"); return null; });
        subscriber = session.createDurableSubscriber(topic, "d");
        send(sender, topic, "new");
        expect(subscriber, "new");
    }

    public void aReplyReachesATemporaryDestinationOfAnotherConnection() throws Exception {
        Session server = session();
        Queue requests = server.createQueue(name);
        MessageConsumer service = server.createConsumer(requests);
        Session client = session();
        Destination last = null;
        for (Destination replies : List.of(client.createTemporaryQueue(), client.createTemporaryTopic())) {
            MessageConsumer consumer = client.createConsumer(replies);
            Message request = client.createTextMessage("request");
            request.setJMSReplyTo(replies);
            client.createProducer(requests).send(request);
            last = expect(service, "request").getJMSReplyTo();
            MessageConsumer second = replies instanceof Topic ? client.createConsumer(replies, "text = 'again'") : consumer;
            send(server, last, "reply", "again");
            same(replies, expect(consumer, "reply").getJMSDestination());
            expect(second, "again");
        }
        connections.remove(1).close();
        long deadline = System.currentTimeMillis() + TIMEOUT_MS;
        while (!((ActiveMQConnection) connections.get(0)).isDeleted((org.apache.activemq.command.ActiveMQDestination) last)) {
            same(true, System.currentTimeMillis() < deadline);
            browse(server, requests, null);
        }
    }

    public void aGroupStaysWithOneConsumer() throws JMSException {
        Session session = session("jms.prefetchPolicy.all=0", Session.AUTO_ACKNOWLEDGE);
        Queue queue = session.createQueue(name);
        MessageProducer producer = session.createProducer(queue);
        MessageConsumer first = session.createConsumer(queue);
        MessageConsumer second = session.createConsumer(queue);
        for (String text : List.of("a1", "a2", "b1", "b2")) {
            Message message = session.createTextMessage(text);
            message.setStringProperty("JMSXGroupID", text.substring(0, 1));
            producer.send(message);
        }
        same(true, expect(first, "a1").getBooleanProperty("JMSXGroupFirstForConsumer"));
        expect(second, "b1", "b2");
        same(false, expect(first, "a2").getBooleanProperty("JMSXGroupFirstForConsumer"));
    }

    public void anExclusiveConsumerGetsEverythingUntilItLeaves() throws JMSException {
        Session session = session();
        MessageConsumer standby = session.createConsumer(session.createQueue(name));
        MessageConsumer exclusive = session.createConsumer(session.createQueue(name + "?consumer.exclusive=true"));
        send(session, session.createQueue(name), "a", "b", "c");
        expect(exclusive, "a", "b");
        exclusive.close();
        expect(standby, "c");
    }

    public void wildcardsAndCompositeDestinationsCoverSeveralQueues() throws JMSException {
        Session session = session();
        send(session, session.createQueue(name + ".old"), "old");
        MessageConsumer consumer = session.createConsumer(session.createQueue(name + ".*"));
        MessageConsumer subscriber = session.createConsumer(session.createTopic(name + "-copy"));
        expect(consumer, "old");
        send(session, session.createQueue(name + ".deep.er," + name + ".new,topic://" + name + "-copy"), "new");
        same(session.createQueue(name + ".new"), expect(consumer, "new").getJMSDestination());
        expect(subscriber, "new");
        expect(session.createConsumer(session.createQueue(name + "-none," + name + ".deep.er")), "new");
    }

    public void aWildcardCoversOldAndNewTopicsButNoQueue() throws JMSException {
        Session session = session();
        MessageConsumer ofOld = session.createConsumer(session.createTopic(name + ".old"));
        send(session, session.createTopic(name + ".old"), "early");
        expect(ofOld, "early");
        MessageConsumer consumer = session.createConsumer(session.createTopic(name + ".>"), "text <> 'early'");
        send(session, session.createQueue(name + ".queue"), "queued");
        for (String topic : List.of(".old", ".new.deep")) {
            send(session, session.createTopic(name + topic), "first", "second");
            same(session.createTopic(name + topic), expect(consumer, "first", "second").getJMSDestination());
        }
    }

    public void eachQueueOfAVirtualTopicGetsEveryMessage() throws JMSException {
        Session session = session();
        Queue billing = session.createQueue("Consumer.billing.VirtualTopic." + name);
        session.createConsumer(billing).close();
        MessageConsumer shipping = session.createConsumer(session.createQueue("Consumer.shipping.VirtualTopic." + name));
        send(session, session.createTopic("VirtualTopic." + name), "a", "b");
        expect(shipping, "a", "b");
        expect(session.createConsumer(billing, "text = 'b'"), "b");
        expect(session.createConsumer(billing), "a");
    }

    public void deletingAQueueSparesTheTopicOfItsName() throws JMSException {
        Connection connection = connect("jms.clientID=" + name);
        Session session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
        Topic topic = session.createTopic(name);
        session.createDurableSubscriber(topic, "desk").close();
        send(session, session.createQueue(name), "queued");
        send(session, topic, "published");
        same(List.of("queued"), browse(session, session.createQueue(name), null));
        ((ActiveMQConnection) connection).destroyDestination(new ActiveMQQueue(name));
        expect(session.createDurableSubscriber(topic, "desk"), "published");
    }

    public void aQueueOfAVirtualTopicIsSentToBrowsedAndMatched() throws JMSException {
        Session session = session();
        Queue billing = session.createQueue("Consumer.billing.VirtualTopic." + name);
        Queue shipping = session.createQueue("Consumer.shipping.VirtualTopic." + name);
        send(session, billing, "invoice");
        send(session, shipping, "parcel");
        same(List.of("invoice"), browse(session, billing, null));
        same(List.of("parcel"), browse(session, shipping, null));
        expect(session.createConsumer(session.createQueue("Consumer.*.VirtualTopic." + name), "text = 'parcel'"), "parcel");
    }

    public void aDurableWildcardKeepsTheMessagesOfANewTopic() throws JMSException {
        Session session = session("jms.clientID=" + name, Session.AUTO_ACKNOWLEDGE);
        Topic pattern = session.createTopic(name + ".>");
        session.createDurableSubscriber(pattern, "desk").close();
        send(session, session.createTopic(name + ".new"), "kept");
        MessageConsumer subscriber = session.createDurableSubscriber(pattern, "desk");
        expect(subscriber, "kept");
        subscriber.close();
        session.unsubscribe("desk");
    }

    public void theDestinationSourceListsAQueue() throws Exception {
        Session session = session();
        send(session, session.createQueue(name), "a");
        CompletableFuture<Boolean> listed = new CompletableFuture<>();
        DestinationSource source = new DestinationSource(connect(""));
        source.setDestinationListener(event -> {
            if (event.getDestination().equals(new ActiveMQQueue(name))) {
                listed.complete(event.isAddOperation());
            }
        });
        source.start();
        same(true, listed.get(TIMEOUT_MS, TimeUnit.MILLISECONDS));
    }

    static void sendInGroup(Session session, Queue queue, String text, int sequence) throws JMSException {
        Message message = session.createTextMessage(text);
        message.setStringProperty("JMSXGroupID", text.substring(0, 1));
        message.setIntProperty("JMSXGroupSeq", sequence);
        session.createProducer(queue).send(message, DeliveryMode.PERSISTENT, 4, 0);
    }

    public void aClosedGroupGoesToAnotherConsumer() throws JMSException {
        Session session = session("jms.prefetchPolicy.all=0", Session.AUTO_ACKNOWLEDGE);
        Queue queue = session.createQueue(name);
        MessageConsumer first = session.createConsumer(queue);
        sendInGroup(session, queue, "a1", 1);
        sendInGroup(session, queue, "a2", -1);
        expect(first, "a1", "a2");
        sendInGroup(session, queue, "a3", 1);
        sendInGroup(session, queue, "a4", -1);
        MessageConsumer second = session.createConsumer(queue);
        expect(second, "a3", "a4");
        sendInGroup(session, queue, "a5", 1);
        same(true, expect(first, "a5").getBooleanProperty("JMSXGroupFirstForConsumer"));
    }

    public void aSelectorSeesWhyADeadLetterDied() throws JMSException {
        Session session = session("jms.redeliveryPolicy.maximumRedeliveries=0", Session.SESSION_TRANSACTED);
        Session sender = session();
        Queue queue = sender.createQueue(name);
        Queue letters = sender.createQueue("ActiveMQ.DLQ");
        send(sender, queue, "rejected");
        MessageConsumer consumer = session.createConsumer(queue);
        expect(consumer, "rejected");
        session.rollback();
        consumer.close();
        Message message = sender.createTextMessage("expired");
        sender.createProducer(queue).send(message, DeliveryMode.PERSISTENT, 4, 300);
        String own = "JMSDestination = 'queue://" + name + "' AND JMSExpiration = 0 AND ";
        String expired = "REGEX('(?i)expired', dlqDeliveryFailureCause)";
        Message letter = expect(sender.createConsumer(letters, own + expired + " AND originalExpiration > 0"), "expired");
        same(message.getJMSExpiration(), letter.getLongProperty("originalExpiration"));
        expect(sender.createConsumer(letters, own + "NOT " + expired + " AND originalExpiration = 0"), "rejected");
    }

    public void selectorsHaveActiveMqsHeadersAndFunctions() throws JMSException {
        Session session = session();
        Queue queue = session.createQueue(name);
        String selector = "convert_string_expressions:JMSReplyTo = 'queue://back' AND JMSActiveMQBrokerInTime > 0 AND count > 3"
                + " AND REGEX('^eu', region) AND INLIST(SPLIT(region, '-'), 'west') AND region + count = 'eu-west5'";
        Topic topic = session.createTopic(name + ".topic");
        MessageConsumer subscriber = session.createConsumer(topic, selector);
        Message message = session.createTextMessage("selected");
        message.setJMSReplyTo(session.createQueue("back"));
        message.setStringProperty("count", "5");
        message.setStringProperty("region", "eu-west");
        session.createProducer(queue).send(message);
        session.createProducer(topic).send(message);
        same(List.of("selected"), browse(session, queue, selector));
        expect(subscriber, "selected");
    }
}
