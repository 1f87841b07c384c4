package magnetar.pulsar;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.Comparator;
import java.util.List;
import java.util.UUID;
import magnetar.Check;
import org.apache.pulsar.client.api.v5.Checkpoint;
import org.apache.pulsar.client.api.v5.CheckpointConsumerBuilder;
import org.apache.pulsar.client.api.v5.Producer;
import org.apache.pulsar.client.api.v5.ProducerBuilder;
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.QueueConsumerBuilder;
import org.apache.pulsar.client.api.v5.StreamConsumerBuilder;
import org.apache.pulsar.client.api.v5.config.SubscriptionInitialPosition;
import org.apache.pulsar.client.api.v5.schema.Schema;

/** A topic in a namespace of its own: its clients, and its part of the admin REST. It keeps all messages and changes by hand only. */
final class ScalableTopic {
    private static final HttpClient HTTP = HttpClient.newBuilder().followRedirects(HttpClient.Redirect.NORMAL).build();

    final PulsarClient client;
    final String namespace = "public/n" + UUID.randomUUID().toString().substring(0, 8);
    final String name = "topic://" + namespace + "/t";
    private final String[] httpUrls;

    /** The topic is not created yet. */
    ScalableTopic(PulsarClient client, String[] httpUrls) throws Exception {
        this.client = client;
        this.httpUrls = httpUrls;
        admin("PUT", "namespaces/" + namespace, "{\"replication_clusters\": [\"standalone\"]}");
        policy("retention", "{\"retentionTimeInMinutes\": -1, \"retentionSizeInMB\": -1}");
        policy("scalableTopicAutoScalePolicy", "{\"enabled\": false}");
    }

    void policy(String policy, String value) throws Exception {
        admin("POST", "namespaces/" + namespace + "/" + policy, value);
    }

    /** Below {@code /admin/v2/}, at the first broker that answers. */
    HttpResponse<String> call(String method, String path, String body) throws Exception {
        IOException failure = null;
        for (String url : httpUrls) {
            HttpRequest request = HttpRequest.newBuilder(URI.create(url + "/admin/v2/" + path))
                    .header("Content-Type", "application/json")
                    .method(method, HttpRequest.BodyPublishers.ofString(body == null ? "" : body))
                    .build();
            try {
                return HTTP.send(request, HttpResponse.BodyHandlers.ofString());
            } catch (IOException error) {
                failure = error;
            }
        }
        throw failure;
    }

    /** The same where it must succeed. */
    String admin(String method, String path, String body) throws Exception {
        HttpResponse<String> answer = call(method, path, body);
        Check.that(method + " " + path + ": " + answer.statusCode() + " " + answer.body(), answer.statusCode() < 300);
        return answer.body();
    }

    String path(String rest) {
        return "scalable/" + namespace + "/t" + rest;
    }

    void post(String rest) throws Exception {
        admin("POST", path(rest), null);
    }

    JsonObject get(String rest) throws Exception {
        return JsonParser.parseString(admin("GET", path(rest), null)).getAsJsonObject();
    }

    /** Ids of the segments that are {@code ACTIVE} or {@code SEALED}, by their hashes. */
    List<Long> segments(String state) throws Exception {
        return get("").getAsJsonObject("segments").asMap().values().stream()
                .map(JsonElement::getAsJsonObject)
                .filter(segment -> segment.get("state").getAsString().equals(state))
                .sorted(Comparator.comparing(segment -> segment.getAsJsonObject("hashRange").get("start").getAsInt()))
                .map(segment -> segment.get("segmentId").getAsLong())
                .toList();
    }

    /** Splits the lowest segment. */
    void split() throws Exception {
        post("/split/" + segments("ACTIVE").getFirst());
    }

    /** Merges the two highest. */
    void merge() throws Exception {
        List<Long> active = segments("ACTIVE").reversed();
        post("/merge/" + active.get(1) + "/" + active.get(0));
    }

    ProducerBuilder<String> producers() {
        return client.newProducer(Schema.string()).topic(name).blockIfQueueFull(true);
    }

    Producer<String> producer() throws Exception {
        return producers().create();
    }

    StreamConsumerBuilder<String> stream(String subscription) {
        return client.newStreamConsumer(Schema.string())
                .topic(name)
                .subscriptionName(subscription)
                .subscriptionInitialPosition(SubscriptionInitialPosition.EARLIEST);
    }

    QueueConsumerBuilder<String> queue(String subscription) {
        return client.newQueueConsumer(Schema.string())
                .topic(name)
                .subscriptionName(subscription)
                .subscriptionInitialPosition(SubscriptionInitialPosition.EARLIEST);
    }

    CheckpointConsumerBuilder<String> checkpoint() {
        return client.newCheckpointConsumer(Schema.string()).topic(name).startPosition(Checkpoint.earliest());
    }
}
