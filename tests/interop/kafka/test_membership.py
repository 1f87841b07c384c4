"""Groups with live members, while their coordinator restarts or moves, their protocol changes, or their namespace is deleted."""

import collections
import json
import os
import subprocess
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from urllib.request import urlopen

from confluent_kafka import KafkaException, TopicPartition
from confluent_kafka.admin import NewPartitions
from site_of_kafka import SOON, Case, Site, Stage, full_run_only, wait_for

CLASSIC = {"heartbeat_interval_ms": 200, "session_timeout_ms": 30_000}
EAGER = CLASSIC | {"partition_assignment_strategy": "range"}
COOPERATIVE = CLASSIC | {"partition_assignment_strategy": "cooperative-sticky"}
CONSUMER = {"group_protocol": "consumer"}


class Group:
    """Consumers of the topic that has the group's name. They commit what they read, and record every fault."""

    def __init__(self, on, name, partitions):
        on.create(name, partitions)
        self.on, self.name, self.partitions, self.admin = on, name, partitions, on.kafka_admin()
        self.members, self.owners, self.faults, self.received, self.sent = [], {}, [], [], []

    def start(self, settings):
        consumer = self.on.consumer(self.name, fetch_wait_max_ms=50, **settings)

        def assigned(_, partitions):
            for one in partitions:
                if self.owners.setdefault(one.partition, consumer) is not consumer:
                    self.faults.append(f"partition {one.partition} has two owners")

        def revoked(_, partitions):
            for one in partitions:
                self.owners.pop(one.partition, None)

        def lost(_, partitions):
            self.faults.append(f"lost {partitions}")
            revoked(_, partitions)

        consumer.subscribe([self.name], on_assign=assigned, on_revoke=revoked, on_lost=lost)
        self.members.append(consumer)

    def stop_oldest(self):
        self.members.pop(0).close()

    def poll(self):
        for consumer in self.members:
            for message in consumer.consume(100, 0.01):
                if message.error():
                    self.faults.append(message.error())
                else:
                    self.received.append(message.value().decode())
        assert not self.faults, self.faults

    def description(self):
        future = self.admin.describe_consumer_groups([self.name])[self.name]
        return None if future.exception(SOON) else future.result()

    def settle(self, protocol):
        """Waits until the members share all partitions evenly in a stable group of this type."""

        def is_settled():
            self.poll()
            sizes = [list(self.owners.values()).count(consumer) for consumer in self.members]
            if sum(sizes) != self.partitions or max(sizes) - min(sizes) > 1:
                return False
            group = self.description()
            return group and (group.type.name, group.state.name, len(group.members)) == (protocol, "STABLE", len(sizes))

        wait_for(is_settled, lambda: (self.owners, (group := self.description()) and (group.type, group.state)))

    def read(self):
        """Sends a record to each partition, and checks that the group has received every record once."""
        records = [{"value": f"{len(self.sent) + number}", "partition": number} for number in range(self.partitions)]
        self.on.produce(self.name, records)
        self.sent += [record["value"] for record in records]
        wait_for(lambda: self.poll() or set(self.received) == set(self.sent))
        assert len(self.received) == len(self.sent), self.received

    def commit(self):
        def has_committed(consumer):
            try:
                return consumer.commit(asynchronous=False)
            except KafkaException as error:
                assert "COORDINATOR" in error.args[0].name() or error.args[0].name() in ("_TRANSPORT", "_WAIT_COORD"), error

        for consumer in self.members:
            wait_for(lambda consumer=consumer: has_committed(consumer))

    def works(self, protocol):
        self.settle(protocol)
        self.read()
        self.commit()


def start_cluster(on: Site, flags: str = "") -> list[subprocess.Popen[str]]:
    """Returns its two brokers."""
    on.metadata = on.etcd()
    local = f"{on.metadata} --bind 127.0.0.1 --http-port 0"
    for number in range(3):
        on.serve(f"bookie {local} --port 0 --bookie-id b{number} --journal-dir j{number} --ledger-dir l{number}")
    brokers = [on.serve(f"broker {local} --broker-port 0 --kafka-port 0 {flags}") for _ in range(2)]
    on.bootstrap = ",".join(broker.told["kafka"] for broker in brokers)
    wait_for(lambda: len(on.kafka_admin().list_topics(timeout=SOON).brokers) == 2)
    return brokers


@unittest.skipUnless("MAGNETAR_ETCD" in os.environ, "a cluster needs etcd")
class Deletion(unittest.TestCase):
    def test_a_broker_without_a_kafka_port_deletes_offsets_and_live_groups_on_the_other_brokers(self):
        on = self.enterContext(Site())
        brokers = start_cluster(on)
        group = Group(on, "g", 1)
        on.create("gone")
        group.start(CONSUMER)
        group.works("CONSUMER")
        for number in range(12):
            on.consumer(f"g{number}").commit(offsets=[TopicPartition(topic, 0, 1) for topic in ("g", "gone")], asynchronous=False)

        def metrics(word):
            """Counts the lines about groups that contain the word, at each broker."""
            pages = [on.enter_context(urlopen(f"{broker.told['http']}/metrics/", timeout=SOON)).read().decode() for broker in brokers]
            return [sum(line.startswith(("kafka_consumergroup_current_offset{", "kafka_consumergroup_members{")) and word in line for line in page.splitlines()) for page in pages]

        self.assertEqual((sum(metrics("/gone")), all(metrics("/gone"))), (12, True))
        Stage.broker(on, f"broker {on.metadata}")
        on.admin("topics delete-partitioned-topic gone --force")
        self.assertEqual((metrics("/gone"), sum(metrics('/g"'))), ([0, 0], 13))
        on.admin("namespaces delete public/default --force")
        wait_for(lambda: (message := group.members[0].poll(0.1)) and message.error() and "authorization" in message.error().str().lower())
        self.assertEqual(metrics("public/default"), [0, 0])


class Restarts(unittest.TestCase):
    def survives(self, group, interruptions):
        group.settle("CONSUMER")
        owners = dict(group.owners)
        for interrupt in interruptions:
            group.read()
            interrupt()
            # An admin client of librdkafka keeps waiting for the coordinator that it knew.
            group.admin = group.on.kafka_admin()
            group.commit()
            group.settle("CONSUMER")
            self.assertEqual(group.owners, owners)
        group.works("CONSUMER")

    def test_members_of_both_protocols_commit_after_a_restart_and_after_a_kill(self):
        on = self.enterContext(Site()).broker()
        group = Group(on, "g", 3)
        # As in Kafka, the upgrade of a classic group would fail a pending join, which the client reports before it retries.
        group.start(CONSUMER)
        group.settle("CONSUMER")
        for settings in (CONSUMER, COOPERATIVE):
            group.start(settings)

        def restart():
            on.process.terminate()
            on.process.wait(SOON)
            on.broker()

        self.survives(group, [restart, on.kill_and_start])
        while group.members:
            group.stop_oldest()

    @unittest.skipUnless("MAGNETAR_ETCD" in os.environ, "a cluster needs etcd")
    def test_members_commit_after_their_coordinator_has_moved(self):
        on = self.enterContext(Site())
        brokers = start_cluster(on)
        group = Group(on, "g", 2)
        group.start(CONSUMER)
        group.start(CONSUMER)

        def stop_coordinator():
            port = group.description().coordinator.port
            coordinator = next(broker for broker in brokers if broker.told["kafka"].endswith(f":{port}"))
            coordinator.terminate()
            coordinator.wait(SOON)

        self.survives(group, [stop_coordinator])


class Migration(Case):
    def roll(self, name, classic, static):
        """Replaces one member after the other, to the consumer protocol and back."""
        group = Group(self.on, name, 6)
        instance = lambda number: {"group_instance_id": f"i{number}"} if static else {}
        for number in range(2):
            group.start(classic | instance(number))
        group.works("CLASSIC")
        for number, (settings, protocol) in enumerate([(CONSUMER, "CONSUMER")] * 2 + [(classic, "CONSUMER"), (classic, "CLASSIC")]):
            if static:
                group.stop_oldest()
            group.start(settings | instance(number % 2))
            if not static:
                group.works("CONSUMER")
                group.stop_oldest()
            group.works(protocol)

    def test_eager_cooperative_and_static_members_are_replaced_one_by_one(self):
        groups = [("eager", EAGER, False), ("cooperative", COOPERATIVE, False), ("static", COOPERATIVE, True), ("static-eager", EAGER, True)]
        # Each step waits for a heartbeat, so the groups run side by side.
        with ThreadPoolExecutor(len(groups)) as pool:
            for rolled in [pool.submit(self.roll, *group) for group in groups]:
                rolled.result()

    @unittest.skipUnless("MAGNETAR_KAFKA" in os.environ, "it needs Kafka's Java client")
    @full_run_only
    def test_javas_members_change_the_protocol_and_survive_a_kill_in_between(self):
        on, events = self.on, collections.defaultdict(list)
        on.create("java", 6)
        admin, sent = on.kafka_admin(), []

        def start(flags):
            process = on.spawn(*on.java("verifiable-consumer", f"--topic java --group-id java --verbose {flags}"), subprocess.DEVNULL)
            lines = (json.loads(line) for line in process.stdout if line.startswith("{"))
            threading.Thread(target=lambda: [events[event["name"]].append(event) for event in lines], daemon=True).start()
            return process

        def shares():
            future = admin.describe_consumer_groups(["java"])["java"]
            group = None if future.exception(SOON) else future.result()
            return group and (group.type.name, group.state.name, [len(member.assignment.topic_partitions) for member in group.members])

        def works(protocol, sizes):
            wait_for(lambda: shares() == (protocol, "STABLE", sizes), shares)
            records = [{"value": f"{len(sent) + number}", "partition": number} for number in range(6)]
            on.produce("java", records)
            sent.extend(record["value"] for record in records)
            wait_for(lambda: [(group["lag"], len(group["offsets"])) for group in on.admin("topics kafka-groups java")] == [(0, 6)])
            wait_for(lambda: sorted(event["value"] for event in events["record_data"]) == sorted(sent), lambda: events["record_data"])

        (on.folder / "classic").write_text("heartbeat.interval.ms=200")
        assignor = "org.apache.kafka.clients.consumer.CooperativeStickyAssignor"
        start(f"--command-config classic --assignment-strategy {assignor}")
        start(f"--command-config classic --assignment-strategy {assignor},org.apache.kafka.clients.consumer.RangeAssignor")
        works("CLASSIC", [3, 3])
        newcomer = start("--group-protocol consumer")
        works("CONSUMER", [2, 2, 2])
        revocations = len(events["partitions_revoked"])
        on.kill_and_start()
        admin = on.kafka_admin()
        works("CONSUMER", [2, 2, 2])
        self.assertEqual(len(events["partitions_revoked"]), revocations)
        newcomer.terminate()
        works("CLASSIC", [3, 3])

    def test_a_classic_member_of_a_consumer_group_is_given_new_partitions(self):
        group, other = Group(self.on, "grows", 1), self.on.consumer("grows", **CONSUMER)
        self.on.create("elsewhere")
        other.subscribe(["elsewhere"])
        wait_for(lambda: other.poll(0.05) or other.assignment())
        group.start(EAGER)
        wait_for(lambda: group.poll() or len(group.owners) == 1)
        group.admin.create_partitions([NewPartitions("grows", 2)])["grows"].result(SOON)
        wait_for(lambda: group.poll() or len(group.owners) == 2)
