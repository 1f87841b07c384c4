import org.apache.activemq.broker.BrokerService;
import org.apache.activemq.broker.TransportConnector;

/** Runs ActiveMQ with KahaDB in the current folder, as the control. It delays messages, as Magnetar does. */
public class ActiveMq {
    public static void main(String[] arguments) throws Exception {
        BrokerService broker = new BrokerService();
        broker.setUseJmx(false);
        broker.setSchedulerSupport(true);
        TransportConnector connector = broker.addConnector("tcp://127.0.0.1:0");
        broker.start();
        System.out.println("openwire=127.0.0.1:" + connector.getConnectUri().getPort());
        broker.waitUntilStopped();
    }
}
