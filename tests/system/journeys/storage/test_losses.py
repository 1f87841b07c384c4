"""Entries are lost for good. Their topics can be deleted, or work again once an operator has accepted the loss."""

import re
import shutil
import unittest

import channels
import confluent_kafka as rdkafka
import pika
import pulsar
from stage import SOON, TOPICS, Stage, metric, receive, scrape, wait_for

QUICK = "--journal-segment 8MiB --journal-limit 16MiB --session-timeout 3 --open-ledger-grace 2"
VALUES = [f"{'lost' if number in (0, 4, 5, 9) else 'kept'} value {number}" for number in range(10)]
KEPT = [value for value in VALUES if value.startswith("kept")]


def code_of(preview):
    return re.search(r"--confirm (\w+)", preview)[1]


def texts(messages):
    return [message.data().decode() for message in messages]


class Standalone(unittest.TestCase):
    LINE = "standalone --kafka-port 0 --amqp-port 0"

    def setUp(self):
        self.on = self.enterContext(Stage()).broker(self.LINE)
        self.on.admin("namespaces set-retention public/default --time -1 --size -1")

    def restart(self, harm, flags=""):
        self.on.client.close()
        self.on.process.terminate()
        self.on.process.wait()
        harm()
        self.on.broker(f"{self.LINE} {flags}")

    def corrupt(self):
        for log in self.on.folder.glob("data/**/*.elog"):
            log.write_bytes(log.read_bytes().replace(b"lost value", b"LOST VALUE"))

    def accept(self, entries):
        wait_for(lambda: self.on.admin("bookies accept-loss")["entries"] == entries, lambda: self.on.run("admin bookies accept-loss"))
        preview = self.on.run("admin bookies accept-loss")
        self.assertIn("does not match", self.on.attempt("admin bookies accept-loss --confirm 0").stderr)
        self.assertIn("The loss is accepted", self.on.run(f"admin bookies accept-loss --confirm {code_of(preview)}"))
        wait_for(lambda: self.on.admin("bookies replicas")["underReplicated"] == 0)
        return preview

    def channel(self):
        return channels.connect(self.on).channel()

    def test_the_readers_of_every_protocol_pass_an_accepted_gap_and_kafka_keeps_its_offsets(self):
        on = self.on
        on.send("pulsar", VALUES)
        on.send("compacted", VALUES, lambda number: {"partition_key": str(number)})
        on.admin("topics compact compacted")
        wait_for(lambda: on.admin("topics compaction-status compacted")["status"] == "SUCCESS")
        producer = rdkafka.Producer({"bootstrap.servers": on.process.told["kafka"], "linger.ms": 1000})
        producer.list_topics("kafka", SOON)
        for value in VALUES:
            for _ in range(3):
                producer.produce("kafka", value, partition=0)
            producer.flush(SOON)
        del producer
        channel = self.channel()
        channel.confirm_delivery()
        channel.queue_declare("queue", durable=True)
        for value in VALUES:
            channel.basic_publish("", "queue", value, pika.BasicProperties(delivery_mode=2))
        channel.connection.close()
        self.restart(self.corrupt)

        earliest = pulsar.InitialPosition.Earliest
        consumer = on.client.subscribe("pulsar", "s", initial_position=earliest)
        self.assertRaises(pulsar.Timeout, consumer.receive, 500)
        self.assertRegex(self.accept(entries=20), r"default/pulsar +\d+ +0-0, 4-5, 9-9 +readers skip")

        self.assertEqual(texts(receive(consumer, len(KEPT))), KEPT)
        compacted = on.client.subscribe("compacted", "s", initial_position=earliest, is_read_compacted=True)
        self.assertEqual(texts(receive(compacted, len(KEPT))), KEPT)
        on.send("compacted", ["new"], lambda _: {"partition_key": "new"})
        on.admin("topics compact compacted")
        wait_for(lambda: on.admin("topics compaction-status compacted")["status"] == "SUCCESS")
        reader = on.client.create_reader("compacted", pulsar.MessageId.earliest, is_read_compacted=True)
        self.assertEqual(texts(reader.read_next(SOON * 1000) for _ in range(len(KEPT) + 1)), [*KEPT, "new"])

        on.send("kafka", ["new"])
        fetcher = rdkafka.Consumer({"bootstrap.servers": on.process.told["kafka"], "group.id": "g"})
        self.addCleanup(fetcher.close)
        fetcher.assign([rdkafka.TopicPartition("kafka", 0, 0)])
        expected = [(offset, VALUES[offset // 3]) for offset in range(30) if VALUES[offset // 3] in KEPT] + [(30, "new")]
        self.assertEqual([(record.offset(), record.value().decode()) for record in fetcher.consume(len(expected), SOON)], expected)

        deliveries = self.channel().consume("queue", auto_ack=True, inactivity_timeout=SOON)
        self.assertEqual([next(deliveries)[2].decode() for _ in KEPT], KEPT)

    def test_a_standalone_that_has_lost_its_only_disk_starts_only_when_told_and_keeps_its_topics(self):
        on = self.on
        on.admin("topics create-subscription t -s s")
        on.send("t", VALUES)
        self.assertGreater(metric(scrape(on.process), "magnetar_disk_free_bytes"), 0)
        self.assertRaisesRegex(AssertionError, "--readmit", self.restart, lambda: shutil.rmtree(on.folder / "data/bookie-0"))
        on.broker(f"{self.LINE} --readmit")
        self.accept(entries=len(VALUES))
        on.send("t", ["new"])
        self.assertEqual(texts(receive(on.client.subscribe("t", "s"), 1)), ["new"])

    def test_an_open_ledger_whose_end_is_unknown_stays_listed_and_its_offsets_are_not_used_again(self):
        on = self.on
        on.admin("topics create-partitioned-topic t -p 1")
        settings = {"bootstrap.servers": on.process.told["kafka"]}
        producer = rdkafka.Producer(settings)
        for value in VALUES:
            producer.produce("t", value)
        producer.flush(SOON)
        del producer
        on.send("bystander", ["kept"])
        on.process.kill()
        self.restart(lambda: shutil.rmtree(on.folder / "data/bookie-0/journal"), "--readmit")
        wait_for(lambda: on.admin("bookies replicas --topic t")["unrecoverable"])
        for _ in range(50):
            self.assertRegex(on.run("admin bookies accept-loss"), r"(?s)(?=.*/bystander )(?=.*/t-partition-0 )")
        self.accept(entries=0)
        on.send("t", ["new"])
        fetcher = rdkafka.Consumer({"bootstrap.servers": on.process.told["kafka"], "group.id": "g", "auto.offset.reset": "error"})
        self.addCleanup(fetcher.close)
        fetcher.assign([rdkafka.TopicPartition("t", 0, len(VALUES))])
        record = fetcher.poll(SOON)
        self.assertEqual((record.value(), record.offset()), (b"new", 1 << 30))

    def test_an_offloaded_ledger_is_dropped_from_the_bookies_only_if_its_objects_are_intact(self):
        on = self.on
        self.restart(lambda: None, "--object-store store")
        for topic in ("gone", "intact"):
            on.send(topic, VALUES)
            on.admin(f"topics set-offload-policies {topic} --size 0 --lag -1")
            on.admin(f"topics unload {topic}")
            wait_for(lambda topic=topic: on.admin(f"topics stats-internal {topic}")["ledgers"][0].get("offloaded"))
            if topic == "gone":
                for stored in (on.folder / "store").glob("*-ledger-*"):
                    stored.unlink()
        self.restart(self.corrupt, "--object-store store")
        readers = [on.client.create_reader(topic, pulsar.MessageId.earliest) for topic in ("gone", "intact")]
        self.accept(entries=8)
        for reader, expected in zip(readers, (KEPT, VALUES), strict=True):
            self.assertEqual(texts(reader.read_next(SOON * 1000) for _ in expected), expected)


class TwoBookiesLost(unittest.TestCase):
    def test_topics_whose_open_ledgers_have_lost_their_quorum_are_deleted_or_keep_what_survives(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        bookies = [on.bookie(etcd, f"b{number}", QUICK) for number in range(3)]
        on.broker(f"broker {etcd} --lease 3")
        on.admin("namespaces create public/doomed")
        on.admin("topics create-partitioned-topic public/doomed/parts -p 2")
        for topic in ("accepted", "forgotten", "deleted", "public/doomed/parts"):
            on.admin(f"topics create-subscription {topic} -s s")
            consumer = on.client.subscribe(topic, "s")
            on.send(topic, VALUES)
            consumer.acknowledge(consumer.receive(SOON * 1000))
        on.admin("topics compact deleted")
        wait_for(lambda: on.admin("topics compaction-status deleted")["status"] == "SUCCESS")
        wait_for(lambda: on.backlog("accepted", "s") == len(VALUES) - 1)
        for process in (on.process, *bookies[:2]):
            process.kill()
        on.client.shutdown()
        for number in (3, 4):
            on.bookie(etcd, f"b{number}", QUICK)
        on.broker(f"broker {etcd} --lease 20")
        wait_for(lambda: on.admin("bookies replicas --topic accepted")["unrecoverable"])
        wait_for(lambda: "accept-loss" in on.open(f"{TOPICS}/accepted/internalStats").read().decode())
        self.assertNotEqual(on.attempt("admin topics delete deleted").returncode, 0)

        on.admin("topics delete deleted --force")
        on.admin("namespaces delete public/doomed --force")
        self.assertNotRegex(on.run("admin bookies replicas"), "deleted|doomed")
        preview = on.run("admin bookies accept-loss")
        self.assertNotRegex(preview, "deleted|doomed")
        self.assertRegex(preview, r"(?s)default/accepted +\d+ +10- .*start them if you can: b0, b1")

        on.run(f"admin bookies accept-loss --topic accepted --confirm {code_of(on.run('admin bookies accept-loss --topic accepted'))}")
        refused = on.attempt(f"bookie forget b0 --force {etcd}")
        self.assertNotEqual(refused.returncode, 0)
        self.assertRegex(refused.stdout, "default/forgotten")
        self.assertNotRegex(refused.stdout, "default/accepted")
        on.run(f"bookie forget b0 --force --confirm {code_of(refused.stdout)} {etcd}")
        on.run(f"bookie forget b1 --force {etcd}")
        for topic in ("accepted", "forgotten"):
            on.send(topic, ["new"])
            reader = on.client.create_reader(topic, pulsar.MessageId.earliest)
            self.assertEqual(texts(reader.read_next(SOON * 1000) for _ in range(len(VALUES) + 1)), [*VALUES, "new"])
        wait_for(lambda: on.admin("bookies replicas")["underReplicated"] == 0, lambda: on.run("admin bookies replicas"))
