import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.*;
import java.nio.file.*;
import java.util.*;
import java.util.regex.*;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.remoting.RPCHook;
import org.apache.rocketmq.tools.command.MQAdminStartup;

/**
 * Runs mqadmin's verbs and checks their output. All verbs run in one JVM, which saves a second or two for each.
 *
 * <p>Usage: java -cp CLASSES:JARS MqAdmin NAMESERVER. The optional system properties are accessKey, secretKey,
 * securityToken, timeout in seconds, and verbose, which prints the output of every verb.
 */
public class MqAdmin {
    static final PrintStream OUT = System.out;
    /** A consumer first stores its offsets 10 s after its start, so the timeout must be well above that. */
    static final long TIMEOUT_MS = Long.getLong("timeout", 60) * 1000;
    static String nameServer;
    static RPCHook credentials;
    static boolean passed = true;

    static void verbs() throws Exception {
        String topic = "mqadmin-" + Long.toString(new Random().nextLong() >>> 24, 36);
        String group = "group-" + topic;
        String broker = once("clusterList", "DefaultCluster +(\\S+) +0 +\\S+:\\d+ +\\w+").group(1);
        once("updateTopic -c DefaultCluster -t " + topic + " -r 2 -w 2", "create topic to \\S+ success");
        once("updateTopic -c DefaultCluster -t " + topic + "-fifo -o true -a +message.type=FIFO", "set cluster orderConf");
        eventually("topicList", "(?m)^" + topic + "$");
        once("topicRoute -t " + topic, "\"readQueueNums\": ?2");
        once("updateSubGroup -c DefaultCluster -g " + group + " -r 3", "create subscription group to \\S+ success");

        String send = "sendMessage -t " + topic + " -b " + broker + " -i 1 -c tag";
        once(send + " -k key1 -p first", broker + " +1 +SEND_OK");
        String id = once(send + " -k key2 -p second", broker + " +1 +SEND_OK +(\\w+)").group(1);
        eventually("topicStatus -t " + topic, broker + " +1 +0 +2 +\\d{4}-");
        once("printMsg -t " + topic, "(?s)BODY: first.*BODY: second");
        String byOffset = "queryMsgByOffset -t " + topic + " -b " + broker + " -i 1 -o 1";
        String serverId = once(byOffset, "(?s)OffsetID: +(\\w+).*Keys: +\\[key2\\].*Queue Offset: +1\\s").group(1);
        once("queryMsgById -t " + topic + " -i " + serverId, "(?s)Topic: +" + topic + ".*Keys: +\\[key2\\]");
        eventually("queryMsgByKey -t " + topic + " -k key2", id + " +1 +1\\s");
        once("queryMsgByUniqueKey -t " + topic + " -i " + id, "Keys: +\\[key2\\]");

        DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(group, credentials);
        consumer.setNamesrvAddr(nameServer);
        consumer.setInstanceName("member");
        consumer.setPersistConsumerOffsetInterval(500);
        // The client can skip the heartbeat that announces a new subscription, and pulls fail until the next one.
        consumer.setHeartbeatBrokerInterval(2000);
        consumer.subscribe(topic, "tag");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> ConsumeConcurrentlyStatus.CONSUME_SUCCESS);
        consumer.start();
        eventually("consumerConnection -g " + group, "(?s)@member +\\S+ +JAVA +V5_.*" + topic + " +tag.*CONSUME_PASSIVELY.*CLUSTERING");
        String progress = "consumerProgress -g " + group;
        eventually("consumerProgress", "(?m)^" + group + " ");
        eventually(progress, topic + " +" + broker + " +1 +2 +2 +0 ");
        once("consumerStatus -g " + group + " -i " + consumer.buildMQClientId(), "(?s)#Consumer Properties#.*#Consumer Offset#.*" + topic);
        once("queryMsgById -t " + topic + " -i " + serverId, "consumerGroup=" + group + ", trackType=CONSUMED,");
        consumer.shutdown();
        eventually("consumerConnection -g " + group, "CODE: 206");
        once("resetOffsetByTime -g " + group + " -t " + topic + " -s 1000", broker + " +1 +0\\s");
        eventually(progress, topic + " +" + broker + " +1 +2 +0 +2 ");

        once("deleteSubGroup -c DefaultCluster -g " + group, "delete subscription group \\[" + group + "\\] from broker .* success");
        once("deleteTopic -c DefaultCluster -t " + topic, "(?s)from cluster \\[DefaultCluster\\] success.*from NameServer success");
        eventually("topicRoute -t " + topic, "CODE: 17");
    }

    static MatchResult once(String command, String expected) throws Exception {
        return run(command, expected, 0);
    }

    static MatchResult eventually(String command, String expected) throws Exception {
        return run(command, expected, TIMEOUT_MS);
    }

    /** Repeats the command until its output matches. An exception in the output is a failure unless a code is expected. */
    static MatchResult run(String command, String expected, long timeoutMs) throws Exception {
        long deadline = System.currentTimeMillis() + timeoutMs;
        String verb = command.split(" ")[0];
        while (true) {
            String output = output(command);
            Matcher matcher = Pattern.compile(expected).matcher(output);
            if (matcher.find() && (expected.startsWith("CODE") || !output.contains("Exception:"))) {
                OUT.println("ok   " + verb + (Boolean.getBoolean("verbose") ? "\n" + output.indent(5) : ""));
                return matcher;
            }
            if (System.currentTimeMillis() >= deadline) {
                OUT.println("FAIL " + command + ": expected " + expected + " and no exception in\n" + output.indent(5));
                passed = false;
                // The later verbs still run, with a placeholder for the value that this one should have printed.
                return Pattern.compile("(.*)").matcher("unknown").results().findFirst().orElseThrow();
            }
            Thread.sleep(200);
        }
    }

    static String output(String command) throws Exception {
        // Some verbs keep state, so each run needs new instances of them.
        var verbs = MQAdminStartup.class.getDeclaredField("SUB_COMMANDS");
        verbs.setAccessible(true);
        ((List<?>) verbs.get(null)).clear();
        ByteArrayOutputStream output = new ByteArrayOutputStream();
        PrintStream errors = System.err;
        System.setOut(new PrintStream(output, true, UTF_8));
        System.setErr(System.out);
        try {
            MQAdminStartup.main0((command + " -n " + nameServer).split(" "), credentials);
        } finally {
            System.setOut(OUT);
            System.setErr(errors);
        }
        return output.toString(UTF_8).replaceAll("(?m)^\\tat .*\\n", "");
    }

    public static void main(String[] args) throws Exception {
        nameServer = args[0];
        Path scratch = Files.createTempDirectory("mqadmin");
        // A client without a name server address would ask a public host for one.
        System.setProperty("rocketmq.namesrv.domain", "127.0.0.1:1");
        System.setProperty("rocketmq.namesrv.addr", nameServer);
        System.setProperty("rocketmq.home.dir", scratch.toString());
        System.setProperty("rocketmq.log.root", scratch.toString());
        System.setProperty("user.home", scratch.toString());
        credentials = RemotingScenario.credentials();
        try {
            verbs();
        } catch (Exception error) {
            OUT.println("FAIL " + error);
            passed = false;
        }
        Scenario.deleteFolder(scratch);
        System.exit(passed ? 0 : 1);
    }
}
