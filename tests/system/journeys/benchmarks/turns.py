"""Helps the benchmarks that compare the publish latency with and without some background work."""

import contextlib
import json
import os
import pathlib
import statistics

from stage import Stage

MEMORY = "/dev/shm"
# A light and a heavy load, in messages per second.
RATES = (1_000, 10_000)


def publish_p99(on: Stage, topic: str, seconds: int, rate: int = RATES[0]) -> float:
    """Publishes `rate` unbatched messages per second, and returns the 99th percentile of their latency in ms."""
    report = on.run(f"perf produce {topic} --rate {rate} --no-batching --warmup 1 --duration {seconds} --json")
    return json.loads(report.splitlines()[-1])["latency_ms"]["p99"]


def ratio(during: list[float], without: list[float]) -> str:
    """Describes the ratio of the medians, and the range of each side's turns."""
    medians = [statistics.median(turns) for turns in (during, without)]
    sides = (f"{median:.2f} ms ({min(turns):.2f} to {max(turns):.2f})" for median, turns in zip(medians, (during, without), strict=True))
    return f"{medians[0] / medians[1]:.2f} times: {' against '.join(sides)}"


def set_idle_priority(pid: int, is_idle: bool = True) -> None:
    """Lets a process use only the CPU time that others leave, because it would run on another machine."""
    for thread in pathlib.Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(ProcessLookupError):
            os.sched_setscheduler(int(thread.name), os.SCHED_IDLE if is_idle else os.SCHED_OTHER, os.sched_param(0))
