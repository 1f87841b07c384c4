"""The topic __consumer_offsets, as Kafka's formatters, Burrow and other tenants see it."""

import json
import os
import socket
import struct
import unittest
import urllib.error
import urllib.request

import confluent_kafka as rdkafka
from confluent_kafka.admin import NewTopic
from site_of_kafka import SOON, Site, refusal, scram, take, wait_for

VIEW = "__consumer_offsets"
BURROW = """
[logging]
level = "error"
[zookeeper]
servers = ["127.0.0.1:{zookeeper}"]
[client-profile.own]
kafka-version = "2.0.0"
[cluster.own]
class-name = "kafka"
servers = ["{kafka}"]
client-profile = "own"
topic-refresh = 1
offset-refresh = 1
[consumer.own]
class-name = "kafka"
cluster = "own"
servers = ["{kafka}"]
client-profile = "own"
[httpserver.own]
address = "127.0.0.1:{port}"
[storage.own]
class-name = "inmemory"
min-distance = 0
[evaluator.own]
class-name = "caching"
expire-cache = 1
"""


def start_zookeeper(on):
    """Burrow does not start without a ZooKeeper. Returns its port."""
    port = on.closed_port()
    (on.folder / "zoo.cfg").write_text(f"dataDir=zoo\nclientPort={port}\nclientPortAddress=127.0.0.1\nadmin.enableServer=false\n")
    # The log goes to a file, because it would fill a pipe that nobody reads.
    server = f"java -cp '{os.environ['MAGNETAR_JAVA']}/lib/*' org.apache.zookeeper.server.ZooKeeperServerMain zoo.cfg"
    on.spawn(f'-c "exec {server} >zoo.log 2>&1"', program="sh")

    def serves():
        try:
            with socket.create_connection(("127.0.0.1", port), SOON) as probe:
                probe.sendall(b"srvr")
                # A ZooKeeper that is still starting answers with one line, and may leave the connection open.
                return probe.makefile("rb").readline().startswith(b"Zookeeper version")
        except OSError:
            return False

    wait_for(serves)
    return port


def commit(on, group, topic, offset, **login):
    on.consumer(group, **login).commit(offsets=[rdkafka.TopicPartition(topic, 0, offset)], asynchronous=False)


def commits(on, **login):
    """Returns the last offset of each group and topic in the view, or None after its deletion."""
    consumer, found = on.consumer(enable_partition_eof=True, fetch_wait_max_ms=10, **login), {}
    partitions = set(consumer.list_topics(VIEW, SOON).topics[VIEW].partitions)
    consumer.assign([rdkafka.TopicPartition(VIEW, number, rdkafka.OFFSET_BEGINNING) for number in partitions])
    while partitions:
        record = consumer.poll(SOON)
        if record.error():
            assert record.error().code() == rdkafka.KafkaError._PARTITION_EOF, record.error()
            partitions.discard(record.partition())
        elif (key := record.key())[:2] == b"\0\1":
            end = 4 + struct.unpack(">h", key[2:4])[0]
            found[key[4:end].decode(), key[end + 2:-4].decode()] = record.value() and struct.unpack(">q", record.value()[2:10])[0]
    return found


class View(unittest.TestCase):
    def test_each_namespace_sees_its_own_commits_without_those_that_a_rule_denies(self):
        on = self.enterContext(Site()).with_users()
        on.login = scram("owner")
        on.create("orders")
        on.create("payroll")
        for group, topic, offset in (("billing", "orders", 3), ("billing", "payroll", 4), ("secret", "orders", 5), ("gone", "orders", 6)):
            commit(on, group, topic, offset)
        on.kafka_admin().delete_consumer_groups(["gone"])["gone"].result(SOON)
        on.kafka_admin(**scram("admin")).create_topics([NewTopic("orders", 1)])["orders"].result(SOON)
        commit(on, "billing", "orders", 9, **scram("admin"))
        self.assertEqual(commits(on, **scram("admin")), {("billing", "orders"): 9})
        self.assertEqual(commits(on), {("billing", "orders"): 3, ("billing", "payroll"): 4, ("secret", "orders"): 5, ("gone", "orders"): None})

        on.add_user("monitor")
        on.admin("rules add shop/eu --role monitor --operation read --resource group --name unused")
        on.admin(f"rules add shop/eu --role monitor --operation describe --resource topic --name {VIEW}")
        with self.assertRaisesRegex(AssertionError, "TOPIC_AUTHORIZATION_FAILED"):
            commits(on, **scram("monitor"))
        on.admin(f"rules add shop/eu --role monitor --operation read --resource topic --name {VIEW}")
        on.admin("rules add shop/eu --role monitor --operation all --resource topic --name payroll --deny")
        on.admin("rules add shop/eu --role monitor --operation describe --resource group --name secret --deny")
        on.admin(f"topics compact pulsar/kafka/{VIEW}")
        wait_for(lambda: on.admin(f"topics compaction-status pulsar/kafka/{VIEW}")["status"] == "SUCCESS")
        self.assertEqual({name: offset for name, offset in commits(on, **scram("monitor")).items() if offset}, {("billing", "orders"): 3})

    def test_a_record_marks_the_end_of_a_partition_that_holds_only_other_tenants_commits(self):
        on = self.enterContext(Site()).with_users()
        on.login = scram("owner")
        on.create("orders")
        commit(on, "billing", "orders", 3)
        consumer = on.consumer(**scram("admin"))
        ends = {number: consumer.get_watermark_offsets(rdkafka.TopicPartition(VIEW, number), SOON)[1] for number in range(16)}
        ((number, end),) = [(number, end) for number, end in ends.items() if end]
        (record,) = on.read(VIEW, partition=number, **scram("admin"))
        self.assertEqual((record.offset(), record.key(), record.value()), (end - 1, b"\0\2\0\0", None))

    def test_the_view_cannot_be_changed_and_kafkas_formatters_read_it(self):
        on = self.enterContext(Site()).broker()
        self.assertEqual(commits(on), {})
        self.assertEqual(on.produce(VIEW, ["forged"], enable_idempotence=False), ["TOPIC_EXCEPTION"])
        self.assertEqual(refusal(on.kafka_admin().delete_topics([VIEW])[VIEW]), "TOPIC_EXCEPTION")
        on.produce("orders", "abc")
        consumer = on.consumer("billing", group_protocol="classic", client_id="till")
        consumer.subscribe(["orders"])
        take(consumer, 3)
        consumer.commit(asynchronous=False)

        def read(formatter):
            """On a busy machine, the tool may reach its timeout before its first fetch, and print nothing."""
            flags = f"--topic {VIEW} --from-beginning --formatter org.apache.kafka.tools.consumer.{formatter}"
            outputs = (on.tool("console-consumer", f"{flags} --timeout-ms {seconds}000") for seconds in (3, 15, 60))
            return next(filter(None, outputs), "")

        self.assertRegex(read("OffsetsMessageFormatter"), r'"group":"billing","topic":"orders","partition":0.*"offset":3')
        self.assertRegex(read("GroupMetadataMessageFormatter"), r'"group":"billing".*"clientId":"till"')

    def test_burrow_shows_the_lag_of_a_group(self):
        on = self.enterContext(Site()).broker()
        on.produce("orders", "abcde")
        port = on.closed_port()
        (on.folder / "burrow.toml").write_text(BURROW.format(kafka=on.bootstrap, port=port, zookeeper=start_zookeeper(on)))
        on.spawn("--config-dir .", program=os.environ["MAGNETAR_BURROW"])

        consumer = on.consumer("billing")

        def lag():
            # Burrow drops the commits that arrive before it knows their topic.
            consumer.commit(offsets=[rdkafka.TopicPartition("orders", 0, 2)], asynchronous=False)
            try:
                with urllib.request.urlopen(f"http://127.0.0.1:{port}/v3/kafka/own/consumer/billing/lag", timeout=SOON) as response:
                    return json.load(response)["status"]["totallag"]
            except urllib.error.URLError:
                return None

        self.assertEqual(wait_for(lag), 3)
