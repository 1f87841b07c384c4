"""Both endpoints of a broker have the lag of Kafka groups and the length of queues, and the summary stays bounded.

The test of a mixed cluster gets release 6abd530 as test_upgrade.py does.
"""

import re
import unittest

import channels
import confluent_kafka as rdkafka
import records
from monitoring.prometheus import LISTENERS, Prometheus
from stage import BINARY, IS_FULL, SOON, Stage, scrape, wait_for

PATHS = ("/metrics/summary", "/metrics/")
DEFAULT = "persistent://public/default/"


def series(brokers, path, name, *labels):
    """Returns the values of some labels and of the metric itself, for each of its series at any of the brokers."""
    found = []
    for broker in brokers:
        for pairs, value in re.findall(rf"^{name}\{{(.*)\}} (\S+)$", scrape(broker, path), re.MULTILINE):
            own = dict(re.findall(r'(\w+)="(.*?)"', pairs))
            # Only /metrics/ has the broker's own cursors.
            if own.get("subscription") != "__compaction":
                found.append((*(own[label].removeprefix(DEFAULT) for label in labels), int(float(value))))
    return sorted(found)


def expect(brokers, name, labels, expected, paths=PATHS):
    for path in paths:
        wait_for(lambda path=path: series(brokers, path, name, *labels) == sorted(expected), lambda path=path: (path, series(brokers, path, name, *labels)))


def commit(on, group, topic, offsets):
    consumer = rdkafka.Consumer(records.settings(on) | {"group.id": group})
    consumer.commit(offsets=[rdkafka.TopicPartition(topic, *position) for position in offsets.items()], asynchronous=False)
    consumer.close()


def produce(on, topic, counts):
    on.admin(f"topics create-partitioned-topic {topic} -p {len(counts)}")
    producer = rdkafka.Producer(records.settings(on))
    for partition, count in enumerate(counts):
        for _ in range(count):
            producer.produce(topic, b"x", partition=partition)
    assert producer.flush(SOON) == 0


class Metrics(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        self.on = self.enterContext(Stage())

    def cluster(self, *programs):
        """Starts a broker of each program, and gives eight groups offsets in sixteen partitions. Returns the brokers and the lags."""
        on = self.on
        etcd = on.etcd()
        on.bookie(etcd, "b0")
        line = f"broker {etcd} --kafka-port 0 --ensemble 1 --write-quorum 1 --ack-quorum 1 --bind 127.0.0.1 --broker-port 0 --http-port 0"
        brokers = [on.serve(line, program=program) for program in programs]
        on.connect(brokers[-1])
        wait_for(lambda: len(on.admin("brokers list standalone")) == len(brokers))
        on.admin("namespaces set-retention public/default --time -1 --size -1")
        produce(on, "t", [10 * partition for partition in range(16)])
        # The first partition is empty. It is stored, and has series, only once a client has used it.
        on.admin("topics create-subscription t-partition-0 -s s")
        lags = []
        for group in range(8):
            commit(on, f"g{group}", "t", {partition: min(group, partition) for partition in range(16)})
            lags += [(f"g{group}", str(partition), 10 * partition - min(group, partition)) for partition in range(16)]
        for broker in brokers:
            self.assertTrue(series([broker], "/metrics/", "kafka_consumergroup_members"), "each broker must coordinate a group")
            self.assertTrue(series([broker], "/metrics/", "kafka_topic_partition_current_offset"), "each broker must own a partition")
        return brokers, lags

    def test_the_count_of_unread_messages_is_dropped_with_its_namespace(self):
        on = self.on.broker()
        on.admin("namespaces create public/gone")
        for namespace in ("public/default", "public/gone"):
            on.admin(f"namespaces set-message-ttl {namespace} --messageTTL 1")
            on.admin(f"topics create-subscription {namespace}/t -s s")
            on.send(f"{namespace}/t", ["unread"])
        counted = ([on.process], "magnetar_removed_unread_total", ["namespace"])
        expect(*counted, [("public/default", 1), ("public/gone", 1)])
        on.admin("namespaces delete public/gone --force")
        expect(*counted, [("public/default", 1)])

    def test_a_cluster_has_each_lag_once_while_topics_are_unloaded_and_brokers_leave(self):
        brokers, lags = self.cluster(BINARY, BINARY)
        labels = ("consumergroup", "partition")
        expect(brokers, "kafka_consumergroup_lag", labels, lags)
        offsets = [(group, partition, 10 * int(partition) - lag) for group, partition, lag in lags]
        expect(brokers, "kafka_consumergroup_current_offset", labels, offsets)
        expect(brokers, "kafka_consumergroup_members", ["consumergroup"], [(f"g{group}", 0) for group in range(8)])
        self.on.admin("topics unload t")
        expect(brokers, "kafka_consumergroup_lag", labels, lags)
        for path in PATHS:
            self.assertEqual(sum(lag for (lag,) in series(brokers, path, "kafka_consumergroup_lag_sum")), sum(lag for *_, lag in lags))
        self.assertEqual([row for row in series(brokers, "/metrics/", "pulsar_producers_count", "topic") if row[0].startswith("t-")], [])
        if IS_FULL:
            brokers[0].terminate()
            brokers[0].wait()
            expect(brokers[1:], "kafka_consumergroup_lag", labels, lags)

    def test_an_unloaded_topic_keeps_its_metrics_while_etcd_is_down(self):
        on = self.on
        etcd = on.etcd()
        on.bookie(etcd, "b0")
        brokers = [on.broker(f"broker {etcd} --lease 4 --ensemble 1 --write-quorum 1 --ack-quorum 1").process]
        on.admin("topics create-subscription t -s s")
        on.send("t", "abc")
        on.admin("topics unload t")
        expect(brokers, "pulsar_subscription_back_log", ["topic"], [("t", 3)])
        on.etcd_process.kill()
        wait_for(lambda: "the broker's lease has expired" in (on.folder / "log").read_text())
        for path in PATHS:
            self.assertEqual(series(brokers, path, "pulsar_subscription_back_log", "topic"), [("t", 3)])

    def test_a_backlog_keeps_its_metrics_after_a_restart_without_clients(self):
        on = self.on.broker(f"standalone {LISTENERS}")
        channel = channels.confirming(channels.connect(on))
        for queue, kind, length in (("jobs", "classic", 30), ("empty", "quorum", 0), ("history", "stream", 7)):
            channel.queue_declare(queue, durable=True, arguments={"x-queue-type": kind})
            for _ in range(length):
                channel.basic_publish("", queue, "x")
        on.admin("topics create-subscription jobs -s audit -m earliest")
        channel.basic_get("jobs", auto_ack=True)
        channel.connection.close()
        produce(on, "t", [9])
        commit(on, "g", "t", {0: 4})
        lengths = [("jobs", 29), ("empty", 0), ("history", 7)]
        expect([on.process], "rabbitmq_queue_messages_ready", ["queue"], lengths)
        for stop in ("terminate", "kill") if IS_FULL else ("terminate",):
            getattr(on.process, stop)()
            on.process.wait()
            brokers = [on.broker(f"standalone {LISTENERS}").process]
            expect(brokers, "rabbitmq_queue_messages_ready", ["queue"], lengths)
            expect(brokers, "rabbitmq_queue_consumers", ["queue"], [(queue, 0) for queue, _ in lengths])
            expect(brokers, "kafka_consumergroup_lag", ["topic"], [("t", 5)])
            self.assertIn(("jobs", "amqp", 29), series(brokers, PATHS[0], "pulsar_subscription_back_log", "topic", "subscription"))
            self.assertNotIn("/jobs", "".join(re.findall("pulsar_producers_count.*", scrape(on.process, "/metrics/"))), "a scrape loads no topic")
            # Another client loads the topic, but not the queue.
            on.admin("topics stats jobs")
            expect(brokers, "rabbitmq_queue_messages", ["queue"], lengths)

    def test_the_summary_keeps_the_largest_of_each_kind_and_counts_the_others(self):
        on = self.on.broker(f"standalone {LISTENERS}")
        produce(on, "t", range(1, 31))
        for group in range(7):
            commit(on, f"g{group}", "t", dict.fromkeys(range(30), 0))
        channel = channels.confirming(channels.connect(on))
        for number in range(210):
            channel.queue_declare(f"q{number}", durable=True)
        channel.queue_declare("in-memory", exclusive=True)
        for queue in ("q99", "in-memory"):
            channel.basic_publish("", queue, "x")
        brokers = [on.process]
        for name, kind, omitted in (("kafka_consumergroup_lag", "kafka_lags", 10), ("rabbitmq_queue_messages", "queues", 11), ("pulsar_subscription_back_log", "subscriptions", 10)):
            wait_for(lambda pair=(kind, omitted): pair in series(brokers, PATHS[0], "magnetar_metrics_omitted", "kind"), lambda: series(brokers, PATHS[0], "magnetar_metrics_omitted", "kind"))
            kept, whole = (series(brokers, path, name) for path in PATHS)
            self.assertEqual(kept, whole[omitted:], name)

    def test_a_full_scrape_beyond_its_limit_names_the_busiest_topics_and_sums_the_others(self):
        on = self.on.broker("standalone --metrics-objects-max 5")
        brokers = [on.process]
        for number in range(1, 13):
            on.admin(f"topics create-subscription t{number} -s s")
            on.send(f"t{number}", "x" * number)
        for topic in ("t2", "t12"):
            on.admin(f"topics unload {topic}")
        for name in ("pulsar_msg_backlog", "pulsar_subscription_back_log"):
            def backlogs(name=name):
                found = dict(series(brokers, "/metrics/", name, "topic"))
                return len(found), sum(found.values()), found.get("t12"), "(other)" in found

            wait_for(lambda backlogs=backlogs: backlogs() == (6, 78, 12, True), backlogs)
        omitted = dict(series(brokers, "/metrics/", "magnetar_metrics_omitted", "kind"))
        self.assertEqual((omitted["topics"], omitted["subscriptions"]), (7, 7))
        self.assertIn("(other)", dict(series(brokers, "/metrics/", "pulsar_storage_backlog_age_seconds", "topic")))
        self.assertNotIn("(other)", dict(series(brokers, "/metrics/", "pulsar_in_messages_total", "topic")))
        self.assertEqual(series(brokers, "/metrics/", "magnetar_broker_in_messages_total"), [(78,)])
        self.assertRegex(on.text("/admin/v2/tenants/public/metrics"), r'pulsar_msg_backlog\{.*topic="\(other\)"\} [1-9]')

    def test_a_tenants_scrape_sums_the_namespaces_beyond_its_limit(self) -> None:
        on = self.on.broker("standalone --metrics-objects-max 2")
        for number in range(6):
            on.admin(f"namespaces create public/n{number}")
            on.admin(f"topics create-subscription public/n{number}/t -s s")
            on.send(f"public/n{number}/t", "x")

        def backlogs() -> tuple[float, bool]:
            found = series([on.process], "/admin/v2/tenants/public/metrics", "pulsar_msg_backlog", "namespace")
            return sum(value for _, value in found), "public/(other)" in dict(found)

        wait_for(lambda: backlogs() == (6, True), backlogs)

    def test_each_named_lag_keeps_its_committed_offset_beyond_the_limit(self):
        on = self.on.broker("standalone --kafka-port 0 --metrics-objects-max 2")
        produce(on, "t", [5, 6, 7, 8])
        commit(on, "g", "t", dict.fromkeys(range(4), 1))
        expect([on.process], "kafka_consumergroup_lag", ["partition"], [("2", 6), ("3", 7)], ["/metrics/"])
        expect([on.process], "kafka_consumergroup_current_offset", ["partition"], [("2", 1), ("3", 1)], ["/metrics/"])

    def test_names_with_quotes_backslashes_and_newlines_survive_a_scrape(self):
        on = self.on.broker(f"standalone {LISTENERS}")
        prometheuses = [Prometheus(on, [on.process], path=path) for path in PATHS]
        name = 'a"} 1\nb\\n\\'
        # Only the name of a queue can have a control character.
        topic = name.replace("\n", "")
        on.client.subscribe(topic, topic)
        on.send(topic, "x")
        produce(on, "t", [2])
        commit(on, topic, "t", {0: 1})
        channel = channels.confirming(channels.connect(on))
        channel.queue_declare(name, durable=True)
        channel.basic_publish("", name, "x")
        for prometheus in prometheuses:
            for family, label, value in (
                ("pulsar_subscription_back_log", "topic", DEFAULT + topic),
                ("pulsar_subscription_back_log", "subscription", topic),
                ("kafka_consumergroup_lag", "consumergroup", topic),
                ("rabbitmq_queue_messages_ready", "queue", name),
            ):
                def values(prometheus=prometheus, family=family, label=label):
                    return [labels[label] for labels, _ in prometheus.query(f"{family} == 1")]

                wait_for(lambda value=value, values=values: value in values(), values)
