"""A cluster refuses new topics before etcd is full, and those of a tenant at its metadata quota. Its other topics go on working."""

import unittest

import channels
import pika
import pulsar
import records
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, NewTopic
from stage import SOON, Stage, full_run_only, metric, receive, scrape, wait_for

QUOTA = 16 << 20
NEARLY_FULL = "etcd is nearly full"


class Space(unittest.TestCase):
    def setUp(self):
        self.on = on = self.enterContext(Stage())
        self.etcd = on.etcd(f"--quota-backend-bytes {QUOTA}")
        for number in range(3):
            on.bookie(self.etcd, f"b{number}")
        self.start_broker()
        on.admin("topics create-partitioned-topic unused -p 2")
        on.admin("topics create-subscription old -s s")
        on.send("old", ["before"])

    def start_broker(self):
        self.on.broker(f"broker {self.etcd} --kafka-port 0 --amqp-port 0")

    def restart_broker(self):
        """Unloads every topic, and saves the wait for the next measurement of etcd."""
        self.on.process.terminate()
        self.on.process.wait()
        self.start_broker()

    def assert_only_new_topics_are_refused(self, reason):
        on = self.on
        for command in ("create new", "create-partitioned-topic new -p 2", "update-partitioned-topic unused -p 3"):
            self.assertIn(reason, on.attempt(f"admin topics {command} --yes").stderr)
        with self.assertRaises(pulsar.PulsarException):
            on.client.create_producer("new")
        kafka = AdminClient(records.settings(on))
        for topic, error in (("new", reason), ("unused", "TOPIC_ALREADY_EXISTS")):
            with self.assertRaisesRegex(KafkaException, error):
                kafka.create_topics([NewTopic(topic, 2)])[topic].result(SOON)
        with channels.connect(on) as connection, self.assertRaisesRegex(pika.exceptions.ChannelClosedByBroker, reason):
            connection.channel().queue_declare("new", durable=True)

        on.send("old", ["after"])
        on.send("unused", ["first"])
        on.admin("topics create-subscription old -s another")
        consumer = on.client.subscribe("old", "s")
        self.assertEqual([message.data() for message in receive(consumer, 2)], [b"before", b"after"])
        consumer.close()

    def test_a_nearly_full_etcd_takes_no_new_topics_and_serves_the_others(self):
        on = self.on
        on.fill_etcd(QUOTA * 0.81)
        self.restart_broker()
        self.assert_only_new_topics_are_refused(NEARLY_FULL)
        for command in ("namespaces create public/new", "tenants create new"):
            self.assertIn(NEARLY_FULL, on.attempt(f"admin {command}").stderr)
        self.assertRegex(on.attempt("doctor").stdout, r"FAIL +cluster +etcd uses 8\d % of its quota of 16.0 MiB")
        self.assertEqual(metric(scrape(on.process), "magnetar_metadata_quota_bytes"), QUOTA)
        on.admin("topics delete old --force")

    @full_run_only
    def test_a_running_broker_follows_the_size_of_etcd(self):
        on = self.on
        on.fill_etcd(QUOTA * 0.91)
        wait_for(lambda: metric(scrape(on.process), "magnetar_metadata_used_bytes") > QUOTA * 0.9)
        self.assertIn(NEARLY_FULL, on.attempt("admin topics create-subscription old -s another").stderr)
        on.compact_etcd()
        wait_for(lambda: on.attempt("admin topics create new").returncode == 0)

    def test_a_tenant_over_its_metadata_quota_keeps_its_topics(self):
        on = self.on
        for number in range(8):
            on.admin(f"topics create old-{number}")
        # The 11 records of the tenant count as 5.5 KiB.
        on.admin("tenants set-limits public --max-metadata-bytes 5KiB")
        self.restart_broker()
        self.assert_only_new_topics_are_refused("maxMetadataBytesPerTenant")
        for number in range(8):
            on.admin(f"topics delete old-{number}")
        wait_for(lambda: on.attempt("admin topics create new").returncode == 0)
