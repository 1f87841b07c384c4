"""Measures a standalone's CPU time for one publish over HTTP, and for one Kafka transaction with one record.

    single_requests.py [OTHER_BINARY]

Start it with the Python of `./tests/run`. MAGNETAR_BIN names the binary. It takes turns with OTHER_BINARY, if that is given.
The client waits for each response, and keeps its connection.
"""

import contextlib
import http.client
import json
import os
import statistics
import sys
import time
from collections.abc import Callable

import confluent_kafka as rdkafka
import records
from stage import BINARY, SOON, Stage

BODY = "x" * 100
TURN_SECONDS = 2
ROUNDS = 4


def http_publisher(stage: Stage) -> Callable[[], None]:
    connection = stage.enter_context(contextlib.closing(http.client.HTTPConnection(stage.http.removeprefix("http://"), timeout=SOON)))
    body = json.dumps({"messages": [{"payload": BODY}]}).encode()

    def publish() -> None:
        connection.request("POST", "/topics/persistent/public/default/events", body, {"content-type": "application/json"})
        response = connection.getresponse()
        text = response.read()
        assert response.status == 200 and not json.loads(text)["messagePublishResults"][0].get("errorCode"), text

    return publish


def transactional_producer(stage: Stage) -> Callable[[], None]:
    records.create(stage, "orders")
    producer = rdkafka.Producer(records.settings(stage) | {"transactional.id": "bench", "linger.ms": 0})
    producer.init_transactions(SOON)

    def transact() -> None:
        producer.begin_transaction()
        producer.produce("orders", BODY, partition=0)
        producer.commit_transaction(SOON)

    return transact


def turn(stage: Stage, operation: Callable[[], None]) -> float:
    """Returns the server's CPU time for one operation, in microseconds."""
    # This is the id that Linux's `clock_getcpuclockid` returns.
    clock = ~stage.process.pid << 3 | 2
    before = time.clock_gettime(clock)
    end = time.monotonic() + TURN_SECONDS
    count = 0
    while time.monotonic() < end:
        operation()
        count += 1
    return (time.clock_gettime(clock) - before) / count * 1e6


def summary(values: list[float], digits: int) -> str:
    return f"{statistics.mean(values):,.{digits}f} ({min(values):,.{digits}f}–{max(values):,.{digits}f})"


def main() -> None:
    if len(sys.argv) > 2 or "--help" in sys.argv:
        sys.exit(__doc__)
    with contextlib.ExitStack() as stack:
        stages = []
        for binary in [BINARY, *map(os.path.abspath, sys.argv[1:])]:
            stage = stack.enter_context(Stage())
            stages.append(stage.connect(stage.serve("standalone --bind 127.0.0.1 --broker-port 0 --http-port 0 --kafka-port 0", program=binary)))
        for title, connect in (("one publish over HTTP", http_publisher), ("one Kafka transaction", transactional_producer)):
            operations = {stage: connect(stage) for stage in stages}
            costs: dict[Stage, list[float]] = {stage: [] for stage in stages}
            for stage in stages:
                # This turn only warms up.
                turn(stage, operations[stage])
            for number in range(ROUNDS):
                for stage in reversed(stages) if number % 2 else stages:
                    costs[stage].append(turn(stage, operations[stage]))
            line = f"{title}: {summary(costs[stages[0]], 0)} µs of CPU time"
            for other in stages[1:]:
                ratios = [ours / theirs for ours, theirs in zip(costs[stages[0]], costs[other], strict=True)]
                line += f", against {summary(costs[other], 0)} µs; ratio {summary(ratios, 2)}"
            print(line, flush=True)


if __name__ == "__main__":
    main()
