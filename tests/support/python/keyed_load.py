"""Loads of numbered messages with keys, which Pulsar's and Kafka's clients send to many partitions without waiting."""

import contextlib
import time

import confluent_kafka as rdkafka
import pulsar
from confluent_kafka.admin import AdminClient, NewTopic
from mixed_load import Steady
from stage import SOON

PARTITIONS = 8
KEYS = 64


class Keyed(Steady):
    """Its client retries each message without a timeout, so every number counts as confirmed."""

    per_pause = 20

    def key_of(self, number):
        return number % KEYS

    def batches(self):
        """Yields the numbers to send in each round. A slow round gets more, so that the rate does not depend on the machine."""
        before = time.monotonic()
        for first in self.rounds():
            now = time.monotonic()
            count = max(1, round(self.per_pause * min(now - before, 1) / self.pause))
            before = now
            numbers = range(first, first + count) if first else range(0)
            self.attempted += len(numbers[1:])
            self.confirmed.update(numbers)
            yield numbers


class Pulsar(Keyed):
    """The test creates the topic, with `PARTITIONS` partitions."""

    topic = "keyed"
    padding = b""
    is_reading = True

    def connect(self, broker):
        logger = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
        return contextlib.closing(pulsar.Client(broker.told["broker"], logger=logger))

    def work(self, client):
        consumer = client.subscribe(self.topic, "load")
        producer = client.create_producer(self.topic, send_timeout_millis=0, block_if_queue_full=True, batching_enabled=True)
        for numbers in self.batches():
            for number in numbers:
                producer.send_async(b"%d" % number + self.padding, lambda *_: None, partition_key=str(self.key_of(number)))
            with contextlib.suppress(pulsar.Timeout):
                while self.is_reading:
                    message = consumer.receive(1)
                    self.received.add(int(message.data()))
                    consumer.acknowledge(message)


class Backlog(Pulsar):
    """Stores 2 MiB a second, and reads nothing until it is released."""

    topic = "backlog"
    per_pause = 1
    padding = b" " * (40 << 10)
    is_reading = False

    def release(self):
        self.padding = b""
        self.is_reading = True


class Kafka(Keyed):
    topic = "records"

    def connect(self, broker):
        self.settings = {"bootstrap.servers": broker.told["kafka"], "log_level": 0, "topic.metadata.refresh.interval.ms": 1_000}
        return rdkafka.Consumer(self.settings | {"group.id": "load", "enable.auto.commit": False})

    def work(self, consumer):
        admin = AdminClient(self.settings)
        admin.create_topics([NewTopic(self.topic, PARTITIONS)])[self.topic].result(SOON)
        producer = rdkafka.Producer(self.settings | {"enable.idempotence": True, "message.timeout.ms": 0})
        consumer.assign([rdkafka.TopicPartition(self.topic, index, rdkafka.OFFSET_BEGINNING) for index in range(PARTITIONS)])
        for numbers in self.batches():
            for number in numbers:
                producer.produce(self.topic, str(number), str(self.key_of(number)))
            producer.poll(0)
            self.received.update(int(record.value()) for record in consumer.consume(10_000, 0) if not record.error())
