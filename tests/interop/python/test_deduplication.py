"""Deduplication drops repeated messages and no others, also after the broker was killed."""

import datetime
import json
import queue
import urllib.request

import pulsar

from common import HTTP_URL, TIMEOUT_MS, Case, admin, ask_for, drain, topic


class Deduplication(Case):
    def deduplicated(self, name):
        """Returns a new topic with deduplication, and a consumer of it."""
        name = topic(name)
        consumer = self.client.subscribe(name, "s")
        admin("POST", name, "/deduplicationEnabled", True)
        return name, consumer

    def producer(self, name):
        return self.client.create_producer(
            name,
            producer_name="p",
            send_timeout_millis=0,
            compression_type=pulsar.CompressionType.LZ4,
            batching_enabled=True,
            batching_max_publish_delay_ms=3_600_000,
        )

    def send_batch(self, producer, ids):
        """The ids must be positive: the client takes 0 for "none", and chooses one itself."""
        results = queue.SimpleQueue()
        for number in ids:
            producer.send_async(str(number).encode(), lambda result, _id: results.put(result), sequence_id=number)
        producer.flush()
        self.assertEqual({results.get(timeout=TIMEOUT_MS / 1000) for _ in ids}, {pulsar.Result.Ok})

    def read_all(self, name, consumer):
        """Returns the topic's messages as numbers. A last message from a new producer marks their end."""
        self.client.create_producer(name).send(b"end")
        return [int(text) for text in iter(lambda: drain(consumer, 1)[0], "end")]

    def test_new_messages_are_stored_after_a_kill(self):
        batches, of_batches = self.deduplicated("batches")
        producer = self.producer(batches)
        self.send_batch(producer, range(2, 100, 2))
        shared, of_shared = self.deduplicated("shared-name")
        body = {"producerName": "p", "messages": [{"payload": "1000", "sequenceId": 1000}]}
        url = HTTP_URL + "/topics/" + shared.replace("://", "/")
        urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode())).close()
        ask_for("RESTART-KILL")
        self.send_batch(producer, range(100, 110))
        self.send_batch(self.producer(shared), range(1, 4))
        self.assertEqual(self.read_all(batches, of_batches), [*range(2, 100, 2), *range(100, 110)])
        self.assertEqual(self.read_all(shared, of_shared), [1000, 1, 2, 3])

    def test_new_messages_are_stored_although_a_reconnect_has_restarted_their_numbering(self):
        name, consumer = self.deduplicated("renumbered")
        producer = self.producer(name)
        for number in range(3):
            producer.send_async(str(number).encode(), None)
        ask_for("RESTART-KILL")
        producer.flush()
        for number in range(3, 5):
            producer.send_async(str(number).encode(), None)
        producer.flush()
        self.assertEqual(self.read_all(name, consumer), [0, 1, 2, 3, 4])

    def test_a_batch_that_a_delayed_message_overtakes_is_stored(self):
        name, consumer = self.deduplicated("overtaken")
        producer = self.producer(name)
        for number in range(3):
            producer.send_async(str(number).encode(), None)
        producer.send_async(b"3", None, deliver_after=datetime.timedelta(milliseconds=1))
        producer.flush()
        self.assertEqual(sorted(self.read_all(name, consumer)), [0, 1, 2, 3])

    def test_an_application_that_starts_over_loses_nothing_when_its_batches_differ(self):
        name, consumer = self.deduplicated("again")
        for batches in ([range(1, 10), range(10, 20)], [range(1, 10), range(10, 20)], [range(1, 7), range(7, 25)]):
            producer = self.producer(name)
            for ids in batches:
                self.send_batch(producer, ids)
            producer.close()
        self.assertEqual(self.read_all(name, consumer), [*range(1, 20), *range(7, 25)])
