package magnetar.pulsar;

import java.io.IOException;
import java.util.ArrayList;
import java.util.BitSet;
import java.util.Comparator;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.CompletableFuture;
import magnetar.Check;
import org.apache.pulsar.client.api.v5.config.BatchingPolicy;
import org.apache.pulsar.client.api.v5.config.ChunkingPolicy;

/** A topic is split and merged again and again under load, while consumers of every kind read it. */
final class Reshaping {
    private static final int CHANGES = Integer.getInteger("magnetar.changes", 200);
    private static final int KILLS = Integer.getInteger("magnetar.kills", 3);
    private static final int RATE = 1_000;
    private static final int SEGMENTS_MAX = 6;

    private final ScalableTopic topic;
    private final Random random = new Random(Long.getLong("magnetar.seed", 1));
    private final Sent sent = new Sent();
    private final List<Received> all = new ArrayList<>();

    Reshaping(ScalableTopic topic) {
        this.topic = topic;
    }

    /** Checkpoint consumers hold nothing back: they need a retention. */
    private void subscribe(boolean withCheckpoints) throws Exception {
        topic.admin("PUT", topic.path(""), null);
        all.add(new Received("stream", true).by(topic.stream("one").subscribe()));
        all.add(new Received("two streams", true).by(topic.stream("two").subscribe()).by(topic.stream("two").subscribe()));
        all.add(new Received("two queues", false).by(topic.queue("queue").subscribe()).by(topic.queue("queue").subscribe()));
        if (withCheckpoints) {
            all.add(new Received("checkpoint", true).by(topic.checkpoint().create()));
            // Such a group is not told which segment came of which, and its broker cannot tell what it has read.
            all.add(new Received("checkpoint group", false).by(topic.checkpoint().consumerGroup("group").create()));
        }
    }

    private void begin(boolean withCheckpoints) throws Exception {
        subscribe(withCheckpoints);
        sent.keepSending(topic.producer(), () -> RATE, false);
        sent.keepSending(topic.producer(), () -> RATE / 10, true);
    }

    /** False: a broker is away. */
    private boolean change() throws Exception {
        try {
            List<Long> active = topic.segments("ACTIVE");
            boolean splits = active.size() == 1 || (active.size() < SEGMENTS_MAX && random.nextBoolean());
            int at = random.nextInt(active.size() - (splits ? 0 : 1));
            String step = splits ? "/split/" + active.get(at) : "/merge/" + active.get(at) + "/" + active.get(at + 1);
            return topic.call("POST", topic.path(step), null).statusCode() < 300;
        } catch (IOException error) {
            return false;
        }
    }

    private void letPass(int messages) throws Exception {
        int until = sent.confirmed().cardinality() + messages;
        Await.progress("messages are taken", () -> until - sent.confirmed().cardinality());
    }

    /** The next change comes before consumers have finished with the last. */
    private void reshape(int changes, int kills) throws Exception {
        CompletableFuture<Void> killing = CompletableFuture.completedFuture(null);
        for (int done = 0; done < changes; done++) {
            letPass(50);
            if (kills > 0 && done % (changes / kills) == changes / kills / 2) {
                killing.join();
                // Beside the changes, so that it may fall into the middle of one.
                killing = CompletableFuture.runAsync(Reshaping::kill);
            }
            Await.until("a change is made", this::change);
        }
        killing.join();
    }

    private static void kill() {
        try {
            Broker.kill();
        } catch (Exception error) {
            throw new IllegalStateException(error);
        }
    }

    /** Every consumer is judged, also when one has failed. */
    private void end(boolean isExact) throws Exception {
        sent.stop();
        BitSet confirmed = sent.confirmed();
        System.out.printf("%d messages confirmed, %d sends failed%n", confirmed.cardinality(), sent.failed());
        List<String> faults = new ArrayList<>();
        for (Received received : all) {
            try {
                received.check(confirmed);
                Check.equal("repeats at " + received.name, 0, isExact ? received.repeats() : 0);
            } catch (AssertionError fault) {
                faults.add(fault.getMessage());
                printBacklogs();
            }
            received.close();
            System.out.printf("%s: %d twice, %d overtaken%n", received.name, received.repeats(), received.overtaken(confirmed));
        }
        Check.equal("faults", List.of(), faults);
        Check.equal("sends that failed", 0, isExact ? sent.failed() : 0);
    }

    /** Of each subscription, the first segment in which it has one. */
    private void printBacklogs() throws Exception {
        for (var subscription : topic.get("/stats").getAsJsonObject("subscriptions").entrySet()) {
            var first = subscription.getValue().getAsJsonObject().getAsJsonObject("segments").entrySet().stream()
                    .filter(segment -> segment.getValue().getAsJsonObject().get("msgBacklog").getAsLong() > 0)
                    .min(Comparator.comparing(segment -> Long.valueOf(segment.getKey())));
            if (first.isPresent() && !subscription.getKey().startsWith("reader-")) {
                var all = topic.get("/segments/" + first.get().getKey() + "/stats").getAsJsonObject("subscriptions");
                System.err.println("segment " + first.get().getKey() + ", " + subscription.getKey() + ": " + all.get(subscription.getKey()));
            }
        }
    }

    void nothingIsLostOrReordered() throws Exception {
        begin(true);
        reshape(CHANGES, 0);
        end(true);
    }

    void norWhenBrokersAreKilled() throws Exception {
        begin(true);
        reshape(CHANGES, KILLS);
        end(false);
    }

    /** Its first chunks stay in the sealed segment, and the client sends all of it again to the next. */
    void aMessageInChunksThatIsCutOffHoldsNothingUp() throws Exception {
        subscribe(true);
        ChunkingPolicy tiny = ChunkingPolicy.builder().enabled(true).chunkSize(1).build();
        sent.keepSending(topic.producers().batchingPolicy(BatchingPolicy.ofDisabled()).chunkingPolicy(tiny).create(), () -> RATE, true);
        reshape(20, 0);
        end(true);
    }

    void sealedSegmentsLeaveOnceTheyAreConsumed() throws Exception {
        topic.policy("retention", "{\"retentionTimeInMinutes\": 0, \"retentionSizeInMB\": 0}");
        begin(false);
        reshape(20, 0);
        Await.progress("sealed segments leave", () -> topic.segments("SEALED").size());
        reshape(4, 0);
        // This takes long enough for the load balancer to move a bundle, which redelivers unacknowledged messages.
        end(false);
        Check.equal("sends that failed", 0, sent.failed());
    }

    /** Prints for how long the message waited that each change held up most; every other row is of a time without a change. */
    void printDelays() throws Exception {
        begin(true);
        Map<String, Sent.Longest> times = new LinkedHashMap<>(Map.of("receipt", sent.async));
        times.put("receipt of a blocking send", sent.blocking);
        all.forEach(received -> times.put(received.name, received.delay));
        Map<String, List<Long>> rows = new LinkedHashMap<>();
        // The first rounds warm the client up.
        for (int round = -20; round < 2 * Math.min(CHANGES, 40); round++) {
            boolean changes = round % 2 == 0;
            Check.that("a change is made", !changes || change());
            letPass(RATE / 2);
            for (Received received : all) {
                received.await(sent.confirmed());
            }
            for (Map.Entry<String, Sent.Longest> time : times.entrySet()) {
                long millis = time.getValue().takeMillis();
                if (round >= 0) {
                    rows.computeIfAbsent(time.getKey() + changes, name -> new ArrayList<>()).add(millis);
                }
            }
        }
        System.out.println("| longest wait in ms | at a change: median | worst | without: median | worst |\n|---|---|---|---|---|");
        times.keySet().forEach(name -> System.out.printf("| %s | %s | %s |%n", name, told(rows.get(name + true)), told(rows.get(name + false))));
        end(true);
    }

    private static String told(List<Long> millis) {
        List<Long> sorted = millis.stream().sorted().toList();
        return sorted.get(sorted.size() / 2) + " | " + sorted.getLast();
    }
}
