"""Measures a link between two standalones over a long distance.

usage: unshare -n python -m benchmarks.links [lag] [latency] [throughput]    MAGNETAR_BIN names the binary.

Each standalone has a network namespace of its own. This program carries the IP packets between the two, and delays and drops
them, so TCP and QUIC meet the same network.
"""

import collections
import contextlib
import fcntl
import json
import os
import random
import select
import struct
import subprocess
import sys
import threading
import time

import certificates
from benchmarks.turns import MEMORY, publish_p99, ratio, set_idle_priority
from stage import BINARY, Stage, metric, wait_for

ONE_WAY_SECONDS = 0.05
TURNS, TURN_SECONDS = 11, 3
NEAR, FAR = "10.99.0.1", "10.99.0.2"
TUNSETIFF, TUN_WITHOUT_HEADER = 0x400454CA, 0x1001
# The kernel's default buffers would limit TCP to less than the link's window at this distance.
SETTINGS = "ip link set lo up; for way in r w; do echo 4096 131072 33554432 > /proc/sys/net/ipv4/tcp_${way}mem; done"


class Network:
    def __init__(self, stage):
        self.loss = 0
        holder = stage.spawn("-n sh -c 'echo; exec sleep 3600'", "unshare")
        holder.stdout.readline()
        self.far = f"-n -t {holder.pid}"
        self.ends = [os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK) for _ in range(2)]
        for end, name in zip(self.ends, (b"near", b"far"), strict=True):
            fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH", name, TUN_WITHOUT_HEADER))
        subprocess.run(["ip", "link", "set", "far", "netns", str(holder.pid)], check=True)
        self.configure(f"{SETTINGS}; ip address add {{address}}/24 dev {{device}}; ip link set {{device}} up txqueuelen 10000")
        self.carrier = threading.Thread(target=self.carry, daemon=True)
        self.carrier.start()

    def configure(self, script):
        for prefix, device, address in (([], "near", NEAR), (["nsenter", *self.far.split()], "far", FAR)):
            subprocess.run([*prefix, "sh", "-ec", script.replace("{device}", device).replace("{address}", address)], check=True)

    def carry(self):
        travelling = collections.deque()
        while True:
            timeout = max(travelling[0][0] - time.monotonic(), 0) if travelling else None
            for end in select.select(self.ends, [], [], timeout)[0]:
                due, other = time.monotonic() + ONE_WAY_SECONDS, self.ends[end == self.ends[0]]
                # The far end disappears with its namespace when the program ends.
                with contextlib.suppress(OSError):
                    for _ in range(64):
                        packet = os.read(end, 1 << 16)
                        if random.random() >= self.loss:
                            travelling.append((due, other, packet))
            now = time.monotonic()
            while travelling and travelling[0][0] <= now:
                os.write(*travelling.popleft()[1:])


class Sites:
    def __init__(self, stage):
        self.network, self.a = Network(stage), stage.broker("standalone --cluster a")
        self.b = stage.enter_context(Stage(MEMORY))
        tls = certificates.create(self.b)
        self.far = self.b.serve(f"{self.network.far} {BINARY} standalone --cluster tcp --bind {FAR} --insecure {tls} --quic", program="nsenter")
        told = self.far.told
        for cluster, scheme in (("tcp", "ssl"), ("quic", "quic")):
            url = told["quic"].replace("+quic", f"+{scheme}")
            self.a.admin(f"clusters create {cluster} --url {told['https']} --broker-url {url} --tls-trust-certs-filepath {self.b.folder}/ca.pem")
        self.a.admin("tenants create t --allowed-clusters a,tcp,quic")
        self.remote(f"admin --admin-url http://{FAR}:8080 tenants create t --allowed-clusters tcp").wait()
        self.a.admin("namespaces create t/alone")
        for link in ("tcp", "quic"):
            self.remote(f"admin --admin-url http://{FAR}:8080 namespaces create t/{link}").wait()
            self.a.admin(f"namespaces create t/{link}")
            self.a.admin(f"namespaces set-clusters t/{link} --clusters a,{link}")

    def remote(self, line):
        return self.b.spawn(f"{self.network.far} {BINARY} {line}", "nsenter")

    def produce(self, topic, flags):
        return json.loads(self.a.run(f"perf produce {topic} {flags} --json").splitlines()[-1])

    def backlog(self, topic, link):
        return json.loads(self.a.text(f"/admin/v2/persistent/{topic}/stats"))["replication"][link]["replicationBacklog"]

    def lag_p99(self, link):
        topic = f"t/{link}/lag{random.randrange(10**9)}"
        consumer = self.remote(f"perf consume {topic} --service-url pulsar://{FAR}:6650 --warmup 5 --duration 6 --json")
        self.produce(topic, "--rate 200 --no-batching --duration 11")
        return json.loads(consumer.stdout.read().splitlines()[-1])["latency_ms"]["p99"]

    def throughput(self, link, messages):
        """Returns the rate at which a backlog drains, and the time from the end of a cut until it starts to."""
        topic = f"t/{link}/bulk"
        self.produce(topic, "--messages 1")
        wait_for(lambda: self.backlog(topic, link) == 0)
        self.network.loss = 1
        self.produce(topic, f"--messages {messages}")
        self.produce("t/alone/waiting", "--rate 10 --duration 3")
        self.network.loss, mended, entries = 0, time.monotonic(), self.backlog(topic, link)
        wait_for(lambda: self.backlog(topic, link) < entries)
        moving = time.monotonic()
        wait_for(lambda: self.backlog(topic, link) < 0.8 * entries)
        began, left = time.monotonic(), self.backlog(topic, link)
        wait_for(lambda: self.backlog(topic, link) == 0, seconds=120)
        return messages * 1024 / 1e6 * left / entries / (time.monotonic() - began), moving - mended

    def publish_ratio(self):
        turns = [[publish_p99(self.a, f"t/{name}/local", TURN_SECONDS) for name in ("tcp", "alone")] for _ in range(TURNS)]
        return ratio(*map(list, zip(*turns, strict=True)))


def lag(sites):
    for loss in (0, 0.02):
        sites.network.loss = loss
        for link in ("tcp", "quic"):
            print(f"| lag p99 at 200 msg/s, {link}, {loss:.0%} loss | {sites.lag_p99(link):.0f} ms |", flush=True)


def latency(sites):
    """The remote cluster and the network stand for other machines, so they get only idle CPU time."""
    set_idle_priority(sites.far.pid)
    os.sched_setscheduler(sites.network.carrier.native_id, os.SCHED_IDLE, os.sched_param(0))
    print(f"| publish p99 with a link | {sites.publish_ratio()} |", flush=True)
    sites.network.loss = 1
    print(f"| publish p99 while the remote cluster is unreachable | {sites.publish_ratio()} |", flush=True)
    set_idle_priority(sites.far.pid, is_idle=False)
    os.sched_setscheduler(sites.network.carrier.native_id, os.SCHED_OTHER, os.sched_param(0))


def throughput(sites):
    # Larger packets keep this program from limiting TCP. QUIC does not use them.
    sites.network.configure("ip link set {device} mtu 9000")
    for link, messages in (("quic", 200_000), ("tcp", 500_000)):
        rate, pause = sites.throughput(link, messages)
        memory = metric(sites.a.text("/metrics/summary"), "process_resident_memory_bytes") / 1e6
        print(f"| one topic, {link} | {rate:.0f} MB/s, moving {pause:.1f} s after a cut, with {memory:.0f} MB of memory |", flush=True)


with Stage() as shared:
    both = Sites(shared)
    for part in (lag, latency, throughput):
        if part.__name__ in sys.argv or len(sys.argv) == 1:
            both.network.loss = 0
            part(both)
