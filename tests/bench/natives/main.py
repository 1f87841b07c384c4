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
# Each peer has a number of replicas, and a function that starts it.
PEERS = {
    "valkey": (1, servers.start_valkey),
    "nats": (1, lambda stage: servers.start_nats(stage, 1)),
    "nats-cluster": (3, lambda stage: servers.start_nats(stage, 3)),
}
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
        (ended, cpu_after), (began, cpu_before) = (map(float, client.stdout.read().split()) for client in clients)
    except subprocess.TimeoutExpired:
        raise RuntimeError(f"{side.name} did not acknowledge and deliver every message in time") from None
    finally:
        for client in clients:
            client.kill()
    # The side finishes its background work before the next one begins.
    time.sleep(1)
    return Figures((cpu_after - cpu_before) / turn["messages"] * 1e6, turn["messages"] / (ended - began))


def compare(stage: Stage, magnetar: Side, peer: Side, rate: int, options: argparse.Namespace) -> str:
    """Returns the cells of a row."""
    ours: list[Figures] = []
    theirs: list[Figures] = []
    for _ in range(options.rounds):
        for side, turns in ((magnetar, ours), (peer, theirs), (peer, theirs), (magnetar, ours)):
            turns.append(run_turn(stage, side, rate, options.seconds))
    cpu = [statistics.mean(turn.cpu_us for turn in turns) for turns in (ours, theirs)]
    rates = " / ".join(f"{statistics.mean(turn.rate for turn in turns):,.0f}" for turns in (ours, theirs))
    if any(abs(turn.rate / rate - 1) > RATE_TOLERANCE for turn in ours + theirs):
        rates += " (unequal loads)"
    ratios = [our.cpu_us / their.cpu_us for our, their in zip(ours, theirs, strict=True)]
    return f"{cpu[0]:,.0f} / {cpu[1]:,.0f} | **{cpu[0] / cpu[1]:.2f}** ({min(ratios):.2f}–{max(ratios):.2f}) | {rates}"


def main() -> int:
    parser = argparse.ArgumentParser("bench natives", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--rates", type=int, nargs="+", default=[1_000, 10_000], help="messages per second")
    parser.add_argument("--peers", nargs="+", default=list(PEERS), choices=list(PEERS), help="systems to compare with")
    parser.add_argument("--seconds", type=int, default=5, help="measured duration of a turn")
    parser.add_argument("--rounds", type=int, default=1, help="each side has two turns in a round")
    options = parser.parse_args()
    if min(*options.rates, options.seconds, options.rounds) < 1:
        parser.error("--rates, --seconds and --rounds must be greater than zero")
    has_failed = False
    print("| Load | CPU per message, µs | Ratio (range) | Received, msg/s |\n|---|---|---|---|", flush=True)
    for name in options.peers:
        replicas, start_peer = PEERS[name]
        for rate in options.rates:
            # Each row has new servers, so that none is still busy with an earlier row.
            with Stage() as stage:
                peer = start_peer(stage)
                try:
                    cells = compare(stage, servers.start_magnetar(stage, replicas), peer, rate, options)
                except RuntimeError as error:
                    cells = f"FAILED: {error} | |"
                    has_failed = True
                print(f"| {rate:,}/s against {peer.name}{f', {replicas} replicas' if replicas > 1 else ''} | {cells} |", flush=True)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
