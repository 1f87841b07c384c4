"""Measures tiered storage and restores.

usage: python -m benchmarks.objects [read] [steady] [latency] [restore]    MAGNETAR_BIN names the binary.
"""

import json
import os
import sys
import time

from benchmarks.turns import MEMORY, RATES, publish_p99, ratio, set_idle_priority
from s3 import S3
from stage import Stage, wait_for

TOPICS, LEDGER_ENTRIES = 1_000, 50_000
TURNS, TURN_SECONDS = 5, 8


def standalone(stage, store, parent=None):
    on = stage.enter_context(Stage(parent)).broker(f"standalone {store}")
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


def distant_store(stage):
    """Starts a store that stands for one on other machines."""
    store = S3(stage.enter_context(Stage(MEMORY)))
    store.endpoint = f"http://127.0.0.1:{store.port}"
    set_idle_priority(store.process.pid)
    return store


def steady(stage, _):
    """Compares a topic whose ledgers are offloaded, verified and released as they close with one that keeps them."""
    store = distant_store(stage)
    for rate in RATES:
        on, turns = standalone(stage, store.flag(f"steady{rate}")), {"kept": [], "offloaded": []}
        # Each turn fills whole ledgers, and begins in the middle of one.
        seconds = max(LEDGER_ENTRIES // rate, 10) - 1
        for topic in turns:
            on.run(f"perf produce {topic} --messages {LEDGER_ENTRIES // 2} --no-batching")
        offload(on, "offloaded")
        for _ in range(TURNS):
            for topic, found in turns.items():
                found.append(publish_p99(on, topic, seconds, rate))
        assert len(store.objects(f"steady{rate}")) >= 2 * TURNS
        print(f"| p99 at {rate} msg/s, offloaded as they arrive | {ratio(turns['offloaded'], turns['kept'])} |", flush=True)
        on.close()


def latency(stage, _):
    """Offloads a backlog at the default rate. In the control, another standalone does so in memory and at idle priority."""
    store = distant_store(stage)
    for rate, is_control in [*((rate, False) for rate in RATES), (RATES[0], True)]:
        flag = store.flag(f"latency{rate}{is_control}")
        on, during, without = standalone(stage, flag), [], []
        offloader = standalone(stage, flag, MEMORY) if is_control else on
        for turn in range(TURNS):
            fill(offloader, f"old{turn}", 66_000 * (TURN_SECONDS + 2))
        set_idle_priority(offloader.process.pid, is_control)
        # The disk and the bookie need a while to recover from the fill.
        os.sync()
        publish_p99(on, "live", 2 * TURN_SECONDS, rate)
        for turn in range(TURNS):
            without.append(publish_p99(on, "live", TURN_SECONDS, rate))
            finish = offload(offloader, f"old{turn}", keep_on_bookies=True)
            during.append(publish_p99(on, "live", TURN_SECONDS, rate))
            finish()
        print(f"| p99 at {rate} msg/s while {'another process' if is_control else 'it'} offloads | {ratio(during, without)} |", flush=True)
        offloader.close()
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


for part in (read, steady, latency, restore):
    if part.__name__ in sys.argv or len(sys.argv) == 1:
        with Stage() as shared:
            part(shared, S3(shared))
