"""Runs the producer or the consumer of one turn, with the official Python client of Pulsar, NATS or Valkey.

    clients.py produce|consume TURN_AS_JSON

The consumer prints a line when it is subscribed. The producer prints the time and the servers' CPU time before the first
measured message, and the consumer after the last. The producer ends when every message is acknowledged.
"""

import asyncio
import json
import os
import pathlib
import sys
import time
from collections.abc import Awaitable, Callable

import nats
import pulsar
import redis

# A message has its number, followed by these bytes.
FILLING = os.urandom(1024 - 8)
BURST_MAX = 200

Send = Callable[[list[bytes]], Awaitable[None]]


def print_sample(turn: dict) -> None:
    # These are the ids that Linux's `clock_getcpuclockid` returns.
    cpu_seconds = sum(time.clock_gettime(~pid << 3 | 2) for pid in turn["pids"])
    print(time.monotonic(), cpu_seconds, flush=True)


def warm_up_marker(turn: dict) -> pathlib.Path:
    """The consumer creates this file when it has received all messages of the warm-up."""
    return pathlib.Path(f"{turn['topic']}.warm")


class Receiver:
    """Checks that each message arrives exactly once."""

    def __init__(self, turn: dict) -> None:
        self.turn = turn
        self.missing = set(range(turn["warm_up"] + turn["messages"]))
        print("subscribed", flush=True)

    def add(self, body: bytes) -> None:
        number = int.from_bytes(body[:8])
        if number not in self.missing or len(body) != 8 + len(FILLING):
            print(f"message {number} is repeated or damaged", file=sys.stderr, flush=True)
            os._exit(1)
        self.missing.remove(number)
        if len(self.missing) == self.turn["messages"]:
            warm_up_marker(self.turn).touch()
        elif not self.missing:
            print_sample(self.turn)
            os._exit(0)


async def send_paced(numbers: range, rate: int, send: Send) -> None:
    began = time.monotonic()
    sent = 0
    while sent < len(numbers):
        due = min(int((time.monotonic() - began) * rate), sent + BURST_MAX)
        await send([number.to_bytes(8) + FILLING for number in numbers[sent:due]])
        sent = due
        await asyncio.sleep(0.001)


async def send_all(turn: dict, send: Send) -> None:
    await send_paced(range(turn["warm_up"]), turn["rate"], send)
    while not warm_up_marker(turn).exists():
        await asyncio.sleep(0.01)
    print_sample(turn)
    await send_paced(range(turn["warm_up"], turn["warm_up"] + turn["messages"]), turn["rate"], send)


async def run_pulsar(turn: dict, is_consumer: bool) -> None:
    client = pulsar.Client(f"pulsar://{turn['addresses']['broker']}", logger=pulsar.FileLogger(pulsar.LoggerLevel.Error, os.devnull))
    if is_consumer:
        consumer = client.subscribe(turn["topic"], "s", pulsar.ConsumerType.Shared)
        receiver = Receiver(turn)
        while True:
            message = consumer.receive()
            consumer.acknowledge(message)
            receiver.add(message.data())
    producer = client.create_producer(turn["topic"], batching_enabled=False, block_if_queue_full=True)

    async def send(bodies: list[bytes]) -> None:
        for body in bodies:
            producer.send_async(body, None)

    await send_all(turn, send)
    producer.flush()


async def run_nats(turn: dict, is_consumer: bool) -> None:
    topic = turn["topic"]
    addresses = turn["addresses"]
    stream = (await nats.connect(f"nats://{next(iter(addresses.values()))}")).jetstream(timeout=30)
    info = await stream.add_stream(name=topic, subjects=[topic], num_replicas=len(addresses))
    if len(addresses) > 1:
        # Pulsar's clients also connect to the topic's owner.
        stream = (await nats.connect(f"nats://{addresses[info.cluster.leader]}")).jetstream(timeout=30)
    if is_consumer:

        async def handle(message: nats.aio.msg.Msg) -> None:
            await message.ack()
            receiver.add(message.data)

        await stream.subscribe(topic, durable="s", cb=handle, manual_ack=True)
        receiver = Receiver(turn)
        await asyncio.Event().wait()

    async def send(bodies: list[bytes]) -> None:
        for body in bodies:
            await stream.publish_async(topic, body)

    await send_all(turn, send)
    await stream.publish_async_completed()


async def run_valkey(turn: dict, is_consumer: bool) -> None:
    topic = turn["topic"]
    client = redis.Redis.from_url(f"redis://{turn['addresses']['valkey']}", protocol=2)
    if is_consumer:
        client.xgroup_create(topic, "s", mkstream=True)
        receiver = Receiver(turn)
        while True:
            for _, messages in client.xreadgroup("s", "c", {topic: ">"}, count=1000, block=1000):
                client.xack(topic, "s", *(message_id for message_id, _ in messages))
                for _, fields in messages:
                    receiver.add(fields[b"v"])

    async def send(bodies: list[bytes]) -> None:
        pipeline = client.pipeline(transaction=False)
        for body in bodies:
            pipeline.xadd(topic, {"v": body})
        pipeline.execute()

    await send_all(turn, send)


async def main() -> None:
    turn = json.loads(sys.argv[2])
    await {"pulsar": run_pulsar, "nats": run_nats, "valkey": run_valkey}[turn["protocol"]](turn, sys.argv[1] == "consume")
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(main())
