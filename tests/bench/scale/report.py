"""Measures each step of a run, and prints its figures as soon as it ends. Progress goes to standard error."""

import contextlib
import dataclasses
import sys
import time
from collections.abc import Iterator

from client import Tally
from cluster import KINDS, Cluster
from stage import metric

PROGRESS_SECONDS = 15


@dataclasses.dataclass
class Reading:
    """The counters of the cluster at one moment."""

    time: float
    cpu_seconds: dict[str, float]
    etcd_requests: float


@dataclasses.dataclass
class Step:
    title: str
    # The number of topics that the step works on.
    topics: int
    began: float
    tally: Tally = dataclasses.field(default_factory=Tally)


def cpu_used(before: Reading, after: Reading) -> dict[str, float]:
    return {kind: total - before.cpu_seconds[kind] for kind, total in after.cpu_seconds.items()}


def cpu_shares(before: Reading, after: Reading) -> str:
    elapsed = after.time - before.time
    return ", ".join(f"{kind} {used:.2f} s ({used / elapsed:.1%} of a core)" for kind, used in cpu_used(before, after).items())


def costs(before: Reading, after: Reading, topics: int) -> str:
    """Describes the cost of each of the topics that were visited between two readings."""
    cpu = ", ".join(f"{kind} {used / topics * 1e6:,.1f} µs" for kind, used in cpu_used(before, after).items())
    requests = (after.etcd_requests - before.etcd_requests) / topics
    return f"wall time {(after.time - before.time) / topics * 1e6:,.1f} µs, {cpu}, {requests:.2f} etcd requests"


class Report:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.began = self.last_progress = time.monotonic()
        self.current = Step("", 0, self.began)
        self.failures: list[str] = []

    def print(self, line: str) -> None:
        print(line, flush=True)

    def fail(self, title: str, reason: object) -> None:
        self.failures.append(title)
        self.print(f"  FAILED: {title}: {reason}")

    @contextlib.contextmanager
    def guard(self, title: str) -> Iterator[None]:
        """Reports an exception as a failure, so that the run goes on."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - The other steps still run, and the exit code reports the failure.
            self.fail(title, f"{type(error).__name__}: {error}")

    @contextlib.contextmanager
    def step(self, title: str, topics: int = 0) -> Iterator[Step]:
        minutes, seconds = divmod(int(time.monotonic() - self.began), 60)
        self.print(f"\n[{minutes}:{seconds:02}] {title}")
        before = self.read()
        step = self.current = Step(title, topics, before.time)
        self.last_progress = step.began
        finished_topics = 0
        try:
            with self.guard(title):
                yield step
                finished_topics = topics
        finally:
            # An interrupted run also prints the figures of its last step.
            after = self.read()
            self.print(f"  wall time: {after.time - before.time:.2f} s")
            self.print(f"  CPU time: {cpu_shares(before, after)}")
            if count := step.tally.done or finished_topics:
                self.print(f"  for each of {count:,} topics: {costs(before, after, count)}")
            self.print_tally(step)
        for server in self.cluster.reap_crashed():
            self.fail(title, f"{server} has crashed")

    def read(self) -> Reading:
        requests = self.etcd_requests()
        return Reading(time.monotonic(), self.cluster.cpu_seconds(), requests)

    def etcd_requests(self) -> float:
        try:
            return metric(self.cluster.etcd_metrics(), "grpc_server_started_total")
        except OSError:
            return float("nan")

    def print_tally(self, step: Step) -> None:
        tally = step.tally
        for reason, count in tally.retries.most_common(5):
            self.print(f"  {count:,} retries: {reason}")
        if tally.duplicates:
            self.print(f"  {tally.duplicates:,} messages were stored twice, as a retry may cause")
        if tally.failed:
            self.fail(step.title, "\n    ".join([f"{tally.failed:,} topics, among them:", *tally.first_failures]))

    def print_sizes(self, topics: int) -> None:
        """Prints the servers' memory and etcd's size, in total and divided by this number of topics."""

        def size(total: float) -> str:
            return f"{total / 1e6:,.0f} MB" + (f" ({total / topics:,.0f} B per topic)" if topics else "")

        for title, field in (("resident memory", "VmRSS"), ("anonymous memory", "RssAnon")):
            self.print(f"  {title}: " + ", ".join(f"{kind} {size(self.cluster.memory_bytes(kind, field))}" for kind in KINDS))
        with self.guard("read etcd's size"):
            text = self.cluster.etcd_metrics()
            total = metric(text, "etcd_mvcc_db_total_size_in_bytes")
            in_use = metric(text, "etcd_mvcc_db_total_size_in_use_in_bytes")
            self.print(f"  etcd's database: {size(total)}, in use {size(in_use)}, {metric(text, 'etcd_debugging_mvcc_keys_total'):,.0f} keys")

    def show_progress(self) -> None:
        now = time.monotonic()
        if now < self.last_progress + PROGRESS_SECONDS:
            return
        self.last_progress = now
        step = self.current
        rate = step.tally.done / (now - step.began)
        line = f"  ... {now - step.began:.0f} s"
        if rate:
            line += f", {step.tally.done:,} of {step.topics:,} topics, {rate:,.0f}/s, {(step.topics - step.tally.done) / rate:.0f} s left"
        for reason, count in step.tally.retries.most_common(1):
            line += f", {step.tally.failed:,} failed, {count:,} retries after: {reason}"
        print(line, file=sys.stderr, flush=True)
