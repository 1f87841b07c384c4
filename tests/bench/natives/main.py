"""Compares Magnetar with NATS JetStream and Valkey's streams, each with a sync before it acknowledges. See docs/reference/benchmarks.md.

Start it as `bench natives`, or with the Python of `./tests/run` and MAGNETAR_BIN. The first run needs Go, micromamba and pip.
"""

import argparse
import dataclasses
import json
import pathlib
import shlex
import statistics
import subprocess
import sys
import time

import servers
from servers import Side
from stage import Stage

CLIENTS = pathlib.Path(__file__).resolve().parent / "clients.py"
WARM_UP_SECONDS = 2
# A side that cannot keep the rate gets this many times the planned duration.
SLOWDOWN_MAX = 20
# A turn that misses the rate by more than this share is marked, because its load was different.
RATE_TOLERANCE = 0.05


@dataclasses.dataclass(frozen=True)
class Figures:
    cpu_us: float
    rate: float


def run_turn(stage: Stage, side: Side, rate: int, seconds: int) -> Figures:
    turn = dataclasses.asdict(side) | {"topic": f"t{time.time_ns()}", "rate": rate, "warm_up": rate * WARM_UP_SECONDS, "messages": rate * seconds}

    def start(role: str) -> subprocess.Popen:
        line = shlex.join([str(CLIENTS), role, json.dumps(turn)])
        return stage.spawn(line, sys.executable, None, PYTHONPATH=str(servers.python_clients()))

    clients = [start("consume")]
    try:
        if not clients[0].stdout.readline():
            raise RuntimeError(f"the consumer of {side.name} could not subscribe")
        clients.append(start("produce"))
        if any(client.wait(SLOWDOWN_MAX * (WARM_UP_SECONDS + seconds)) for client in reversed(clients)):
            raise RuntimeError(f"a client of {side.name} has failed")
        figures = Figures(**json.loads(clients[0].stdout.read()))
    except subprocess.TimeoutExpired:
        raise RuntimeError(f"{side.name} did not acknowledge and deliver every message in time") from None
    finally:
        for client in clients:
            client.kill()
    # The side finishes its background work before the next one begins.
    time.sleep(1)
    return figures


def compare(stage: Stage, sides: list[Side], title: str, rate: int, options: argparse.Namespace) -> None:
    """Prints one row for each side after the first, which is Magnetar."""
    turns: dict[str, list[Figures]] = {side.name: [] for side in sides}
    for side in [*sides, *reversed(sides)] * options.rounds:
        turns[side.name].append(run_turn(stage, side, rate, options.seconds))
    ours = turns.pop(sides[0].name)
    for name, theirs in turns.items():
        cpu = [statistics.mean(turn.cpu_us for turn in side) for side in (ours, theirs)]
        rates = " / ".join(f"{statistics.mean(turn.rate for turn in side):,.0f}" for side in (ours, theirs))
        if any(abs(turn.rate / rate - 1) > RATE_TOLERANCE for turn in ours + theirs):
            rates += " (unequal loads)"
        ratios = [our.cpu_us / their.cpu_us for our, their in zip(ours, theirs, strict=True)]
        ratio = f"**{cpu[0] / cpu[1]:.2f}** ({min(ratios):.2f}–{max(ratios):.2f})"
        print(f"| {rate:,}/s, {title}, against {name} | {cpu[0]:,.0f} / {cpu[1]:,.0f} | {ratio} | {rates} |", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser("bench natives", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--rates", type=int, nargs="+", default=[1_000, 10_000], help="messages per second")
    parser.add_argument("--replicas", type=int, nargs="+", default=[1, 3], choices=[1, 3], help="Valkey runs only with one replica")
    parser.add_argument("--seconds", type=int, default=5, help="measured duration of a turn")
    parser.add_argument("--rounds", type=int, default=1, help="each side has two turns in a round")
    options = parser.parse_args()
    if min(*options.rates, options.seconds, options.rounds) < 1:
        parser.error("--rates, --seconds and --rounds must be greater than zero")
    has_failed = False
    print("| Load | CPU per message, µs | Ratio (range) | Received, msg/s |\n|---|---|---|---|", flush=True)
    for replicas in options.replicas:
        for rate in options.rates:
            # Each row has new servers, so that none is still busy with an earlier row.
            with Stage() as stage:
                sides = [servers.start_magnetar(stage, replicas), servers.start_nats(stage, replicas)]
                if replicas == 1:
                    sides.append(servers.start_valkey(stage))
                title = "one replica" if replicas == 1 else "three replicas"
                try:
                    compare(stage, sides, title, rate, options)
                except RuntimeError as error:
                    print(f"FAILED: {rate:,}/s, {title}: {error}", flush=True)
                    has_failed = True
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
