"""Finds the pauses of a lightly loaded standalone, and says what its threads and the disk did during each one.

Usage: stalls.py BINARY [SECONDS], with the Python of `./tests/run`. The data goes to a new directory below TMPDIR.

A Kafka producer sends 1,000 records a second without lingering, first on a new data directory, and then after a burst of
1 GB whose topic is deleted. Two controls run beside it: a loop that syncs one block of its own file, and a loop that only
sleeps. A pause that a control has too is the disk's or the machine's, although the server's own IO can be its cause.
The disk is therefore also measured alone, before the server starts.
"""

import mmap
import multiprocessing
import os
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from confluent_kafka import KafkaError, Message, Producer
from confluent_kafka.admin import AdminClient, NewTopic

PAUSE_SECONDS: float = 0.010
RATE: int = 1_000
VALUE: bytes = os.urandom(1024)
BURST_RECORDS: int = 1_000_000
# The positions of the sectors that were read, written and discarded, in a block device's `stat` file.
SECTORS: dict[str, int] = {"read": 2, "written": 6, "discarded": 13}

# The start and the end of an event on the monotonic clock, and its description.
Event = tuple[float, float, str]


def sync_loop(folder: Path, _server: int) -> Iterator[Event]:
    file = os.open(folder / "control", os.O_CREAT | os.O_WRONLY | os.O_DIRECT | os.O_DSYNC)
    block = mmap.mmap(-1, 4096)
    while True:
        began = time.monotonic()
        os.pwrite(file, block, 0)
        if time.monotonic() - began > PAUSE_SECONDS / 2:
            yield began, time.monotonic(), "a plain sync paused too"
        time.sleep(0.004)


def watch_loop(folder: Path, server: int) -> Iterator[Event]:
    """Reports its own delays, the server's threads that wait in the kernel, and large transfers of the disk."""
    device = folder.stat().st_dev
    stat = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    before = stat.read_text().split()
    while True:
        began = time.monotonic()
        time.sleep(0.004)
        now = time.monotonic()
        if now - began > PAUSE_SECONDS:
            yield began, now, "a sleep paused too"
        after = stat.read_text().split()
        for name, column in SECTORS.items():
            if int(after[column]) - int(before[column]) > 2048:
                yield began, now, f"over 1 MiB {name}"
        before = after
        for thread in Path(f"/proc/{server}/task").iterdir():
            with suppress(OSError):
                name, state = (thread / "stat").read_text().split("(", 1)[1].rsplit(") ", 1)
                if state.startswith("D"):
                    yield now, now, f"{name} in {(thread / 'wchan').read_text()}"


Loop = Callable[[Path, int], Iterator[Event]]


def record(loop: Loop, folder: Path, server: int, output: Path) -> None:
    with output.open("w", buffering=1) as lines:
        for began, ended, what in loop(folder, server):
            print(began, ended, what, file=lines)


@contextmanager
def controls(folder: Path, server: int) -> Iterator[list[Event]]:
    """Runs the controls, and fills the list with their events afterwards."""
    events: list[Event] = []
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        outputs = {loop: Path(memory, loop.__name__) for loop in (sync_loop, watch_loop)}
        spawn = multiprocessing.get_context("spawn")
        processes = [spawn.Process(target=record, args=(loop, folder, server, output), daemon=True) for loop, output in outputs.items()]
        for process in processes:
            process.start()
        # Their start takes both cores.
        time.sleep(2)
        yield events
        for process in processes:
            process.kill()
        for output in outputs.values():
            for line in output.read_text().splitlines():
                began, ended, what = line.split(" ", 2)
                events.append((float(began), float(ended), what))


def measure_disk(seconds: int) -> None:
    """Syncs one block at the producer's rate. No server can have shorter pauses than this loop."""
    latencies: list[float] = []
    block = mmap.mmap(-1, 4096)
    with tempfile.TemporaryDirectory() as folder:
        file = os.open(Path(folder, "control"), os.O_CREAT | os.O_WRONLY | os.O_DIRECT | os.O_DSYNC)
        end = time.monotonic() + seconds
        while (began := time.monotonic()) < end:
            os.pwrite(file, block, 0)
            latencies.append(time.monotonic() - began)
            time.sleep(max(0, 1 / RATE - latencies[-1]))
        os.close(file)
    report("the disk alone", latencies)


def report(title: str, latencies: list[float]) -> None:
    ordered = sorted(latencies)
    p50, p99, p999 = (ordered[int(len(ordered) * share)] * 1e3 for share in (0.5, 0.99, 0.999))
    print(f"{title}: p50 {p50:.1f}, p99 {p99:.1f}, p99.9 {p999:.1f}, max {ordered[-1] * 1e3:.0f} ms", flush=True)


def light_load(bootstrap: str, seconds: int) -> list[tuple[float, float]]:
    """Returns the times at which each record was sent and acknowledged."""
    producer = Producer({"bootstrap.servers": bootstrap, "linger.ms": 0})
    producer.produce("light", VALUE)
    producer.flush()
    times: list[tuple[float, float]] = []

    def send() -> None:
        began = time.monotonic()

        def note(error: KafkaError | None, message: Message) -> None:
            if error:
                raise RuntimeError(error)
            times.append((began, began + message.latency()))

        producer.produce("light", VALUE, on_delivery=note)

    start = time.monotonic()
    for number in range(RATE * seconds):
        time.sleep(max(0, start + number / RATE - time.monotonic()))
        send()
        producer.poll(0)
    producer.flush()
    return times


def burst(admin: AdminClient, bootstrap: str) -> None:
    admin.create_topics([NewTopic("burst", 3)])["burst"].result()
    producer = Producer({"bootstrap.servers": bootstrap})
    for _ in range(BURST_RECORDS):
        while len(producer) > 50_000:
            producer.poll(0.005)
        producer.produce("burst", VALUE)
    producer.flush()
    admin.delete_topics(["burst"])["burst"].result()


def measure(title: str, bootstrap: str, folder: Path, server: int, seconds: int) -> None:
    with controls(folder, server) as events:
        times = light_load(bootstrap, seconds)
    report(title, [ended - began for began, ended in times])
    pauses: list[tuple[float, float]] = []
    for began, ended in sorted(times):
        if ended - began <= PAUSE_SECONDS:
            continue
        if pauses and began <= pauses[-1][1]:
            began = pauses.pop()[0]
        pauses.append((began, ended))
    for began, ended in pauses:
        during = Counter(what for first, last, what in events if first <= ended and last >= began)
        notes = "; ".join(f"{what} ({count})" for what, count in during.most_common())
        print(f"  at {began - times[0][0]:5.1f} s for {(ended - began) * 1e3:3.0f} ms: {notes}", flush=True)


def main() -> None:
    binary = Path(sys.argv[1]).resolve()
    seconds = int(sys.argv[2]) if len(sys.argv) > 2 else 60
    measure_disk(seconds)
    command = [str(binary), "standalone", "--broker-port", "0", "--http-port", "0", "--kafka-port", "0"]
    with tempfile.TemporaryDirectory() as folder, subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
        try:
            ready = re.search(r"kafka=(?:\w+://)?(\S+)", server.stdout.readline() if server.stdout else "")
            if not ready:
                raise RuntimeError("the standalone did not start")
            admin = AdminClient({"bootstrap.servers": ready[1]})
            admin.create_topics([NewTopic("light", 1)])["light"].result()
            measure("on a new data directory", ready[1], Path(folder), server.pid, seconds)
            burst(admin, ready[1])
            measure("after a burst", ready[1], Path(folder), server.pid, seconds)
        finally:
            server.kill()


if __name__ == "__main__":
    main()
