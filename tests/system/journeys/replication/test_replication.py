"""Standalones that replicate to each other through relays that can be cut. MAGNETAR_CHAOS_ROUNDS asks for more faults."""

import contextlib
import itertools
import json
import os
import queue
import random
import shutil
import socket
import threading
import unittest

import certificates
import confluent_kafka as rdkafka
import pika
import pulsar
import records
from stage import SOON, Stage, metric, receive, wait_for

TOPIC = "shop/eu/t"


class Relay:
    """Forwards connections to a port. It can drop the responses, and close its connections."""

    def __init__(self, port):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port, self.target = self.listener.getsockname()[1], port
        self.sockets, self.is_down, self.is_mute = [], False, False
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                near = self.listener.accept()[0]
                try:
                    far = socket.create_connection(("127.0.0.1", self.target))
                except OSError:
                    near.close()
                    continue
                self.sockets += [near, far]
                if self.is_down:
                    self.cut()
                for ends in ((near, far, False), (far, near, True)):
                    threading.Thread(target=self.pump, args=ends, daemon=True).start()

    def pump(self, source, sink, is_response):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                if not (is_response and self.is_mute):
                    sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def cut(self):
        sockets, self.sockets = self.sockets, []
        for end in sockets:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()
        self.is_mute = False

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        self.cut()


class Site(Stage):
    """A standalone that keeps its ports when it is started again. Other clusters reach it through `relay`."""

    def __init__(self, name, flags=""):
        super().__init__()
        self.name, port = name, self.closed_port()
        self.line = f"standalone --cluster {name} --bind 127.0.0.1 --broker-port {port} --http-port {self.closed_port()} {flags}"
        self.relay = Relay(port)
        self.callback(self.relay.close)

    def start(self):
        return self.connect(self.serve(self.line))

    def restart(self):
        self.process.kill()
        self.process.wait()
        self.process = self.serve(self.line)

    def register(self, other, flags=""):
        self.admin(f"clusters create {other.name} --url {other.http} --broker-url pulsar://127.0.0.1:{other.relay.port} {flags}")

    def stored(self, topic=TOPIC):
        done = self.attempt(f"client browse {topic} --output json")
        return [json.loads(line)["payload"] for line in done.stdout.splitlines()]

    def expect(self, values, topic=TOPIC):
        wait_for(lambda: self.stored(topic) == values, lambda: (self.stored(topic)[-20:], (self.folder / "log").read_text()[-2000:]))

    def why(self, cluster):
        return json.loads(self.text(f"/admin/v2/persistent/{TOPIC}/subscription/pulsar.repl.{cluster}/why"))["because"]

    def stalls(self, cluster, reason):
        wait_for(lambda: reason in self.why(cluster), lambda: self.why(cluster))


def numbered(prefix, count):
    return [f"{prefix}{number}" for number in range(count)]


class Replication(unittest.TestCase):
    maxDiff = None

    def sites(self, names="ab", flags=""):
        sites = [self.enterContext(Site(name, flags)).start() for name in names]
        for site, other in itertools.permutations(sites, 2):
            site.register(other)
        for site in sites:
            site.admin(f"tenants create shop --allowed-clusters {','.join(names)}")
            site.admin("namespaces create shop/eu")
            site.admin("namespaces set-retention shop/eu --time -1 --size -1")
        return sites

    def link(self, *sites, names="ab"):
        for site in sites:
            site.admin(f"namespaces set-clusters shop/eu --clusters {','.join(names)}")

    def test_three_clusters_get_each_message_once_and_in_the_order_of_its_origin(self):
        sites = self.sites("abc")
        self.link(*sites, names="abc")
        for site in sites:
            site.send(TOPIC, numbered(site.name, 100), batch=7)
        sites[0].send(TOPIC, ["only here"], lambda _: {"disable_replication": True})
        sites[0].send(TOPIC, ["only c"], lambda _: {"replication_clusters": ["c"]})
        sites[0].send(TOPIC, ["last"])
        for site, extra in zip(sites, (["only here", "only c", "last"], ["last"], ["only c", "last"])):
            wait_for(lambda: len(site.stored()) >= 300 + len(extra))  # noqa: B023
            for origin in "abc":
                self.assertEqual([value for value in site.stored() if value[0] == origin], numbered(origin, 100))
            self.assertEqual([value for value in site.stored() if value[0] not in "abc"], extra)
        wait_for(lambda: sites[1].admin(f"topics stats {TOPIC}")["replication"]["a"]["replicationBacklog"] == 0)
        self.assertEqual(sites[1].why("a"), "cluster a has every message")

    def test_a_cluster_that_is_withdrawn_from_the_tenant_gets_nothing_until_it_is_allowed_again(self):
        a, b = self.sites()
        self.link(a)
        a.send(TOPIC, ["before"])
        b.expect(["before"])
        a.admin("tenants update shop --allowed-clusters a")
        a.send(TOPIC, ["after"])
        a.stalls("b", "tenant shop may not use cluster b")
        self.assertEqual(b.stored(), ["before"])
        a.admin("tenants update shop --allowed-clusters a,b")
        b.expect(["before", "after"])

    def test_the_backlog_of_an_unloaded_topic_is_sent_and_a_removed_cluster_loses_its_subscription(self):
        a, b = self.sites()
        a.admin(f"topics create-partitioned-topic {TOPIC} --partitions 2")
        a.send(f"{TOPIC}-partition-1", ["old"])
        a.admin("namespaces unload shop/eu")
        self.link(a)
        b.expect(["old"])
        a.admin(f"topics update-partitioned-topic {TOPIC} --partitions 3")
        b.relay.is_down = True
        b.relay.cut()
        a.send(f"{TOPIC}-partition-2", ["new"])
        a.restart()
        b.relay.is_down = False
        b.expect(["new"], f"{TOPIC}-partition-2")
        self.link(a, names="a")
        wait_for(lambda: a.admin(f"topics subscriptions {TOPIC}") == [])

    def test_schemas_chunks_kafka_batches_and_only_committed_messages_arrive(self):
        a, b = self.sites(flags="--kafka-port 0")
        self.link(a)

        class Old(pulsar.schema.Record):
            name = pulsar.schema.String()

        class New(pulsar.schema.Record):
            name = pulsar.schema.String()
            age = pulsar.schema.Integer()

        b.text("/admin/v2/namespaces/shop/eu/schemaCompatibilityStrategy", "ALWAYS_COMPATIBLE")
        b.client.create_producer("shop/eu/typed", schema=pulsar.schema.AvroSchema(Old)).close()
        typed = b.client.subscribe("shop/eu/typed", "s", schema=pulsar.schema.AvroSchema(New))
        a.send("shop/eu/typed", [New(name="Ada", age=36)], schema=pulsar.schema.AvroSchema(New))
        (message,) = receive(typed, 1)
        self.assertEqual((message.value().age, message.schema_version()), (36, "\0" * 7 + "\1"))
        large, whole = os.urandom(12 << 20), b.client.subscribe("shop/eu/large", "s")
        a.send("shop/eu/large", [large], chunking_enabled=True)
        self.assertEqual(receive(whole, 1)[0].data(), large)
        a.admin(f"topics create {TOPIC}")
        producer = rdkafka.Producer({"bootstrap.servers": a.process.told["kafka"], "transactional.id": "shop/eu/x"})
        producer.init_transactions(SOON)
        for value, end in (("aborted", producer.abort_transaction), ("committed", producer.commit_transaction)):
            producer.begin_transaction()
            producer.produce(TOPIC, value)
            producer.flush(SOON)
            end(SOON)
        b.expect(["committed"])

    def test_a_stalled_link_says_why_and_goes_on_in_order(self):
        a, b = self.sites()
        b.admin(f"topics create-partitioned-topic {TOPIC} --partitions 2")
        self.link(a)
        a.send(TOPIC, ["first", "x" * 2_000, "y" * 2_000, "last"])
        a.stalls("b", "remote topic is partitioned")
        wait_for(lambda: "remote topic is partitioned" in a.text("/console/replication"))
        self.assertEqual(metric(a.text("/metrics/"), "magnetar_replication_stalled_links"), 1)
        self.assertEqual(metric(a.text("/metrics/"), 'pulsar_replication_backlog{.*remote_cluster="b"'), 4)
        b.relay.is_down = True
        b.relay.cut()
        b.admin(f"topics delete-partitioned-topic {TOPIC}")
        b.admin(f"topics create {TOPIC}")
        b.text(f"/admin/v2/persistent/{TOPIC}/maxMessageSize", 1_000)
        b.relay.is_down = False
        a.stalls("b", "maxMessageSize")
        self.assertEqual(b.stored(), ["first"])
        a.admin(f"topics skip {TOPIC} -s pulsar.repl.b -n 1")
        b.text(f"/admin/v2/persistent/{TOPIC}/maxMessageSize", 10_000)
        b.expect(["first", "y" * 2_000, "last"])
        wait_for(lambda: metric(a.text("/metrics/"), "magnetar_replication_stalled_links") == 0)

    def test_the_largest_message_that_a_cluster_accepts_is_replicated(self):
        a, b = self.sites(flags="--amqp-port 0")
        port = int(a.process.told["amqp"].rsplit(":", 1)[1])
        with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, "shop/eu")) as connection:
            connection.channel().queue_declare("t", durable=True)
            for size in range(2_170, 2_000, -10):
                channel = connection.channel()
                channel.confirm_delivery()
                with contextlib.suppress(pika.exceptions.ChannelClosedByBroker):
                    channel.basic_publish("", "t", bytes(16 << 20), pika.BasicProperties(headers={"h": "y" * size}))
                    break
        consumer = b.client.subscribe(TOPIC, "s")
        self.link(a)
        wait_for(lambda: b.backlog(TOPIC, "s"), lambda: a.why("b"))
        self.assertEqual(len(consumer.receive(SOON * 1000).data()), 16 << 20)

    def test_a_message_above_the_other_clusters_limit_waits_with_a_reason_until_that_is_raised(self):
        a, b = self.sites(flags="--max-message-size 8MiB")
        b.line = b.line.replace("8MiB", "6MiB")
        b.restart()
        b.admin(f"topics create-subscription {TOPIC} -s s")
        self.link(a)
        a.send(TOPIC, [bytes(7 << 20)])
        a.stalls("b", "--max-message-size")
        wait_for(lambda: "too large; see --max-message-size of cluster b" in (a.folder / "log").read_text())
        b.line = b.line.replace("6MiB", "8MiB")
        b.restart()
        self.assertEqual(len(receive(b.client.subscribe(TOPIC, "s"), 1)[0].data()), 7 << 20)

    def test_the_records_of_a_kafka_batch_that_outgrows_an_entry_arrive_once(self):
        a, b = self.sites(flags="--kafka-port 0 --kafka-namespace shop/eu")
        records.create(a, "t", config={"max.message.bytes": str(5 << 20)})
        sizes = {"message.max.bytes": 6 << 20, "batch.size": 6 << 20, "batch.num.messages": 260, "linger.ms": 60_000}
        producer = rdkafka.Producer(records.settings(a) | sizes)
        producer.list_topics("t", SOON)
        values = [os.urandom(10_000) for _ in range(260)]
        for value in values:
            # A binary header grows when it is converted.
            producer.produce("t", value, partition=0, headers={"h": os.urandom(10_000)})
        self.assertEqual(producer.flush(SOON), 0)
        partition = f"{TOPIC}-partition-0"
        # The second link starts with the oldest entry again.
        for _ in range(2):
            self.link(a)
            wait_for(lambda: a.admin(f"topics subscriptions {partition}") and a.backlog(partition, "pulsar.repl.b") == 0)
            arrived = [value for _, _, value in records.read(b, "t")]
            self.assertTrue(arrived == values, f"{len(arrived)} records arrived")
            self.link(a, names="a")
            wait_for(lambda: a.admin(f"topics subscriptions {partition}") == [])

    def test_the_other_cluster_gets_a_replicated_subscription_at_once_and_a_topics_own_retention(self):
        a, b = self.sites()
        b.admin("namespaces set-retention shop/eu --time 1d --size -1")
        self.link(a, b)
        path = f"/admin/v2/persistent/{TOPIC}"
        a.admin(f"topics create-subscription {TOPIC} -s s")
        retention = {"retentionTimeInMinutes": 90, "retentionSizeInMB": -1}
        a.text(f"{path}/retention", retention)
        a.text(f"{path}/compactionThreshold", 1 << 30)
        a.send(TOPIC, ["never consumed"])
        a.admin(f"topics set-replicated-subscription-status {TOPIC} -s s --enable")
        b.expect(["never consumed"])
        wait_for(lambda: "s" in b.admin(f"topics subscriptions {TOPIC}"))
        self.assertEqual([json.loads(b.text(f"{path}/{name}")) for name in ("retention", "compactionThreshold")], [retention, 1 << 30])

    def test_schema_versions_reach_the_other_cluster_in_their_own_order(self):
        a, b = self.sites()
        self.link(a, b)
        for site in (a, b):
            site.text("/admin/v2/namespaces/shop/eu/schemaCompatibilityStrategy", "BACKWARD")
        producers = []
        for names in (["id", "note"], ["id"]):
            definition = {"type": "record", "name": "Order", "fields": [{"name": name, "type": "int"} for name in names]}
            producers.append(a.client.create_producer(TOPIC, schema=pulsar.schema.AvroSchema(None, schema_definition=definition)))
        for producer in reversed(producers):
            producer.send({"id": 1, "note": 2})
        wait_for(lambda: len(b.stored()) == 2, lambda: a.why("b"))

    def test_a_consumer_fails_over_near_its_position(self):
        a, b = self.sites()
        self.link(a, b)
        consumer = a.client.subscribe(TOPIC, "s", replicate_subscription_state_enabled=True)
        a.send(TOPIC, numbered("early", 50))
        for message in receive(consumer, 50):
            consumer.acknowledge(message)
        wait_for(lambda: "s" in b.admin(f"topics subscriptions {TOPIC}") and not b.payloads(f"{TOPIC} --subscription s"))
        a.send(TOPIC, numbered("late", 5))
        consumer.acknowledge(receive(consumer, 5)[3])
        b.expect(numbered("early", 50) + numbered("late", 5))
        a.process.kill()
        self.assertEqual([message.data().decode() for message in receive(b.client.subscribe(TOPIC, "s"), 5)], numbered("late", 5))
        self.assertTrue(b.admin(f"topics stats {TOPIC}")["subscriptions"]["s"]["isReplicated"])

    def test_the_keys_of_a_compacted_kafka_topic_arrive_although_its_log_is_gone(self):
        a, b = self.sites(flags="--kafka-port 0 --kafka-namespace shop/eu")
        records.create(a, "t", config={"cleanup.policy": "compact", "segment.ms": "500", "max.compaction.lag.ms": "500"})
        producer = rdkafka.Producer({"bootstrap.servers": a.process.told["kafka"]})
        for key in "xyz":
            producer.produce("t", key, key)
            self.assertEqual(producer.flush(SOON), 0)
            a.admin("topics unload shop/eu/t")
        wait_for(lambda: a.admin("topics stats-internal shop/eu/t-partition-0")["numberOfEntries"] < 3)
        self.link(a)
        b.expect(list("xyz"), "shop/eu/t")

    def test_the_gaps_of_a_compacted_batch_do_not_arrive_as_messages(self):
        a, b = self.sites(flags="--kafka-port 0 --kafka-namespace shop/eu")
        records.create(a, "t", config={"cleanup.policy": "compact", "segment.ms": "500", "max.compaction.lag.ms": "500"})
        a.send("shop/eu/t", ["old", "kept"], each=lambda number: {"partition_key": f"k{number}"}, batch=2)
        a.send("shop/eu/t", ["new"], each=lambda _: {"partition_key": "k0"})
        wait_for(lambda: len(records.read(a, "t")) == 2)
        self.link(a)
        b.expect(["kept", "new"], "shop/eu/t")
        consumer = b.client.subscribe("shop/eu/t", "s", initial_position=pulsar.InitialPosition.Earliest)
        self.assertEqual([message.data() for message in receive(consumer, 2)], [b"kept", b"new"])

    def test_a_target_that_keeps_everything_does_not_get_a_topics_shorter_retention(self):
        a, b = self.sites()
        b.admin("namespaces set-retention shop/eu --time -1 --size -1")
        a.admin("topics create shop/eu/t")
        path = "/admin/v2/persistent/shop/eu/t/retention"
        a.text(path, {"retentionTimeInMinutes": 1, "retentionSizeInMB": -1})
        self.link(a)
        a.send("shop/eu/t", ["a"])
        b.expect(["a"], "shop/eu/t")
        self.assertNotIn("retentionTimeInMinutes", b.text(path))

    def test_an_update_from_before_a_link_began_moves_no_subscription(self):
        a, b = self.sites()
        self.link(a, b)
        consumer = a.client.subscribe(TOPIC, "s", replicate_subscription_state_enabled=True)
        a.send(TOPIC, ["early"])
        consumer.acknowledge(receive(consumer, 1)[0])
        wait_for(lambda: "s" in b.admin(f"topics subscriptions {TOPIC}") and b.stored() and not b.payloads(f"{TOPIC} --subscription s"))
        consumer.unsubscribe()
        self.link(b, names="b")
        wait_for(lambda: b.admin(f"topics subscriptions {TOPIC}") == ["s"])
        b.admin(f"topics unsubscribe {TOPIC} -s s")
        b.client.subscribe(TOPIC, "s", initial_position=pulsar.InitialPosition.Earliest).close()
        self.link(b)
        b.send(TOPIC, ["late"])
        a.expect(["early", "late"])
        self.assertEqual(b.payloads(f"{TOPIC} --subscription s"), ["early", "late"])

    def test_a_position_from_before_a_rebuild_moves_no_subscription(self):
        a, b = self.sites()
        self.link(a, b)
        consumer = b.client.subscribe(TOPIC, "s", replicate_subscription_state_enabled=True)
        witness = b.client.subscribe(TOPIC, "witness", replicate_subscription_state_enabled=True)
        a.send(TOPIC, numbered("old", 20))
        # The witness's move shows that a snapshot follows the old messages.
        for message in receive(witness, 20):
            witness.acknowledge(message)
        wait_for(lambda: "witness" in a.admin(f"topics subscriptions {TOPIC}") and not a.payloads(f"{TOPIC} --subscription witness"))
        a.process.kill()
        a.process.wait()
        shutil.rmtree(a.folder / "data")
        a.start().register(b)
        a.admin("tenants create shop --allowed-clusters a,b")
        a.admin("namespaces create shop/eu")
        a.admin(f"topics create-subscription {TOPIC} -s s")
        a.send(TOPIC, numbered("new", 40))
        for message in receive(consumer, 20):
            consumer.acknowledge(message)
        wait_for(lambda: b.backlog(TOPIC, "s") == 0)
        self.link(a)
        # The news of this subscription follows the update of the other one.
        b.client.subscribe(TOPIC, "younger", replicate_subscription_state_enabled=True)
        wait_for(lambda: "younger" in a.admin(f"topics subscriptions {TOPIC}"))
        b.expect(numbered("old", 20) + numbered("new", 40))
        self.assertEqual(a.payloads(f"{TOPIC} --subscription s"), numbered("new", 40))

    def test_the_producers_of_a_target_are_not_deduplicated_and_a_recreated_source_is_no_duplicate(self):
        a, b = self.sites()
        self.link(a)
        expected = []
        for round_number in "12":
            a.send(TOPIC, [f"remote {round_number}"], producer_name="p")
            b.expect(expected := [*expected, f"remote {round_number}"])
            b.send(TOPIC, ["local"], lambda _: {"sequence_id": 0}, producer_name="p")
            b.expect(expected := [*expected, "local"])
            a.admin(f"topics delete {TOPIC} --force")

    def test_many_producers_do_not_make_a_target_forget_what_it_has_received(self):
        a, b = self.sites()
        b.text("/admin/v2/namespaces/shop/eu/deduplication", True)
        self.link(a)
        a.send(TOPIC, ["first"])
        b.expect(["first"])
        self.link(a, names="a")
        wait_for(lambda: a.admin(f"topics subscriptions {TOPIC}") == [])
        # Long names fill the deduplication snapshot as thousands of short ones do.
        for name in numbered("p" * 1_000, 270):
            b.send(TOPIC, ["local"], batch=2, producer_name=name)
        b.admin(f"topics unload {TOPIC}")
        a.send(TOPIC, ["last"])
        # The second link starts with the oldest entry again.
        self.link(a)
        wait_for(lambda: "last" in b.stored())
        self.assertEqual([value for value in b.stored() if value != "local"], ["first", "last"])

    def test_a_replicator_needs_a_permission_of_its_own(self):
        a = self.enterContext(Site("a")).start()
        b = self.enterContext(Site("b", "--auth-token-secret secret.key --superusers root"))
        b.run("token keys . --algorithm HS256")
        b.token, b.variables["MAGNETAR_TOKEN_FILE"] = b.token_of("root"), "root.jwt"
        b.start().token_of("east")
        a.register(b, f"--auth-parameters file://{b.folder}/east.jwt")
        a.admin("tenants create shop --allowed-clusters a")
        b.admin("tenants create shop --allowed-clusters b")
        for site in (a, b):
            site.admin("namespaces create shop/eu")
        self.assertIn("may not use cluster b", a.attempt("admin namespaces set-clusters shop/eu --clusters a,b").stderr)
        a.admin("tenants update shop --allowed-clusters a,b")
        b.admin("namespaces grant-permission shop/eu --role east --actions produce,consume")
        self.link(a)
        a.send(TOPIC, ["x"])
        a.stalls("b", "may not replicate")
        b.admin("namespaces grant-subscription-permission shop/eu -s pulsar.repl --roles east")
        b.expect(["x"])

    def test_a_link_uses_quic_and_falls_back_to_tls(self):
        a, b = (self.enterContext(Site(name)) for name in "ab")
        port = b.closed_port()
        line = b.line = f"{b.line} {certificates.create(b).replace('--broker-tls-port 0', f'--broker-tls-port {port}')}"
        b.line += " --quic"
        for site in (a.start(), b.start()):
            site.admin(f"tenants create shop --allowed-clusters {site.name}")
            site.admin("namespaces create shop/eu")
        b.admin("namespaces set-retention shop/eu --time -1 --size -1")
        urls = f"--url {b.process.told['https']} --broker-url pulsar+quic://127.0.0.1:{port}"
        a.admin(f"clusters create b {urls} --tls-trust-certs-filepath {b.folder}/ca.pem")
        a.admin("tenants update shop --allowed-clusters a,b")
        self.link(a)
        for count, scheme in ((1, "pulsar+quic://"), (2, "")):
            a.send(TOPIC, ["x"])
            b.expect(["x"] * count)
            self.assertEqual(a.admin(f"topics stats {TOPIC}")["replication"]["b"]["outboundConnection"], f"{scheme}127.0.0.1:{port}")
            b.line = line
            b.restart()

    def test_a_backlog_outlasts_an_outage_and_the_policy_for_inactive_topics_while_other_links_go_on(self):
        a, b, c = self.sites("abc")
        a.admin("namespaces remove-retention shop/eu")
        rule = {"deleteWhileInactive": True, "maxInactiveDurationSeconds": 1, "inactiveTopicDeleteMode": "delete_when_subscriptions_caught_up"}
        a.text("/admin/v2/namespaces/shop/eu/inactiveTopicPolicies", rule)
        b.relay.is_down = True
        self.link(a, names="abc")
        a.send(TOPIC, numbered("m", 20))
        c.expect(numbered("m", 20))
        a.admin("namespaces create shop/local")
        a.text("/admin/v2/namespaces/shop/local/inactiveTopicPolicies", rule)
        a.send("shop/local/witness", ["x"])
        wait_for(lambda: a.admin("topics list shop/local") == [])
        b.relay.is_down = False
        b.expect(numbered("m", 20))

    def test_a_link_goes_on_after_a_full_quota_and_a_refused_schema_and_both_sides_trim(self):
        a, b = self.sites()
        self.link(a, b)
        for site in (a, b):
            site.admin("namespaces remove-retention shop/eu")
        # The link is no reader, so the source would keep its messages for a first subscription.
        a.admin("brokers update-dynamic-config -c unreadRetentionTimeInMinutes -v 0")
        consumer = b.client.subscribe(TOPIC, "s")
        a.send(TOPIC, ["x" * 5_000] * 2)
        wait_for(lambda: b.backlog(TOPIC, "s") == 2)
        b.text(f"/admin/v2/persistent/{TOPIC}/backlogQuota", {"limitSize": 1_000, "policy": "producer_exception"})
        wait_for(lambda: "quota" in b.admin(f"topics why {TOPIC}")["because"])
        a.send(TOPIC, numbered("m", 50))
        a.stalls("b", "quota")
        b.text(f"/admin/v2/persistent/{TOPIC}/backlogQuota", {"limitSize": 1_000_000, "policy": "producer_exception"})
        consumer.acknowledge_cumulative(receive(consumer, 52)[-1])
        for site in (a, b):
            wait_for(lambda: not any(one["msgBacklog"] for one in site.admin(f"topics stats {TOPIC}")["subscriptions"].values()))  # noqa: B023
            site.admin(f"topics unload {TOPIC}")
            wait_for(lambda: site.admin(f"topics stats-internal {TOPIC}")["numberOfEntries"] == 0)  # noqa: B023

        b.text("/admin/v2/namespaces/shop/eu/schemaCompatibilityStrategy", "ALWAYS_INCOMPATIBLE")
        b.client.create_producer("shop/eu/typed", schema=pulsar.schema.StringSchema()).close()

        class Person(pulsar.schema.Record):
            name = pulsar.schema.String()

        b.admin("topics create-subscription shop/eu/typed -s s")
        a.send("shop/eu/typed", [Person(name="Ada")], schema=pulsar.schema.AvroSchema(Person))
        wait_for(lambda: "schema" in (a.admin("topics stats shop/eu/typed")["replication"]["b"]["stalledBecause"] or ""))
        b.text("/admin/v2/namespaces/shop/eu/schemaCompatibilityStrategy", "ALWAYS_COMPATIBLE")
        wait_for(lambda: b.backlog("shop/eu/typed", "s") == 1)

    def test_kills_cuts_and_lost_receipts_lose_and_duplicate_nothing(self):
        a, b = self.sites()
        self.link(a, b)
        receipts = queue.SimpleQueue()
        producers = [site.client.create_producer(TOPIC, send_timeout_millis=0, block_if_queue_full=True) for site in (a, b)]
        numbers = itertools.count()

        def send(count):
            for number in itertools.islice(numbers, count):
                producers[0].send_async(f"a{number}".encode(), lambda result, _id: receipts.put(result))
            self.assertEqual({receipts.get(timeout=SOON) for _ in range(count)}, {pulsar.Result.Ok})

        faults = [a.restart, b.restart, b.relay.cut, lambda: b.admin(f"topics unload {TOPIC}"), lambda: a.admin(f"topics unload {TOPIC}")]
        rounds = int(os.environ.get("MAGNETAR_CHAOS_ROUNDS", len(faults)))
        for number, fault in zip(range(rounds), itertools.cycle(faults)):
            producers[1].send(f"b{number}".encode())
            send(random.randrange(1, 200))
            if number % 2:
                wait_for(lambda: a.backlog(TOPIC, "pulsar.repl.b") == 0)
            b.relay.is_mute = True
            send(random.randrange(1, 900))
            fault()
            b.relay.cut()
        expected = numbered("a", next(numbers)), numbered("b", rounds)
        for site, other in ((a, "b"), (b, "a")):
            wait_for(lambda: site.backlog(TOPIC, f"pulsar.repl.{other}") == 0, lambda: site.why(other))  # noqa: B023
        for site in (a, b):
            self.assertEqual(tuple([value for value in site.stored() if value[0] == origin] for origin in "ab"), expected)
