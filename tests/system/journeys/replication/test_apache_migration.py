"""Moves a namespace in from Apache Pulsar under load, with its blue-green migration, and replicates to Apache Pulsar."""

import os
import types
import unittest

import pulsar
from load import Load
from replication import moving
from replication.moving import TOPIC, numbered, texts
from stage import ROOT, SOON, Stage, receive, wait_for


class Apache(Stage):
    def start(self):
        port, http = self.closed_port(), self.closed_port()
        settings = f"""clusterName=apache
            bindAddress=127.0.0.1
            advertisedAddress=127.0.0.1
            allowLoopback=true
            brokerServicePort={port}
            webServicePort={http}
            diskUsageThreshold=0.99
            loadBalancerEnabled=false
            managedLedgerDefaultEnsembleSize=1
            managedLedgerDefaultWriteQuorum=1
            managedLedgerDefaultAckQuorum=1
            clusterMigrationCheckDurationSeconds=1
        """
        (self.folder / "standalone.conf").write_text(settings)
        jars = f"{os.environ['MAGNETAR_PULSAR_SERVER']}/dependency/*"
        java = f"@{ROOT}/tests/bench/pulsar/jvm.options -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xmx1g -cp '{jars}'"
        server = "org.apache.pulsar.PulsarStandaloneStarter --config standalone.conf -nfw -nss --metadata-dir meta --bookkeeper-dir bookies"
        self.spawn(f'-c "exec {os.environ["MAGNETAR_JDK25"]}/bin/java {java} {server} >log 2>&1"', "sh")
        self.connect(types.SimpleNamespace(told={"http": f"http://127.0.0.1:{http}", "broker": f"pulsar://127.0.0.1:{port}"}))
        wait_for(lambda: "public/default" in self.attempt("admin namespaces list public").stdout, seconds=3 * SOON)
        return self


class RedirectedLoad(Load):
    """Avoids two races in the moment between Apache Pulsar terminating a topic and marking it as migrated.

    A producer that reconnects then fails for good, so it is replaced. A consumer of the Python client 3.13 freezes if it
    is redirected while it subscribes again, so it has its own connection. It must also keep a backlog until the producer
    has moved, because the client reconnects when it reaches the end of a terminated topic.
    """

    def __init__(self, source, topic):
        self.source = source
        self.topic = topic
        super().__init__(source, [topic], consumer_client=source.new_client())

    def send(self):
        try:
            super().send()
        except pulsar.TopicTerminated:
            self.producers = [wait_for(self.new_producer)]
            super().send()

    def new_producer(self):
        try:
            return self.source.client.create_producer(self.topic, send_timeout_millis=0)
        except pulsar.PulsarException:
            return None


class ApacheMigration(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.source = cls.enterClassContext(Apache()).start()
        cls.on = cls.enterClassContext(Stage()).broker("standalone --cluster magnetar")

    def test_connected_clients_follow_and_no_message_is_missing(self):
        source, on = self.source, self.on
        moving.prepare(source, "apache")
        flags = moving.start(self, source, on)
        load = RedirectedLoad(source, "shop/eu/busy")
        load.flows()
        wait_for(lambda: load.sent > len(load.received))
        finishing = on.spawn(f"migrate finish {flags} --redirect --timeout 2m")
        wait_for(lambda: [one for one in on.admin("topics stats shop/eu/busy")["publishers"] if not one["producerName"].startswith("pulsar.repl.")])
        # Apache Pulsar can skip the last entry of a topic that it terminates, and redirects no consumer that has a backlog.
        load.consumer.redeliver_unacknowledged_messages()
        try:
            while finishing.poll() is None:
                load.flows(10)
        except AssertionError as error:
            # These show at which of the two clusters the consumer is stuck.
            for site in (source, on):
                for command in ("stats", "stats-internal"):
                    error.add_note(site.attempt(f"admin topics {command} shop/eu/busy --output json").stdout)
            error.add_note((source.folder / "client.log").read_text())
            raise
        self.assertIn("were redirected", finishing.stdout.read(), finishing.stderr.read())
        load.flows()
        self.assertTrue(on.admin("topics stats shop/eu/busy")["subscriptions"]["load"]["consumers"])
        load.finish()
        self.assertEqual(texts(receive(on.client.subscribe(TOPIC, "lagging"), 70)), numbered(range(30, 100)))
        moving.check_definitions_and_backlog(self, on)

    def test_messages_and_subscriptions_are_replicated_in_both_directions(self):
        sites = {"apache": self.source, "magnetar": self.on}
        for site, (name, other) in zip(sites.values(), reversed(sites.items()), strict=True):
            site.attempt(f"admin clusters create {name} --url {other.http} --broker-url {other.service}")
            site.admin("tenants create two --allowed-clusters apache,magnetar")
            site.admin("namespaces create two/ways")
            site.admin("namespaces set-clusters two/ways --clusters apache,magnetar")
        for (name, origin), remote in zip(sites.items(), reversed(sites.values()), strict=True):
            topic = f"two/ways/from-{name}"
            copies = remote.client.subscribe(topic, "all", initial_position=pulsar.InitialPosition.Earliest)
            consumer = origin.client.subscribe(topic, "s", replicate_subscription_state_enabled=True)
            for first in (0, 50):
                origin.send(topic, numbered(range(first, first + 50)))
            self.assertEqual(texts(receive(copies, 100)), numbered(range(100)))
            for message in receive(consumer, 100):
                consumer.acknowledge(message)
            wait_for(lambda: remote.admin(f"topics stats {topic}")["subscriptions"].get("s", {"msgBacklog": 100})["msgBacklog"] < 10)  # noqa: B023
