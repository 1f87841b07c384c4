"""Measures tiered storage and restores: the table of docs/benchmarks.md#tiered-storage-and-backups.

usage: timed_objects.py [read] [latency] [restore]    MAGNETAR_BIN names the binary.
"""

import itertools
import json
import os
import sys
import time

from s3 import S3
from stage import Stage, wait_for
from turns import MEMORY, RATES, publish_p99, ratio, set_idle_priority

TOPICS = 1_000
TURNS, TURN_SECONDS = 5, 8


def standalone(stage, store):
    on = stage.enter_context(Stage()).broker(f"standalone {store}")
    on.admin("namespaces set-retention public/default --time -1 --size -1")
    return on


def fill(on, topic, messages):
    on.run(f"perf produce {topic} --messages {messages} --size 1024")
    on.admin(f"topics unload {topic}")


def offload(on, topic, keep_on_bookies=False):
    """Starts to offload, and returns a function that waits until that is done."""
    on.admin(f"topics set-offload-policies {topic} --size 0 --lag {'1d' if keep_on_bookies else 0}")
    on.admin(f"topics stats {topic}")
    path = f"/admin/v2/persistent/public/default/{topic}/internalStats"
    done = "offloaded" if keep_on_bookies else "bookkeeperDeleted"
    return lambda: wait_for(lambda: all(ledger.get(done) or not ledger["entries"] for ledger in json.loads(on.text(path))["ledgers"]), seconds=300)


def read(stage, s3):
    messages, on = 1_500_000, standalone(stage, f"{s3.flag('read')} --offload-rate 0")
    fill(on, "cold", messages)
    offload(on, "cold")()
    for delay in (0.05, 0, 0.05, 0, 0.05):
        on.process.terminate()
        on.process.wait()
        on.broker(f"standalone {s3.flag('read')}")
        s3.delay, began = delay, time.monotonic()
        on.run(f"perf consume cold -s s{began} --position earliest --messages {messages}")
        print(f"| cold read, {delay * 1000:.0f} ms added | {messages * 1024 / 1e6 / (time.monotonic() - began):.0f} MB/s |", flush=True)
    s3.delay = 0


def latency(stage, s3):
    """The first store stands for one on other machines. The second competes for the disk and the cores."""
    distant = S3(stage.enter_context(Stage(MEMORY)))
    distant.endpoint = f"http://127.0.0.1:{distant.port}"
    set_idle_priority(distant.process.pid)
    stores = (("in memory, at idle priority", distant), ("on the same disk", s3))
    for (name, store), rate in itertools.product(stores, RATES):
        on, during, without = standalone(stage, store.flag(f"latency{rate}")), [], []
        for turn in range(TURNS):
            fill(on, f"old{turn}", 66_000 * (TURN_SECONDS + 2))
        # The disk and the bookie need a while to recover from the fill.
        os.sync()
        publish_p99(on, "live", 2 * TURN_SECONDS, rate)
        for turn in range(TURNS):
            without.append(publish_p99(on, "live", TURN_SECONDS, rate))
            finish = offload(on, f"old{turn}", keep_on_bookies=True)
            during.append(publish_p99(on, "live", TURN_SECONDS, rate))
            finish()
        print(f"| p99 at {rate} msg/s while offloading to SeaweedFS {name} | {ratio(during, without)} |", flush=True)
        on.close()


def restore(stage, s3):
    old, new = standalone(stage, s3.flag("restore")), standalone(stage, s3.flag("restore"))
    old.run(f"perf produce t --topics {TOPICS} --messages {100 * TOPICS} --no-batching")
    began = time.monotonic()
    old.run("backup create")
    print(f"| backup of {TOPICS} topics | {time.monotonic() - began:.1f} s |")
    old.close()
    began = time.monotonic()
    new.run("backup restore latest")
    print(f"| restore | {time.monotonic() - began:.1f} s |")
    new.run(f"perf consume t --topics {TOPICS} --position earliest --messages {100 * TOPICS}")
    print(f"| restore, and a read of all messages | {time.monotonic() - began:.1f} s |")


for part in (read, latency, restore):
    if part.__name__ in sys.argv or len(sys.argv) == 1:
        with Stage() as shared:
            part(shared, S3(shared))
