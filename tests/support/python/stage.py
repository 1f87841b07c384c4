"""A broker of a suite's own, the command line and the REST pointed at it, and the official client."""

import base64
import contextlib
import json
import os
import pathlib
import queue
import re
import shlex
import socket
import subprocess
import tempfile
import time
import unittest
import urllib.error
import urllib.request

import pulsar
from waiting import SOON, wait_for

ROOT = pathlib.Path(__file__).resolve().parents[3]
BINARY = os.path.abspath(os.environ.get("MAGNETAR_BIN", ROOT / "target/debug/magnetar"))
TOPICS = "/admin/v2/persistent/public/default"
IS_FULL = bool(os.environ.get("MAGNETAR_TEST_FULL"))
# Marks a repetition or a variant of what the default run tests.
full_run_only = unittest.skipUnless(IS_FULL, "only `tests/run full` runs it")


def clock_set_back_to(unix_time):
    """Returns the variables that start a program's clock at a time. Its TTLs and retention then see old data as new."""
    offset = f"{unix_time - time.time():+.0f}"
    return {"LD_PRELOAD": os.environ["MAGNETAR_FAKETIME"], "FAKETIME": offset, "FAKETIME_DONT_FAKE_MONOTONIC": "1", "NO_FAKE_STAT": "1"}


def password_of(user):
    return f"the-password-of-{user}"


def receive(consumer, count):
    return [consumer.receive(SOON * 1000) for _ in range(count)]


def metric(text, pattern):
    """Adds up the samples whose name and labels begin with the pattern."""
    return sum(float(value) for value in re.findall(rf"^{pattern}\S* (\S+)$", text, re.MULTILINE))


def scrape(process, path="/metrics"):
    with urllib.request.urlopen(process.told["http"] + path, timeout=SOON) as response:
        return response.read().decode()


class Stage(contextlib.ExitStack):
    """A folder, and the processes that run in it until it is closed."""

    def __init__(self, parent=None):
        super().__init__()
        self.folder = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory(dir=parent)))
        self.variables = {"PATH": os.environ["PATH"], "HOME": str(self.folder), "TMPDIR": str(self.folder)}
        self.token, self.ports = None, {}

    def spawn(self, line, program=BINARY, stderr=subprocess.PIPE, **variables):
        process = subprocess.Popen(
            [program, *shlex.split(line)], cwd=self.folder, env=self.variables | variables, text=True,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=stderr, errors="surrogateescape")
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def attempt(self, line, **variables):
        process = self.spawn(line, **variables)
        printed, said = process.communicate(timeout=5 * SOON)
        return subprocess.CompletedProcess(line, process.returncode, printed, said)

    def run(self, line, **variables):
        done = self.attempt(line, **variables)
        assert done.returncode == 0, done
        return done.stdout

    def serve(self, line, **options):
        """Starts a role; `told` has the addresses of its ready line."""
        with open(self.folder / "log", "a") as log:
            process = self.spawn(line, stderr=log, **options)
        process.told = dict(word.split("=", 1) for word in process.stdout.readline().split() if "=" in word)
        assert process.told, (self.folder / "log").read_text()
        return process

    def etcd(self, further_flags=""):
        """Starts one, and gives the flag that names it."""
        clients, peers = (f"http://127.0.0.1:{self.closed_port()}" for _ in range(2))
        flags = f"--listen-client-urls {clients} --advertise-client-urls {clients} --listen-peer-urls {peers} {further_flags}"
        self.etcd_process = self.spawn(flags, os.environ["MAGNETAR_ETCD"], subprocess.DEVNULL)
        self.etcd_url = clients
        flag = f"--metadata etcd:{clients}"
        wait_for(lambda: "holds no cluster" in self.attempt(f"bookie under-replicated {flag}").stderr)
        return flag

    def call_etcd(self, path, **body):
        with urllib.request.urlopen(f"{self.etcd_url}/v3/{path}", json.dumps(body).encode(), SOON) as response:
            return json.load(response)

    def put_in_etcd(self, key, value):
        self.call_etcd("kv/put", key=base64.b64encode(key.encode()).decode(), value=base64.b64encode(value).decode())

    def measure_etcd(self):
        """Returns the bytes that etcd has in use."""
        # etcd reports the pages that a write has freed only after further commits. Calculating a hash commits.
        for _ in range(2):
            self.put_in_etcd("/filler", b"x")
            self.call_etcd("maintenance/hash")
        return int(self.call_etcd("maintenance/status")["dbSizeInUse"])

    def fill_etcd(self, used_bytes):
        """Overwrites some keys until etcd's history makes it use a little more than these bytes."""
        # Large values would leave gaps in etcd's file, which would reach the quota first.
        value = base64.b64encode(bytes(1 << 10)).decode()
        puts = [{"requestPut": {"key": base64.b64encode(b"/filler/%d" % number).decode(), "value": value}} for number in range(100)]
        while (missing := used_bytes - self.measure_etcd()) > 0:
            for _ in range(1 + int(missing) // (200 << 10)):
                self.call_etcd("kv/txn", success=puts)

    def compact_etcd(self):
        self.call_etcd("kv/compaction", revision=self.call_etcd("maintenance/status")["header"]["revision"], physical=True)
        self.measure_etcd()

    def bookie(self, etcd, name, flags="", disks=("ledgers",), **options):
        """Starts a bookie, whose directories are named after it. A restarted one gets the same ports."""
        port, http = self.ports.setdefault(name, (self.closed_port(), self.closed_port()))
        places = f"--bookie-id {name} --journal-dir {name}/journal --ledger-dir {','.join(f'{name}/{disk}' for disk in disks)}"
        return self.serve(f"bookie {etcd} --bind 127.0.0.1 --port {port} --http-port {http} {places} {flags}", **options)

    def broker(self, line="standalone"):
        """Starts the broker that everything else here talks to."""
        return self.connect(self.serve(f"{line} --bind 127.0.0.1 --broker-port 0 --http-port 0"))

    def connect(self, process):
        self.process = process
        self.http, self.service = self.process.told["http"], self.process.told["broker"]
        self.variables |= {"MAGNETAR_ADMIN_URL": self.http, "MAGNETAR_CLIENT_SERVICE_URL": self.service}
        self.client = self.new_client()
        return self

    def new_client(self):
        """Returns a Pulsar client that has its own connections."""
        login = self.token and pulsar.AuthenticationToken(self.token)
        logger = pulsar.FileLogger(pulsar.LoggerLevel.Warn, str(self.folder / "client.log"))
        client = pulsar.Client(self.service, login, logger=logger)
        self.callback(client.shutdown)
        return client

    def secured(self, flags=""):
        """A standalone with tokens. `root` is a superuser, and `shop` administers the tenant of that name."""
        self.run("token keys . --algorithm HS256")
        self.token, self.variables["MAGNETAR_TOKEN_FILE"] = self.token_of("root"), "root.jwt"
        self.broker(f"standalone --auth-token-secret secret.key --superusers root {flags}")
        self.run("admin tenants create shop --allowed-clusters standalone --admin-roles shop")
        self.run("admin namespaces create shop/eu")
        return self

    def with_users(self, flags=""):
        """A standalone with stored users. `admin` is a superuser, and `owner` administers the tenant `shop`."""
        self.variables |= {"MAGNETAR_USER": "admin", "MAGNETAR_PASSWORD_FILE": "admin.txt"}
        (self.folder / "admin.txt").write_text(password_of("admin"))
        self.broker(f"standalone --auth-admin-password admin.txt {flags}")
        self.run("admin tenants create shop --allowed-clusters standalone")
        self.run("admin namespaces create shop/eu")
        self.add_user("owner", "--administrator")
        return self

    def add_user(self, name, flags="", home="shop/eu"):
        """Creates a user with the password `password_of(name)`, and returns the flags with which a command logs in."""
        (self.folder / f"{name}.txt").write_text(password_of(name))
        self.run(f"admin users create {name} --home {home} --new-password-file {name}.txt {flags}")
        return f"--user {name} --password-file {name}.txt"

    def login_of(self, user, password=None):
        """Returns the header with which a stored user logs in."""
        login = base64.b64encode(f"{user}:{password or password_of(user)}".encode()).decode()
        return {"authorization": f"Basic {login}"}

    def call(self, user, method, path, body=None, password=None):
        """Sends a request as a stored user. Returns the status and the response, which is parsed if it is JSON."""
        headers = self.login_of(user, password) | {"content-type": "application/json"}
        request = urllib.request.Request(self.http + path, None if body is None else json.dumps(body).encode(), headers, method=method)
        try:
            response = urllib.request.urlopen(request, timeout=SOON)
        except urllib.error.HTTPError as refusal:
            response = refusal
        with response:
            text = response.read().decode()
            return response.status, json.loads(text) if text and "json" in response.headers.get("content-type", "") else text

    def token_of(self, role, flags=""):
        token = self.run(f"token create {role} --key secret.key --algorithm HS256 {flags}").strip()
        (self.folder / f"{role}.jwt").write_text(token)
        return token

    def closed_port(self):
        """A port of our own on which nothing listens. A server can be told to."""
        held = self.enter_context(socket.socket())
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        return held.getsockname()[1]

    def open(self, path, body=None, token=None, headers=()):
        """With a body it is a POST. A refusal is an answer like any other."""
        headers = {"x-requested-with": "test", **dict(headers)}
        if token := token or self.token:
            headers["authorization"] = f"Bearer {token}"
        request = urllib.request.Request(self.http + path, None if body is None else json.dumps(body).encode(), headers)
        try:
            return self.enter_context(urllib.request.urlopen(request, timeout=SOON))
        except urllib.error.HTTPError as refusal:
            return self.enter_context(refusal)

    def text(self, path, body=None, **options):
        answer = self.open(path, body, **options)
        text = answer.read().decode()
        assert answer.status < 300, f"{path}: {text}"
        return text

    def admin(self, line):
        return json.loads(self.run(f"admin {line} --yes --output json") or "null")

    def browse(self, line):
        return [json.loads(line) for line in self.run(f"client browse {line} --output json").splitlines()]

    def payloads(self, line):
        return [message["payload"] for message in self.browse(line)]

    def backlog(self, topic, subscription):
        return self.admin(f"topics stats {topic}")["subscriptions"][subscription]["msgBacklog"]

    def send(self, topic, values, each=lambda number: {}, batch=0, **producing):
        """Publishes with a producer of its own; `each` gives the options of one message."""
        if batch:
            producing |= {"batching_enabled": True, "batching_max_messages": batch, "batching_max_publish_delay_ms": 60_000}
        producer = self.client.create_producer(topic, block_if_queue_full=True, **producing)
        results = queue.SimpleQueue()
        for number, value in enumerate(values):
            value = value.encode() if isinstance(value, str) else value
            producer.send_async(value, lambda result, _id: results.put(result), **each(number))
        producer.flush()
        assert {results.get(timeout=SOON) for _ in values} == {pulsar.Result.Ok}
        producer.close()

    def dead_letters(self, topic, values, schema=pulsar.schema.BytesSchema(), **sending):
        """Has them die in the subscription `s`, and gives its consumer."""
        self.admin(f"topics set-dead-letter-policy {topic} -c 0 -s s")
        consumer = self.client.subscribe(topic, "s", pulsar.ConsumerType.Shared, schema=schema)
        self.send(topic, values, schema=schema, **sending)
        receive(consumer, len(values))
        consumer.redeliver_unacknowledged_messages()
        wait_for(lambda: self.backlog(topic, "s") == 0)
        return consumer


class Case(unittest.TestCase):
    """Its tests share a standalone that keeps all messages."""

    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.on = cls.enterClassContext(Stage()).broker()
        cls.on.admin("namespaces set-retention public/default --time -1 --size -1")
