"""Clusters of every release since 0b170d4 are upgraded and rolled back under load, one process at a time.

Each release is built from the repository's history, unless a variable such as MAGNETAR_BIN_6abd530 names its binary.
"""

import os
import subprocess
import unittest

import confluent_kafka as rdkafka
import records
from load import Load
from mixed_load import Amqp, RocketMq, Transactions
from stage import BINARY, ROOT, SOON, Stage, wait_for

# The load is light, so the fastest build will do.
QUICK_BUILD = {"CARGO_PROFILE_DEV_DEBUG": "0", "CARGO_PROFILE_DEV_OPT_LEVEL": "0", "CARGO_INCREMENTAL": "0"}


def released_binary(release):
    if named := os.environ.get(f"MAGNETAR_BIN_{release}"):
        return named
    folder = ROOT / "target" / release
    if not folder.exists():
        sources = subprocess.run(["git", "archive", release], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout
        folder.mkdir()
        subprocess.run(["tar", "x"], cwd=folder, input=sources, check=True)
    build = ["cargo", "build", "--locked", "-p", "magnetar", "--target-dir", "target"]
    subprocess.run(build, cwd=folder, env=os.environ | QUICK_BUILD, check=True)
    return str(folder / "target/debug/magnetar")


class Upgrade(unittest.TestCase):
    release, broker_flags = None, ""
    # Whether the release's brokers wait for RocketMQ's producers when they stop.
    has_drain_timeout = False

    @classmethod
    def setUpClass(cls):
        cls.released = released_binary(cls.release)

    def setUp(self):
        self.on = on = self.enterContext(Stage())
        self.etcd, self.running = on.etcd(), {}
        self.ports = {f"broker-{number}": [on.closed_port() for _ in range(3)] for number in range(2)}
        self.bookies, self.brokers = [f"b{number}" for number in range(4)], list(self.ports)
        for name in self.bookies + self.brokers:
            self.start(name, self.released)
        on.connect(self.running["broker-0"])
        on.admin("namespaces set-retention public/default --time -1 --size -1")
        self.load = Load(on, [f"t{number}" for number in range(8)], padding=1_000)
        self.kafka = {"bootstrap.servers": ",".join(self.running[name].told["kafka"] for name in self.brokers), "log_level": 0}
        self.producer, self.records = rdkafka.Producer(self.kafka | {"enable.idempotence": True}), 0
        self.group = rdkafka.Consumer(self.kafka | {"group.id": "g", "enable.auto.commit": False})

    def start(self, name, program):
        if name in self.ports:
            ports = "--broker-port {} --http-port {} --kafka-port {}".format(*self.ports[name])
            line = f"broker {self.etcd} --bind 127.0.0.1 {ports} --ledger-entries-max 100 {self.broker_flags}"
            if "--rocketmq-port" in line and (program == BINARY or self.has_drain_timeout):
                line += " --rocketmq-drain-timeout 0"
            self.running[name] = self.on.serve(line, program=program)
        else:
            self.running[name] = self.on.bookie(self.etcd, name, "--journal-segment 16MiB --journal-limit 32MiB", program=program)

    def use_kafka(self):
        """Checks the offset that was committed before the last restart, and commits the next one."""

        def is_committed():
            try:
                before = self.group.committed([rdkafka.TopicPartition("records", 0)], 5)[0].offset
                self.assertIn(max(before, 0), (self.records - 1, self.records))
                return self.group.commit(offsets=[rdkafka.TopicPartition("records", 0, self.records)], asynchronous=False)
            except rdkafka.KafkaException:
                return False

        self.producer.produce("records", str(self.records), partition=0)
        self.assertEqual(self.producer.flush(SOON), 0)
        self.records += 1
        wait_for(is_committed)

    def roll(self, names, program):
        for name in names:
            self.use_kafka()
            self.running[name].terminate()
            self.assertEqual(self.running[name].wait(), 0)
            self.load.flows()
            self.others_flow()
            self.start(name, program)
            self.load.flows(400)

    def others_flow(self):
        """Waits for the loads that only a later release can serve."""

    def finish(self):
        self.use_kafka()
        self.load.finish()
        self.assertEqual(self.on.payloads("records"), [str(number) for number in range(self.records)])
        stored = {int(text) for number in range(8) for text in self.on.payloads(f"t{number}")}
        self.assertEqual(stored, set(range(self.load.sent)))


class From0b170d4(Upgrade):
    release = "0b170d4"

    def test_bookies_first_and_back(self):
        self.roll(self.bookies + self.brokers, BINARY)
        self.roll(self.brokers + self.bookies, self.released)
        self.finish()

    def test_brokers_first_with_no_transaction_before_the_last_one(self):
        def begin():
            rdkafka.Producer(self.kafka | {"transactional.id": "t"}).init_transactions(10)

        self.roll(self.brokers[:1], BINARY)
        self.assertRaises(rdkafka.KafkaException, begin)
        self.roll(self.brokers[1:] + self.bookies, BINARY)
        begin()
        self.finish()


class WithAllProtocols(Upgrade):
    broker_flags = "--amqp-port 0 --rocketmq-port 0"

    def setUp(self):
        super().setUp()
        self.others = [kind(self.on, lambda: [self.running[name] for name in self.brokers]) for kind in (Amqp, RocketMq, Transactions)]
        self.others_flow()

    def others_flow(self):
        for load in self.others:
            load.flows()

    def upgrade_roll_back_and_finalise(self, released_format_version):
        self.roll(self.bookies + self.brokers, BINARY)
        self.assertEqual(self.on.admin("upgrade status")["formatVersion"], released_format_version)
        self.roll(self.brokers + self.bookies, self.released)
        self.roll(self.brokers + self.bookies, BINARY)
        status = self.on.admin("upgrade finalize")
        self.assertEqual(status["formatVersion"], status["newestFormatVersion"])
        self.roll(self.brokers[:1], BINARY)
        for load in self.others:
            load.finish()
        self.finish()


class From6abd530(WithAllProtocols):
    release = "6abd530"

    def test_all_protocols_go_on_through_an_upgrade_a_rollback_and_a_finalised_upgrade(self):
        self.upgrade_roll_back_and_finalise(released_format_version=1)


class FromBb1f8bf0(WithAllProtocols):
    release = "bb1f8bf0"
    has_drain_timeout = True

    def test_all_protocols_go_on_through_an_upgrade_a_rollback_and_a_finalised_upgrade(self):
        self.upgrade_roll_back_and_finalise(released_format_version=4)


class From6ced01a4(WithAllProtocols):
    release = "6ced01a4"
    has_drain_timeout = True

    def test_all_protocols_go_on_through_an_upgrade_a_rollback_and_a_finalised_upgrade(self):
        self.upgrade_roll_back_and_finalise(released_format_version=5)


class OldOwner(unittest.TestCase):
    def test_a_first_commit_is_confirmed_only_when_its_partition_has_offsets(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        released = released_binary("6abd530")
        on.bookie(etcd, "b", program=released)
        line = f"broker {etcd} --ensemble 1 --write-quorum 1 --ack-quorum 1 --kafka-port 0"
        on.broker(line)
        group = self.enterContext(records.consumer(on, "g"))
        # The new broker becomes the coordinator while it is alone.
        group.committed([rdkafka.TopicPartition("t", 0)], SOON)
        old = on.serve(f"{line} --bind 127.0.0.1 --broker-port 0 --http-port 0", program=released)
        names = (f"t{number}" for number in range(100))
        topic = next(name for name in names if on.admin(f"topics lookup {name}")["httpUrl"] == old.told["http"])
        on.admin(f"topics create {topic}")
        offsets = [rdkafka.TopicPartition(topic, 0, 0)]
        with self.assertRaisesRegex(rdkafka.KafkaException, "COORDINATOR_LOAD_IN_PROGRESS"):
            group.commit(offsets=offsets, asynchronous=False)
        records.watermarks(on, topic)
        group.commit(offsets=offsets, asynchronous=False)
