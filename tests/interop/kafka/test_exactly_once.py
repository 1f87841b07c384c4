"""A chain of three transactional copiers moves numbers through four topics, while processes are killed, paused and cut off.

The copiers use Kafka's Java client (KIP-890), Pulsar's Java client and librdkafka (the original protocol). Each one
aborts some transactions. MAGNETAR_CHAOS_ROUNDS asks for more faults than one of each kind.
"""

import collections
import contextlib
import itertools
import json
import os
import pathlib
import shutil
import signal
import socket
import sys
import threading
import unittest

import confluent_kafka as rdkafka
import pulsar
from site_of_kafka import SOON, Site, values, wait_for

TOPICS = ["source", "first", "second", "third"]
PARTITIONS = 2
JVM = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xmx256m"
HERE = pathlib.Path(__file__).parent
# With these settings, librdkafka soon notices that a partition has moved.
QUICK = {"socket_timeout_ms": 3_000, "topic_metadata_refresh_interval_ms": 500, "retry_backoff_max_ms": 200}


class Cable:
    """Forwards connections to a port of this machine. While it is cut, no byte passes."""

    def __init__(self, on, port):
        self.listener, self.is_whole = on.enter_context(socket.create_server(("127.0.0.1", 0))), threading.Event()
        self.port = self.listener.getsockname()[1]
        self.is_whole.set()
        threading.Thread(target=self.accept, args=(port,), daemon=True).start()

    def accept(self, port):
        with contextlib.suppress(OSError):
            while True:
                ends = self.listener.accept()[0], socket.create_connection(("127.0.0.1", port))
                for pair in (ends, ends[::-1]):
                    pair[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=self.forward, args=pair, daemon=True).start()

    def forward(self, source, target):
        with source, contextlib.suppress(OSError):
            while data := source.recv(65_536):
                self.is_whole.wait()
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


class ExactlyOnce(unittest.TestCase):
    def setUp(self):
        self.on = on = self.enterContext(Site())
        etcd = on.etcd()
        local = "--bind 127.0.0.1 --http-port 0"
        self.lines, self.cables, ports = {}, {}, [on.closed_port() for _ in range(2)]
        for n in range(4):
            self.lines[f"bookie {n}"] = f"bookie {etcd} {local} --port {on.closed_port()} --bookie-id b{n} --journal-dir j{n} --ledger-dir l{n}"
        for n, port in enumerate(ports):
            cable = self.cables[f"broker {n}"] = Cable(on, int(etcd.rsplit(":", 1)[1]))
            flags = f"--broker-port {port} --kafka-port {on.closed_port()} --lease 3 --ledger-entries-max 500"
            self.lines[f"broker {n}"] = f"broker --metadata etcd:http://127.0.0.1:{cable.port} {local} {flags}"
        self.running = {name: on.serve(line) for name, line in self.lines.items()}
        on.bootstrap = ",".join(self.running[f"broker {n}"].told["kafka"] for n in range(2))
        self.service = "pulsar://" + ",".join(f"127.0.0.1:{port}" for port in ports)
        on.variables["MAGNETAR_ADMIN_URL"] = self.running["broker 0"].told["http"]
        on.run("admin namespaces set-deduplication public/default --enable")
        for topic in TOPICS:
            on.create(topic, PARTITIONS)
        self.sent, self.arrived = 0, collections.Counter()
        self.source = rdkafka.Producer(on.settings(QUICK | {"enable_idempotence": True}))
        self.sink = on.consumer(fetch_wait_max_ms=50, **QUICK)
        self.sink.assign([rdkafka.TopicPartition(TOPICS[-1], number, 0) for number in range(PARTITIONS)])
        self.copiers = {}

    def start_copiers(self):
        """Starts each copier that is not running."""
        on, java, built = self.on, shutil.which("java"), os.environ["MAGNETAR_JAVA"]
        settings = json.dumps({name: value for name, value in on.settings(QUICK).items() if name != "logger"})
        commands = {
            "kafka": (f"{JVM} -cp '{os.environ['MAGNETAR_KAFKA']}/dependency/*' {HERE}/Copier.java {on.bootstrap} source first", java),
            "pulsar": (f"{JVM} -cp '{built}/classes:{built}/lib/*' magnetar.pulsar.Copier {self.service} first second", java),
            "librdkafka": (f"{HERE}/copier.py '{settings}' second {PARTITIONS} third", sys.executable),
        }
        for name, command in commands.items():
            if name not in self.copiers or self.copiers[name].poll() is not None:
                with open(on.folder / f"{name}.log", "a") as log:
                    self.copiers[name] = on.spawn(*command, log)
                threading.Thread(target=self.copiers[name].stdout.read, daemon=True).start()

    def feed(self):
        for _ in range(3):
            self.source.produce("source", str(self.sent), partition=0)
            self.sent += 1
        self.source.poll(0)

    def collect(self):
        self.start_copiers()
        self.arrived.update(values(message for message in self.sink.consume(1_000, 0.05) if not message.error()))
        if any(count > 1 for count in self.arrived.values()):
            self.fail(f"some numbers were copied twice: { {topic: self.duplicates(topic) for topic in TOPICS} }; {self.state()}")

    def duplicates(self, topic):
        places = collections.defaultdict(list)
        for message in (message for partition in range(PARTITIONS) for message in self.on.read(topic, partition=partition)):
            places[message.value()].append((message.partition(), message.offset()))
        return {value: found for value, found in places.items() if len(found) > 1}

    def state(self):
        logs = {path.name: path.read_text()[-2_000:] for path in self.on.folder.glob("*log")}
        ends = {topic: [self.on.bounds(topic, number)[1] for number in range(PARTITIONS)] for topic in TOPICS}
        return f"{len(self.arrived)} of {self.sent} arrived; the stable offsets are {ends}; {logs}"

    def flows(self):
        """Returns when a number that is sent from now on has passed the whole chain."""
        first = self.sent
        wait_for(lambda: self.feed() or self.collect() or max(map(int, self.arrived), default=-1) >= first, self.state)

    def loses_its_topics(self, name):
        """Returns when the other broker has noticed that this one's lease has expired."""
        address = self.running[name].told["http"].removeprefix("http://")
        (self.on.http,) = (self.running[other].told["http"] for other in self.cables if other != name)
        wait_for(lambda: self.feed() or f'"{address}"' not in self.on.text("/admin/v2/brokers/standalone"), self.state)

    def kill(self, name):
        self.running[name].kill()
        self.running[name].wait()
        self.feed()
        self.running[name] = self.on.serve(self.lines[name])

    def pause(self, name):
        self.running[name].send_signal(signal.SIGSTOP)
        self.loses_its_topics(name)
        self.running[name].send_signal(signal.SIGCONT)

    def cut(self, name):
        self.cables[name].is_whole.clear()
        self.loses_its_topics(name)
        self.cables[name].is_whole.set()

    def faults(self):
        for number in itertools.count():
            broker, other = f"broker {number % 2}", f"broker {1 - number % 2}"
            yield self.kill, broker
            yield self.pause, other
            yield self.kill, f"bookie {number % 4}"
            yield self.cut, broker
            yield (lambda name: self.copiers[name].kill()), ("kafka", "pulsar", "librdkafka")[number % 3]

    def test_each_number_is_in_each_topic_once(self):
        on, rounds = self.on, max(5, int(os.environ.get("MAGNETAR_CHAOS_ROUNDS", "0")))
        self.flows()
        for fault, name in itertools.islice(self.faults(), rounds):
            fault(name)
            self.flows()
        self.assertEqual(self.source.flush(SOON), 0)
        wait_for(lambda: self.collect() or len(self.arrived) == self.sent, self.state)
        client = pulsar.Client(self.service, logger=pulsar.FileLogger(pulsar.LoggerLevel.Error, str(on.folder / "client.log")))
        self.addCleanup(client.shutdown)
        for topic in TOPICS:
            for partition in range(PARTITIONS):
                reader = client.create_reader(f"{topic}-partition-{partition}", pulsar.MessageId.earliest)
                by_kafka = values(on.read(topic, partition=partition))
                self.assertEqual([reader.read_next(SOON * 1_000).data().decode() for _ in by_kafka], by_kafka)
            found = [value for partition in range(PARTITIONS) for value in values(on.read(topic, partition=partition))]
            self.assertEqual(sorted(map(int, found)), list(range(self.sent)), topic)
        print(f"{self.sent} numbers, {rounds} faults", file=sys.stderr)
