"""A cluster of the previous release is upgraded and rolled back under load, and an older one is migrated after a full stop.

Each release is built from the repository's history, unless a variable such as MAGNETAR_BIN_6ced01a4 names its binary.
"""

import os
import subprocess
import unittest

import confluent_kafka as rdkafka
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
    release = None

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
        self.others = [kind(on, lambda: [self.running[name] for name in self.brokers]) for kind in (Amqp, RocketMq, Transactions)]
        self.others_flow()

    def start(self, name, program):
        if name in self.ports:
            ports = "--broker-port {} --http-port {} --kafka-port {}".format(*self.ports[name])
            protocols = "--amqp-port 0 --rocketmq-port 0 --rocketmq-drain-timeout 0"
            line = f"broker {self.etcd} --bind 127.0.0.1 {ports} {protocols} --ledger-entries-max 100"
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
        for load in self.others:
            load.flows()

    def finish(self):
        for load in self.others:
            load.finish()
        self.use_kafka()
        self.load.finish()
        self.assertEqual(self.on.payloads("records"), [str(number) for number in range(self.records)])
        stored = {int(text) for number in range(8) for text in self.on.payloads(f"t{number}")}
        self.assertEqual(stored, set(range(self.load.sent)))


class FromThePreviousRelease(Upgrade):
    release = "6ced01a4"

    def test_all_protocols_go_on_through_an_upgrade_a_rollback_and_a_finalised_upgrade(self):
        self.roll(self.bookies + self.brokers, BINARY)
        self.roll(self.brokers + self.bookies, self.released)
        self.roll(self.brokers + self.bookies, BINARY)
        status = self.on.admin("upgrade finalize")
        self.assertEqual(status["formatVersion"], status["newestFormatVersion"])
        self.roll(self.brokers[:1], BINARY)
        self.finish()


class FromAnOlderRelease(Upgrade):
    release = "bb1f8bf0"

    def stop(self, name):
        self.running[name].terminate()
        self.assertEqual(self.running[name].wait(), 0)

    def test_the_new_servers_start_only_after_a_full_stop_and_have_every_message(self):
        self.use_kafka()
        self.load.flows(400)
        new_bookie = f"bookie {self.etcd} --bind 127.0.0.1 --port 0 --http-port 0 --journal-dir new/journal --ledger-dir new/ledgers"
        self.assertRegex(self.on.attempt(new_bookie).stderr, "stop all old servers.*broker .*bookie b3")
        for name in self.brokers + self.bookies[:-1]:
            self.stop(name)
        self.assertIn("still registered: bookie b3", self.on.attempt(new_bookie).stderr)
        self.stop("b3")
        for name in self.bookies + self.brokers:
            self.start(name, BINARY)
        self.load.flows(400)
        self.others_flow()
        self.assertIn("supports only versions up to 4", self.on.attempt(new_bookie, program=self.released).stderr)
        self.finish()
