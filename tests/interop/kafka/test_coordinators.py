"""A coordinator runs wherever its shard is served, without a request from a client, and their number can be raised."""

import json
import os
import pathlib
import shutil
import unittest
from urllib.request import urlopen

from confluent_kafka import ConsumerGroupTopicPartitions, KafkaException, TopicPartition
from site_of_kafka import SOON, Site, full_run_only, take, values, wait_for
from stage import BINARY
from test_membership import start_cluster
from test_transactions import producer_of, write

GROUPS = 8


def commit_in_each_group(on):
    on.create("t")
    for number in range(GROUPS):
        consumer = on.consumer(f"g{number}")
        consumer.commit(offsets=[TopicPartition("t", 0, 1)], asynchronous=False)
        consumer.close()


def coordinated(broker):
    """Counts the groups in the broker's metrics. Reading the metrics starts no coordinator."""
    with urlopen(f"{broker.told['http']}/metrics/", timeout=SOON) as page:
        return page.read().decode().count("\nkafka_consumergroup_current_offset{")


class Start(unittest.TestCase):
    def test_groups_are_loaded_after_a_restart_and_after_an_unload(self):
        on = self.enterContext(Site()).broker()
        commit_in_each_group(on)
        on.kill_and_start()
        wait_for(lambda: coordinated(on.process) == GROUPS)
        on.admin("namespaces unload pulsar/kafka")
        wait_for(lambda: coordinated(on.process) == GROUPS)

    @unittest.skipUnless("MAGNETAR_ETCD" in os.environ, "a cluster needs etcd")
    def test_groups_are_loaded_by_the_broker_that_takes_their_bundle_over(self):
        on = self.enterContext(Site())
        brokers = start_cluster(on)
        commit_in_each_group(on)
        staying, leaving = sorted(brokers, key=coordinated)
        leaving.terminate()
        leaving.wait(SOON)
        wait_for(lambda: coordinated(staying) == GROUPS)


def names(prefix):
    return [f"{prefix}{number}" for number in range(GROUPS)]


def commit(on, groups, offset):
    for group in groups:
        consumer = on.consumer(group)
        consumer.commit(offsets=[TopicPartition("t", 0, offset)], asynchronous=False)
        consumer.close()


def committed(on, groups):
    consumers = [on.consumer(group) for group in groups]
    return [consumer.committed([TopicPartition("t", 0)], SOON)[0].offset for consumer in consumers]


class Growth(unittest.TestCase):
    def use_before_and_after_a_raise(self, on):
        """Returns the old producers and the new ones, each with an open transaction."""
        on.create("t")
        commit(on, names("old"), 1)
        old = [producer_of(on, name) for name in names("old")[:4]]
        for producer in old:
            write(producer, "t", "old")

        on.admin("brokers raise-coordinators 64")
        self.assertEqual(on.admin("brokers coordinators"), {"groups": 64, "transactions": 64})
        commit(on, names("new"), 2)
        new = [producer_of(on, name) for name in names("new")[:4]]
        for producer in new:
            write(producer, "t", "new")
        coordinators = sorted(int(name.strip("(").split(",")[0]) for name in on.admin("transactions list"))
        self.assertEqual((len(coordinators), coordinators[3] < 16, coordinators[-1] >= 16), (8, True, True))
        return old, new

    def check_that_nothing_is_lost(self, on, old, new):
        self.assertEqual(committed(on, names("old") + names("new")), [1] * GROUPS + [2] * GROUPS)
        listed = on.kafka_admin().list_consumer_groups().result(SOON).valid
        self.assertEqual(sorted(group.group_id for group in listed), names("new") + names("old"))
        for prefix, (zombie, *others) in (("old", old), ("new", new)):
            producer_of(on, f"{prefix}0")
            with self.assertRaises(KafkaException) as raised:
                zombie.commit_transaction(SOON)
            self.assertTrue(raised.exception.args[0].fatal())
            for producer in others:
                producer.commit_transaction(SOON)
        wait_for(lambda: values(on.read("t")) == ["old"] * 3 + ["new"] * 3)

    def test_offsets_epochs_and_open_transactions_outlast_a_raise_and_a_kill(self):
        on = self.enterContext(Site()).broker()
        old, new = self.use_before_and_after_a_raise(on)
        on.kill_and_start()
        self.check_that_nothing_is_lost(on, old, new)
        for count in (32, 100, 512):
            self.assertIn("a power of two from 64", on.attempt(f"admin brokers raise-coordinators {count} --yes").stderr)
        on.admin("topics delete-partitioned-topic t --force")
        self.assertEqual(coordinated(on.process), 0)

    def reseed_deleted_groups_after_a_raise(self, on: Site) -> None:
        on.create("t")
        commit(on, names("old"), 1)
        on.admin("brokers raise-coordinators 64")
        admin = on.kafka_admin()
        for group in names("old"):
            admin.delete_consumer_groups([group])[group].result(SOON)
            wanted = [ConsumerGroupTopicPartitions(group, [TopicPartition("t", 0, 2)])]
            altered = admin.alter_consumer_group_offsets(wanted)[group].result(SOON)
            self.assertIsNone(altered.topic_partitions[0].error)
            listed = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)])[group].result(SOON)
            self.assertEqual([partition.offset for partition in listed.topic_partitions], [2])
        self.assertEqual(committed(on, names("old")), [2] * GROUPS)

    def test_a_group_that_is_deleted_after_a_raise_takes_offsets_at_once(self) -> None:
        self.reseed_deleted_groups_after_a_raise(self.enterContext(Site()).broker())

    @unittest.skipUnless("MAGNETAR_ETCD" in os.environ, "a cluster needs etcd")
    def test_the_former_broker_of_a_deleted_group_relays_its_offsets(self) -> None:
        on = self.enterContext(Site())
        on.connect(start_cluster(on)[0])
        self.reseed_deleted_groups_after_a_raise(on)

    def test_a_backup_is_restored_into_a_cluster_with_another_number(self):
        line = f"standalone --object-store {self.enterContext(Site()).folder}"
        source = self.enterContext(Site()).broker(line)
        source.admin("brokers raise-coordinators 64")
        source.create("t")
        source.produce("t", ["a", "b"])
        commit(source, names("g"), 1)
        source.run("backup create")
        for count in (16, 128):
            target = self.enterContext(Site()).broker(line)
            target.admin(f"brokers raise-coordinators {count}")
            target.run("backup restore latest")
            self.assertEqual(committed(target, names("g")), [1] * GROUPS)

    @full_run_only
    @unittest.skipUnless("MAGNETAR_ETCD" in os.environ, "a cluster needs etcd")
    def test_the_coordinators_spread_over_the_brokers_and_outlast_the_loss_of_one(self):
        on = self.enterContext(Site())
        staying, leaving = start_cluster(on)
        on.connect(staying)
        old, new = self.use_before_and_after_a_raise(on)
        bundles = json.loads(on.text("/admin/v2/bundles"))
        for namespace in ("pulsar/kafka/", "pulsar/system/"):
            owners = [owner for bundle, owner in bundles.items() if bundle.startswith(namespace)]
            self.assertGreaterEqual(len(owners), 48)
            self.assertGreaterEqual(min(owners.count(broker.told["http"]) for broker in (staying, leaving)), 8)
        leaving.kill()
        wait_for(lambda: len(on.kafka_admin().list_topics(timeout=SOON).brokers) == 1)
        self.check_that_nothing_is_lost(on, old, new)


@unittest.skipUnless("MAGNETAR_ETCD" in os.environ, "a cluster needs etcd")
class FullDisk(unittest.TestCase):
    def test_a_group_joins_and_commits_while_the_disk_is_too_full_to_publish(self):
        on = self.enterContext(Site())
        if on.spawn("-m true", "unshare").wait() != 0:
            self.skipTest("a full disk needs the permission to mount a file system")
        etcd = on.etcd()
        script = 'mkdir small; mount -t tmpfs -o size=100m none small && exec "$0" "$@"'
        line = f"bookie {etcd} --bind 127.0.0.1 --port 0 --http-port 0 --bookie-id b --journal-dir j --ledger-dir small/l"
        bookie = on.serve(f"-m sh -c '{script}' {BINARY} {line}", program="unshare")
        on.broker(f"broker {etcd} --ensemble 1 --write-quorum 1 --ack-quorum 1")
        on.create("t")
        on.produce("t", ["a", "b"])
        consumer = on.consumer("g", group_protocol="consumer")
        on.consumer("g").commit(offsets=[TopicPartition("t", 0, 1)], asynchronous=False)

        # The reserve is a tenth of the disk.
        disk = pathlib.Path(f"/proc/{bookie.pid}/cwd/small")
        with open(disk / "filler", "wb") as filler:
            os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(disk).free - (9 << 20))
        wait_for(lambda: "read-only because of low disk space" in (on.folder / "log").read_text())

        consumer.subscribe(["t"])
        self.assertEqual(values(take(consumer, 1)), ["b"])
        consumer.commit(asynchronous=False)
        self.assertEqual(consumer.committed([TopicPartition("t", 0)], SOON)[0].offset, 2)
        self.assertEqual(on.produce("t", ["c"], enable_idempotence=False, message_timeout_ms=500), ["_MSG_TIMED_OUT"])
