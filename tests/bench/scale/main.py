"""Runs many topics on two brokers, four bookies and one etcd, with faults and a restart. See docs/reference/benchmarks.md.

Start it as `bench scale`, or with the Python of `./tests/run` and MAGNETAR_BIN.
"""

import argparse
import concurrent.futures
import gc
import pathlib
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence

from client import Client
from cluster import LEASE_SECONDS, Cluster, request
from report import Report, costs, cpu_shares
from stage import Stage, wait_for
from topics import Topics
from views import run_command, time_views

# The idle cost is printed for several periods, so that the remains of earlier work can be told from routine work.
IDLE_PERIODS = 3
IDLE_PERIOD_SECONDS = 10
# The brokers keep a few topics of their own loaded.
OWN_TOPICS_MAX = 100
# The brokers count their loaded topics at this interval.
LOAD_REPORT_SECONDS = 5
# A long step prints its costs and the servers' sizes after about this many topics.
STRETCH_TOPICS = 100_000
CONCURRENT_REQUESTS = 8
CONCURRENT_DELETIONS = 4
UNLOAD_TIMEOUT_SECONDS = 120
DELETION_TIMEOUT_SECONDS = 600
BACKUP_TIMEOUT_SECONDS = 3 * 3600
# The numbers of a topic's messages. Only the first goes to every topic.
FIRST, AFTER_UNLOAD, BEFORE_FAULTS, WITHOUT_BROKER, WITHOUT_BOOKIE = range(5)


class Run:
    def __init__(self, cluster: Cluster, options: argparse.Namespace) -> None:
        self.cluster = cluster
        self.options = options
        self.topics = Topics(options.topics, options.tenants)
        self.report = Report(cluster)
        self.client = Client(self.topics, self.broker_addresses, options.in_flight, self.report.show_progress)
        self.created = 0

    def broker_addresses(self) -> list[str]:
        return [broker.address for broker in self.cluster.running_brokers()]

    def wait_for_unloading(self, loaded_max: int) -> None:
        def is_done() -> bool:
            if self.cluster.loaded_topics() <= loaded_max + OWN_TOPICS_MAX:
                return True
            self.report.show_progress()
            time.sleep(1)
            return False

        wait_for(is_done, lambda: f"at most {loaded_max:,} topics are loaded", UNLOAD_TIMEOUT_SECONDS + self.options.idle_topics)

    def in_waves(self, topics: Sequence[int], visit: Callable[[Sequence[int]], None]) -> None:
        """Visits `--active` topics at a time. The brokers unload one wave while the client visits the next."""
        active = self.options.active
        stretch_start = 0
        before = self.report.read()
        for start in range(0, len(topics), active):
            if start >= stretch_start + STRETCH_TOPICS:
                after = self.report.read()
                self.report.print(f"  for each of the topics from {stretch_start:,} to {start:,}: {costs(before, after, start - stretch_start)}")
                self.report.print_sizes(self.created or start)
                stretch_start = start
                before = after
            if start:
                with self.report.guard("wait for the unloading of an earlier wave"):
                    self.wait_for_unloading(active)
            visit(topics[start : start + active])
            if start == 0:
                self.report.print(f"  with the first {min(active, len(topics)):,} topics active:")
                self.report.print_sizes(min(active, len(topics)))
            self.client.disconnect()

    def create_tenants(self) -> None:
        def create(number: int) -> None:
            admin = f"{self.cluster.admin_url()}/admin/v2"
            request("PUT", f"{admin}/tenants/{self.topics.tenant(number)}", {"allowedClusters": ["standalone"]})
            request("PUT", f"{admin}/namespaces/{self.topics.namespace(number)}")

        with self.report.step(f"create {self.topics.tenants:,} tenants"), concurrent.futures.ThreadPoolExecutor(CONCURRENT_REQUESTS) as pool:
            list(pool.map(create, range(self.topics.tenants)))
        self.report.print_sizes(0)

    def create_topics(self) -> None:
        with self.report.step("create the topics, each with a subscription and a message", self.topics.count) as step:
            self.in_waves(range(self.topics.count), lambda wave: self.client.publish(wave, FIRST, step.tally))
        self.created = step.tally.done
        self.report.print_sizes(self.created)

    def stay_idle(self) -> None:
        with self.report.step("wait until the last topics are unloaded"):
            time.sleep(LOAD_REPORT_SECONDS)
            self.wait_for_unloading(0)
        with self.report.step("do nothing", self.created):
            for _ in range(IDLE_PERIODS):
                before = self.report.read()
                time.sleep(IDLE_PERIOD_SECONDS)
                shares = cpu_shares(before, self.report.read())
                self.report.print(f"  in {IDLE_PERIOD_SECONDS} s: {shares}; then {self.cluster.loaded_topics():,} loaded topics")
        self.report.print_sizes(self.created)

    def use_views(self) -> None:
        active = self.topics.sample(self.options.active)
        with self.report.step("open unloaded topics of all tenants, each with a producer and a message", len(active)) as step:
            self.client.publish(active, AFTER_UNLOAD, step.tally)
        self.report.print_sizes(self.created)
        with self.report.step("use the views while those topics are active"), self.client.staying_connected():
            time_views(self.cluster, self.report, self.topics.name(active[-1]).decode())
        self.client.disconnect()

    def kill_servers(self) -> None:
        # The leader's death is the harder case, because the other broker must first win the election.
        victim = self.cluster.leader()
        bundles = self.cluster.bundles_of(victim)
        active = self.topics.sample(self.options.active, bundles)
        with self.report.step("open topics of all tenants on the leader", len(active)) as step:
            self.client.publish(active, BEFORE_FAULTS, step.tally)
        orphans = self.client.attached_to(victim.address)
        owned = f"{len(orphans):,} active topics and {sum(map(len, bundles.values())):,} bundles"
        with self.report.step(f"kill the leader, which has {owned}, and publish to each of those topics", len(orphans)) as step:
            victim.reap()
            self.client.publish(orphans, WITHOUT_BROKER, step.tally)
            elapsed = time.monotonic() - step.began
            self.report.print(f"  {step.tally.done:,} have acknowledged after the lease of {LEASE_SECONDS} s plus {elapsed - LEASE_SECONDS:.1f} s")
        with self.report.step("kill a bookie, and publish to the same topics", len(orphans)) as step:
            self.cluster.bookies[0].reap()
            self.client.publish(orphans, WITHOUT_BOOKIE, step.tally)
        self.report.print_sizes(self.created)

    def restart(self) -> None:
        self.client.disconnect()
        with self.report.step("stop all servers"):
            for server in self.cluster.stop():
                self.report.fail("stop all servers", f"{server} did not stop cleanly")
        with self.report.step("start all servers"):
            self.cluster.start()
        self.report.print_sizes(self.created)

    def read_back(self) -> None:
        with self.report.step("read every message through its subscription, and compare it", self.created) as step:
            self.in_waves(self.topics.created(), lambda wave: self.client.read(wave, step.tally))
        self.report.print(f"  {step.tally.done:,} of {self.created:,} topics have delivered all their messages")
        self.report.print_sizes(self.created)

    def compact_etcd(self) -> None:
        with self.report.step("compact etcd's history"):
            self.cluster.compact_etcd()
        self.report.print_sizes(self.created)

    def back_up(self) -> None:
        for title in ("create the first backup", "create a backup when nothing has changed") if self.options.backups else ():
            with self.report.step(title, self.created):
                run_command(self.cluster, "backup create", BACKUP_TIMEOUT_SECONDS)
            self.report.print_sizes(self.created)

    def delete_namespaces(self) -> None:
        namespaces = [self.topics.namespace(number) for number in range(min(self.options.delete, self.topics.tenants))]
        count = sum(map(bool, self.topics.acknowledged[: len(namespaces) * self.topics.per_tenant]))
        if not namespaces:
            return

        def exists(namespace: str) -> bool:
            # A deletion removes this record last. The REST API may hide a namespace before that.
            return "kvs" in self.cluster.read_key(f"/admin/policies/{namespace}")

        def delete(namespace: str) -> float:
            began = time.monotonic()
            request("DELETE", f"{self.cluster.admin_url()}/admin/v2/namespaces/{namespace}?force=true", timeout=DELETION_TIMEOUT_SECONDS)
            self.report.show_progress()
            return time.monotonic() - began

        assert all(map(exists, namespaces)), "etcd lacks the record of a namespace"
        with self.report.step(f"delete {len(namespaces):,} namespaces, {CONCURRENT_DELETIONS} at a time, until they are gone", count) as step:
            with concurrent.futures.ThreadPoolExecutor(CONCURRENT_DELETIONS) as pool:
                slowest = max(pool.map(delete, namespaces))
            self.report.print(f"  the slowest request returned after {slowest:.2f} s")
            while namespaces:
                if not exists(namespaces[-1]):
                    namespaces.pop()
                elif time.monotonic() > step.began + DELETION_TIMEOUT_SECONDS:
                    raise TimeoutError(f"{sum(map(exists, namespaces)):,} namespaces still exist")
                else:
                    self.report.show_progress()
                    time.sleep(0.05)
            self.report.print(f"  {count / (time.monotonic() - step.began):,.0f} topics a second")
        self.report.print_sizes(self.created - count)

    def run(self) -> int:
        self.cluster.start()
        self.create_tenants()
        self.create_topics()
        parts = [self.stay_idle, self.use_views, self.kill_servers, self.restart, self.read_back, self.compact_etcd, self.back_up, self.delete_namespaces]
        for part in parts if self.created else []:
            with self.report.guard(part.__name__.replace("_", " ")):
                part()
        failures = "; ".join(dict.fromkeys(self.report.failures))
        self.report.print(f"\nThe run took {time.monotonic() - self.report.began:.0f} s. " + (f"FAILED: {failures}" if failures else "No step failed."))
        return int(bool(failures))


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("bench scale", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--topics", type=int, default=1_000_000, help="number of topics")
    parser.add_argument("--tenants", type=int, default=1_000, help="number of tenants, each with one namespace")
    parser.add_argument("--active", type=int, default=20_000, help="number of topics that have a client at the same time")
    parser.add_argument("--in-flight", type=int, default=1_000, help="number of topics with an open request")
    parser.add_argument("--idle-topics", type=int, default=5, help="seconds after which a broker unloads an idle topic")
    parser.add_argument("--backups", action="store_true", help="also time two backups in a row")
    parser.add_argument("--delete", type=int, default=100, help="number of namespaces to delete at the end")
    parser.add_argument("--broker-flags", default="", help="further flags, as in --broker-flags='--memory 4GiB'")
    parser.add_argument("--bookie-flags", default="", help="further flags")
    options = parser.parse_args()
    if not (0 < options.topics <= 10_000_000 and 0 < options.tenants <= 100_000):
        parser.error("--topics must be from 1 to 10,000,000, and --tenants from 1 to 100,000")
    if min(options.active, options.in_flight, options.idle_topics) < 1:
        parser.error("--active, --in-flight and --idle-topics must be greater than zero")
    return options


def main() -> int:
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # The client's many objects form no cycles, so frequent collections would only cost time.
    gc.set_threshold(1_000_000)
    logs = pathlib.Path(tempfile.mkdtemp(prefix="bench-scale-logs-"))
    print(f"{options.topics:,} topics, {options.active:,} of them active. The servers' logs are kept in {logs}.", flush=True)
    store = "--object-store ./backups?offload=false" if options.backups else ""
    with Stage() as stage:
        cluster = Cluster(stage, logs, f"--idle-topics {options.idle_topics}s {store} {options.broker_flags}", options.bookie_flags)
        return Run(cluster, options).run()


if __name__ == "__main__":
    sys.exit(main())
