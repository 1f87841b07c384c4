"""Kafka's groups count against the limits of their topics and their tenant."""

import os
import struct
import unittest

import pulsar
from confluent_kafka import KafkaError
from site_of_kafka import Site, Stage, wait_for
from test_membership import CONSUMER, EAGER, start_cluster
from wire import Peer, frame

OFFSET_COMMIT, FIND_COORDINATOR = 8, 10


def text(value):
    return struct.pack(">h", len(value.encode())) + value.encode()


def commit(peer, group, topic, partitions=(0,), metadata=""):
    """Commits without joining the group, and returns the error code of the last partition."""
    peer.ask(frame(FIND_COORDINATOR, 0, text(group)))
    offsets = b"".join(struct.pack(">iq", number, 1) + text(metadata) for number in partitions)
    head = text(group) + struct.pack(">i", -1) + text("") + struct.pack(">qi", -1, 1)
    body = head + text(topic) + struct.pack(">i", len(partitions)) + offsets
    return int.from_bytes(peer.ask(frame(OFFSET_COMMIT, 2, body))[-2:])


class Counts(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.on = cls.enterClassContext(Site()).broker()

    def limit(self, topic, policy, count):
        self.on.create(topic, 8)
        self.on.text(f"/admin/v2/persistent/public/default/{topic}/{policy}", count)

    def join(self, group, topic, settings):
        """Returns the consumer, and the name of its error unless it has become a member."""
        consumer = self.on.consumer(group, **settings)
        consumer.subscribe([topic])

        def outcome():
            self.poll_members()
            if (message := consumer.poll(0.05)) and message.error():
                return message.error().str()
            return consumer.assignment() and "joined"

        found = wait_for(outcome)
        if found == "joined":
            self.members.append(consumer)
            return True
        consumer.close()
        self.assertRegex(found, "(?i)max.*size|allow")
        return False

    def setUp(self):
        self.members = []

    def poll_members(self):
        for member in self.members:
            member.poll(0.01)

    def pulsar_subscribes(self, topic, name):
        try:
            consumer = self.on.client.subscribe(f"{topic}-partition-0", name, pulsar.ConsumerType.Shared)
        except (pulsar.NotAllowedError, pulsar.ConsumerBusy):
            return None
        return consumer

    def test_groups_and_subscriptions_share_the_limit_of_subscriptions(self):
        self.limit("subscriptions", "maxSubscriptionsPerTopic", 2)
        self.assertTrue(self.pulsar_subscribes("subscriptions", "s"))
        self.assertTrue(self.join("first", "subscriptions", CONSUMER))
        self.assertEqual([self.join("second", "subscriptions", one) for one in (EAGER, CONSUMER)], [False] * 2)
        self.assertFalse(self.pulsar_subscribes("subscriptions", "other"))

    def test_members_and_consumers_share_the_limit_of_consumers(self):
        self.limit("consumers", "maxConsumers", 2)
        self.assertTrue(self.pulsar_subscribes("consumers", "s"))
        self.assertTrue(self.join("a", "consumers", EAGER))
        self.assertEqual([self.join("a", "consumers", EAGER), self.join("b", "consumers", CONSUMER)], [False] * 2)
        self.assertFalse(self.pulsar_subscribes("consumers", "s"))
        self.members.pop().close()
        wait_for(lambda: self.pulsar_subscribes("consumers", "s"))

    def test_a_group_has_no_more_members_than_a_subscription_may_have_consumers(self):
        self.limit("members", "maxConsumersPerSubscription", 2)
        self.assertEqual([self.join("m", "members", EAGER) for _ in range(3)], [True, True, False])
        self.assertFalse(self.join("m", "members", CONSUMER))

    def test_a_refused_member_does_not_hold_up_the_rebalance_of_the_others(self):
        self.limit("crowded", "maxConsumersPerSubscription", 2)
        settings = EAGER | {"session_timeout_ms": 280_000}
        consumers = [self.on.consumer("crowd", **settings) for _ in range(6)]
        for consumer in consumers:
            consumer.subscribe(["crowded"])

        def assigned():
            for consumer in consumers:
                consumer.poll(0.01)
            return sum(len(consumer.assignment()) for consumer in consumers) == 8

        wait_for(assigned)


@unittest.skipUnless("MAGNETAR_ETCD" in os.environ, "a cluster needs etcd")
class CountsInCluster(unittest.TestCase):
    def test_groups_at_all_brokers_count_together(self):
        on = self.enterContext(Site())
        brokers = start_cluster(on)
        on.create("t")
        Stage.broker(on, f"broker {on.metadata} --kafka-port 0")
        brokers.append(on.process)
        on.admin("tenants set-limits public --max-subscriptions 6")
        on.admin("topics create-subscription t -s s")
        peers = []
        for broker in brokers:
            on.bootstrap = broker.told["kafka"]
            peers.append(Peer(on))

        def outcome(group):
            codes = {commit(peer, group, "t") for peer in peers}
            return codes & {0, KafkaError.POLICY_VIOLATION}

        outcomes = [wait_for(lambda number=number: outcome(f"g{number}")) for number in range(8)]
        self.assertEqual(outcomes, [{0}] * 5 + [{KafkaError.POLICY_VIOLATION}] * 3)
        self.assertIn("as many subscriptions", on.attempt("admin topics create-subscription t -s more").stderr)
