"""Every message of a topic is counted and numbered, whichever client has written it and wherever it is stored."""

import unittest

import pulsar
import records
from stage import Stage, receive, wait_for


class Counts(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.on = cls.enterClassContext(Stage()).broker("standalone --kafka-port 0")

    def lag(self, topic):
        return self.on.admin(f"readers list {topic}")["readers"][0]["lag"]

    def test_uneven_batches_and_chunks_are_counted_exactly_across_ledgers_and_acknowledgements(self):
        on = self.on
        on.admin("topics create-subscription uneven -s billing")
        on.send("uneven", ["x" * 5_000] * 40)
        on.send("uneven", ["y"] * 3_000, batch=500)
        on.admin("topics unload uneven")
        on.send("uneven", ["z" * 300] * 1_959, batch=7)
        on.client.create_producer("uneven", chunking_enabled=True).send(bytes(11 << 20))
        exactly = {"messages": 5_000, "isEstimate": False}
        self.assertEqual(self.lag("uneven"), exactly)
        self.assertEqual(on.admin("topics clear-backlog uneven -s billing --dry-run")["unreadMessages"], exactly)
        consumer = on.client.subscribe("uneven", "billing", pulsar.ConsumerType.Shared)
        messages = receive(consumer, 1_040)
        for message in messages[:40:2] + messages[540:]:
            consumer.acknowledge(message)
        wait_for(lambda: self.lag("uneven") == exactly | {"messages": 4_480}, lambda: self.lag("uneven"))

    def test_a_first_kafka_consumer_gets_the_keys_that_only_the_compacted_view_has(self):
        on = self.on
        on.admin("topics create prices")
        on.admin("topics set-retention prices --time 0 --size 0")
        on.admin("topics create-subscription prices -s shop")
        on.send("prices", [f"price {number}" for number in range(20)], lambda number: {"partition_key": f"item {number % 10}"})
        on.admin("topics compact prices")
        wait_for(lambda: on.admin("topics compaction-status prices")["status"] == "SUCCESS")
        on.admin("topics unload prices")
        on.send("prices", ["new"], lambda _: {"partition_key": "new"})
        on.admin("topics clear-backlog prices -s shop")
        wait_for(lambda: len(on.admin("topics stats-internal prices")["ledgers"]) == 1)
        expected = [f"price {number}".encode() for number in range(10, 20)] + [b"new"]
        first = records.read(on, "prices")
        self.assertEqual([value for _, _, value in first], expected)
        on.admin("topics unload prices")
        self.assertEqual(records.read(on, "prices"), first)
