"""Runs etcd, the bookies and the brokers as processes on loopback, and reads what they use."""

import base64
import dataclasses
import json
import os
import pathlib
import re
import select
import signal
import subprocess
import time
import urllib.error
import urllib.request
from typing import Any

from stage import BINARY, Stage, wait_for

# These are the settings of the files in deploy/.
ETCD_SETTINGS = "--auto-compaction-mode periodic --auto-compaction-retention 1m --quota-backend-bytes 4294967296 --snapshot-count 10000"
KINDS = ("brokers", "bookies", "etcd")
LEASE_SECONDS = 3
START_TIMEOUT_SECONDS = 300
STOP_TIMEOUT_SECONDS = 60


def request(method: str, url: str, body: Any = None, timeout: float = 30) -> tuple[int, bytes]:
    """Returns the status and the body of a successful response. Follows redirects to other brokers."""
    data = None if body is None else json.dumps(body).encode()
    try:
        with urllib.request.urlopen(urllib.request.Request(url, data, {"content-type": "application/json"}, method=method), timeout=timeout) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as refusal:
        if refusal.code == 307:
            return request(method, refusal.headers["location"], body, timeout)
        raise OSError(f"{method} {url} returned {refusal.code}: {refusal.read(300)!r}") from None


def responds(url: str) -> bool:
    try:
        request("GET", url)
    except OSError:
        return False
    return True


@dataclasses.dataclass
class Server:
    """A server keeps its ports and its directories when it is started again."""

    kind: str
    name: str
    program: str
    arguments: str
    http: str
    address: str = ""
    process: subprocess.Popen | None = None
    cpu_seconds_of_earlier_runs: float = 0

    def stat(self) -> list[str]:
        """Returns the fields of /proc/PID/stat from the state on. They stay readable until `reap`."""
        return pathlib.Path(f"/proc/{self.process.pid}/stat").read_text().rsplit(")", 1)[1].split()

    def is_running(self) -> bool:
        return self.process is not None and self.stat()[0] != "Z"

    def cpu_seconds(self) -> float:
        ticks = sum(map(int, self.stat()[11:13])) if self.process else 0
        return self.cpu_seconds_of_earlier_runs + ticks / os.sysconf("SC_CLK_TCK")

    def memory_bytes(self, field: str) -> float:
        found = re.search(rf"^{field}:\s*(\d+) kB", pathlib.Path(f"/proc/{self.process.pid}/status").read_text(), re.MULTILINE)
        return int(found[1]) * 1024 if found else 0

    def reap(self) -> int:
        """Kills the process unless it has ended, and returns its exit code."""
        self.cpu_seconds_of_earlier_runs = self.cpu_seconds()
        self.process.kill()
        code = self.process.wait()
        self.process = None
        return code


class Cluster:
    def __init__(self, stage: Stage, logs: pathlib.Path, broker_flags: str, bookie_flags: str) -> None:
        self.stage = stage
        self.logs = logs
        clients = f"http://127.0.0.1:{stage.closed_port()}"
        peers = f"http://127.0.0.1:{stage.closed_port()}"
        urls = f"--listen-client-urls {clients} --advertise-client-urls {clients} --listen-peer-urls {peers} --initial-advertise-peer-urls {peers}"
        self.etcd = Server("etcd", "etcd", os.environ.get("MAGNETAR_ETCD", "etcd"), f"{urls} --initial-cluster default={peers} {ETCD_SETTINGS}", clients)
        self.bookies = [
            self.new_server("bookie", number, "--port", f"--journal-dir bookie-{number}/journal --ledger-dir bookie-{number}/ledgers {bookie_flags}")
            for number in range(4)
        ]
        self.brokers = [self.new_server("broker", number, "--broker-port", f"--lease {LEASE_SECONDS} {broker_flags}") for number in range(2)]
        self.servers = [self.etcd, *self.bookies, *self.brokers]

    def new_server(self, role: str, number: int, port_flag: str, flags: str) -> Server:
        port = self.stage.closed_port()
        http_port = self.stage.closed_port()
        arguments = f"{role} --metadata etcd:{self.etcd.http} --bind 127.0.0.1 {port_flag} {port} --http-port {http_port} {flags}"
        return Server(f"{role}s", f"{role}-{number}", BINARY, arguments, f"http://127.0.0.1:{http_port}", f"127.0.0.1:{port}")

    def start(self) -> None:
        """Starts the servers that do not run, one kind after the other."""
        for group in ([self.etcd], self.bookies, self.brokers):
            stopped = [server for server in group if server.process is None]
            for server in stopped:
                with open(self.logs / f"{server.name}.log", "a") as log:
                    server.process = self.stage.spawn(server.arguments, server.program, log)
            for server in stopped:
                self.wait_until_ready(server)

    def wait_until_ready(self, server: Server) -> None:
        if server is self.etcd:
            wait_for(lambda: not server.is_running() or responds(f"{server.http}/version"), lambda: "etcd is ready", START_TIMEOUT_SECONDS)
            is_ready = server.is_running()
        else:
            output = server.process.stdout
            is_ready = select.select([output], [], [], START_TIMEOUT_SECONDS)[0] and output.readline()
        if not is_ready:
            raise RuntimeError(f"{server.name} did not start; see its log")

    def stop(self) -> list[str]:
        """Stops all servers with SIGTERM, or else with SIGKILL. Returns the names of those that did not stop cleanly."""
        unclean = []
        for group in (self.brokers, self.bookies, [self.etcd]):
            started = [server for server in group if server.process]
            for server in started:
                os.kill(server.process.pid, signal.SIGTERM)
            give_up = time.monotonic() + STOP_TIMEOUT_SECONDS
            while any(server.is_running() for server in started) and time.monotonic() < give_up:
                time.sleep(0.05)
            # After its shutdown, etcd ends itself with the signal.
            unclean += [f"{server.name} (exit code {code})" for server in started if (code := server.reap()) not in (0, -signal.SIGTERM)]
        return unclean

    def reap_crashed(self) -> list[str]:
        return [f"{server.name} (exit code {server.reap()})" for server in self.servers if server.process and not server.is_running()]

    def running_brokers(self) -> list[Server]:
        running = [broker for broker in self.brokers if broker.process]
        if not running:
            raise RuntimeError("no broker is running")
        return running

    def admin_url(self) -> str:
        return self.running_brokers()[0].http

    def loaded_topics(self) -> int:
        """The brokers count their topics every few seconds."""
        reports = (request("GET", f"{broker.http}/admin/v2/broker-stats/load-report")[1] for broker in self.running_brokers())
        return sum(json.loads(report)["numTopics"] for report in reports)

    def leader(self) -> Server:
        url = json.loads(request("GET", f"{self.admin_url()}/admin/v2/brokers/leaderBroker")[1])["serviceUrl"]
        return next(broker for broker in self.brokers if broker.http == url)

    def bundles_of(self, broker: Server) -> dict[str, list[range]]:
        """Returns the ranges of hashes that the broker owns in each namespace."""
        url = f"{broker.http}/admin/v2/brokers/standalone/{broker.http.removeprefix('http://')}/ownedNamespaces"
        bundles: dict[str, list[range]] = {}
        for bundle in json.loads(request("GET", url)[1]):
            namespace, _, bounds = bundle.rpartition("/")
            bundles.setdefault(namespace, []).append(range(*(int(bound, 16) for bound in bounds.split("_"))))
        return bundles

    def cpu_seconds(self) -> dict[str, float]:
        by_kind = {kind: sum(server.cpu_seconds() for server in self.servers if server.kind == kind) for kind in KINDS}
        return by_kind | {"client": time.process_time()}

    def memory_bytes(self, kind: str, field: str) -> float:
        return sum(server.memory_bytes(field) for server in self.servers if server.kind == kind and server.process)

    def etcd_metrics(self) -> str:
        return request("GET", f"{self.etcd.http}/metrics")[1].decode()

    def read_key(self, key: str) -> dict:
        return json.loads(request("POST", f"{self.etcd.http}/v3/kv/range", {"key": base64.b64encode(key.encode()).decode(), "keys_only": True})[1])

    def compact_etcd(self) -> None:
        revision = self.read_key("/")["header"]["revision"]
        request("POST", f"{self.etcd.http}/v3/kv/compaction", {"revision": revision, "physical": True}, START_TIMEOUT_SECONDS)
