import jakarta.jms.*;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.*;
import javax.transaction.xa.*;
import org.apache.activemq.ActiveMQXAConnectionFactory;
import org.apache.activemq.command.ActiveMQQueue;
import org.apache.activemq.command.XATransactionId;

/** Calls XAResource as a transaction manager does. Each line of the input names a step and its brokers. */
public class Xa {
    static final long TIMEOUT_MS = 1_000L * Integer.getInteger("timeout", 30);

    record Client(XAConnection connection, XASession session, XAResource resource) implements AutoCloseable {
        static Client of(String url) throws JMSException {
            XAConnection connection = new ActiveMQXAConnectionFactory(url + "?jms.redeliveryPolicy.initialRedeliveryDelay=0").createXAConnection();
            connection.start();
            XASession session = connection.createXASession();
            return new Client(connection, session, session.getXAResource());
        }

        MessageConsumer consumer(String queue) throws JMSException {
            return session.createConsumer(new ActiveMQQueue(queue));
        }

        /** Sends a text in a branch, and takes the consumer's next message if there is a consumer. */
        String work(int branch, int flags, MessageConsumer consumer, String queue, String text) throws Exception {
            resource.start(xid(branch), flags);
            String taken = consumer == null ? null : ((TextMessage) consumer.receive(TIMEOUT_MS)).getText();
            session.createProducer(new ActiveMQQueue(queue)).send(session.createTextMessage(text));
            resource.end(xid(branch), XAResource.TMSUCCESS);
            return taken;
        }

        /** Returns a queue's texts up to a last one, which it sends itself. */
        List<String> drain(int branch, String queue) throws Exception {
            work(branch, XAResource.TMNOFLAGS, null, queue, "last");
            resource.commit(xid(branch), true);
            List<String> texts = new ArrayList<>();
            MessageConsumer consumer = consumer(queue);
            resource.start(xid(branch + 1), XAResource.TMNOFLAGS);
            for (String text; !(text = ((TextMessage) consumer.receive(TIMEOUT_MS)).getText()).equals("last"); ) texts.add(text);
            resource.end(xid(branch + 1), XAResource.TMSUCCESS);
            resource.commit(xid(branch + 1), true);
            consumer.close();
            return texts;
        }

        public void close() throws JMSException {
            connection.close();
        }
    }

    static Xid xid(int branch) {
        XATransactionId id = new XATransactionId();
        id.setFormatId(1);
        id.setGlobalTransactionId(new byte[] {(byte) branch});
        id.setBranchQualifier(new byte[] {1});
        return id;
    }

    static void expect(Object expected, Object found) {
        if (!Objects.equals(expected, found)) throw new RuntimeException("expected " + expected + ", but found " + found);
    }

    /** Leaves branch 4 in doubt. It has taken "a" from the input, and sends "first" and "joined". */
    static void prepare(Client first, Client second) throws Exception {
        first.work(1, XAResource.TMNOFLAGS, null, "in", "a");
        first.work(1, XAResource.TMJOIN, null, "in", "b");
        first.resource.commit(xid(1), true);
        first.resource.start(xid(2), XAResource.TMNOFLAGS);
        first.resource.end(xid(2), XAResource.TMSUCCESS);
        expect(XAResource.XA_RDONLY, first.resource.prepare(xid(2)));
        MessageConsumer consumer = first.consumer("in");
        expect("a", first.work(3, XAResource.TMNOFLAGS, consumer, "out", "rolled back"));
        first.resource.rollback(xid(3));
        expect("a", first.work(4, XAResource.TMNOFLAGS, consumer, "out", "first"));
        second.work(4, XAResource.TMJOIN, null, "out", "joined");
        expect(XAResource.XA_OK, second.resource.prepare(xid(4)));
    }

    static void recover(Client client) throws Exception {
        expect(List.of(xid(4)), List.of(client.resource.recover(XAResource.TMSTARTRSCAN)));
        expect(List.of("b"), client.drain(10, "in"));
        expect(List.of(), client.drain(12, "out"));
        client.resource.commit(xid(4), false);
        expect(List.of("first", "joined"), client.drain(14, "out"));
        expect(List.of(), client.drain(16, "in"));
        try {
            client.resource.commit(xid(99), false);
            expect("an exception", "none");
        } catch (XAException error) {
            expect(XAException.XAER_NOTA, error.errorCode);
        }
    }

    public static void main(String[] arguments) throws Exception {
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            String[] words = line.split(" ");
            String outcome = "ok";
            try (Client first = Client.of(words[1]); Client second = Client.of(words[words.length - 1])) {
                if (words[0].equals("prepare")) prepare(first, second); else recover(first);
            } catch (Exception error) {
                error.printStackTrace();
                outcome = error.toString();
            }
            System.out.println(outcome);
        }
    }
}
