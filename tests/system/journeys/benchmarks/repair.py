"""Measures the repair of a failed ledger disk with default settings.

usage: python -m benchmarks.repair [GIGABYTES]    MAGNETAR_BIN names the binary. The failed disk holds 2 GB by default.
"""

import os
import shutil
import sys
import time

from stage import Stage, metric, scrape, wait_for

COPY_RATE = 64 << 20
MESSAGE_BYTES = 10_000


def measure(on: Stage, gigabytes: float) -> None:
    etcd = on.etcd()
    bookies = [on.bookie(etcd, f"b{number}") for number in range(3)]
    on.broker(f"broker {etcd}")
    on.admin("topics create-subscription old -s s")
    on.run(f"perf produce old --messages {int(gigabytes * 1e9 / MESSAGE_BYTES)} --size {MESSAGE_BYTES}")
    on.admin("topics unload old")
    # The second disk is added now, so that the first one holds every entry.
    bookies[0].terminate()
    bookies[0].wait()
    damaged = on.bookie(etcd, "b0", disks=("ledgers", "added"))
    stored = sum(log.stat().st_size for log in (on.folder / "b0/ledgers").glob("*.elog"))
    os.sync()

    failed = time.monotonic()
    (on.folder / "b0/ledgers").rename(on.folder / "failed")
    wait_for(lambda: metric(scrape(damaged), "magnetar_bookie_damaged_ledgers"))
    wait_for(lambda: on.admin("bookies replicas")["beingRepaired"])
    started = time.monotonic() - failed
    wait_for(lambda: (time.sleep(0.5), metric(scrape(damaged), "magnetar_bookie_damaged_ledgers") == 0)[1], seconds=900)
    restored = time.monotonic() - failed
    assert on.admin("bookies replicas")["underReplicated"] == 0
    shutil.rmtree(on.folder / "failed")
    print(f"| {stored / 1e9:.2f} GB | {started:.1f} s | {restored:.1f} s | {stored / COPY_RATE:.1f} s |")


print("| on the failed disk | until copying starts | until all is restored | one copy at --copy-rate |")
with Stage() as stage:
    measure(stage, float(sys.argv[1]) if len(sys.argv) > 1 else 2.0)
