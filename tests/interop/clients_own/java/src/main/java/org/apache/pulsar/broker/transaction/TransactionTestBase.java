package org.apache.pulsar.broker.transaction;

import java.util.ArrayList;
import java.util.List;
import org.apache.pulsar.broker.PulsarService;
import org.apache.pulsar.broker.auth.MockedPulsarServiceBaseTest;
import org.apache.pulsar.client.api.ClientBuilder;

/**
 * Replaces the base class of Pulsar's transaction tests, and starts a standalone instead of Pulsar's brokers. Names and
 * signatures are those that the tests were compiled against.
 */
public abstract class TransactionTestBase extends MockedPulsarServiceBaseTest {
    protected final List<PulsarService> pulsarServiceList = new ArrayList<>();

    /** Ignores the numbers of brokers and coordinators, because a standalone is one broker with 16 coordinators. */
    protected void setUpBase(int brokers, int coordinators, String topic, int partitions) throws Exception {
        isTcpLookup = true;
        internalSetup();
        pulsarServiceList.clear();
        pulsarServiceList.add(pulsar);
        admin.tenants().createTenant("tnx", createDefaultTenantInfo());
        admin.namespaces().createNamespace("tnx/ns1");
        if (topic != null && partitions == 0) {
            admin.topics().createNonPartitionedTopic(topic);
        } else if (topic != null) {
            admin.topics().createPartitionedTopic(topic, partitions);
        }
    }

    @Override
    protected void customizeNewPulsarClientBuilder(ClientBuilder builder) {
        builder.enableTransaction(true);
    }

    public List<PulsarService> getPulsarServiceList() {
        return pulsarServiceList;
    }
}
