package magnetar.pulsar;

import com.google.gson.JsonElement;
import java.util.List;
import java.util.concurrent.TimeUnit;
import java.util.function.IntSupplier;
import magnetar.Check;

/** The load of one topic grows a hundredfold and ebbs again, and nobody does anything. Needs two brokers. */
final class Swell {
    private final ScalableTopic topic;
    private final long began = System.nanoTime();
    private volatile boolean hasEbbed;

    Swell(ScalableTopic topic) {
        this.topic = topic;
    }

    /** To 20,000 messages a second over a minute, with the policy that a topic has by default. */
    void asShipped() throws Exception {
        topic.admin("DELETE", "namespaces/" + topic.namespace + "/scalableTopicAutoScalePolicy", null);
        run(200, 60);
    }

    /** A small one, with a policy to match. */
    void inSmall() throws Exception {
        topic.policy("scalableTopicAutoScalePolicy", """
                {"splitMsgRateInThreshold": 400, "mergeMsgRateInThreshold": 100, "mergeWindowSeconds": 2, "mergeCooldownSeconds": 2}""");
        run(10, 3);
    }

    private double seconds() {
        return (System.nanoTime() - began) / (double) TimeUnit.SECONDS.toNanos(1);
    }

    private void run(int low, int growsForSeconds) throws Exception {
        IntSupplier rate = () -> hasEbbed ? low : (int) (low * (1 + 99 * Math.min(1, seconds() / growsForSeconds)));
        Sent sent = new Sent();
        try (Received stream = new Received("stream", true).by(topic.stream("s").subscribe())) {
            sent.keepSending(topic.producer(), rate, false);
            Await.until("both brokers take messages", () -> busyBrokers().size() == 2);
            System.out.printf("%.0f s: on both brokers, at %d messages a second%n", seconds(), rate.getAsInt());
            int until = sent.count() + 100 * low * growsForSeconds;
            Await.progress("it stays high", () -> until - sent.count());
            System.out.printf("%.0f s: ebbs, with %d active segments%n", seconds(), topic.segments("ACTIVE").size());
            Check.equal("busy brokers", 2, busyBrokers().size());
            hasEbbed = true;
            Await.progress("it comes together", () -> topic.segments("ACTIVE").size() - 1);
            System.out.printf("%.0f s: one segment again, after %d changes%n", seconds(), topic.get("").get("epoch").getAsInt());
            sent.stop();
            Check.equal("sends that failed", 0, sent.failed());
            stream.checkExactly(sent.confirmed());
            System.out.printf("%d messages, each once and in order%n", sent.count());
        }
    }

    private List<String> busyBrokers() throws Exception {
        return topic.get("/stats").getAsJsonObject("layout").getAsJsonObject("segments").asMap().values().stream()
                .map(JsonElement::getAsJsonObject)
                .filter(segment -> segment.get("state").getAsString().equals("ACTIVE"))
                .filter(segment -> segment.getAsJsonObject("load").get("msgRateIn").getAsDouble() > 0)
                .map(segment -> segment.get("ownerBroker").getAsString())
                .distinct()
                .toList();
    }
}
