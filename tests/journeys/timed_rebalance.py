"""Measures a rebalance from three bookies to six under load: the table of docs/benchmarks.md#rebalancing.

usage: timed_rebalance.py [RATE...]    MAGNETAR_BIN names the binary. Each rate is a value of --rate.
"""

import json
import statistics
import sys

from stage import Stage

TURNS, TURN_SECONDS = 4, 3

with Stage() as on:
    etcd = on.etcd()
    for number in range(3):
        on.bookie(etcd, f"b{number}")
    on.broker(f"broker {etcd} --ledger-entries-max 100 --lease 20")
    on.admin("topics create-subscription old -s s")
    on.run("perf produce old --messages 400000 --size 1024")
    on.admin("topics unload old")
    on.process.terminate()
    on.process.wait()
    for number in range(3, 6):
        on.bookie(etcd, f"b{number}")
    on.broker(f"broker {etcd}")

    def p99():
        report = on.run(f"perf produce live --rate 1000 --no-batching --warmup 1 --duration {TURN_SECONDS} --json")
        return json.loads(report.splitlines()[-1])["latency_ms"]["p99"]

    p99()
    for rate in sys.argv[1:] or ["16MiB"]:
        before, during = [], []
        for _ in range(TURNS):
            before.append(p99())
            rebalance = on.spawn(f"bookie rebalance {etcd} --rate {rate}")
            during.append(p99())
            assert rebalance.poll() is None, "the rebalance must last for the whole turn"
            rebalance.terminate()
            rebalance.wait()
        print(f"| {rate}/s | {statistics.median(during) / statistics.median(before):.2f} times: {during} against {before} ms |", flush=True)
