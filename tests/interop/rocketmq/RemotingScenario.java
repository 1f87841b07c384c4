import java.nio.file.Path;
import java.util.UUID;
import org.apache.rocketmq.acl.common.*;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.remoting.RPCHook;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;

/** A scenario of the remoting protocol. All scenarios of a program share one admin client and one producer. */
abstract class RemotingScenario extends Scenario {
    static final int REQUEST_TIMEOUT_MS = 10_000;
    static String nameServer;
    static DefaultMQAdminExt admin;
    static DefaultMQProducer producer;

    RemotingScenario(String name) {
        super(name);
    }

    /** Starts the shared clients, which keep their files in the scratch folder. */
    static void connect(String address, Path scratch) throws MQClientException {
        nameServer = address;
        // A client without a name server address would ask a public host for one.
        System.setProperty("rocketmq.namesrv.domain", "127.0.0.1:1");
        System.setProperty("rocketmq.client.localOffsetStoreDir", scratch.toString());
        String logs = System.getProperty("rocketmq.log.root", scratch.toString());
        System.setProperty("rocketmq.log.root", logs);
        System.setProperty("rocketmq.client.logRoot", logs);

        admin = configure(new DefaultMQAdminExt(credentials(), REQUEST_TIMEOUT_MS));
        admin.start();
        producer = configure(new DefaultMQProducer("producer-" + RUN, credentials()));
        producer.setSendMsgTimeout(REQUEST_TIMEOUT_MS);
        producer.start();
    }

    static RPCHook credentials() {
        String key = System.getProperty("accessKey");
        String token = System.getProperty("securityToken");
        if (key == null && token == null) return null;
        return new AclClientRPCHook(new SessionCredentials(key == null ? "token" : key, System.getProperty("secretKey", "unused"), token));
    }

    static <C extends ClientConfig> C configure(C client) {
        client.setNamesrvAddr(nameServer);
        client.setInstanceName(UUID.randomUUID().toString());
        client.setMqClientApiTimeout(REQUEST_TIMEOUT_MS);
        return client;
    }
}
