"""Compares the server CPU per message of two builds.

usage: python -m benchmarks.cpu OTHER_BINARY    MAGNETAR_BIN names the binary to compare with it.

Both standalones get the same load at the same time, so that a drift of the machine's speed affects both alike.
"""

import pathlib
import statistics
import subprocess
import sys
import time

from stage import BINARY, Stage

LOADS = ("--rate 1000 --no-batching", "--rate 5000 --no-batching", "--rate 20000 --size 128")
TURNS, WARM_UP_SECONDS, TURN_SECONDS = 8, 2, 5


def cpu_nanoseconds(on: Stage) -> int:
    return sum(int(path.read_text().split()[0]) for path in pathlib.Path(f"/proc/{on.process.pid}/task").glob("*/schedstat"))


def turn(binaries: list[str], load: str) -> list[int]:
    """Returns the CPU time that each new standalone uses for a producer and a consumer."""
    with Stage() as stage:
        sides = [stage.enter_context(Stage()) for _ in binaries]
        for on, binary in zip(sides, binaries, strict=True):
            on.connect(on.serve("standalone --bind 127.0.0.1 --broker-port 0 --http-port 0", program=binary))
            on.spawn("perf consume t", stderr=subprocess.DEVNULL)
            on.spawn(f"perf produce t {load}", stderr=subprocess.DEVNULL)
        time.sleep(WARM_UP_SECONDS)
        before = [cpu_nanoseconds(on) for on in sides]
        time.sleep(TURN_SECONDS)
        return [cpu_nanoseconds(on) - start for on, start in zip(sides, before, strict=True)]


for flags in LOADS:
    ratios = []
    for order in [1, -1] * (TURNS // 2):
        own, other = turn([BINARY, sys.argv[1]][::order], flags)[::order]
        ratios.append(own / other)
    print(f"| `{flags}` | {statistics.median(ratios):.3f} ({min(ratios):.2f} to {max(ratios):.2f}) |", flush=True)
