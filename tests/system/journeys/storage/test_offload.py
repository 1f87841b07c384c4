"""Tiered storage with a real S3 server, official clients and Apache Pulsar's offloader."""

import concurrent.futures
import contextlib
import os
import random
import signal
import socket
import struct
import time
import unittest
import uuid

import confluent_kafka as rdkafka
import pulsar
import records
from confluent_kafka import admin
from load import Load
from s3 import KEY, S3, SECRET
from stage import SOON, TOPICS, Stage, full_run_only, metric, receive, scrape, wait_for

KILLS = 200 if os.environ.get("MAGNETAR_TEST_FULL") else 6
ONE_COPY = "--ensemble 1 --write-quorum 1 --ack-quorum 1"
VALUES = [f"value {number}" for number in range(35)]


def read_with_rollback(on, topic):
    """Creates a reader that starts some hours ago. Python's client lacks that option, so this sends CONNECT and SUBSCRIBE."""
    name = f"persistent://public/default/{topic}".encode()
    connect = b"\x0a\x01t\x20\x15"
    subscribe = bytes([0x0A, len(name)]) + name + b"\x12\x01r\x18\x00\x20\x01\x28\x01\x40\x00\x80\x01\xff\x7f"
    link = on.enter_context(socket.create_connection(("127.0.0.1", int(on.service.rsplit(":", 1)[1])), SOON))
    for kind, fields in ((2, connect), (4, subscribe)):
        command = bytes([8, kind, kind << 3 | 2, len(fields)]) + fields
        link.sendall(struct.pack(">II", len(command) + 4, len(command)) + command)
        link.recv(1024)


class Offloading(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.s3 = S3(cls.enterClassContext(Stage()))

    def setUp(self):
        self.on, self.folder = self.enterContext(Stage()), uuid.uuid4().hex
        self.stores = self.s3.flag(self.folder)

    def start(self, flags="--ledger-entries-max 10", grace="1s", is_cluster=True):
        on = self.on
        if is_cluster:
            self.etcd = on.etcd()
            self.bookie = on.bookie(self.etcd, "b")
        self.role = f"broker {self.etcd} {ONE_COPY} --lease 3 {flags}" if is_cluster else "standalone"
        self.role += f" --kafka-port {on.closed_port()} --offload-grace {grace}"
        self.ports = f"--broker-port {on.closed_port()} --http-port {on.closed_port()}"
        on.connect(self.serve())
        on.admin("namespaces set-retention public/default --time -1 --size -1")
        on.admin("namespaces set-offload-policies public/default --size 0 --lag 0")
        return on

    def serve(self):
        return self.on.serve(f"{self.role} {self.stores} --bind 127.0.0.1 {self.ports}")

    def restart(self, meanwhile=lambda: None):
        self.on.process.terminate()
        self.on.process.wait()
        meanwhile()
        self.on.connect(self.serve())

    def send(self, topic, values):
        """Writes closed ledgers of ten messages each."""
        for start in range(0, len(values), 10):
            self.on.send(topic, values[start : start + 10])
            self.on.admin(f"topics unload {topic}")

    def ledgers(self, topic):
        return [ledger for ledger in self.on.admin(f"topics stats-internal {topic}")["ledgers"] if ledger["entries"]]

    def release(self, topic):
        """Closes the topic's last ledger, and waits until the bookies have none of its messages."""
        self.on.admin(f"topics unload {topic}")
        wait_for(lambda: all(ledger.get("bookkeeperDeleted") for ledger in self.ledgers(topic)), lambda: self.ledgers(topic))

    def stored_ledgers(self, folder=None):
        """Returns the ledger id in the name of each object."""
        return sorted(int(name.split("-")[6]) for name in self.s3.objects(folder or self.folder))

    @contextlib.contextmanager
    def silent_store(self):
        """Leaves requests without a response. Yields a function that returns whether one has arrived."""
        with self.s3.failing():
            closed = set(self.s3.links)
        self.s3.process.send_signal(signal.SIGSTOP)
        try:
            yield lambda: self.s3.links - closed
        finally:
            self.s3.process.send_signal(signal.SIGCONT)

    def is_failing(self):
        return metric(scrape(self.on.process), "magnetar_object_store_failing")

    def test_every_reader_gets_the_same_from_both_tiers(self):
        on = self.start()
        on.admin("namespaces remove-offload-policies public/default")
        on.admin("topics create-subscription t -s s")
        self.send("t", VALUES)

        def views():
            reader = on.client.create_reader("t", pulsar.MessageId.earliest)
            messages = receive_from(reader, len(VALUES))
            reader.seek(messages[17].publish_timestamp())
            by_time = reader.read_next(SOON * 1000).data()
            reader.seek(messages[23].message_id())
            by_id = reader.read_next(SOON * 1000).data()
            reader.close()
            ids = [(str(message.message_id()), message.data()) for message in messages]
            # The first Kafka client gives the topic its offsets, which `browse` then shows.
            return ids, by_time, by_id, records.read(on, "t"), records.watermarks(on, "t"), on.browse("t")

        before = views()
        self.assertEqual(self.s3.objects(self.folder), set())
        on.admin("topics set-offload-policies t --lag 0")
        on.admin("topics offload t")
        wait_for(lambda: on.admin("topics offload-status t")["status"] == "SUCCESS")
        self.assertEqual([ledger["offloaded"] for ledger in self.ledgers("t")], [True] * 4)
        self.assertEqual(views(), before)
        on.admin("topics set-offload-policies t --size 0 --lag 0")
        self.release("t")
        self.restart()
        self.assertEqual(views(), before)
        self.assertEqual([message.value().decode() for message in receive(on.client.subscribe("t", "s"), 35)], VALUES)

    def test_publishing_and_loading_go_on_while_the_store_fails_and_reads_wait(self):
        on = self.start()
        for failure in ("down", 403, 404):
            topic = f"t{failure}"
            on.admin(f"topics create-subscription {topic} -s s")
            self.send(topic, VALUES)
            self.release(topic)
            with self.s3.failing(failure):
                on.admin(f"topics unload {topic}")
                consumer = on.client.subscribe(topic, "s")
                self.send(topic, VALUES)
                wait_for(lambda: self.is_failing() or metric(scrape(on.process), "magnetar_offload_unreadable_ledger"))
                self.assertRaises(pulsar.Timeout, consumer.receive, 200)
                on.run("admin brokers healthcheck")
            self.assertEqual([message.value().decode() for message in receive(consumer, 70)], VALUES * 2)
            wait_for(lambda: not self.is_failing())
        self.assertNotIn(SECRET, (on.folder / "log").read_text())

    def test_kafkas_clients_publish_and_read_live_partitions_while_the_store_is_down(self):
        on = self.start()
        for topic in ("cold", "hot"):
            records.create(on, topic)
        records.produce(on, "cold", VALUES)
        self.release("cold-partition-0")
        self.restart()
        self.s3.delay = 2 * SOON
        self.addCleanup(setattr, self.s3, "delay", 0)
        records.produce(on, "cold", ["new"])
        records.produce(on, "hot", ["live"])
        consumer = rdkafka.Consumer(records.settings(on) | {"group.id": "g"})
        self.addCleanup(consumer.close)
        consumer.assign([rdkafka.TopicPartition(topic, 0, 0) for topic in ("cold", "hot")])
        self.assertEqual(consumer.poll(SOON).value(), b"live")
        self.assertFalse(self.is_failing(), "the record must arrive before any request to the store has timed out")

    def test_a_request_that_waits_for_the_store_does_not_hold_up_publishing(self):
        on = self.start(is_cluster=False)
        waiting = self.enterContext(concurrent.futures.ThreadPoolExecutor())
        requests = {
            "peek": lambda: on.text(f"{TOPICS}/peek/subscription/s/position/1"),
            "reset": lambda: on.text(f"{TOPICS}/reset/subscription/s/resetcursor/1", {}),
            "find": lambda: on.text(f"{TOPICS}/find/messageid/1"),
            "last": lambda: on.client.subscribe("last", "late").get_last_message_id(),
            "offsets": lambda: records.read(on, "offsets"),
            "compacted": lambda: on.client.create_reader("compacted", pulsar.MessageId.latest, is_read_compacted=True).seek(1 << 50),
            "expire": lambda: on.open(f"{TOPICS}/expire/subscription/s/expireMessages/3600", {}),
            "rollback": lambda: read_with_rollback(on, "rollback"),
        }
        on.send("compacted", ["old"])
        on.admin("topics compact compacted")
        wait_for(lambda: "SUCCESS" in on.text(f"{TOPICS}/compacted/compaction"))
        for topic in requests:
            on.admin(f"topics create-subscription {topic} -s s")
            on.send(topic, VALUES)
            self.release(topic)
        for topic, request in requests.items():
            with self.subTest(topic):
                with self.silent_store() as has_request:
                    response = waiting.submit(request)
                    wait_for(has_request)
                    waiting.submit(on.send, topic, ["new"]).result(15)
                response.result(SOON)
                self.assertEqual(on.backlog(topic, "s"), len(VALUES) + 1)
        self.assertEqual(on.backlog("rollback", "r"), len(VALUES) + 1)

    def test_the_first_compaction_by_kafkas_rules_waits_for_the_store_without_holding_up_publishing(self):
        on = self.start(is_cluster=False)
        waiting = self.enterContext(concurrent.futures.ThreadPoolExecutor())
        on.send("t", VALUES, lambda _: {"partition_key": "old"})
        self.release("t")
        client = admin.AdminClient(records.settings(on))
        policy = admin.ConfigEntry("cleanup.policy", "compact", incremental_operation=admin.AlterConfigOpType.SET)
        change = admin.ConfigResource("topic", "t", incremental_configs=[policy])
        with self.silent_store() as has_request:
            client.incremental_alter_configs([change])[change].result(SOON)
            on.spawn("admin topics compact t")
            wait_for(has_request)
            for _ in range(3):
                waiting.submit(on.admin, "topics stats t").result(15)
                waiting.submit(on.send, "t", ["new"], lambda _: {"partition_key": "new"}).result(15)
        wait_for(lambda: "SUCCESS" in on.text(f"{TOPICS}/t/compaction"))
        self.assertEqual(records.read(on, "t")[0][1], len(VALUES) - 1)

    def test_a_topic_has_stats_while_its_backlog_cannot_be_read_from_the_store(self):
        on = self.start(is_cluster=False)
        on.admin("topics create-subscription t -s s")
        on.send("t", VALUES)
        self.release("t")
        for outage in (self.s3.failing(403), self.silent_store()):
            with outage:
                self.assertEqual(on.backlog("t", "s"), len(VALUES))

    @full_run_only
    def test_a_large_read_on_a_silent_connection_ends_after_the_ordinary_timeout(self):
        self.stores += "&timeout=3s"
        on = self.start(is_cluster=False)
        on.send("t", [bytes(3 << 20)] * 4)
        self.release("t")
        # This caches the index. Nothing is read ahead of the last entry.
        on.text(f"{TOPICS}/t/examinemessage")
        with self.silent_store():
            reader = on.client.create_reader("t", pulsar.MessageId.earliest)
            wait_for(self.is_failing, seconds=40)
        self.assertEqual(len(reader.read_next(SOON * 1000).data()), 3 << 20)

    def test_a_store_takes_new_keys_and_a_replica_takes_the_place_of_its_bucket(self):
        on = self.start()
        self.send("t", VALUES)
        self.release("t")
        keys = on.folder / "keys"
        keys.write_text(f"aws_access_key_id = {KEY}\naws_secret_access_key = outdated\n")
        replica = f"s3://bucket/{self.folder}-replica?credentials=file:{keys}&endpoint={self.s3.endpoint}"
        self.stores = f"--object-store {replica}&replaces=bucket/{self.folder}&checksums=true&timeout=20s"
        self.restart(lambda: self.s3.move(self.folder, f"{self.folder}-replica"))
        reader = on.client.create_reader("t", pulsar.MessageId.earliest)
        wait_for(self.is_failing)
        keys.write_text(f"aws_access_key_id = {KEY}\naws_secret_access_key = {SECRET}\n")
        self.assertEqual([reader.read_next(SOON * 1000).value().decode() for _ in VALUES], VALUES)
        self.send("t", VALUES)
        self.release("t")

    def test_objects_of_deleted_topics_go_although_the_store_was_down_and_the_broker_restarted(self):
        on = self.start()
        on.admin("namespaces create public/other")
        on.admin("namespaces set-retention public/other --time -1 --size -1")
        on.admin("namespaces set-offload-policies public/other --size 0 --lag 0")
        for topic in ("t", "public/other/t"):
            self.send(topic, VALUES)
            self.release(topic)
        with self.s3.failing():
            on.admin("topics delete t")
            on.admin("namespaces delete public/other --force")
            self.restart()
            self.assertGreaterEqual(len(self.stored_ledgers()), 16)
        wait_for(lambda: not self.stored_ledgers(), self.stored_ledgers)

    def test_old_ledgers_are_read_and_deleted_in_the_store_that_they_went_to(self):
        self.stores += " " + self.s3.flag(f"{self.folder}-new", "new")
        on = self.start()
        self.send("t", VALUES)
        self.release("t")
        on.admin("topics set-offload-policies t --bucket new")
        self.send("t", VALUES)
        self.release("t")
        self.stores = " ".join([self.s3.flag(f"{self.folder}-new", "new"), self.s3.flag(self.folder, "renamed")])
        self.restart()
        both = lambda: (len(self.stored_ledgers()), len(self.stored_ledgers(f"{self.folder}-new")))
        wait_for(lambda: both() == (8, 8), both)
        self.assertEqual(on.payloads("t"), VALUES * 2)
        on.admin("topics delete t")
        wait_for(lambda: both() == (0, 0), both)

    def test_a_lost_object_is_named_and_its_ledger_can_be_given_up(self):
        on = self.start()
        on.admin("topics create-subscription t -s s")
        self.send("t", VALUES)
        self.release("t")
        lost = self.ledgers("t")[1]["ledgerId"]
        self.assertIn("--force", on.attempt(f"admin topics give-up-ledger t --ledger {lost}").stderr)
        for name in self.s3.objects(self.folder):
            if name.endswith(f"-ledger-{lost}"):
                self.s3.ask("DELETE", f"bucket/{self.folder}/{name}")
        consumer = on.client.subscribe("t", "s")
        alert = f'magnetar_offload_unreadable_ledger{{topic="persistent://public/default/t",ledger="{lost}"'
        wait_for(lambda: alert in scrape(on.process))
        on.admin(f"topics give-up-ledger t --ledger {lost}")
        self.assertEqual([message.value().decode() for message in receive(consumer, 25)], VALUES[:10] + VALUES[20:])
        self.assertNotIn(alert, scrape(on.process))

    def test_kafkas_settings_offload_and_one_fetch_serves_cold_and_hot_partitions(self):
        on = self.start()
        on.admin("namespaces remove-offload-policies public/default")
        records.create(on, "k", 51, {"remote.storage.enable": "true", "local.retention.ms": "1", "retention.ms": "-1"})
        records.produce(on, "k", VALUES[:11], range(50))
        wait_for(lambda: len(self.stored_ledgers()) == 100, lambda: len(self.stored_ledgers()))
        wait_for(lambda: self.ledgers("k-partition-49")[0].get("bookkeeperDeleted"))
        self.restart()
        records.produce(on, "k", VALUES[:11], [50])
        expected = [(partition, offset, VALUES[offset].encode()) for partition in range(51) for offset in range(11)]
        self.assertEqual((records.read(on, "k", range(51)), records.watermarks(on, "k")), (expected, (0, 11)))

    def test_retention_by_size_counts_a_ledger_in_both_tiers_once(self):
        on = self.start()
        on.admin("namespaces remove-offload-policies public/default")
        records.create(on, "k", 1, {"remote.storage.enable": "true", "retention.bytes": "50000"})
        records.produce(on, "k", ["x" * 1000] * 35)
        wait_for(self.stored_ledgers)
        self.restart()
        on.text(f"{TOPICS}/k-partition-0/trim", {})
        self.assertEqual(records.watermarks(on, "k"), (0, 35))
        records.produce(on, "k", ["x" * 1000] * 65)
        on.text(f"{TOPICS}/k-partition-0/trim", {})
        wait_for(lambda: records.watermarks(on, "k")[0] >= 30)
        self.assertGreaterEqual(len(records.read(on, "k")), 45)
        oldest = self.ledgers("k-partition-0")[0]["ledgerId"]
        wait_for(lambda: min(self.stored_ledgers()) >= oldest)

    def test_a_topic_with_offloaded_ledgers_is_compacted_and_system_topics_stay_on_bookies(self):
        on = self.start()
        offsets = records.consumer(on, "g")
        on.send("t", VALUES, lambda number: {"partition_key": str(number % 3)})
        for offset in range(25):
            offsets.commit(offsets=[rdkafka.TopicPartition("t", 0, offset)], asynchronous=False)
        offsets.close()
        self.release("t")
        on.admin("topics compact t")
        wait_for(lambda: on.admin("topics compaction-status t")["status"] == "SUCCESS")
        on.send("t", ["last"])
        self.release("t")
        self.restart()
        reader = on.client.create_reader("t", pulsar.MessageId.earliest, is_read_compacted=True)
        self.assertEqual([message.value().decode() for message in receive_from(reader, 4)], [*VALUES[-3:], "last"])
        self.assertEqual(set(self.stored_ledgers()), {ledger["ledgerId"] for ledger in self.ledgers("t")})

    def test_a_topic_that_is_not_in_memory_is_offloaded_when_it_is_due(self):
        on = self.start("")
        on.admin("namespaces remove-offload-policies public/default")
        self.send("t", VALUES)
        # A topic that is unloaded for being idle would continue its last ledger, so that begins only now.
        self.role += " --idle-topics 1s"
        self.restart()
        self.assertEqual(len(self.ledgers("t")), 4)
        on.admin("topics unload t")
        on.admin("namespaces set-offload-policies public/default --time 2s --lag 2s")
        wait_for(lambda: len(self.stored_ledgers()) == 8, seconds=3 * SOON)
        self.assertEqual(on.payloads("t"), VALUES)

    def test_a_policy_only_chooses_among_the_stores(self):
        on = self.start(is_cluster=False)
        on.admin("topics create t")
        for field, value in [
            ("managedLedgerOffloadBucket", "elsewhere"),
            ("s3ManagedLedgerOffloadServiceEndpoint", f"http://127.0.0.1:{on.closed_port()}"),
            ("s3ManagedLedgerOffloadCredentialSecret", SECRET),
        ]:
            for path in ("/admin/v2/namespaces/public/default", f"{TOPICS}/t"):
                answer = on.open(f"{path}/offloadPolicies", {field: value})
                self.assertEqual((answer.status, SECRET in answer.read().decode()), (412, False), field)
        shown = on.text("/admin/v2/brokers/configuration/runtime") + on.text("/admin/v2/namespaces/public/default")
        self.assertNotIn(SECRET, shown + (on.folder / "log").read_text())

    @unittest.skipUnless(os.environ.get("MAGNETAR_OFFLOADER") and os.environ.get("MAGNETAR_JAVA"), "tests/run sets it up")
    @full_run_only
    def test_apaches_offloader_reads_our_objects_and_we_read_its(self):
        on = self.start(is_cluster=False)
        values = [random.randbytes(random.choice([1, 100, 200_000])) for _ in range(300)]
        on.send("t", values)
        self.release("t")
        self.assertGreater(self.ledgers("t")[0]["size"], 8 << 20, "the upload must have several parts")
        ours = min(self.s3.objects(self.folder))
        theirs = f"{uuid.uuid4()}{ours[36:]}"

        def let_apache_rewrite_the_objects():
            for suffix in ("", "-index"):
                self.s3.move(f"{self.folder}/{ours}{suffix}", ours + suffix)
            java = os.environ["MAGNETAR_JAVA"]
            arguments = f"{os.environ['MAGNETAR_OFFLOADER']} {self.s3.endpoint} bucket {ours.split('-')[6]} {ours[:36]} {theirs[:36]}"
            line = f"-cp {java}/classes:{java}/lib/* magnetar.Offloader {arguments}"
            self.assertIn("copied 300 entries", on.run(line, program="java", ACCESS_KEY_ID=KEY, ACCESS_KEY_SECRET=SECRET))
            for suffix in ("", "-index"):
                self.s3.move(theirs + suffix, f"{self.folder}/{ours}{suffix}")

        self.restart(let_apache_rewrite_the_objects)
        self.assertTrue([value for _, _, value in records.read(on, "t")] == values)

    def test_kills_lose_no_message_and_leave_no_orphaned_object(self):
        on = self.start(grace="5s")
        topics = ["a", "b", "c"]
        load = Load(on, topics, padding=2_000)
        for kill in range(KILLS):
            # Each kill comes at another step of an upload.
            count, end = len(self.stored_ledgers()), time.monotonic() + SOON
            wait_for(lambda: len(self.stored_ledgers()) > count or time.monotonic() > end)  # noqa: B023
            load.flows(random.randrange(20))
            if kill % 4 == 3:
                self.bookie.kill()
                self.bookie.wait()
                self.bookie = on.bookie(self.etcd, "b")
            else:
                on.process.kill()
                on.process.wait()
                on.process = self.serve()
        load.finish()
        for topic in topics:
            self.release(topic)
        self.restart()
        # Each kill adds about ten ledgers to each topic.
        read = {int(value) for topic in topics for _, _, value in records.read(on, topic, seconds=SOON + 3 * KILLS)}
        self.assertEqual(read, set(range(load.sent)))
        listed = sorted(2 * [ledger["ledgerId"] for topic in topics for ledger in self.ledgers(topic)])
        wait_for(lambda: self.stored_ledgers() == listed, lambda: set(self.stored_ledgers()) ^ set(listed))
        print(f"{KILLS} kills, {load.sent} messages, {len(listed)} objects")


def receive_from(reader, count):
    return [reader.read_next(SOON * 1000) for _ in range(count)]
