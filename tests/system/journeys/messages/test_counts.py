"""Every message of a topic is counted and numbered, whichever client has written it and wherever it is stored."""

import datetime
import json
import re
import time
import unittest

import channels
import pulsar
import records
from stage import Stage, clock_set_back_to, receive, wait_for


def id_of(message, is_whole_entry=False):
    found = message.message_id()
    return f"{found.ledger_id()}:{found.entry_id()}" + ("" if is_whole_entry else f":-1:{found.batch_index()}")


class Counts(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.on = cls.enterClassContext(Stage()).broker("standalone --kafka-port 0 --amqp-port 0")

    def lag(self, topic):
        return self.on.admin(f"readers list {topic}")["readers"][0]["lag"]

    def loses(self, line):
        unread = self.on.admin(f"{line} --dry-run")["unreadMessages"]
        self.assertFalse(unread["isEstimate"], line)
        return unread["messages"]

    def half_read(self, topic):
        """Sends ten batches of ten. The subscription acknowledges the last five batches, and the first three messages."""
        on = self.on
        consumer = on.client.subscribe(topic, "billing", pulsar.ConsumerType.Shared, batch_index_ack_enabled=True)
        on.send(topic, ["early"] * 50, batch=10)
        sent = time.time()
        wait_for(lambda: time.time() > sent + 0.01)
        on.send(topic, ["late"] * 50, batch=10)
        messages = receive(consumer, 100)
        for message in messages[:3] + messages[50:]:
            consumer.acknowledge(message)
        wait_for(lambda: self.lag(topic)["messages"] == 47, lambda: self.lag(topic))
        consumer.close()
        return messages

    def assert_takes(self, topic, line, expected):
        before = self.lag(topic)["messages"]
        self.assertEqual(self.loses(line), expected, line)
        self.on.admin(line)
        self.assertEqual(before - self.lag(topic)["messages"], expected, line)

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

    def test_the_plan_of_an_age_limit_ignores_the_producers_clock(self):
        on = self.on
        for topic, days in (("slow", -2), ("fast", 2)):
            on.admin(f"topics create-subscription {topic} -s billing")
            on.run(f"client produce {topic}" + " -m reading" * 20, **clock_set_back_to(time.time() + days * 86_400))
        self.assertEqual(self.loses("topics set-message-ttl slow --messageTTL 1d"), 0)
        self.assertEqual(self.loses("topics expire-messages slow -s billing -t 1h"), 0)
        self.assertEqual(self.loses("topics reset-cursor slow -s billing -t 1h"), 20)
        wait_for(lambda: self.loses("topics expire-messages fast -s billing -t 1s") == 20)
        on.admin("topics expire-messages slow -s billing -t 1h")
        on.admin("topics expire-messages fast -s billing -t 1s")
        self.assertEqual([self.lag(topic)["messages"] for topic in ("slow", "fast")], [20, 0])

    def test_the_plan_of_a_reset_counts_the_skipped_messages_although_others_return(self):
        messages = self.half_read("moved")
        since = datetime.datetime.fromtimestamp((messages[49].publish_timestamp() + 5) / 1000, datetime.UTC)
        self.assertEqual(self.loses(f"readers reset moved billing --since {since:%Y-%m-%dT%H:%M:%S.%fZ} --execute"), 47)
        self.assertEqual(self.loses("readers reset moved billing --to earliest --execute"), 0)
        self.assertEqual(self.loses(f"topics reset-cursor moved -s billing -m {id_of(messages[2])}"), 0)
        self.assertEqual(self.loses(f"topics reset-cursor moved -s billing -m {id_of(messages[15])}"), 12)

    def test_the_plan_of_a_skip_by_id_counts_each_unread_message_once(self):
        messages = self.half_read("skipped")
        for ids, expected in (
            ([id_of(messages[0], True), id_of(messages[5])], 7),
            ([id_of(messages[11]), id_of(messages[11]), id_of(messages[25]), id_of(messages[60])], 2),
            ([id_of(messages[11])], 0),
        ):
            self.assert_takes("skipped", f"topics skip-by-id skipped -s billing -m {','.join(ids)}", expected)

    def test_a_queue_counts_the_messages_of_its_batches(self):
        on = self.on
        connection = channels.connect(on)
        self.addCleanup(connection.close)
        channel = connection.channel()
        channel.queue_declare("jobs", durable=True)
        on.send("jobs", ["job"] * 5_000, batch=500)
        self.assertEqual(channel.queue_declare("jobs", passive=True).method.message_count, 5_000)
        for _ in range(510):
            channel.basic_ack(channel.basic_get("jobs")[0].delivery_tag)
        for _ in range(5):
            channel.basic_get("jobs")
        self.assertEqual(channel.queue_declare("jobs", passive=True).method.message_count, 4_485)
        state = json.loads(on.text("/api/queues/%2F/jobs"))
        self.assertEqual((state["messages_ready"], state["messages"]), (4_485, 4_490))
        self.assertEqual(self.loses("queues purge jobs"), 4_485)
        self.assertEqual(channel.queue_purge("jobs").method.message_count, 4_485)
        on.send("jobs", ["job"] * 30, batch=10)
        self.assertEqual(channel.queue_delete("jobs").method.message_count, 30)

    def test_a_list_of_topics_shows_messages_and_names_entries_as_such(self):
        on = self.on
        on.admin("namespaces create public/listed")
        on.admin("topics create-subscription public/listed/clicks -s billing")
        on.send("public/listed/clicks", ["click"] * 5_000, batch=500)
        listing = lambda: on.run("admin topics list public/listed --sort backlog")
        wait_for(lambda: re.search(r"/clicks .* 5,000 .*\nall 1 .* 5,000 ", listing()), listing)
        on.admin("topics unload public/listed/clicks")
        wait_for(lambda: re.search(r"/clicks .* 10 entries ", listing()), listing)

    def test_the_plan_of_a_retention_by_size_counts_entries_of_uneven_sizes(self):
        on = self.on
        on.admin("topics create sized")
        on.admin("topics set-retention sized --time -1 --size -1")
        on.send("sized", ["small"] * 90)
        on.send("sized", [bytes(300_000)] * 10)
        # Four large messages are the fewest that fill the limit.
        self.assertEqual(self.loses("topics set-retention sized --time -1 --size 1M"), 96)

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

    def test_a_backlog_includes_the_keys_that_only_the_compacted_view_has(self):
        on = self.on
        on.admin("topics create stock")
        on.admin("topics set-retention stock --time 0 --size 0")
        on.admin("topics create-subscription stock -s shop")
        on.send("stock", ["count"] * 20, lambda number: {"partition_key": f"item {number % 13}"}, batch=5)
        on.admin("topics compact stock")
        wait_for(lambda: on.admin("topics compaction-status stock")["status"] == "SUCCESS")
        on.admin("topics unload stock")
        on.send("stock", ["new"], lambda _: {"partition_key": "new"})
        on.admin("topics clear-backlog stock -s shop")
        wait_for(lambda: len(on.admin("topics stats-internal stock")["ledgers"]) == 1)
        table = on.client.subscribe("stock", "table", is_read_compacted=True, initial_position=pulsar.InitialPosition.Earliest)
        receive(table, 14)
        table.close()
        lags = {reader["name"]: reader["lag"]["messages"] for reader in on.admin("readers list stock")["readers"]}
        self.assertEqual(lags, {"table": 14, "shop": 0})
        self.assert_takes("stock", "topics clear-backlog stock -s table", 14)
