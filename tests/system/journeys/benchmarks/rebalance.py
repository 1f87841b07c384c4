"""Measures a rebalance from three bookies to six under load.

usage: python -m benchmarks.rebalance [shared] [separate] [FLAG...]    MAGNETAR_BIN names the binary. The flags are those of `bookie rebalance`.

With `shared`, all journals and entry logs are on one disk. With `separate`, the entry logs are in memory, which stands for
disks of their own.
"""

import itertools
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable

from benchmarks.turns import MEMORY, RATES, publish_p99
from stage import Stage

MESSAGES, BASELINE_SECONDS = 300_000, 20
# Bookies start to rewrite their entry logs 15 s after the last move.
COMPACTION_SECONDS = 45


def p99_during(on: Stage, rate: int, work: Callable[[], object]) -> tuple[float, float]:
    """Returns the publish latency p99 in ms while `work` runs, and the number of seconds that it takes."""
    producer = on.spawn(f"perf produce live --rate {rate} --no-batching --warmup 1 --json", stderr=subprocess.DEVNULL)
    began = time.monotonic()
    work()
    producer.terminate()
    return json.loads(producer.stdout.read())["latency_ms"]["p99"], time.monotonic() - began


def measure(on: Stage, layout: str, rate: int, flags: str) -> None:
    etcd, memory = on.etcd(), on.enter_context(Stage(MEMORY))
    for name in (f"b{number}" for number in range(6) if layout == "separate"):
        (on.folder / name).mkdir()
        (memory.folder / name).mkdir()
        (on.folder / name / "ledgers").symlink_to(memory.folder / name)
    for number in range(3):
        on.bookie(etcd, f"b{number}", "--no-auto-rebalance")
    on.broker(f"broker {etcd} --ledger-entries-max 100 --lease 20")
    on.admin("topics create-subscription old -s s")
    on.run(f"perf produce old --messages {MESSAGES} --size 1024")
    on.admin("topics unload old")
    on.process.terminate()
    on.process.wait()
    for number in range(3, 6):
        on.bookie(etcd, f"b{number}", "--no-auto-rebalance")
    on.broker(f"broker {etcd}")
    os.sync()
    publish_p99(on, "live", BASELINE_SECONDS // 2, rate)
    before = publish_p99(on, "live", BASELINE_SECONDS, rate)
    during, seconds = p99_during(on, rate, lambda: on.run(f"bookie rebalance {etcd} {flags}"))
    compacting = publish_p99(on, "live", COMPACTION_SECONDS, rate)
    print(f"| {layout} | {rate} | {before:.2f} | {during:.2f} | {during / before:.2f} | {seconds:.0f} s | {compacting:.2f} |", flush=True)


LAYOUTS = ("shared", "separate")
print("| layout | msg/s | p99 before, ms | during | ratio | duration | p99 while the old bookies compact |")
for chosen, load in itertools.product([word for word in sys.argv if word in LAYOUTS] or LAYOUTS, RATES):
    with Stage() as stage:
        measure(stage, chosen, load, " ".join(word for word in sys.argv[1:] if word not in LAYOUTS))
