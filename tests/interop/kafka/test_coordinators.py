"""A coordinator runs wherever its shard is served, without a request from a client."""

import os
import unittest
from urllib.request import urlopen

from confluent_kafka import TopicPartition
from site_of_kafka import SOON, Site, wait_for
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
