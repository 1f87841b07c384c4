"""Two brokers, three bookies and etcd under Kafka's VerifiableProducer and VerifiableConsumer, while one after the other is killed.

MAGNETAR_CHAOS_ROUNDS asks for more than one round.
"""

import collections
import json
import os
import subprocess
import sys
import threading
import unittest

from site_of_kafka import SOON, Site, values, wait_for
from wire import Peer, frame

ROUNDS = int(os.environ.get("MAGNETAR_CHAOS_ROUNDS", 1))
PARTITIONS = 8


class Events:
    """What one of the two tools prints."""

    def __init__(self, on, tool, line):
        self.process, self.by_name = on.spawn(*on.java(tool, line), subprocess.DEVNULL), collections.defaultdict(list)
        self.reader = threading.Thread(target=self.read, daemon=True)
        self.reader.start()

    def read(self):
        for event in (json.loads(line) for line in self.process.stdout if line.startswith("{")):
            self.by_name[event["name"]].append(event)

    def stop(self):
        self.process.terminate()
        self.reader.join(SOON)


class Cluster(unittest.TestCase):
    def setUp(self):
        self.on = on = self.enterContext(Site())
        etcd = on.etcd()
        local = f"{etcd} --bind 127.0.0.1 --http-port 0"
        self.lines = {f"bookie {n}": f"bookie {local} --port {on.closed_port()} --bookie-id b{n} --journal-dir j{n} --ledger-dir l{n}" for n in range(4)}
        self.lines |= {f"broker {n}": f"broker {local} --broker-port 0 --kafka-port {on.closed_port()} --lease 5 --ledger-entries-max 500" for n in range(2)}
        self.running = {name: on.serve(line) for name, line in self.lines.items()}
        on.bootstrap = ",".join(self.running[f"broker {n}"].told["kafka"] for n in range(2))

    def nodes(self):
        return {node.id: node.port for node in self.on.kafka_admin().list_topics(timeout=SOON).brokers.values()}

    def unload(self):
        self.on.attempt(f"admin namespaces unload public/default --admin-url {self.running['broker 0'].told['http']}")

    def restart(self, name):
        self.running[name].kill()
        self.running[name].wait()
        self.goes_on()
        self.running[name] = self.on.serve(self.lines[name])

    def goes_on(self):
        """Every partition takes more, and the group commits more of each."""
        sent, commits = self.producer.by_name["producer_send_success"], self.consumer.by_name["offsets_committed"]
        before = len(sent), len(commits)
        taken = lambda: {event["partition"] for event in sent[before[0]:]}
        committed = lambda: {offset["partition"] for event in commits[before[1]:] if event["success"] for offset in event["offsets"]}
        wait_for(lambda: len(taken()) == len(committed()) == PARTITIONS, lambda: (taken(), committed(), (self.on.folder / "log").read_text()[-3_000:]))

    def test_a_broker_that_restarts_within_its_lease_is_listed_once(self):
        wait_for(lambda: len(self.nodes()) == 2)
        self.running["broker 0"].kill()
        self.running["broker 0"].wait()
        self.on.bootstrap = self.on.serve(self.lines["broker 0"]).told["kafka"]
        # A Metadata response of version 1 has the correlation id, and then the number of brokers.
        response = Peer(self.on).ask(frame(3, 1, bytes(4)))
        self.assertEqual(int.from_bytes(response[4:8]), 2)

    def test_each_acknowledged_record_is_stored_once_and_in_order_and_reaches_the_group(self):
        on = self.on
        wait_for(lambda: len(self.nodes()) == 2)
        nodes = self.nodes()
        on.create("t", PARTITIONS)
        (on.folder / "settings").write_text("enable.idempotence=true\nretries=2147483647\nretry.backoff.max.ms=200\nreconnect.backoff.max.ms=200\n")
        self.producer = Events(on, "verifiable-producer", "--topic t --throughput 500 --repeating-keys 100 --acks -1 --command-config settings")
        self.consumer = Events(on, "verifiable-consumer", "--topic t --group-id g --verbose")
        self.goes_on()
        for number in range(ROUNDS):
            for name in ("broker 0", f"bookie {number % 4}", "broker 1"):
                self.restart(name)
                self.unload()
                self.goes_on()
        self.producer.stop()
        acknowledged = {(e["partition"], e["offset"]): e["value"] for e in self.producer.by_name["producer_send_success"]}
        consumed = lambda: {(e["partition"], e["offset"]): e["value"] for e in list(self.consumer.by_name["record_data"])}
        wait_for(lambda: consumed() == acknowledged, lambda: (len(consumed()), len(acknowledged)))
        self.consumer.stop()
        # When the tool is stopped, it can close its producer while it is passing a last record to it.
        errors = [e for e in self.producer.by_name["producer_send_error"] if e["message"] != "Producer closed while send in progress"]
        self.assertEqual(errors, [])
        for partition in range(PARTITIONS):
            sent = sorted((value for (number, _), value in acknowledged.items() if number == partition), key=int)
            self.assertEqual(values(on.read("t", partition=partition)), sent)
        self.assertEqual(self.nodes(), nodes)
        print(f"{len(acknowledged)} records, {3 * ROUNDS} kills, {len(self.consumer.by_name['record_data'])} deliveries", file=sys.stderr)
