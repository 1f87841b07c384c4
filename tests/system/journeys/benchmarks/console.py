"""Times the journeys, and measures what an open console costs.

usage: python -m benchmarks.console [search] [letters] [console]    MAGNETAR_BIN names the binary. `search` needs faketime.
"""

import os
import pathlib
import statistics
import sys
import time

from playwright.sync_api import sync_playwright
from stage import BINARY, Stage, receive

MESSAGES = 10_000_000
THOUSANDS_OF_TOPICS = 100
PAGE_LOADS = 21
TURNS, TURN_SECONDS = 12, 10


def timed(what, work):
    began = time.monotonic()
    found = work()
    print(f"| {what} | {time.monotonic() - began:.2f} s |", flush=True)
    return found


def search(on):
    """Messages of 100 bytes, half of them yesterday's. The broker is started anew, with no file cached."""
    for topic, flags in [("batched", ""), ("unbatched", "--no-batching")]:
        on.admin(f"topics create-subscription {topic} -s s")
        half = f"perf produce {topic} --messages {MESSAGES // 2} --size 100 --keys 100000 --max-outstanding 10000 {flags}"
        for line in (half, f"client produce {topic} -k order-4711 -m needle"):
            on.run(f"-m --exclude-monotonic -f -1d {BINARY} {line}", program="faketime")
        on.run(half)
    on.process.terminate()
    on.process.wait()
    os.sync()
    for path in filter(pathlib.Path.is_file, on.folder.rglob("*")):
        with open(path) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    on.broker()
    for topic in ("batched", "unbatched"):
        for flags in ("--since 48h --key order-4711", "--grep needle"):
            assert timed(f"{MESSAGES:,} {topic}, `{flags}`", lambda: on.payloads(f"{topic} {flags}")) == ["needle"]


def letters(on):
    consumer = on.dead_letters("orders", [f"bad {number}" for number in range(20)])

    def mend():
        for letter in on.browse("orders-s-DLQ -s dead-letters"):
            on.run(f"client send orders-s-DLQ --edit {letter['id']} --replay", EDITOR="sed -i s/bad/good/")
        return receive(consumer, 20)

    assert all(message.data().startswith(b"good") for message in timed("see, edit and replay 20 dead letters", mend))


def usage(process):
    """CPU-seconds, and resident MiB."""
    fields = pathlib.Path(f"/proc/{process.pid}/stat").read_text().split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK"), int(fields[23]) * os.sysconf("SC_PAGE_SIZE") / 2**20


def console(on):
    on.admin("namespaces set-retention public/default --time -1 --size -1")
    for thousand in range(THOUSANDS_OF_TOPICS):
        on.run(f"perf produce idle{thousand} --topics 1000 --messages 1000 --max-outstanding 1 --no-batching")
    on.spawn("perf consume busy")
    on.spawn("perf produce busy --rate 20000 --size 128 --duration 1000")
    # Until the caches of broker and bookie are full.
    time.sleep(30)
    before = usage(on.process)[1]
    found = timed("which topic fills the disk", lambda: on.admin("topics list --sort size"))
    assert found["topics"][0]["name"].endswith("/busy") and found["total"]["topics"] > THOUSANDS_OF_TOPICS * 1000, found["total"]
    browser = on.enter_context(sync_playwright()).chromium.launch(executable_path=os.environ["MAGNETAR_CHROMIUM"])
    tabs = [browser.new_page(base_url=on.http) for _ in range(2)]
    # A browser that has just started is slow for any page.
    for _ in range(10):
        tabs[0].goto("/console/topic?topic=busy")
    for path in ("", "topics?sort=size", "topics?match=idle77", "readers", "topic?topic=busy", "live?topic=busy"):
        times = []
        for _ in range(PAGE_LOADS):
            assert tabs[0].goto(f"/console/{path}").ok
            times.append(tabs[0].evaluate("(([it]) => [it.responseEnd, it.loadEventStart])(performance.getEntriesByType('navigation'))"))
        answered, loaded = (f"{statistics.median(ms):.0f} ms (at most {max(ms):.0f})" for ms in zip(*times))
        print(f"| `/console/{path}` | answered in {answered}, loaded in {loaded} |", flush=True)
    tabs[1].goto("/console/topics")
    percents = {False: [], True: []}
    for is_open in [False, True, True, False] * (TURNS // 4):
        for tab in tabs:
            tab.get_by_label("Refresh").set_checked(is_open)
        began = usage(on.process)[0]
        time.sleep(TURN_SECONDS)
        percents[is_open].append(round((usage(on.process)[0] - began) * 100 / TURN_SECONDS, 1))
    for is_open, found in percents.items():
        print(f"| % of a core, the console {'open' if is_open else 'paused'} | {statistics.median(found):.1f} of {found} |")
    print(f"| resident MiB before the first list, and at the end | {before:.0f}, {usage(on.process)[1]:.0f} |")


for part in (search, letters, console):
    if part.__name__ in sys.argv or len(sys.argv) == 1:
        with Stage() as stage:
            part(stage.broker())
