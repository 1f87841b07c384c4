"""A cluster grows while it is in use."""

import json
import re
import unittest

import pulsar
from load import Load
from stage import SOON, Stage, full_run_only, metric, receive, scrape, wait_for

SMALL_FILES = "--journal-segment 8MiB --journal-limit 16MiB"
# Tests of the command use this flag, so that the auditor leaves the work to it.
MANUAL = "--no-auto-rebalance"


def reported_use(bookie):
    info = json.loads(scrape(bookie, "/api/v1/bookie/info"))
    return 1 - info["freeSpace"] / info["totalSpace"]


class Scaling(unittest.TestCase):
    def setUp(self):
        self.on = on = self.enterContext(Stage())
        self.etcd = on.etcd()

    def bookies(self, numbers, flags=lambda number: ""):
        return [self.on.bookie(self.etcd, f"b{number}", f"{SMALL_FILES} {flags(number)}") for number in numbers]

    def fill(self, topic, count):
        self.on.admin(f"topics create-subscription {topic} -s backlog")
        # A bookie would store the equal ends of messages in different ledgers only once.
        values = [f"{topic} {number}".rjust(30_000).encode() for number in range(count)]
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

    def test_a_bookie_with_a_capacity_reports_its_own_use_and_is_read_only_while_it_is_full(self):
        on = self.on
        [bookie] = self.bookies([0], lambda number: "--capacity 16MiB --gc-grace 100ms")
        on.broker(f"broker {self.etcd} --ensemble 1 --write-quorum 1 --ack-quorum 1")
        self.assertEqual(json.loads(scrape(bookie, "/api/v1/bookie/info"))["totalSpace"], 16 << 20)
        self.assertLess(reported_use(bookie), 0.01)
        self.fill("t", 200)
        wait_for(lambda: 0.35 < reported_use(bookie) < 0.45, lambda: reported_use(bookie))
        bookie.terminate()
        bookie.wait()
        [bookie] = self.bookies([0], lambda number: "--capacity 5MiB --gc-grace 100ms")
        self.assertEqual((reported_use(bookie), metric(scrape(bookie), "bookie_SERVER_STATUS")), (1, 0))
        on.admin("topics delete t --force")
        wait_for(lambda: reported_use(bookie) < 0.05, lambda: reported_use(bookie))
        wait_for(lambda: metric(scrape(bookie), "bookie_SERVER_STATUS") == 1)

    @full_run_only
    def test_new_bookies_get_their_share_without_a_command_although_the_auditor_changes(self):
        on = self.on

        def flags(number):
            return f"--capacity 64MiB --copy-rate 8MiB --pool {'gold' if number == 6 else 'default'}"

        def is_even():
            uses = [reported_use(bookie) for bookie in bookies[:6]]
            return min(uses) > 0.65 * max(uses)

        bookies = self.bookies(range(3), flags)
        on.broker(f"broker {self.etcd} --ledger-entries-max 10")
        values = self.fill("old", 400)
        bookies += self.bookies(range(3, 7), flags)
        [auditor] = [number for number, bookie in enumerate(bookies) if metric(scrape(bookie), "auditor_is_leader")]
        wait_for(lambda: metric(scrape(bookies[auditor]), "auditor_rebalance_bytes_left") > 0, seconds=2 * SOON)
        bookies[auditor].terminate()
        bookies[auditor].wait()
        [bookies[auditor]] = self.bookies([auditor], flags)
        wait_for(is_even, lambda: [reported_use(bookie) for bookie in bookies], 4 * SOON)
        self.assertGreater(sum(metric(scrape(bookie), "auditor_rebalance_bytes_moved") for bookie in bookies), 0)
        self.assertEqual(reported_use(bookies[6]), 0)
        # Each entry still has three replicas.
        for bookie in bookies[:2]:
            bookie.kill()
        self.assert_stored("old", values)

    def test_a_rebalance_that_is_killed_and_resumed_evens_out_the_disks_and_loses_nothing(self):
        on = self.on
        old = self.bookies(range(3), lambda number: MANUAL)
        on.broker(f"broker {self.etcd} --ledger-entries-max 15")
        values = self.fill("old", 1_000)
        consumer = on.client.subscribe("old", "backlog", receiver_queue_size=10)
        new = self.bookies(range(3, 6), lambda number: MANUAL)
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
            self.bookies([number], lambda number: MANUAL)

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
        bookies = self.bookies(range(3), lambda number: f"{MANUAL} --rack {racks[number]}")
        on.broker(f"broker {self.etcd} --ledger-entries-max 10")
        values = self.fill("t", 200)
        bookies += self.bookies([3], lambda number: f"{MANUAL} --rack {racks[number]}")
        report = on.run(f"bookie rebalance {self.etcd} --rate 0")
        self.assertIn("keeps its racks", report)
        before, after = zip(*(re.findall(rf"^b{number} +(\S+ \S+)", report, re.MULTILINE) for number in range(4)), strict=True)
        self.assertEqual([one == other for one, other in zip(before, after, strict=True)], [False, True, True, False], report)
        for bookie in bookies[1:3]:
            bookie.kill()
        self.assert_stored("t", values)
