"""Copies each record of a topic exactly once with librdkafka, and aborts every tenth transaction.

Usage: copier.py SETTINGS INPUT PARTITIONS OUTPUT, where SETTINGS is a JSON object. The program ends at its first error,
and when it has received nothing for a while, so that the test starts it again with new clients.
"""

import faulthandler
import json
import os
import random
import sys
import time

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

TIMEOUT_SECONDS: int = 8
IDLE_SECONDS_MAX: int = 15


def copy(consumer: Consumer, partitions: list[TopicPartition], producer: Producer, output: str) -> None:
    producer.init_transactions(TIMEOUT_SECONDS)
    consumer.assign(partitions)
    last_input = time.monotonic()
    while time.monotonic() < last_input + IDLE_SECONDS_MAX:
        # Some calls of librdkafka have no timeout. If one blocks, the program ends and prints which one it was.
        faulthandler.dump_traceback_later(IDLE_SECONDS_MAX, exit=True)
        messages = consumer.consume(1_000, 0.1)
        # librdkafka stops reading a partition after some errors, such as a failed request for its committed offset.
        for error in filter(None, (message.error() for message in messages)):
            raise KafkaException(error)
        if messages:
            last_input = time.monotonic()
            producer.begin_transaction()
            for message in messages:
                producer.produce(output, message.value())
            ends = {(message.topic(), message.partition()): message.offset() + 1 for message in messages}
            offsets = [TopicPartition(*partition, end) for partition, end in ends.items()]
            producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), TIMEOUT_SECONDS)
            if random.random() < 0.1:
                producer.abort_transaction(TIMEOUT_SECONDS)
                # The consumer starts again at its committed offsets.
                consumer.assign(partitions)
            else:
                producer.commit_transaction(TIMEOUT_SECONDS)


def main() -> None:
    settings, source, count, output = json.loads(sys.argv[1]), *sys.argv[2:]
    producer = Producer(settings | {"transactional.id": "librdkafka", "transaction.timeout.ms": TIMEOUT_SECONDS * 1_000})
    reading = {"group.id": "librdkafka", "enable.auto.commit": False, "auto.offset.reset": "earliest", "fetch.wait.max.ms": 50}
    consumer = Consumer(settings | reading)
    try:
        copy(consumer, [TopicPartition(source, number) for number in range(int(count))], producer, output)
        print("the copier has received nothing", file=sys.stderr, flush=True)
    except KafkaException as error:
        print(error, file=sys.stderr, flush=True)
    # The clients are not closed, because closing can block after a failure.
    os._exit(1)


if __name__ == "__main__":
    main()
