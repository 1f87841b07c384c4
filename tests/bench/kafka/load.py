"""Runs one turn of `bench kafka` with librdkafka's default settings: one producer and one consumer in a group.

Usage: load.py BOOTSTRAP TOPIC RATE BYTES SECONDS, where a RATE of 0 means no limit.
It prints one line when the measured time starts, and a JSON line when the consumer has read every record.
"""

import json
import multiprocessing
import os
import statistics
import sys
import time
from multiprocessing.connection import Connection

from confluent_kafka import Consumer, KafkaError, Message, Producer
from confluent_kafka.admin import AdminClient, NewTopic

PARTITIONS: int = 3
TIMEOUT_SECONDS: int = 120
# Without a rate limit, the clock is read and the latency is sampled only once for this many records.
BURST: int = 200


def consume(bootstrap: str, topic: str, parent: Connection) -> None:
    """Reports when it has its partitions, and again when it has read the number of records that it is sent."""
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": topic, "auto.offset.reset": "earliest"})
    consumer.subscribe([topic], on_assign=lambda *_: parent.send(0))
    received, expected = 0, None
    while expected is None or received < expected:
        received += len(consumer.consume(1000, 0.05))
        if parent.poll():
            expected = parent.recv()
    parent.send(received)
    consumer.close()


def produce(producer: Producer, topic: str, rate: int, value: bytes, seconds: float) -> tuple[int, list[float]]:
    """Returns the number of records that were sent, and a sample of their latencies in seconds."""
    latencies: list[float] = []

    def note(error: KafkaError | None, message: Message) -> None:
        if error:
            raise RuntimeError(error)
        latencies.append(message.latency())

    sent, began = 0, time.monotonic()
    while (elapsed := time.monotonic() - began) < seconds:
        due = int(elapsed * rate) - sent if rate else BURST
        try:
            for number in range(due):
                producer.produce(topic, value, on_delivery=note if rate or number == 0 else None)
                sent += 1
        except BufferError:
            producer.poll(0.001)
        producer.poll(0)
        if rate:
            time.sleep(0.001)
    if producer.flush(TIMEOUT_SECONDS):
        raise TimeoutError("the server did not acknowledge every record")
    return sent, latencies


def receive(child: Connection) -> int:
    if not child.poll(TIMEOUT_SECONDS):
        raise TimeoutError("the consumer did not join its group or did not read every record")
    return child.recv()


def main() -> None:
    bootstrap, topic = sys.argv[1:3]
    rate, size, seconds = map(int, sys.argv[3:])
    admin = AdminClient({"bootstrap.servers": bootstrap})
    admin.create_topics([NewTopic(topic, PARTITIONS)])[topic].result()
    child, parent = multiprocessing.Pipe()
    consumer = multiprocessing.get_context("spawn").Process(target=consume, args=(bootstrap, topic, parent), daemon=True)
    consumer.start()
    receive(child)
    producer, value = Producer({"bootstrap.servers": bootstrap}), os.urandom(size)
    warm_up, _ = produce(producer, topic, rate, value, 1)

    print("started", flush=True)
    began = time.monotonic()
    records, latencies = produce(producer, topic, rate, value, seconds)
    per_second = records / (time.monotonic() - began)
    child.send(warm_up + records)
    receive(child)
    percentiles = statistics.quantiles(latencies, n=100)
    summary = {"records": records, "per_second": per_second, "p50": percentiles[49], "p99": percentiles[98]}
    print(json.dumps(summary), flush=True)
    consumer.join()
    admin.delete_topics([topic])[topic].result()


if __name__ == "__main__":
    main()
