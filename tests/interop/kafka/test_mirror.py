"""Mirrors Apache Kafka, and Magnetar's own Kafka topics, with `magnetar migrate`. MAGNETAR_CHAOS_ROUNDS asks for more kills."""

import contextlib
import itertools
import json
import os
import shutil
import socketserver
import threading
import unittest

import confluent_kafka as rdkafka
import pulsar
from apache import Apache
from confluent_kafka.admin import ConfigResource, NewPartitions
from site_of_kafka import SOON, Site, full_run_only, receive, take, values, wait_for
from stage import metric
from wire import Peer

ROUNDS = int(os.environ.get("MAGNETAR_CHAOS_ROUNDS", "3"))
METADATA = 3


def content(site, topic, partition=0):
    return [(one.offset(), one.timestamp()[1], one.key(), one.value(), one.headers()) for one in site.read(topic, partition=partition)]


def commit(site, group, topic, offset):
    site.consumer(group).commit(offsets=[rdkafka.TopicPartition(topic, 0, offset)], asynchronous=False)


def committed(site, group, topic):
    consumer = site.consumer(group)
    offset = consumer.committed([rdkafka.TopicPartition(topic, 0)], SOON)[0].offset
    consumer.close()
    return offset


def delete_before(site, topic, offset):
    next(iter(site.kafka_admin().delete_records([rdkafka.TopicPartition(topic, 0, offset)]).values())).result(SOON)


def migrate(site, line):
    return json.loads(site.run(f"migrate {line} --output json"))


def is_copying(site):
    status = site.attempt("migrate status --output json")
    return status.returncode == 0 and not any(row["problem"] for row in json.loads(status.stdout)["topics"])


def catch_up(site):
    wait_for(lambda: "has caught up" in site.attempt("migrate status").stdout, lambda: site.attempt("migrate status"))


def finish_disturbed(source, on, disturb):
    """Mirrors through a proxy that calls `disturb` between the mirror's end and its last check. Returns the outcome of `finish`."""
    lock, pending = threading.Lock(), []

    class Proxy(socketserver.StreamRequestHandler):
        def handle(self):
            with contextlib.suppress(OSError):
                peer, keys = Peer(source), []
                while length := self.rfile.read(4):
                    request = self.rfile.read(int.from_bytes(length))
                    keys.append(int.from_bytes(request[:2]))
                    # The status below passes through here too, but asks for metadata only once.
                    if keys[-1] == METADATA and keys.count(METADATA) > 1:
                        with lock:
                            if pending and on.open("/admin/v2/mirrors/public/default/status").status == 404:
                                pending.pop()()
                    if not (response := peer.ask(length + request)):
                        return
                    self.wfile.write(len(response).to_bytes(4) + response)

    proxy = on.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Proxy))
    proxy.daemon_threads = True
    threading.Thread(target=proxy.serve_forever, daemon=True).start()
    on.callback(proxy.shutdown)
    migrate(on, f"start --from kafka://127.0.0.1:{proxy.server_address[1]}")
    pending.append(disturb)
    return on.attempt(f"migrate finish --timeout {SOON}s")


class Writer:
    """Writes numbered records, and aborts every third transaction."""

    def __init__(self, site, topic, partitions):
        self.producer = rdkafka.Producer(site.settings({"transactional_id": topic, "compression_type": "lz4"}))
        self.producer.init_transactions(SOON)
        self.topic, self.partitions, self.stopping, self.committed = topic, partitions, threading.Event(), []
        self.thread = threading.Thread(target=self.write, daemon=True)
        self.thread.start()
        site.callback(self.stop)

    def write(self):
        for number in itertools.takewhile(lambda _: not self.stopping.wait(0.02), itertools.count()):
            texts = [f"{number}.{index}" for index in range(12)]
            self.producer.begin_transaction()
            for index, text in enumerate(texts):
                self.producer.produce(self.topic, text, partition=index % self.partitions, headers=[("h", b"\xff")])
            self.producer.flush(SOON)
            if number % 3 == 1:
                self.producer.abort_transaction(SOON)
            else:
                self.producer.commit_transaction(SOON)
                self.committed += texts

    def writes_more(self):
        count = len(self.committed)
        wait_for(lambda: len(self.committed) > count + 30)

    def stop(self):
        self.stopping.set()
        self.thread.join(SOON)


class FromApache(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.source = cls.enterClassContext(Apache()).start()

    def test_records_settings_and_groups_arrive_with_their_offsets_and_consumers_resume(self):
        source, on = self.source, self.enterContext(Site()).broker()
        source.create("orders", 1, retention_ms=86_400_000, max_message_bytes=2_000_000)
        source.produce("orders", [f"order {number}" for number in range(100)], linger_ms=200, compression_type="zstd")
        delete_before(source, "orders", 7)
        commit(source, "lagging", "orders", 40)
        source.create("table", cleanup_policy="compact", segment_ms=100, min_cleanable_dirty_ratio=0.01)
        source.produce("table", [{"key": f"k{number % 7 or number}", "value": str(number)} for number in range(60)], linger_ms=200)
        wait_for(lambda: (source.produce("table", [{"key": "roll", "value": "x"}]), len(source.read("table")) < 60)[1])
        source.create("payments", 2)
        writer = Writer(source, "payments", 2)
        writer.writes_more()

        (on.folder / "password").write_text("wrong\n")
        flags = f"--from kafka://{source.secured} --topics 'orders|table|payments' --source-user ada --source-password-file password"
        self.assertIn("SaslAuthenticationFailed", on.attempt(f"migrate plan {flags}").stderr)
        (on.folder / "password").write_text("pass:word\n")
        plan = migrate(on, f"plan {flags}")
        self.assertEqual((plan["topics"][0]["topic"], plan["topics"][0]["lag"], plan["groups"]), ("orders", 93, ["lagging"]))
        self.assertEqual(on.admin("topics list public/default"), [])
        migrate(on, f"start {flags}")
        wait_for(lambda: on.attempt("client browse payments").stdout)
        self.assertRegex(on.text("/console/mirror"), "Offsets behind.*payments")
        self.assertEqual(on.produce("orders", ["too early"]), ["POLICY_VIOLATION"])
        self.assertIn("not finished", on.attempt("migrate finish --timeout 1s").stderr)
        on.kill_and_start()
        source.kafka_admin().create_partitions([NewPartitions("orders", 2)])["orders"].result(SOON)
        source.produce("orders", [{"value": "new partition", "partition": 1}])
        wait_for(lambda: committed(on, "lagging", "orders") == 40)
        writer.stop()
        commit(source, "lagging", "orders", 55)
        self.assertIn("clients can move", on.run("migrate finish"))

        for topic, partition in (("orders", 0), ("orders", 1), ("payments", 0), ("payments", 1)):
            self.assertEqual(content(on, topic, partition), content(source, topic, partition))
            self.assertEqual(on.bounds(topic, partition), source.bounds(topic, partition))
        self.assertEqual(*([row for row in content(site, "table") if row[2] != b"roll"] for site in (on, source)))
        settings = next(iter(on.kafka_admin().describe_configs([ConfigResource("topic", "orders")]).values())).result(SOON)
        self.assertEqual([settings[name].value for name in ("retention.ms", "max.message.bytes")], ["86400000", "2000000"])
        self.assertEqual(on.produce("orders", [{"value": "order 100", "partition": 0}]), [100])
        consumer = on.consumer("lagging")
        consumer.assign([rdkafka.TopicPartition("orders", 0)])
        self.assertEqual(values(take(consumer, 46)), [f"order {number}" for number in range(55, 101)])
        reader = on.client.subscribe("payments", "s", initial_position=pulsar.InitialPosition.Earliest)
        self.assertCountEqual([message.data().decode() for message in receive(reader, len(writer.committed))], writer.committed)

    def test_a_mirror_logs_in_with_scram_and_names_the_mechanisms_that_a_source_offers(self):
        source, on = self.source, self.enterContext(Site()).broker()
        source.create("guarded")
        source.produce("guarded", ["a", "b"])
        (on.folder / "right").write_text("secret\r\n")
        (on.folder / "wrong").write_text("guess")
        for bits in (256, 512):
            flags = f"--topics guarded --source-user user{bits} --source-sasl-mechanism scram-sha-{bits} --source-password-file"
            self.assertIn("SaslAuthenticationFailed", on.attempt(f"migrate plan --from kafka://{source.secured} {flags} wrong").stderr)
            migrate(on, f"start --from kafka://{source.secured} {flags} right")
        catch_up(on)
        self.assertEqual(content(on, "guarded"), content(source, "guarded"))
        refusal = on.attempt(f"migrate plan --from kafka://{source.plain_only} {flags} right").stderr
        self.assertIn("offers the SASL mechanisms PLAIN, and not SCRAM-SHA-512", refusal)

    @full_run_only
    def test_a_cluster_copies_each_record_once_while_its_brokers_are_killed(self):
        source, on = self.source, self.enterContext(Site())
        etcd = on.etcd()
        on.bookie(etcd, "b")
        local = f"{etcd} --bind 127.0.0.1 --broker-port 0 --lease 3 --ensemble 1 --write-quorum 1 --ack-quorum 1"
        lines = [f"broker {local} --kafka-port {on.closed_port()} --http-port {on.closed_port()}" for _ in range(2)]
        brokers = [on.serve(line) for line in lines]
        on.connect(brokers[0]).bootstrap = brokers[0].told["kafka"]
        source.create("events", 6)
        writer = Writer(source, "events", 6)
        migrate(on, f"start --from kafka://{source.bootstrap} --topics events")
        for number in range(ROUNDS):
            wait_for(lambda: is_copying(on), lambda: on.attempt("migrate status"))
            writer.writes_more()
            brokers[number % 2].kill()
            brokers[number % 2].wait()
            brokers[number % 2] = on.serve(lines[number % 2])
        writer.stop()
        groups = [f"group {number}" for number in range(8)]
        for number, group in enumerate(groups):
            commit(source, group, "events", number + 1)
        catch_up(on)
        on.run("migrate promote")
        for partition in range(6):
            self.assertEqual(content(on, "events", partition), content(source, "events", partition))
        self.assertEqual([committed(on, group, "events") for group in groups], list(range(1, 9)))


class FromMagnetar(unittest.TestCase):
    def test_a_source_that_has_lost_or_replaced_records_stops_the_mirror_and_one_that_has_trimmed_them_does_not(self):
        source, on = (self.enterContext(Site()).broker() for _ in range(2))
        topics = ["shorter", "regrown", "recreated", "trimmed", "healthy"]
        for topic in topics:
            source.create(topic)
            source.produce(topic, ["a"])
        source.process.terminate()
        source.process.wait()
        shutil.copytree(source.folder / "data", source.folder / "earlier")
        source.broker()
        for topic in topics[:2]:
            source.produce(topic, ["b"])
        migrate(on, f"start --from kafka://{source.bootstrap}")
        catch_up(on)
        for site in (on, source):
            site.process.terminate()
            site.process.wait()
        source.broker("standalone --data-dir earlier")
        source.kafka_admin().delete_topics(["recreated"])["recreated"].result(SOON)
        source.create("recreated")
        for topic in topics[1:]:
            source.produce(topic, ["x", "y", "z"])
        delete_before(source, "trimmed", 3)
        on.broker()

        def problems():
            return [row["problem"] or "" for topic in topics for row in migrate(on, "status")["topics"] if row["topic"] == topic]

        reasons = ["has lost records", "another record at offset 1", "created again", "", ""]
        wait_for(lambda: all(reason in found and bool(reason) == bool(found) for reason, found in zip(reasons, problems(), strict=True)), problems)
        self.assertIn("another record", on.admin("topics why regrown")["because"])
        self.assertGreaterEqual(metric(on.text("/metrics/summary"), "magnetar_mirror_stalls"), 3)
        self.assertIn("not finished", on.attempt("migrate finish --timeout 1s").stderr)
        wait_for(lambda: on.bounds("healthy") == on.bounds("trimmed") == (0, 4))
        self.assertIn("has deleted 2 offsets", on.run("migrate status"))
        source.process.kill()
        self.assertIn("5 topics accept messages", on.run("migrate failover"))
        self.assertEqual([values(on.read(topic)) for topic in topics], [["a", "b"], ["a", "b"], ["a"], ["a", "z"], ["a", "x", "y", "z"]])
        self.assertEqual(on.produce("regrown", ["c"]), [2])

    def test_any_name_is_mirrored_unless_it_is_excluded_and_one_broker_of_the_source_is_enough_to_start(self):
        source, on = self.enterContext(Site()), self.enterContext(Site()).broker()
        etcd = source.etcd()
        source.bookie(etcd, "b")
        role = f"broker {etcd} --ensemble 1 --write-quorum 1 --ack-quorum 1"
        first = source.serve(f"{role} --bind 127.0.0.1 --broker-port 0 --http-port 0 --kafka-port 0")
        source.broker(role)
        for topic in ("orders-partition-1", "internal"):
            source.create(topic)
            source.produce(topic, ["a"])
        migrate(on, f"start --from kafka://{first.told['kafka']} --exclude 'int.*'")
        catch_up(on)
        first.terminate()
        first.wait()
        source.produce("orders-partition-1", ["b"])
        wait_for(lambda: on.bounds("orders-partition-1") == (0, 2))
        self.assertEqual([row["topic"] for row in migrate(on, "status")["topics"]], ["orders-partition-1"])

    def test_a_topic_that_is_no_longer_selected_keeps_the_mirror_from_finishing_and_a_deleted_one_returns(self):
        source, on = (self.enterContext(Site()).broker() for _ in range(2))
        for topic in "ab":
            source.create(topic)
            source.produce(topic, ["1"])
        start = f"start --from kafka://{source.bootstrap}"
        self.assertIn("(error: unclosed group) (HTTP 400)", on.attempt(f"migrate {start} --topics '(a'").stderr)
        migrate(on, start)
        catch_up(on)
        migrate(on, f"{start} --topics a")
        source.produce("b", ["2"])
        self.assertIn("no longer selects", on.attempt("migrate finish --timeout 1s").stderr)
        migrate(on, start)
        catch_up(on)
        on.admin("topics delete-partitioned-topic a")
        on.run("migrate finish --timeout 60s")
        self.assertEqual([values(on.read(topic)) for topic in "ab"], [["1"], ["1", "2"]])

    def test_a_topic_that_the_source_no_longer_lists_keeps_the_mirror_from_finishing(self):
        source, on = (self.enterContext(Site()).broker() for _ in range(2))
        source.create("t")
        source.produce("t", ["1"])
        migrate(on, f"start --from kafka://{source.bootstrap}")
        catch_up(on)
        source.admin("topics delete-partitioned-topic t --force")
        self.assertIn("does not list it", on.attempt("migrate finish --timeout 1s").stderr)

    def test_a_mirror_after_a_failover_does_not_claim_that_the_promoted_topics_are_complete(self):
        source, on = self.enterContext(Site()).broker(), self.enterContext(Site()).broker()
        source.create("t")
        source.produce("t", ["copied"])
        start = f"start --from kafka://{source.bootstrap}"
        migrate(on, start)
        catch_up(on)
        migrate(on, "failover")
        source.produce("t", ["left behind"])
        migrate(on, start)
        finished = on.run("migrate finish")
        self.assertIn("topic t was promoted earlier", finished)
        self.assertIn("may lack records", finished)

    def test_finish_fails_if_its_last_check_finds_a_new_partition_or_no_source(self):
        source, on = (self.enterContext(Site()).broker() for _ in range(2))
        source.create("grown")
        finished = finish_disturbed(source, on, lambda: source.kafka_admin().create_partitions([NewPartitions("grown", 2)])["grown"].result(SOON))
        self.assertIn("got records or partitions", finished.stderr, finished)
        source.admin("topics delete-partitioned-topic grown --force")
        source.create("t")
        source.produce("t", ["copied"])
        finished = finish_disturbed(source, on, lambda: (source.process.kill(), source.process.wait()))
        wait_for(lambda: on.produce("t", ["local"]) == [1])
        self.assertIn("could not be checked", finished.stderr, finished)
        self.assertNotEqual(finished.returncode, 0)

    def test_only_a_superuser_mirrors_and_a_deleted_namespace_ends_its_mirror(self):
        source, on = self.enterContext(Site()).broker(), self.enterContext(Site()).secured()
        source.create("t")
        source.produce("t", ["a"])
        on.token_of("shop")
        line = f"migrate start --from kafka://{source.bootstrap} --namespace shop/eu"
        self.assertIn("HTTP 403", on.attempt(line, MAGNETAR_TOKEN_FILE="shop.jwt").stderr)
        on.run(line)
        wait_for(lambda: on.attempt("client browse shop/eu/t").stdout)
        on.admin("namespaces delete shop/eu --force")
        on.admin("namespaces create shop/eu")
        self.assertIn("mirrors no Kafka cluster", on.attempt("migrate status --namespace shop/eu").stderr)
