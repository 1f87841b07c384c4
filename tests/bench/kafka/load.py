"""Runs one turn of `bench kafka` with librdkafka's default settings: one producer, and one consumer in each group.

Usage: load.py BOOTSTRAP TOPIC RATE BYTES SECONDS PARTITIONS GROUPS BACKLOG, where a RATE of 0 means no limit.
With a BACKLOG, that many records are stored first, and only the reading is measured. A RATE then is that of a
producer on another topic, whose latency is reported.
It prints one line when the measured time starts, and a JSON line when the consumers have read every record.
"""

import json
import multiprocessing
import os
import statistics
import sys
import time
from collections.abc import Callable
from multiprocessing.connection import Connection

from confluent_kafka import Consumer, KafkaError, Message, Producer
from confluent_kafka.admin import AdminClient, NewTopic

TIMEOUT_SECONDS: int = 120
# Without a rate limit, the clock is read and the latency is sampled only once for this many records.
BURST: int = 200
# Records get random keys if there are more partitions than this, because librdkafka would otherwise fill one at a time.
UNKEYED_PARTITIONS_MAX: int = 3


def consume(bootstrap: str, topic: str, groups: int, parent: Connection) -> None:
    """Reports when each group has its partitions, and again when all have read the number of records that it is sent."""
    settings = {"bootstrap.servers": bootstrap, "auto.offset.reset": "earliest"}
    consumers = [Consumer({**settings, "group.id": f"{topic}-{group}"}) for group in range(groups)]
    for consumer in consumers:
        consumer.subscribe([topic], on_assign=lambda *_: parent.send(0))
    received, expected = 0, None
    while expected is None or received < expected * groups:
        for consumer in consumers:
            received += len(consumer.consume(10_000, 0.05 / groups))
        if parent.poll():
            expected = parent.recv()
    parent.send(received)
    for consumer in consumers:
        consumer.close()


class Load:
    """A producer on one topic."""

    def __init__(self, bootstrap: str, topic: str, size: int, partitions: int) -> None:
        self.producer = Producer({"bootstrap.servers": bootstrap})
        self.topic = topic
        self.value = os.urandom(size)
        self.is_keyed = partitions > UNKEYED_PARTITIONS_MAX
        self.sent = 0
        self.latencies: list[float] = []

    def note(self, error: KafkaError | None, message: Message) -> None:
        if error:
            raise RuntimeError(error)
        self.latencies.append(message.latency())

    def send(self, count: int, samples_all: bool) -> None:
        """Sends up to `count` records, and fewer if the client's queue is full."""
        # A bookie would store the equal batches of different partitions only once.
        self.value = os.urandom(len(self.value))
        try:
            for number in range(count):
                key = os.urandom(8) if self.is_keyed else None
                self.producer.produce(self.topic, self.value, key, on_delivery=self.note if samples_all or number == 0 else None)
                self.sent += 1
        except BufferError:
            self.producer.poll(0.001)
        self.producer.poll(0)

    def flush(self) -> None:
        if self.producer.flush(TIMEOUT_SECONDS):
            raise TimeoutError("the server did not acknowledge every record")

    def run(self, rate: int, seconds: float, is_done: Callable[[], bool] = lambda: False) -> int:
        """Returns the number of records that were sent, and leaves a sample of their latencies in seconds."""
        self.latencies.clear()
        before, began = self.sent, time.monotonic()
        while (elapsed := time.monotonic() - began) < seconds and not is_done():
            self.send(before + int(elapsed * rate) - self.sent if rate else BURST, samples_all=rate > 0)
            if rate:
                time.sleep(0.001)
        self.flush()
        return self.sent - before

    def fill(self, count: int) -> None:
        while self.sent < count:
            self.send(min(BURST, count - self.sent), samples_all=False)
        self.flush()
        os.sync()
        # The server's own background writes are not part of the reading.
        time.sleep(3)


def receive(child: Connection) -> int:
    if not child.poll(TIMEOUT_SECONDS):
        raise TimeoutError("a consumer did not join its group or did not read every record")
    return child.recv()


def main() -> None:
    bootstrap, topic = sys.argv[1:3]
    rate, size, seconds, partitions, groups, backlog = map(int, sys.argv[3:])
    admin = AdminClient({"bootstrap.servers": bootstrap})
    topics = {topic: partitions} | ({f"{topic}-live": 1} if backlog and rate else {})
    for created in admin.create_topics([NewTopic(*each) for each in topics.items()], operation_timeout=60).values():
        created.result()
    load = timed = Load(bootstrap, topic, size, partitions)
    if backlog:
        load.fill(backlog)
        if rate:
            timed = Load(bootstrap, f"{topic}-live", size, 1)
            timed.run(rate, 1)
        print("started", flush=True)
    child, parent = multiprocessing.Pipe()
    consumer = multiprocessing.get_context("spawn").Process(target=consume, args=(bootstrap, topic, groups, parent), daemon=True)
    consumer.start()
    for _ in range(groups):
        receive(child)
    if not backlog:
        load.run(rate, 4 if load.is_keyed else 1)
        print("started", flush=True)

    began = time.monotonic()
    records = backlog or load.run(rate, seconds)
    published = time.monotonic()
    child.send(load.sent)
    if timed is not load:
        timed.run(rate, TIMEOUT_SECONDS, child.poll)
    receive(child)
    per_second = records / ((time.monotonic() if backlog else published) - began)
    percentiles = statistics.quantiles(timed.latencies, n=100)
    summary = {"records": records, "per_second": per_second, "p50": percentiles[49], "p99": percentiles[98]}
    print(json.dumps(summary), flush=True)
    consumer.join()
    for deleted in admin.delete_topics(list(topics), operation_timeout=60).values():
        deleted.result()


if __name__ == "__main__":
    main()
