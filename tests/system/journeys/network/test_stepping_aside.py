"""One of three brokers is alive, but lacks something. Its clients are served during the fault, and the others name it."""

import contextlib
import json
import random
import socket
import threading
import time
import unittest

import confluent_kafka as rdkafka
import pika
from network.hosts import LISTENERS, Cluster
from network.streams import KafkaStream, amqp_channel, streams_on
from stage import SOON, full_run_only, wait_for


class SteppingAside(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = cls.enterClassContext(Cluster(members=1, brokers=3))

    def setUp(self):
        self.cluster.wait_until_fit()
        self.addCleanup(self.cluster.heal)

    def check_clients_are_served_without(self, sick, streams):
        for stream in streams:
            stream.passes_a_message(self.cluster.others(sick))

    def check_is_named(self, sick, words):
        """The broker fails its readiness checks and stays alive, and a healthy broker reports what it lacks."""
        healthy = self.cluster.others(sick)[0]
        wait_for(lambda: sick.call("GET", "/status.html")[0] == 503)
        paths = ("/admin/v2/brokers/ready", "/admin/v2/brokers/health", "/api/health/checks/is-in-service", "/status.html?alive=true")
        self.assertEqual([sick.call("GET", path)[0] for path in paths], [503, 503, 503, 200])
        alert = f"Broker {sick.id} {words}"
        wait_for(lambda: alert in self.cluster.alerts(healthy), lambda: self.cluster.alerts(healthy))
        self.assertIn(alert, self.cluster.attempt(f"doctor --admin-url http://{healthy.id}").stdout)
        self.assertIn(alert, self.cluster.attempt(f"admin top --admin-url http://{healthy.id}").stdout)

    def test_consumers_leave_a_broker_without_etcd_which_confirms_nothing_by_old_bindings(self):
        sick, healthy, _ = self.cluster.brokers
        streams = streams_on(self, sick)
        stale = amqp_channel(sick)
        stale.exchange_declare("events", "fanout", durable=True)
        queue = self.cluster.topic_on(healthy, "late")
        stale.queue_declare(queue, durable=True)
        self.cluster.cut([sick], self.cluster.members)
        fresh = amqp_channel(healthy)
        fresh.queue_bind(queue, "events")
        with contextlib.suppress(pika.exceptions.AMQPConnectionError):
            stale.basic_publish("events", "", b"after the binding")
            self.assertEqual(fresh.basic_get(queue)[2], b"after the binding")
        self.check_clients_are_served_without(sick, streams)
        self.check_is_named(sick, "has no current view of etcd")

    def test_a_publisher_without_confirms_reaches_its_queue_until_a_broker_without_etcd_sends_it_away(self):
        sick, healthy, _ = self.cluster.brokers
        queue = self.cluster.topic_on(healthy, "tasks")
        reader = amqp_channel(healthy)
        reader.queue_declare(queue, durable=True)
        connection = pika.BlockingConnection(pika.URLParameters(f"amqp://{sick}"))
        channel = connection.channel()
        channel.basic_publish("", queue, b"before")
        wait_for(lambda: reader.basic_get(queue, auto_ack=True)[2])
        self.cluster.cut([sick], self.cluster.members)
        sent = 0
        with contextlib.suppress(pika.exceptions.AMQPConnectionError):
            while True:
                channel.basic_publish("", queue, b"task")
                sent += 1
                connection.process_data_events(0.1)
        # One message can cross the broker's request to close the connection.
        wait_for(lambda: reader.queue_declare(queue, passive=True).method.message_count >= sent - 1)

    def test_a_broker_without_bookies_loses_its_topics_and_gets_no_new_ones(self):
        healthy, sick, _ = self.cluster.brokers
        streams = streams_on(self, sick)
        self.cluster.cut([sick], self.cluster.bookies)
        self.check_is_named(sick, "cannot reach enough bookies")
        self.check_clients_are_served_without(sick, streams)
        self.assertIn('magnetar_broker_lacks{lack="bookies"} 1', sick.call("GET", "/metrics/")[1])
        for _ in range(3):
            self.assertEqual(healthy.call("PUT", "/admin/v2/namespaces/public/default/unload")[0], 204)
            self.assertNotIn(sick, [self.cluster.owner(f"any-{number}", healthy) for number in range(16)])

    def test_a_new_broker_without_a_listener_is_refused_as_a_destination(self):
        healthy = self.cluster.brokers[0]
        stream = self.enterContext(KafkaStream(self.cluster, healthy))
        new = self.cluster.start_broker("--amqp-port 5672")
        self.addCleanup(new.process.wait)
        self.addCleanup(new.process.terminate)
        wait_for(lambda: f"Broker {new.id} lacks the kafka listener" in self.cluster.alerts(healthy))
        unload = "/admin/v2/namespaces/public/default/0x00000000_0x40000000/unload"
        self.assertIn("lacks the kafka listener", healthy.call("PUT", f"{unload}?destinationBroker={new.id}")[1])
        # The new broker has the least load, so it would be the first choice.
        self.assertEqual(healthy.call("PUT", unload)[0], 204)
        stream.passes_a_message([healthy])
        wait_for(lambda: new.call("GET", "/admin/v2/brokers/ready")[0] == 503)

    def test_a_check_of_a_port_does_not_make_its_listener_needed(self):
        new = self.cluster.start_broker(f"{LISTENERS} --rocketmq-port 9876")
        self.addCleanup(new.process.wait)
        self.addCleanup(new.process.terminate)
        socket.create_connection((new.address, 9876)).close()
        amqp_channel(new).connection.close()

        def used():
            report = json.loads(new.call("GET", "/admin/v2/broker-stats/load-report")[1])
            return json.loads(report["protocols"]["magnetar-fitness"])["usedServices"]

        wait_for(lambda: "amqp listener" in used())
        self.assertNotIn("rocketmq listener", used())

    @full_run_only
    def test_a_broker_behind_a_firewall_that_admits_only_its_clients_sends_them_away(self):
        sick = self.cluster.brokers[2]
        streams = streams_on(self, sick)
        self.cluster.cut([sick], self.cluster.members + self.cluster.bookies + self.cluster.others(sick), "reject")
        self.check_clients_are_served_without(sick, streams)
        self.check_is_named(sick, "has lost etcd and is not responding")
        self.assertRaises(pika.exceptions.AMQPConnectionError, amqp_channel, sick)

    @full_run_only
    def test_new_groups_get_coordinators_while_the_leader_lacks_the_other_brokers(self):
        def leader():
            status, text = self.cluster.brokers[0].call("GET", "/admin/v2/brokers/leaderBroker")
            return status == 200 and next(host for host in self.cluster.brokers if host.id == json.loads(text)["brokerId"])

        sick = wait_for(leader)
        stream = self.enterContext(KafkaStream(self.cluster, sick))
        self.assertEqual(sick.call("PUT", "/admin/v2/namespaces/pulsar/kafka/unload")[0], 204)
        self.cluster.cut([sick], self.cluster.others(sick))
        for number in range(24):
            consumer = rdkafka.Consumer(stream.settings(self.cluster.brokers) | {"group.id": f"new-{number}"})
            self.addCleanup(consumer.close)
            self.assertIsNone(consumer.committed([rdkafka.TopicPartition(stream.topic, 0)], SOON)[0].error)
        self.check_is_named(sick, "cannot reach the other brokers")
        wait_for(lambda: leader() not in (False, sick))

    @full_run_only
    def test_bundles_do_not_return_to_a_broker_whose_link_to_the_bookies_flaps(self):
        sick, healthy, _ = self.cluster.brokers
        stream = self.enterContext(KafkaStream(self.cluster, sick))
        stopped = threading.Event()

        def flap():
            while not stopped.is_set():
                self.cluster.cut([sick], self.cluster.bookies)
                stopped.wait(random.uniform(2, 6))
                self.cluster.heal()
                stopped.wait(random.uniform(2, 6))

        flapping = threading.Thread(target=flap)
        flapping.start()
        self.addCleanup(flapping.join)
        self.addCleanup(stopped.set)
        producer, owners, waits = stream.producer(self.cluster.brokers), [sick], []
        end = time.monotonic() + 300
        while (began := time.monotonic()) < end:
            body = stream.send(producer)
            waits.append(time.monotonic() - began)
            stream.has_received(body)
            if (owner := self.cluster.owner(f"{stream.topic}-partition-0", healthy)) not in (None, owners[-1]):
                owners.append(owner)
        print(f"TOOK {max(waits):.1f} s for the slowest of {len(waits)} receipts, with {len(owners) - 1} moves of the bundle")
        self.assertNotIn(sick, owners[1:])
        self.assertNotEqual(owners[-1], sick)
