"""Compares the server CPU per message of a cluster with generated credentials and of an open one.

usage: python -m benchmarks.credentials

Both are local clusters of etcd, four bookies and two brokers, with three replicas. They take turns.
"""

import os
import pathlib
import statistics
import subprocess

from stage import Stage

# The flags of a producer, and the number of messages in a turn.
LOADS = (
    ("--rate 1000 --no-batching --size 1024", 4_000),
    ("--rate 10000 --no-batching --size 1024", 40_000),
    ("--rate 0 --no-batching --size 1024", 150_000),
    ("--rate 0 --no-batching --size 100", 200_000),
    ("--rate 50000 --size 100", 200_000),
    ("--rate 0 --size 1024", 300_000),
)
TURNS = 5


class Side(Stage):
    def __init__(self, port_base: int, *, is_secured: bool) -> None:
        super().__init__()
        credentials = "--credentials credentials" if is_secured else ""
        self.callback(self.run, "local stop")
        ready = self.run(f"local start --pulsar-only --port-base {port_base} {credentials}", MAGNETAR_ETCD=os.environ["MAGNETAR_ETCD"])
        addresses = dict(word.split("=", 1) for word in ready.split() if "=" in word)
        self.login = f"{credentials} --service-url {addresses['broker-tls' if is_secured else 'broker']}"

    def cpu_nanoseconds(self) -> int:
        pids = [path.read_text().strip() for path in (self.folder / "cluster").glob("*.pid")]
        threads = [path for pid in pids for path in pathlib.Path(f"/proc/{pid}/task").glob("*/schedstat")]
        return sum(int(path.read_text().split()[0]) for path in threads)

    def microseconds_per_message(self, load: str, messages: int) -> float:
        consumer = self.spawn(f"perf consume load --messages {messages} {self.login}", stderr=subprocess.DEVNULL)
        before = self.cpu_nanoseconds()
        self.run(f"perf produce load {load} --messages {messages} {self.login}")
        consumer.communicate()
        assert consumer.returncode == 0
        return (self.cpu_nanoseconds() - before) / 1000 / messages


with Side(27_000, is_secured=False) as plain, Side(27_100, is_secured=True) as secured:
    print("| Producer | Open, µs | With credentials, µs | Ratio |\n|---|---|---|---|")
    for flags, count in LOADS:
        costs: dict[Side, list[float]] = {plain: [], secured: []}
        for turn in range(TURNS + 1):
            for side in (plain, secured) if turn % 2 else (secured, plain):
                costs[side].append(side.microseconds_per_message(flags, count))
        # The first turn warms both sides up.
        ratios = [own / other for own, other in zip(costs[secured][1:], costs[plain][1:], strict=True)]
        medians = " | ".join(f"{statistics.median(costs[side][1:]):.2f}" for side in (plain, secured))
        print(f"| `{flags}` | {medians} | {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) |", flush=True)
