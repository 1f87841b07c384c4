"""Compares a fanout to 1,000 durable queues on a standalone and on RabbitMQ, whose classic queues share a large body.

Start it with the Python of `./tests/run`. MAGNETAR_BIN names the binary.

The second load stores each body in one queue and sends only a reference to the others, as an application can.
"""

import os
import pathlib
import statistics
import sys
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "interop/amqp"))
import pika
from pika.adapters.blocking_connection import BlockingChannel
from rabbit import Rabbit
from site_of_amqp import Stage, password_of
from turns import cpu_seconds

QUEUES: int = 1_000
MESSAGES: int = 20
# The exchange, the routing key and the size of the body of each publish for one message.
LOADS: dict[str, list[tuple[str, str, int]]] = {
    "100 KB to 1,000 queues": [("all", "", 100_000)],
    "100 KB to one queue and 64 B to 1,000": [("", "bodies", 100_000), ("all", "", 64)],
}


def written_bytes(pid: int) -> int:
    fields = dict(line.split(": ") for line in pathlib.Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(fields["write_bytes"])


def declare(address: str) -> BlockingChannel:
    channel = pika.BlockingConnection(pika.URLParameters(f"amqp://{address}/?heartbeat=0")).channel()
    channel.confirm_delivery()
    channel.exchange_declare("all", "fanout", durable=True)
    channel.queue_declare("bodies", durable=True)
    for number in range(QUEUES):
        channel.queue_declare(f"reader-{number}", durable=True)
        channel.queue_bind(f"reader-{number}", "all")
    return channel


def turn(channel: BlockingChannel, pid: int, load: list[tuple[str, str, int]]) -> tuple[float, float]:
    """Returns the milliseconds of CPU time and the megabytes written for each message."""
    before = cpu_seconds(pid), written_bytes(pid)
    for _ in range(MESSAGES):
        for exchange, key, size in load:
            # Each message has its own body, because a bookie would store equal ones only once.
            channel.basic_publish(exchange, key, os.urandom(size), pika.BasicProperties(delivery_mode=2))
    # Both servers write in the background too.
    time.sleep(3)
    return (cpu_seconds(pid) - before[0]) * 1e3 / MESSAGES, (written_bytes(pid) - before[1]) / 1e6 / MESSAGES


def main() -> None:
    with Stage() as stage:
        standalone = stage.broker("standalone --amqp-port 0").process
        rabbit = stage.enter_context(Rabbit()).start()
        (pid_file,) = rabbit.folder.glob("data/*.pid")
        sides = {
            "Magnetar": (declare(standalone.told["amqp"]), standalone.pid),
            "RabbitMQ": (declare(f"admin:{password_of('admin')}@{rabbit.process.told['amqp']}"), int(pid_file.read_text())),
        }
        for title, load in reversed(LOADS.items()):
            # The first turn of each side warms it up.
            turns = [(name, turn(*sides[name], load)) for name in [*sides, *[*sides, *reversed(sides)] * 2]][len(sides) :]
            for name in sides:
                cpu, written = (statistics.mean(column) for column in zip(*(figures for side, figures in turns if side == name)))
                print(f"{title}, {name}: {cpu:.0f} ms of CPU and {written:.2f} MB written for each message", flush=True)


if __name__ == "__main__":
    main()
