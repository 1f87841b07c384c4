"""A coordinator runs wherever its shard is served, without a request from a client."""

import os
import pathlib
import shutil
import unittest
from urllib.request import urlopen

from confluent_kafka import TopicPartition
from site_of_kafka import SOON, Site, take, values, wait_for
from stage import BINARY
from test_membership import start_cluster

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
