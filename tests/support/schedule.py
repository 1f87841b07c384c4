"""Runs the test executables that cargo has built, several jobs at a time, and prints the time of each job.

`tests/run` calls this script. Each end-to-end test is a job and has its own process; any other executable is one job.
Many end-to-end tests mostly wait for timeouts and leases. So there is always one job for each core, and up to
EXTRA_JOBS_MAX further jobs start while the processors are idle. A failed test is never retried.
"""

import argparse
import collections
import contextlib
import json
import math
import os
import pathlib
import re
import signal
import subprocess
import sys
import tempfile
import time

IS_FULL = bool(os.environ.get("MAGNETAR_TEST_FULL"))

EXTRA_JOBS_MAX = 6

# The number of jobs is adjusted at this interval. It rises if more than IDLE_HIGH cores were idle, and falls below IDLE_LOW.
ADJUST_SECONDS = 1.0
IDLE_HIGH = 0.2
IDLE_LOW = 0.04

# These tests put a cluster under steady load, and their brokers must renew short leases in time. Only one of them runs at
# a time, and all other jobs have a lower priority.
CLUSTERS = (
    "chaos::cluster::",
    "limits::etcd_limits::outage::",
    "limits::soak::",
    "kafka::each_record_comes_once",
    "openwire::clients_go_on",
    "pulsar::scalable::a_hundredfold_load",
    "pulsar::scalable::changes_go_on",
)
OTHERS_NICENESS = 5

# These jobs can take half a minute or more. They start early, so that the run does not end with one of them alone.
LONG = (
    "access::expiry::",
    "access::links::an_unauthenticated_client_is_limited",
    "amqp::",
    "bookkeeper::",
    "chaos::ledger::",
    "journeys::console::every_action",
    "journeys::messages::unread",
    "journeys::monitoring::prometheus",
    "journeys::network::",
    "journeys::replication::replicated",
    "journeys::storage::",
    "journeys::tools::any_broker",
    "jms::",
    "kafka::",
    "kubernetes::",
    "limits::etcd_limits::",
    "limits::idle_topics::",
    "package::",
    "pulsar::scalable::",
    "rocketmq::",
    "rust::delivery::ten_thousand",
    "unit ",
)
# Long jobs are spread over this first part of the order.
LONG_SHARE = 0.5
# This job starts first, because it takes more than an hour in a full run.
LONGEST = "unit tests/simulation/cluster/tests/seeds.rs"

SLOWEST_LISTED = 20
# A job that takes longer is reported while it runs, so that the output names a test that hangs.
OVERDUE_SECONDS = 300
# A job that takes longer is killed and fails. In a full run, the upgrade tests first build the earlier releases.
TIMEOUT_SECONDS = 7200 if IS_FULL else 1800


def kill_with_descendants(pid):
    """Jobs stay in this script's process group, so that Ctrl-C reaches them. Their servers must therefore be looked up."""
    children = collections.defaultdict(list)
    for process in pathlib.Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            parent = (process / "stat").read_bytes().rpartition(b")")[2].split()[1]
            children[int(parent)].append(int(process.name))
    remaining = [pid]
    while remaining:
        pid = remaining.pop()
        remaining += children[pid]
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


class Job:
    def __init__(self, name, command, folder):
        self.name = name
        self.command = command
        self.folder = folder
        self.is_cluster = name.startswith(CLUSTERS)
        self.is_overdue = False
        # The simulation's seeds can take hours, and its search has a timeout for each seed.
        self.timeout_seconds = math.inf if name == LONGEST else TIMEOUT_SECONDS

    def start(self):
        self.output = tempfile.TemporaryFile("a+", encoding="utf-8", errors="replace")  # noqa: SIM115 (report closes it)
        priority = [] if self.is_cluster else ["nice", "-n", str(OTHERS_NICENESS)]
        self.began = time.monotonic()
        self.process = subprocess.Popen(
            [*priority, *self.command, "--nocapture"],
            cwd=self.folder,
            env={**os.environ, "CARGO_MANIFEST_DIR": self.folder},
            stdin=subprocess.DEVNULL,
            stdout=self.output,
            stderr=subprocess.STDOUT,
        )

    def has_ended(self):
        pid, status, usage = os.wait4(self.process.pid, os.WNOHANG)
        self.seconds = time.monotonic() - self.began
        if pid:
            self.process.returncode = os.WEXITSTATUS(status) if os.WIFEXITED(status) else -os.WTERMSIG(status)
            self.cpu_seconds = usage.ru_utime + usage.ru_stime
        return pid != 0

    def kill(self):
        kill_with_descendants(self.process.pid)
        print(f"\nThe job was killed because it exceeded its timeout of {self.timeout_seconds} s.", file=self.output, flush=True)
        self.timeout_seconds = math.inf

    def report(self, log):
        """Writes the job's output to the log and prints its result. Returns whether the job passed."""
        with self.output:
            self.output.seek(0)
            output = self.output.read()
        results = re.findall(r"^test result: ", output, re.MULTILINE)
        # A test that runs itself again in a namespace prints two results. Only the last one must be counted.
        if len(results) > 1:
            output = re.sub(r"^(?=test result: )", "inner ", output, count=len(results) - 1, flags=re.MULTILINE)
        has_passed = self.process.returncode == 0 and bool(results)
        verdict = "ok" if has_passed else f"FAILED ({self.process.returncode})"
        line = f"{verdict} {self.seconds:5.1f} s, CPU {self.cpu_seconds:5.1f} s  {self.name}"
        print(f"=== {line}\n{output}", file=log, flush=True)
        print(line, flush=True)
        if not has_passed:
            print("\n".join(output.splitlines()[-100:]), flush=True)
        return has_passed


def list_tests(executable, *arguments):
    listed = subprocess.check_output([executable, "--list", *arguments], text=True)
    return re.findall(r"^(\S+): test$", listed, re.MULTILINE)


def find_jobs(targets, filters):
    build = ["cargo", "test", "--workspace", "--locked", "--no-run", "--quiet", "--message-format=json-render-diagnostics"]
    for line in subprocess.check_output(build + targets, text=True).splitlines():
        built = json.loads(line)
        if not built.get("executable") or not built["profile"]["test"]:
            continue
        executable = built["executable"]
        folder = os.path.dirname(built["manifest_path"])
        if built["target"]["kind"] == ["test"] and os.path.samefile(folder, pathlib.Path(__file__).resolve().parents[1]):
            # An end-to-end test is ignored if it is left to the full run. It also runs if it is asked for by name.
            left_out = [] if IS_FULL or filters else list_tests(executable, "--ignored")
            for name in list_tests(executable, *filters):
                if name not in left_out:
                    yield Job(name, [executable, "--include-ignored", "--exact", name], folder)
        else:
            command = [executable]
            # The tests of a procedural macro link Rust's standard library dynamically.
            if built["target"]["kind"] == ["proc-macro"]:
                libraries = subprocess.check_output(["rustc", "--print", "target-libdir"], text=True).strip()
                command = ["env", f"LD_LIBRARY_PATH={libraries}", executable]
            yield Job(f"unit {os.path.relpath(built['target']['src_path'])}", command, folder)


def in_order(jobs):
    """Spreads the jobs of each suite over the run, so that tests that compute run beside tests that wait."""
    groups = collections.defaultdict(list)
    for job in sorted(jobs, key=lambda job: job.name):
        if job.is_cluster:
            groups["clusters", 0].append(job)
        else:
            groups[re.match(r"\w+", job.name)[0], LONG_SHARE if job.name.startswith(LONG) else 1].append(job)
    places = {}
    for (_, share), group in groups.items():
        for number, job in enumerate(group):
            places[job] = share * (number + 0.5) / len(group)
    return sorted(places, key=lambda job: (job.name != LONGEST, places[job]))


def idle_seconds():
    """Returns the idle time of all cores since boot. Without /proc the machine counts as busy."""
    try:
        with open("/proc/stat") as stat:
            return int(stat.readline().split()[4]) / os.sysconf("SC_CLK_TCK")
    except OSError:
        return 0


class Slots:
    """The number of jobs that may run now."""

    def __init__(self):
        cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
        self.most = max(1, int(os.environ.get("MAGNETAR_TEST_JOBS") or cores + EXTRA_JOBS_MAX))
        self.least = min(cores, self.most)
        self.count = self.least
        self.measured_at = time.monotonic()
        self.idle = idle_seconds()

    def adjust(self):
        now = time.monotonic()
        if now - self.measured_at < ADJUST_SECONDS:
            return
        idle = idle_seconds()
        idle_cores = (idle - self.idle) / (now - self.measured_at)
        self.measured_at = now
        self.idle = idle
        if idle_cores > IDLE_HIGH:
            self.count = min(self.count + 1, self.most)
        elif idle_cores < IDLE_LOW:
            self.count = max(self.count - 1, self.least)


def run(waiting, log):
    """Runs the jobs in the given order. Returns whether all passed."""
    slots = Slots()
    running = []
    have_passed = True
    while waiting or running:
        slots.adjust()
        for job in list(waiting):
            if len(running) >= slots.count:
                break
            if job.is_cluster and any(other.is_cluster for other in running):
                continue
            waiting.remove(job)
            job.start()
            running.append(job)
        time.sleep(0.02)
        for job in list(running):
            if job.has_ended():
                running.remove(job)
                have_passed &= job.report(log)
            elif job.seconds > job.timeout_seconds:
                job.kill()
            elif job.seconds > OVERDUE_SECONDS and not job.is_overdue:
                job.is_overdue = True
                print(f"still running after {OVERDUE_SECONDS} s: {job.name}", flush=True)
    return have_passed


def list_slowest(jobs):
    slowest = sorted(jobs, key=lambda job: -job.seconds)[:SLOWEST_LISTED]
    lines = [f"{job.seconds:6.0f} s, CPU {job.cpu_seconds:5.0f} s  {job.name}\n" for job in slowest]
    return f"\nThe slowest of {len(jobs)} jobs:\n{''.join(lines)}"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--log", required=True, help="the file for the output of all tests")
    parser.add_argument("--slowest", required=True, help="the file for the list of the slowest jobs")
    parser.add_argument("--targets", required=True, help="cargo's flags that select the test executables")
    parser.add_argument("filters", nargs="*", help="run only the end-to-end tests whose names contain one of these")
    arguments = parser.parse_args()
    with open(arguments.log, "w", encoding="utf-8") as log:
        jobs = in_order(find_jobs(arguments.targets.split(), arguments.filters))
        if not jobs:
            sys.exit(f"no test has a name that contains {' or '.join(arguments.filters)}")
        have_passed = run(list(jobs), log)
    pathlib.Path(arguments.slowest).write_text(list_slowest(jobs), encoding="utf-8")
    sys.exit(0 if have_passed else 1)


if __name__ == "__main__":
    main()
