package magnetar.pulsar;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import org.apache.pulsar.client.api.Authentication;
import org.apache.pulsar.client.api.AuthenticationFactory;
import org.apache.pulsar.client.api.PulsarClient;
import org.apache.pulsar.client.api.PulsarClientException;
import org.apache.pulsar.client.api.Schema;

/** {@code magnetar.pulsar.Logins URL TOPIC LOGIN...}: see tests/system/access/clients.rs. */
public final class Logins {
    private static final Semaphore ASKED = new Semaphore(0);

    private Logins() {
    }

    public static void main(String[] args) throws Exception {
        for (int i = 2; i < args.length; i++) {
            var builder = PulsarClient.builder().serviceUrl(args[0]).authentication(authentication(args[i]));
            try (var client = builder.tlsTrustCertsFilePath("ca.pem").enableTlsHostnameVerification(true).build()) {
                System.out.println(args[i] + ": " + exchange(client, args[1], args[i]));
            } catch (PulsarClientException error) {
                System.out.println(args[i] + ": " + error);
            }
        }
        Runtime.getRuntime().halt(0);
    }

    private static String exchange(PulsarClient client, String topic, String login) throws Exception {
        var consumer = client.newConsumer(Schema.STRING).topic(topic).subscriptionName(login).subscribe();
        var producer = client.newProducer(Schema.STRING).topic(topic).create();
        ASKED.drainPermits();
        if (login.equals("renewed") && !ASKED.tryAcquire(3, 60, TimeUnit.SECONDS)) {
            return "not asked for tokens";
        }
        producer.send(login);
        return consumer.receive(60, TimeUnit.SECONDS).getValue().equals(login) ? "ok" : "another message";
    }

    private static Authentication authentication(String login) throws IOException {
        if (login.equals("renewed")) {
            return AuthenticationFactory.token(Logins::newToken);
        }
        if (login.endsWith(".pem")) {
            return AuthenticationFactory.TLS(login, login.replace(".pem", ".key"));
        }
        String secret = Files.readString(Path.of(login));
        if (login.equals("password")) {
            String plugin = "org.apache.pulsar.client.impl.auth.AuthenticationBasic";
            return AuthenticationFactory.create(plugin, Map.of("userId", "namespace", "password", secret));
        }
        return AuthenticationFactory.token(secret);
    }

    private static String newToken() {
        ASKED.release();
        try {
            return new ProcessBuilder("sh", "new-token").start().inputReader().readLine();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }
}
