"""A real Prometheus scrapes a healthy system under the load of several protocols. No alert fires, and each panel has data."""

import json
import math
import os
import unittest

import channels
import confluent_kafka as rdkafka
import records
from monitoring.prometheus import LISTENERS, SHIPPED, Prometheus, quick_rules
from stage import IS_FULL, SOON, TOPICS, Stage, receive, wait_for

CLUSTER_ONLY = "Only the bookies of a cluster export this metric."
# A file system in memory is neither slow nor full, whatever this machine's disk is.
MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None


class Traffic:
    """Producers and consumers that keep up with each other."""

    def __init__(self, on):
        self.on = on
        self.consumer = on.client.subscribe("events", "s")
        self.producer = on.client.create_producer("events")
        on.admin("topics create-partitioned-topic orders -p 4")
        self.kafka_producer = rdkafka.Producer(records.settings(on))
        self.group = rdkafka.Consumer(records.settings(on) | {"group.id": "billing", "auto.offset.reset": "earliest"})
        on.callback(self.group.close)
        self.group.subscribe(["orders"])
        self.channel = channels.confirming(channels.connect(on))
        self.channel.queue_declare("jobs", durable=True)
        self.channel.queue_declare("history", durable=True, arguments={"x-queue-type": "stream"})
        self.channel.basic_publish("", "history", "a stream needs no consumer")
        self.jobs = self.channel.consume("jobs", auto_ack=True, inactivity_timeout=SOON)

    def step(self):
        self.producer.send(b"event")
        self.consumer.acknowledge(receive(self.consumer, 1)[0])
        for partition in range(4):
            self.kafka_producer.produce("orders", b"order", partition=partition)
        assert self.kafka_producer.flush(SOON) == 0
        assert len(self.group.consume(4, SOON)) == 4
        self.group.commit(asynchronous=False)
        self.channel.basic_publish("", "jobs", "job")
        assert next(self.jobs)[2] == b"job"
        # A client's mistake is no reason for an alert.
        self.on.open(f"{TOPICS}/missing/stats").close()


class Healthy(unittest.TestCase):
    def setUp(self):
        self.on = self.enterContext(Stage(MEMORY))

    def check(self, brokers, bookies=(), path=None):
        prometheus = Prometheus(self.on, brokers, bookies, quick_rules(), path=path)
        traffic = Traffic(self.on)
        traffic.step()
        prometheus.wait_until_ready()

        def empty_panels():
            empty = []
            for dashboard in SHIPPED.glob("*.json"):
                for panel in json.loads(dashboard.read_text())["panels"]:
                    if not bookies and panel.get("description") == CLUSTER_ONLY:
                        continue
                    for target in panel["targets"]:
                        if not any(math.isfinite(value) for _, value in prometheus.query(target["expr"])):
                            empty.append((dashboard.name, panel["title"], target["expr"]))
            return empty

        wait_for(lambda: traffic.step() or not empty_panels(), empty_panels)
        silent_scrapes = set()

        def stays_silent():
            """A busy machine can slow a few requests, so the count of scrapes without an alert starts again after one."""
            traffic.step()
            if prometheus.alerts():
                silent_scrapes.clear()
            silent_scrapes.update(time for _, time in prometheus.query("min(timestamp(up))"))
            return len(silent_scrapes) > (25 if IS_FULL else 3)

        wait_for(stays_silent, prometheus.alerts, 3 * SOON if IS_FULL else SOON)

    def standalone(self):
        return [self.on.broker(f"standalone {LISTENERS} --object-store store").process]

    def cluster(self):
        on = self.on
        etcd = on.etcd()
        bookies = [on.bookie(etcd, f"b{number}") for number in range(3)]
        brokers = [on.broker(f"broker {etcd} {LISTENERS} --object-store store").process for _ in range(2)]
        return brokers, bookies

    def test_a_standalone_fills_each_panel_and_raises_no_alert(self):
        self.check(self.standalone())

    @unittest.skipUnless(IS_FULL, "only `tests/run full` runs it")
    def test_a_cluster_fills_each_panel_and_raises_no_alert(self):
        self.check(*self.cluster())

    @unittest.skipUnless(IS_FULL, "only `tests/run full` runs it")
    def test_the_endpoint_with_all_metrics_works_as_well(self):
        self.check(*self.cluster(), path="/metrics")
