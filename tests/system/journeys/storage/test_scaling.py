"""A cluster grows while it is in use."""

import re
import unittest

import pulsar
from load import Load
from stage import SOON, Stage, metric, receive, scrape, wait_for

SMALL_FILES = "--journal-segment 8MiB --journal-limit 16MiB"


class Scaling(unittest.TestCase):
    def setUp(self):
        self.on = on = self.enterContext(Stage())
        self.etcd = on.etcd()

    def bookies(self, numbers, flags=lambda number: ""):
        return [self.on.bookie(self.etcd, f"b{number}", f"{SMALL_FILES} {flags(number)}") for number in numbers]

    def fill(self, topic, count):
        self.on.admin(f"topics create-subscription {topic} -s backlog")
        values = [f"{number:<30000}".encode() for number in range(count)]
        producer = self.on.client.create_producer(topic)
        # A ledger grows beyond its limit while the next one is being created, so the messages are sent one at a time.
        for value in values:
            producer.send(value)
        producer.close()
        self.on.admin(f"topics unload {topic}")
        return values

    def assert_stored(self, topic, values):
        reader = self.on.client.create_reader(topic, pulsar.MessageId.earliest)
        self.assertTrue([reader.read_next(SOON * 1_000).data() for _ in values] == values)
        reader.close()

    def disk_use(self, count):
        files = (list((self.on.folder / f"b{number}/ledgers").rglob("*")) for number in range(count))
        try:
            return [sum(path.stat().st_size for path in paths if path.is_file()) for paths in files]
        except FileNotFoundError:
            return self.disk_use(count)

    def test_new_bookies_take_writes_and_new_brokers_take_bundles_without_a_command(self):
        on = self.on
        self.bookies(range(3))
        on.broker(f"broker {self.etcd}")
        load = Load(on, [f"t{number}" for number in range(24)], padding=1_000)
        load.flows()
        bookies = self.bookies(range(3, 5))
        wait_for(lambda: load.flows() or all(metric(scrape(bookie), "bookie_WRITE_BYTES") > 50_000 for bookie in bookies))
        brokers = [on.serve(f"broker {self.etcd} --bind 127.0.0.1 --broker-port 0 --http-port 0") for _ in range(2)]
        names = [broker.told["http"].removeprefix("http://") for broker in brokers]
        wait_for(lambda: load.flows() or all(name in on.run("admin bundles list") for name in names), seconds=2 * SOON)
        load.finish()

    def test_a_rebalance_that_is_killed_and_resumed_evens_out_the_disks_and_loses_nothing(self):
        on = self.on
        old = self.bookies(range(3))
        on.broker(f"broker {self.etcd} --ledger-entries-max 15")
        values = self.fill("old", 1_000)
        consumer = on.client.subscribe("old", "backlog", receiver_queue_size=10)
        new = self.bookies(range(3, 6))
        self.assertIn("would move", on.run(f"bookie rebalance {self.etcd} --dry-run"))
        self.assertLess(max(self.disk_use(6)[3:]), 1_000_000)
        load = Load(on, ["busy"])
        slow = on.spawn(f"bookie rebalance {self.etcd} --rate 2MiB")
        next(line for line in slow.stdout if line.startswith("moved "))
        slow.kill()
        self.assertRegex(on.run(f"bookie rebalance {self.etcd} --rate 0 --tolerance 8"), "every bookie is within 8 % of its share\n$")
        load.finish()
        # A bookie that stops moves the entries of its journal to its ledger directory.
        for number, bookie in enumerate(new, 3):
            bookie.terminate()
            bookie.wait()
            self.bookies([number])

        def is_even():
            sizes = self.disk_use(6)
            return all(abs(size * 6 / sum(sizes) - 1) <= 0.15 for size in sizes)

        wait_for(is_even, lambda: self.disk_use(6), 2 * SOON)
        self.assertTrue([message.data() for message in receive(consumer, len(values))] == values)
        # Each entry still has three replicas.
        for bookie in old[:2]:
            bookie.kill()
        self.assert_stored("old", values)

    def test_a_rebalance_keeps_each_replica_in_its_own_rack(self):
        on, racks = self.on, ["/a", "/b", "/c", "/a"]
        bookies = self.bookies(range(3), lambda number: f"--rack {racks[number]}")
        on.broker(f"broker {self.etcd} --ledger-entries-max 10")
        values = self.fill("t", 200)
        bookies += self.bookies([3], lambda number: f"--rack {racks[number]}")
        report = on.run(f"bookie rebalance {self.etcd} --rate 0")
        self.assertIn("keeps its racks", report)
        before, after = zip(*(re.findall(rf"^b{number} +(\S+ \S+)", report, re.MULTILINE) for number in range(4)), strict=True)
        self.assertEqual([one == other for one, other in zip(before, after, strict=True)], [False, True, True, False], report)
        for bookie in bookies[1:3]:
            bookie.kill()
        self.assert_stored("t", values)
