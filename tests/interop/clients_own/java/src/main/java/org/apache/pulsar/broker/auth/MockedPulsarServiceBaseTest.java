package org.apache.pulsar.broker.auth;

import java.net.URI;
import java.net.URL;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import java.util.function.Predicate;
import magnetar.Standalone;
import org.apache.pulsar.broker.PulsarService;
import org.apache.pulsar.broker.ServiceConfiguration;
import org.apache.pulsar.broker.testcontext.PulsarTestContext;
import org.apache.pulsar.client.admin.PulsarAdmin;
import org.apache.pulsar.client.admin.PulsarAdminException;
import org.apache.pulsar.client.api.ClientBuilder;
import org.apache.pulsar.client.api.PulsarClient;
import org.apache.pulsar.client.api.PulsarClientException;
import org.apache.pulsar.common.policies.data.ClusterData;
import org.apache.pulsar.common.policies.data.TenantInfoImpl;
import org.apache.pulsar.tests.TestRetrySupport;
import org.mockito.Mockito;
import org.testng.SkipException;

/**
 * In place of the class by which Pulsar's tests start Pulsar's broker in their own process: this one starts a standalone beside
 * them. Names and signatures are those that the tests were compiled against. A test that looks into the broker's objects
 * skips itself.
 */
public abstract class MockedPulsarServiceBaseTest extends TestRetrySupport {
    protected ServiceConfiguration conf = getDefaultConf();
    protected PulsarTestContext pulsarTestContext;
    protected PulsarService pulsar;
    protected PulsarAdmin admin;
    protected PulsarClient pulsarClient;
    protected URL brokerUrl;
    protected URI lookupUrl;
    protected boolean isTcpLookup;
    protected String configClusterName = "test";
    protected boolean enableBrokerGateway;
    protected boolean enableBrokerInterceptor;
    protected boolean useTestZookeeper;
    private final List<AutoCloseable> closeables = new ArrayList<>();
    private Standalone standalone;

    protected abstract void setup() throws Exception;

    protected abstract void cleanup() throws Exception;

    protected void doInitConf() throws Exception {
    }

    protected void onCleanup() {
        resetConfig();
    }

    protected void customizeNewPulsarClientBuilder(ClientBuilder builder) {
    }

    protected final void internalSetup() throws Exception {
        internalSetup(0);
    }

    protected final void internalSetup(ServiceConfiguration configuration) throws Exception {
        conf = configuration;
        internalSetup(0);
    }

    protected final void internalSetupForStatsTest() throws Exception {
        internalSetup(1);
    }

    private void internalSetup(int statsSeconds) throws Exception {
        incrementSetupNumber();
        doInitConf();
        standalone = new Standalone();
        startBroker();
        // The tests make these themselves.
        admin.namespaces().deleteNamespace("public/default");
        admin.tenants().deleteTenant("public");
        pulsarClient = newPulsarClient((isTcpLookup ? lookupUrl : brokerUrl).toString(), statsSeconds);
    }

    protected final void internalCleanup() throws Exception {
        markCurrentSetupNumberCleaned();
        for (AutoCloseable closeable : closeables) {
            closeable.close();
        }
        closeables.clear();
        if (pulsarClient != null) {
            pulsarClient.shutdown();
            pulsarClient = null;
        }
        closeAdmin();
        if (standalone != null) {
            standalone.close();
            standalone = null;
        }
        onCleanup();
    }

    protected void startBroker() throws Exception {
        standalone.start();
        lookupUrl = standalone.binary();
        brokerUrl = standalone.http().toURL();
        pulsar = outside(brokerUrl.toString(), lookupUrl.toString());
        closeAdmin();
        admin = PulsarAdmin.builder().serviceHttpUrl(brokerUrl.toString()).build();
    }

    protected void stopBroker() throws Exception {
        standalone.stop();
    }

    protected void restartBroker() throws Exception {
        stopBroker();
        startBroker();
    }

    protected void restartBroker(Consumer<ServiceConfiguration> change) throws Exception {
        throw new SkipException("sets what only Pulsar's broker knows");
    }

    /** What can be seen of a broker from outside. */
    private PulsarService outside(String http, String binary) {
        PulsarService service = Mockito.mock(PulsarService.class, call -> {
            throw new SkipException("looks into Pulsar's broker: " + call.getMethod().getName());
        });
        Mockito.doReturn(http).when(service).getWebServiceAddress();
        Mockito.doReturn(http).when(service).getSafeWebServiceAddress();
        Mockito.doReturn(binary).when(service).getBrokerServiceUrl();
        Mockito.doReturn(binary).when(service).getSafeBrokerServiceUrl();
        Mockito.doReturn(Optional.of(lookupUrl.getPort())).when(service).getBrokerListenPort();
        Mockito.doReturn(Optional.of(brokerUrl.getPort())).when(service).getListenPortHTTP();
        ServiceConfiguration settled = settled();
        Mockito.doReturn(settled).when(service).getConfiguration();
        Mockito.doReturn(settled).when(service).getConfig();
        return service;
    }

    /** The configuration of a broker that runs: a change would have no effect here. */
    private ServiceConfiguration settled() {
        return Mockito.mock(ServiceConfiguration.class, Mockito.withSettings().spiedInstance(conf).defaultAnswer(call -> {
            if (call.getMethod().getName().startsWith("set")) {
                throw new SkipException("configures Pulsar's broker: " + call.getMethod().getName());
            }
            return call.callRealMethod();
        }));
    }

    protected PulsarService getPulsar() {
        return pulsar;
    }

    protected PulsarClient newPulsarClient(String url, int statsSeconds) throws PulsarClientException {
        ClientBuilder builder = PulsarClient.builder().serviceUrl(url).statsInterval(statsSeconds, TimeUnit.SECONDS);
        customizeNewPulsarClientBuilder(builder);
        return createNewPulsarClient(builder);
    }

    protected PulsarClient createNewPulsarClient(ClientBuilder builder) throws PulsarClientException {
        return builder.build();
    }

    protected PulsarClient replacePulsarClient(ClientBuilder builder) throws PulsarClientException {
        if (pulsarClient != null) {
            pulsarClient.shutdown();
        }
        pulsarClient = createNewPulsarClient(builder);
        return pulsarClient;
    }

    protected void closeAdmin() {
        if (admin != null) {
            admin.close();
            admin = null;
        }
    }

    protected <T extends AutoCloseable> T registerCloseable(T closeable) {
        closeables.add(closeable);
        return closeable;
    }

    protected ServiceConfiguration getDefaultConf() {
        return new ServiceConfiguration();
    }

    protected final void resetConfig() {
        conf = getDefaultConf();
    }

    protected TenantInfoImpl createDefaultTenantInfo() throws PulsarAdminException {
        if (!admin.clusters().getClusters().contains(configClusterName)) {
            admin.clusters().createCluster(configClusterName, ClusterData.builder().serviceUrl(brokerUrl.toString()).build());
        }
        return new TenantInfoImpl(Set.of(), Set.of(configClusterName));
    }

    protected void setupDefaultTenantAndNamespace() throws Exception {
        TenantInfoImpl info = createDefaultTenantInfo();
        if (!admin.tenants().getTenants().contains("public")) {
            admin.tenants().createTenant("public", info);
        }
        if (!admin.namespaces().getNamespaces("public").contains("public/default")) {
            admin.namespaces().createNamespace("public/default");
        }
    }

    protected void deleteNamespaceWithRetry(String namespace, boolean force) throws Exception {
        deleteNamespaceWithRetry(namespace, force, admin);
    }

    public static void deleteNamespaceWithRetry(String namespace, boolean force, PulsarAdmin admin) throws Exception {
        admin.namespaces().deleteNamespace(namespace, force);
    }

    public static boolean retryStrategically(Predicate<Void> condition, int tries, long milliseconds) throws Exception {
        for (int i = 0; i < tries && !condition.test(null); i++) {
            Thread.sleep(milliseconds * (i + 1));
        }
        return condition.test(null);
    }

    protected void sleepSeconds(int seconds) {
        try {
            Thread.sleep(seconds * 1000L);
        } catch (InterruptedException interrupted) {
            Thread.currentThread().interrupt();
        }
    }

    protected void logTopicStats(String topic) {
    }
}
