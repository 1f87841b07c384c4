"""Infrastructure tools read back what they have set, and the figures that they show are right."""

import json
import struct
import unittest

import confluent_kafka as rdkafka
import kafka
from confluent_kafka.admin import ConfigResource, NewTopic
from site_of_kafka import SOON, Case, Site, take, values, wait_for
from wire import Peer, frame

STATIC_BROKER, DEFAULT = 4, 5


def plan(on, topic):
    """Reads a topic as Terraform's provider does: the replicas of every partition, and the settings that were set."""
    admin = on.kafka_admin()
    partitions = admin.list_topics(topic, SOON).topics[topic].partitions.values()
    assert all(partition.isrs == partition.replicas for partition in partitions)
    (configs,) = admin.describe_configs([ConfigResource("topic", topic)]).values()
    configs = {name: entry.value for name, entry in configs.result(SOON).items() if entry.source not in (STATIC_BROKER, DEFAULT)}
    return [len(partition.replicas) for partition in partitions], configs


class Cluster(unittest.TestCase):
    def test_a_second_plan_finds_no_change_and_the_factor_changes_in_place(self):
        on, settings = self.on, {"min.insync.replicas": "2", "retention.ms": "86400000", "segment.ms": "20000"}
        on.kafka_admin().create_topics([NewTopic("planned", 2, 3, config=settings)])["planned"].result(SOON)
        on.produce("planned", [{"value": "kept", "partition": 0}])
        self.assertEqual(plan(on, "planned"), ([3, 3], settings))
        self.assertEqual(on.tool("topics", "--describe --under-replicated-partitions"), "")
        brokers = list(on.kafka_admin().list_topics(timeout=SOON).brokers)
        moves = [{"topic": "planned", "partition": number, "replicas": brokers} for number in range(2)]
        (on.folder / "moves.json").write_text(json.dumps({"version": 1, "partitions": moves}))
        on.tool("reassign-partitions", "--reassignment-json-file moves.json --execute --throttle 1000000 --replica-alter-log-dirs-throttle 1000000")
        self.assertEqual(on.tool("reassign-partitions", "--reassignment-json-file moves.json --verify").count("is completed"), 2)
        self.assertEqual(plan(on, "planned"), ([len(brokers)] * 2, settings))
        self.assertEqual(values(on.read("planned")), ["kept"])

    def setUp(self):
        self.on = on = self.enterContext(Site())
        etcd = on.etcd()
        for number in range(3):
            on.bookie(etcd, f"b{number}")
        on.serve(f"broker {etcd} --bind 127.0.0.1 --http-port 0 --broker-port 0 --kafka-port 0")
        on.broker(f"broker {etcd}")
        wait_for(lambda: len(on.kafka_admin().list_topics(timeout=SOON).brokers) == 2)


class Standalone(Case):
    def test_a_topic_cannot_ask_for_more_copies_than_are_stored(self):
        for topic, cause in (
            (NewTopic("hopeful", 1, 3), "INVALID_REPLICATION_FACTOR.*write quorum of 1"),
            (NewTopic("hopeful", 1, 1, config={"min.insync.replicas": "2"}), "INVALID_CONFIG.*ack quorum of 1"),
        ):
            with self.assertRaisesRegex(rdkafka.KafkaException, cause):
                self.on.kafka_admin().create_topics([topic])["hopeful"].result(SOON)
        self.on.create("modest")
        with self.assertRaisesRegex(rdkafka.KafkaException, "ack quorum of 1"):
            resource = ConfigResource("topic", "modest", {"min.insync.replicas": "2"})
            self.on.kafka_admin().alter_configs([resource])[resource].result(SOON)
        self.assertNotIn("warning", self.on.admin("topics durability modest"))

    def test_each_tool_works_or_says_why_it_does_not_apply(self):
        on = self.on
        on.create("shown")
        on.produce("shown", ["x" * 1_000])
        (directory,) = json.loads(on.tool("log-dirs", "--describe --topic-list shown").splitlines()[-1])["brokers"][0]["logDirs"]
        self.assertEqual([(one["partition"], one["size"] >= 1_000) for one in directory["partitions"]], [("shown-0", True)])
        self.assertIn("already elected", on.tool("leader-election", "--election-type preferred --topic shown --partition 0"))
        line, java = on.java("metadata-quorum", "describe --status")
        self.assertIn("etcd", on.attempt(line, program=java).stderr)
        for name in ("orders-1", "billing-1"):
            rdkafka.Producer(on.settings({"transactional_id": name})).init_transactions(SOON)
        listed = on.tool("transactions", "list --transactional-id-pattern 'orders-.*'")
        self.assertEqual([line.split()[0] for line in listed.splitlines()[1:]], ["orders-1"])

    def test_a_batch_may_have_the_size_of_the_brokers_largest_message(self):
        self.on.create("large", max_message_bytes=6 << 20)
        value = "x" * ((5 << 20) - 1_000)
        self.assertEqual(self.on.produce("large", [value], message_max_bytes=8 << 20), [0])
        self.assertEqual(values(self.on.read("large")), [value])

    def test_a_fetch_session_names_only_the_partitions_that_have_news(self):
        self.on.create("idle", 50)
        peer = Peer(self.on)

        def fetch(session, epoch, partitions):
            wanted = b"".join(struct.pack(">iqqi", number, 0, -1, 1 << 20) for number in partitions)
            topics = struct.pack(">ih4si", 1, 4, b"idle", len(partitions)) + wanted if partitions else struct.pack(">i", 0)
            answer = peer.ask(frame(1, 7, struct.pack(">iiiibii", -1, 100, 1, 1 << 20, 0, session, epoch) + topics + struct.pack(">i", 0)))
            error, session, topics = struct.unpack(">hii", answer[8:18])
            return error, session, struct.unpack(">i", answer[24:28])[0] if topics else 0

        _, session, named = fetch(0, 0, range(50))
        self.assertEqual((session != 0, named), (True, 50))
        self.assertEqual(fetch(session, 1, []), (0, session, 0))
        self.on.produce("idle", [{"value": "news", "partition": 7}])
        self.assertEqual(fetch(session, 2, []), (0, session, 1))
        invalid_epoch, unknown_session = 71, 70
        self.assertEqual([fetch(session, 9, [])[0], fetch(session + 1, 1, [])[0]], [invalid_epoch, unknown_session])

    def test_a_consumer_with_a_fetch_session_gets_the_records_of_every_partition(self):
        self.on.create("many", 20)
        consumer = kafka.KafkaConsumer("many", bootstrap_servers=self.on.bootstrap, auto_offset_reset="earliest", consumer_timeout_ms=SOON * 1_000)
        self.addCleanup(consumer.close)
        for partition in (3, 19, 3, 0):
            self.on.produce("many", [{"value": str(partition), "partition": partition}])
            self.assertEqual(next(consumer).value.decode(), str(partition))

    def test_lag_counts_partitions_without_a_commit_and_no_markers(self):
        on = self.on
        on.create("lagging", 2)
        producer = rdkafka.Producer(on.settings({"transactional_id": "lagging"}))
        producer.init_transactions(SOON)
        producer.begin_transaction()
        for partition in (0, 1, 1):
            producer.produce("lagging", "x", partition=partition)
        producer.commit_transaction(SOON)
        consumer = on.consumer("slow")
        consumer.subscribe(["lagging"])
        take(consumer, 3)
        consumer.commit(offsets=[rdkafka.TopicPartition("lagging", 0, 1)], asynchronous=False)
        self.assertEqual(on.admin("topics kafka-groups lagging")[0]["lag"], 2)
        consumer.commit(offsets=[rdkafka.TopicPartition("lagging", 1, 2)], asynchronous=False)
        self.assertEqual(on.admin("topics kafka-groups lagging")[0]["lag"], 0)

    def test_a_transaction_that_ends_last_does_not_undo_a_later_commit(self):
        on = self.on
        on.create("overlap")
        on.produce("overlap", list("abcd"))
        consumer, producers = on.consumer("overlap"), []
        for offset in (1, 3):
            producers.append(rdkafka.Producer(on.settings({"transactional_id": f"overlap-{offset}"})))
            producers[-1].init_transactions(SOON)
            producers[-1].begin_transaction()
            producers[-1].send_offsets_to_transaction([rdkafka.TopicPartition("overlap", 0, offset)], consumer.consumer_group_metadata(), SOON)
        for producer in reversed(producers):
            producer.commit_transaction(SOON)
        self.assertEqual(consumer.committed([rdkafka.TopicPartition("overlap", 0)], SOON)[0].offset, 3)

    def test_a_namespace_can_allow_longer_transactions(self):
        def begins():
            try:
                rdkafka.Producer(self.on.settings({"transactional_id": "long", "transaction_timeout_ms": 7_200_000})).init_transactions(SOON)
            except rdkafka.KafkaException:
                return False
            return True

        self.assertFalse(begins())
        self.on.admin("namespaces set-property public/default -k magnetar.transaction-timeout-max-seconds -v 7200")
        wait_for(begins)
