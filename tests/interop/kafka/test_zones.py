"""Brokers and bookies in three zones: reads and rack-aware groups stay within theirs."""

import re
import unittest

from confluent_kafka.admin import NewTopic
from site_of_kafka import SOON, Site, values, wait_for

ZONES = "abc"


class Zones(unittest.TestCase):
    def setUp(self):
        self.on = on = self.enterContext(Site())
        self.etcd = on.etcd()
        self.bookies = {zone: on.bookie(self.etcd, zone, f"--rack /{zone}") for zone in ZONES}

    def start_broker(self, zone):
        self.on.port = None
        self.on.broker(f"broker {self.etcd} --rack /{zone} --ledger-entries-max 10")

    def by_rack(self, metric):
        found = re.findall(rf'magnetar_{metric}_bytes_total\{{.*rack="(\w+)".*\}} (\d+)', self.on.text("/metrics"))
        return {rack: int(count) for rack, count in found}

    def read_from_bookies(self, records):
        """Returns the bytes that the broker reads in its own rack and in others."""
        self.on.admin("topics unload orders")
        before = self.by_rack("bookie_read")
        self.assertEqual(values(self.on.read("orders", client_rack="c")), records)
        return tuple(self.by_rack("bookie_read")[rack] - before[rack] for rack in ("own", "other"))

    def test_a_broker_reads_in_its_own_zone_until_its_bookie_there_is_lost(self):
        on, records = self.on, [f"{number:01000}" for number in range(60)]
        self.start_broker("b")
        on.create("orders")
        on.produce("orders", records, batch_num_messages=1)
        own, other = self.read_from_bookies(records)
        # A busy machine can delay a single read for so long that it is hedged.
        self.assertGreaterEqual(own + other, 60_000)
        self.assertGreater(own, 2 * other)
        written, fetched = self.by_rack("bookie_written"), self.by_rack("kafka_fetched")
        self.assertGreaterEqual(written["own"], 60_000)
        self.assertEqual(written["other"], 2 * written["own"])
        self.assertEqual((fetched["own"], fetched["other"] >= 60_000), (0, True))
        # A loaded topic needs three writable bookies.
        on.bookie(self.etcd, "spare", "--rack /c")
        self.bookies["b"].kill()
        self.assertGreaterEqual(self.read_from_bookies(records)[1], 60_000)

    def test_a_rack_aware_group_gives_each_member_partitions_of_its_zone(self):
        on = self.on
        for zone in "ab":
            self.start_broker(zone)
        admin = on.kafka_admin()
        admin.create_topics([NewTopic("orders", 16, 3)])["orders"].result(SOON)
        racks = {node.id: node.rack for node in admin.describe_cluster().result(SOON).nodes}
        self.assertEqual(sorted(racks.values()), ["a", "b"])

        def led():
            partitions = admin.list_topics("orders", SOON).topics["orders"].partitions
            return partitions if all(partition.leader >= 0 for partition in partitions.values()) else None

        partitions = wait_for(led)
        for partition in partitions.values():
            self.assertEqual([racks[replica] for replica in partition.replicas], [racks[partition.leader]] * 3)
        for protocol in ("classic", "consumer"):
            with self.subTest(protocol):
                self.check_assignment(protocol, {number: racks[partition.leader] for number, partition in partitions.items()})

    def check_assignment(self, protocol, zone_of):
        settings = {"heartbeat_interval_ms": 200} if protocol == "classic" else {}
        members = {zone: self.on.consumer(protocol, client_rack=zone, group_protocol=protocol, **settings) for zone in "ab"}
        for member in members.values():
            member.subscribe(["orders"])

        def is_balanced():
            for member in members.values():
                member.poll(0.1)
            return all(len(member.assignment()) == 8 for member in members.values())

        wait_for(is_balanced)
        for zone, member in members.items():
            near = {number for number in zone_of if zone_of[number] == zone}
            self.assertEqual(len(near & {assigned.partition for assigned in member.assignment()}), min(8, len(near)))
