"""Backups of running systems, restores into empty ones, and copies of a data directory."""

import json
import os
import shutil
import threading
import unittest
import urllib.request

import confluent_kafka as rdkafka
import pulsar
import records
from s3 import S3
from stage import SOON, TOPICS, Stage, metric, receive, scrape, wait_for

ORDERS = "/admin/v2/persistent/shop/eu/orders"
KEEP_ALL = "--time -1 --size -1"
VALUES = [f"value {number}" for number in range(20)]


def backup(on, line):
    return json.loads(on.run(f"backup {line} --output json"))


class Writers:
    """Publishes with Pulsar's client, and commits and aborts Kafka transactions in turn."""

    def __init__(self, on):
        self.on, self.ids, self.committed, self.stopping = on, [], [], threading.Event()
        self.threads = [threading.Thread(target=work, daemon=True) for work in (self.publish, self.transact)]
        for thread in self.threads:
            thread.start()

    def publish(self):
        producer = self.on.client.create_producer("shop/eu/orders")
        while not self.stopping.is_set():
            self.ids.append(str(producer.send(b"%d" % len(self.ids))))

    def transact(self):
        producer = rdkafka.Producer(records.settings(self.on) | {"transactional.id": "t"})
        producer.init_transactions(SOON)
        while not self.stopping.is_set():
            for value in (b"aborted", b"%d" % len(self.committed)):
                producer.begin_transaction()
                producer.produce("payments", value)
                producer.flush(SOON)
                (producer.abort_transaction if value == b"aborted" else producer.commit_transaction)(SOON)
            self.committed.append(value)

    def go_on(self):
        """Waits for more of both, and returns how much has been acknowledged."""
        sent, committed = len(self.ids), len(self.committed)
        wait_for(lambda: len(self.ids) > sent + 30 and len(self.committed) > committed + 5)
        return len(self.ids), len(self.committed)

    def stop(self):
        self.stopping.set()
        wait_for(lambda: not any(thread.is_alive() for thread in self.threads))


class Backups(unittest.TestCase):
    maxDiff = None

    def standalone(self, store):
        on = self.enterContext(Stage()).broker(f"standalone --kafka-port 0 {store}")
        on.admin(f"namespaces set-retention public/default {KEEP_ALL}")
        return on

    def shop(self, on):
        on.admin("tenants create shop --allowed-clusters standalone --admin-roles owner")
        on.admin("namespaces create shop/eu")
        on.admin(f"namespaces set-retention shop/eu {KEEP_ALL}")
        on.admin("namespaces grant-permission shop/eu --role clerk --actions consume")
        on.admin("topics create-subscription shop/eu/orders -s billing")
        on.text(f"{ORDERS}/maxProducers", 7)
        on.admin("topics create-partitioned-topic shop/eu/parts --partitions 3")
        producer = on.client.create_producer("shop/eu/typed", schema=pulsar.schema.StringSchema())
        producer.send("text")
        producer.close()

    def definitions(self, on):
        lines = ["namespaces permissions shop/eu", "namespaces get-retention shop/eu", "schemas get shop/eu/typed"]
        lines += ["topics subscriptions shop/eu/orders", "topics get-partitioned-topic-metadata shop/eu/parts"]
        return [on.admin(line) for line in lines], on.text(f"{ORDERS}/maxProducers"), on.admin("tenants get shop")["adminRoles"]

    def test_a_standalones_backup_under_load_restores_into_a_cluster(self):
        store = S3(self.enterContext(Stage())).flag("backups")
        old = self.standalone(store)
        self.shop(old)
        records.create(old, "payments")
        writers = Writers(old)
        writers.go_on()
        billing = old.client.subscribe("shop/eu/orders", "billing")
        for number, message in enumerate(receive(billing, 20)):
            if number != 5:
                billing.acknowledge(message)
        billing.close()
        group = records.consumer(old, "g")
        group.commit(offsets=[rdkafka.TopicPartition("payments", 0, 4)], asynchronous=False)
        group.close()
        sent, committed = writers.go_on()
        backup(old, "create")
        writers.go_on()
        writers.stop()

        new = self.enterContext(Stage())
        etcd = new.etcd()
        new.bookie(etcd, "b")
        line = f"broker {etcd} --cluster big --ensemble 1 --write-quorum 1 --ack-quorum 1 --kafka-port 0 {store}"
        new.broker(line).serve(f"{line} --bind 127.0.0.1 --broker-port 0 --http-port 0")
        backup(new, "verify latest")
        backup(new, "restore latest")
        self.assertEqual(self.definitions(new), self.definitions(old))
        payments = records.read(new, "payments")
        self.assertGreaterEqual(len(payments), committed)
        self.assertEqual(payments, records.read(old, "payments")[: len(payments)])
        self.assertEqual([value for _, _, value in payments], writers.committed[: len(payments)])
        group = records.consumer(new, "g")
        self.assertEqual(group.committed([rdkafka.TopicPartition("payments", 0)], SOON)[0].offset, 4)
        group.close()
        new.send("shop/eu/orders", ["new"])
        billing, found = new.client.subscribe("shop/eu/orders", "billing"), []
        while (message := billing.receive(SOON * 1000)).data() != b"new":
            found.append((int(message.data()), str(message.message_id())))
        self.assertGreaterEqual(found[-1][0], sent - 1)
        self.assertEqual(found, [(number, writers.ids[number]) for number in [5, *range(20, found[-1][0] + 1)]])

    def test_backups_are_incremental_and_pruning_keeps_what_the_others_need(self):
        folder = self.enterContext(Stage()).folder
        on = self.standalone(f"--object-store {folder}")
        for topic in ("kept", "deleted"):
            on.send(topic, VALUES)
            on.admin(f"topics unload {topic}")
        first = backup(on, "create")
        on.admin("topics delete deleted")
        on.send("new", ["more"])
        second = backup(on, "create")
        self.assertEqual(second["bytes"] - second["newBytes"], first["bytes"] // 2)
        self.assertEqual([listed["id"] for listed in backup(on, "list")], [first["id"], second["id"]])
        self.assertEqual(backup(on, "prune --keep 1 --dry-run")["deleted"], [first["id"]])
        self.assertGreater(backup(on, "prune --keep 1")["freedBytes"], first["bytes"] // 2)
        self.assertIn("restore into an empty cluster", on.attempt("backup restore latest").stderr)
        other = self.standalone(f"--object-store {folder}")
        backup(other, "restore latest")
        self.assertEqual(other.browse("kept"), on.browse("kept"))
        backup(on, "create")
        self.assertEqual(backup(on, "prune --keep 1")["inUse"], [second["id"]])
        other.admin("topics delete kept")
        for path in [path for path in folder.rglob("*") if path.is_file() and path.name != "magnetar-store" and "restored" not in path.parts]:
            intact = path.read_bytes()
            path.write_bytes(intact[:-1] + bytes([intact[-1] ^ 1]))
            outcomes = [on.attempt(f"backup verify {name}") for name in (second["id"], "latest")]
            self.assertTrue(any("damaged" in outcome.stderr for outcome in outcomes), (path, outcomes))
            path.write_bytes(intact)

    def unloaded(self, on, *topics):
        for topic in topics:
            on.send(topic, [topic])
            on.call(None, "PUT", f"{TOPICS}/{topic}/unload")

    def cluster(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        on.bookie(etcd, "b")
        on.broker(f"broker {etcd} --ensemble 1 --write-quorum 1 --ack-quorum 1 --object-store {on.folder}/store")
        on.admin(f"namespaces set-retention public/default {KEEP_ALL}")
        return on

    def written(self, on, manifest):
        """Returns the names of the images and chunks in a backup's own folder."""
        return sorted(path.name for path in (on.folder / "store/backups/parts" / manifest["id"]).iterdir() if path.name != "contents")

    def test_an_unchanged_topic_costs_a_backup_and_a_pruning_no_request(self):
        on = self.cluster()

        def counts():
            with urllib.request.urlopen(f"{on.etcd_url}/metrics", timeout=SOON) as response:
                etcd = metric(response.read().decode(), "etcd_mvcc_(?:range|put)_total")
            return etcd, metric(scrape(on.process), "magnetar_object_store_requests")

        def cost():
            before = counts()
            backup(on, "create")
            backup(on, "prune --keep 1")
            return [after - earlier for after, earlier in zip(counts(), before, strict=True)]

        def cost_with(numbers):
            for number in numbers:
                on.call(None, "PUT", f"{TOPICS}/t-{number}/subscription/s")
                self.unloaded(on, f"t-{number}")
            # The first run copies the new topics, and other jobs of the broker may add requests to any run.
            return [min(runs) for runs in zip(*[cost() for _ in range(3)], strict=True)]

        few, many = cost_with(range(2)), cost_with(range(2, 62))
        self.assertLess(many[0] - few[0], 30)
        self.assertLess(many[1] - few[1], 10)
        unchanged = backup(on, "create")
        self.assertEqual((unchanged["topics"], self.written(on, unchanged)), (62, []))
        self.unloaded(on, "t-7")
        self.assertEqual(len(self.written(on, backup(on, "create"))), 2)

    def test_every_kind_of_change_reaches_the_next_backup_and_older_backups_stay_whole(self):
        on = self.standalone("--object-store store")
        topics = ("same", "grown", "skipped", "described", "replaced", "deleted")
        for topic in topics:
            on.admin(f"topics create-subscription {topic} -s s")
        self.unloaded(on, *topics)
        first = backup(on, "create")["id"]
        on.admin("topics clear-backlog skipped -s s")
        on.call(None, "PUT", f"{TOPICS}/described/properties", {"team": "billing"})
        for topic in ("replaced", "deleted"):
            on.admin(f"topics delete {topic} --force")
        on.send("replaced", ["REPLACED"])
        on.send("grown", ["more"])
        for topic in topics[:-1]:
            on.admin(f"topics unload {topic}")
        self.assertEqual(backup(on, "create")["topics"], 5)
        backup(on, f"verify {first}")
        backup(on, f"restore {first} --topic grown --as earlier")
        on.send("earlier", ["other"])
        self.assertEqual(on.payloads("earlier"), ["grown", "other"])
        backup(on, "detach")
        self.assertEqual(backup(on, "prune --keep 1")["deleted"], [first])
        backup(on, "verify latest")
        backup(on, "restore latest --namespace public/default --as public/copy")
        payloads = [on.payloads(f"public/copy/{topic}") for topic in ("same", "grown", "replaced")]
        self.assertEqual(payloads, [["same"], ["grown", "more"], ["REPLACED"]])
        self.assertEqual([on.backlog(f"public/copy/{topic}", "s") for topic in ("same", "skipped")], [1, 0])
        self.assertEqual(json.loads(on.text("/admin/v2/persistent/public/copy/described/properties")), {"team": "billing"})

    def test_the_next_backup_replaces_each_shared_object_that_is_missing_or_damaged(self):
        on = self.standalone("--object-store store")
        self.unloaded(on, "t")
        backup(on, "create")
        for pattern in ("ledgers/*/*[0-9]", "ledgers/*/*-index", "parts/*/[0-9]*", "parts/*/index-*"):
            for is_missing in (True, False):
                with self.subTest(pattern, is_missing=is_missing):
                    (path,) = (on.folder / "store/backups").glob(pattern)
                    if is_missing:
                        path.unlink()
                    else:
                        path.write_bytes(path.read_bytes()[:-1])
                        self.assertIn("damaged", on.attempt("backup verify latest").stderr)
                    backup(on, "create")
                    backup(on, "prune --keep 1")
                    backup(on, "verify latest")

    def test_a_lost_chunk_of_the_index_costs_only_its_topics_and_stops_pruning(self):
        on = self.standalone("--object-store store")
        self.shop(on)
        self.unloaded(on, "t")
        backup(on, "create")
        for path in on.folder.glob("store/backups/parts/*/index-*"):
            if b"shop/eu" in path.read_bytes():
                path.unlink()
        self.assertIn("was not found", on.attempt("backup prune --keep 1").stderr)
        self.assertIn("is damaged", on.attempt("backup restore latest --topic shop/eu/orders --as copy").stderr)
        new = self.standalone(f"--object-store {on.folder}/store")
        restored = new.attempt("backup restore latest")
        self.assertEqual((restored.returncode, "shop/eu" in restored.stdout, new.payloads("t")), (3, True, ["t"]))

    def test_backups_without_an_index_are_restored_and_pruned_beside_newer_ones(self):
        on = self.cluster()
        self.unloaded(on, "kept", "deleted")
        on.put_in_etcd("/magnetar/format-version", b"5")
        old = backup(on, "create")
        on.put_in_etcd("/magnetar/format-version", b"6")
        on.admin("topics delete deleted")
        new = backup(on, "create")
        self.assertEqual((old["format"], new["format"], new["newBytes"]), (1, 2, 0))
        self.assertEqual(backup(on, "prune --keep 2")["freedBytes"], 0)
        backup(on, "restore latest --topic deleted")
        self.assertEqual(on.payloads("deleted"), ["deleted"])
        backup(on, "detach")
        self.assertEqual(backup(on, "prune --keep 1")["deleted"], [old["id"]])
        backup(on, "verify latest")

    def test_one_namespace_is_restored_beside_others(self):
        on = self.standalone("--object-store store")
        self.shop(on)
        on.send("shop/eu/orders", VALUES, lambda number: {"partition_key": str(number % 2)})
        on.admin("topics compact shop/eu/orders")
        wait_for(lambda: on.admin("topics compaction-status shop/eu/orders")["status"] == "SUCCESS")
        before = self.definitions(on), on.browse("shop/eu/orders")
        backup(on, "create --namespace shop/eu")
        on.admin("namespaces delete shop/eu --force")
        on.send("other", VALUES)
        backup(on, "restore latest")
        self.assertEqual(((self.definitions(on), on.browse("shop/eu/orders")), on.payloads("other")), (before, VALUES))
        reader = on.client.create_reader("shop/eu/orders", pulsar.MessageId.earliest, is_read_compacted=True)
        self.assertEqual(reader.read_next(SOON * 1000).value().decode(), VALUES[-2])

    def test_a_deleted_topic_comes_back_while_its_namespace_is_in_use_and_then_outlives_its_backup(self):
        on = self.standalone(S3(self.enterContext(Stage())).flag("backups"))
        self.shop(on)
        records.create(on, "payments")
        records.create(on, "invoices", 2)
        records.produce(on, "invoices", VALUES, (0, 1))
        group = records.consumer(on, "g")
        self.addCleanup(group.close)
        group.commit(offsets=[rdkafka.TopicPartition("invoices", 1, 4)], asynchronous=False)
        before = records.read(on, "invoices", (0, 1))
        writers = Writers(on)
        first = backup(on, "create")["id"]
        on.admin("topics delete-partitioned-topic invoices --force")
        backup(on, "create")
        # A client has created the topic again, with fewer partitions.
        records.create(on, "invoices")
        self.assertIn("another number of partitions", on.attempt(f"backup restore {first} --topic invoices").stderr)
        on.admin("topics delete-partitioned-topic invoices --force")
        self.assertEqual(on.attempt("backup restore latest --topic invoices --as public/absent/t").returncode, 1)
        self.assertEqual(backup(on, "restore latest --topic invoices")["id"], first)
        self.assertIn("--as", on.attempt("backup restore latest --topic payments").stderr)
        backup(on, "restore latest --topic invoices --as copy")
        writers.go_on()
        writers.stop()
        self.assertIn("backup detach", on.attempt(f"backup delete {first}").stderr)
        self.assertGreater(backup(on, "detach")["bytes"], 0)
        self.assertEqual(backup(on, f"delete {first}")["deleted"], [first])
        for topic in ("invoices", "copy"):
            on.admin(f"topics unload {topic}")
            self.assertEqual(records.read(on, topic, (0, 1)), before)
            self.assertEqual(group.committed([rdkafka.TopicPartition(topic, 1)], SOON)[0].offset, 4)

    def test_a_restored_topic_outlives_a_store_that_holds_only_backups(self):
        folder = self.enterContext(Stage()).folder / "backups"
        folder.mkdir()
        on = self.standalone(f"--object-store file://{folder}?offload=false")
        records.create(on, "t")
        records.produce(on, "t", VALUES, (0,))
        before = records.read(on, "t", (0,))
        backup(on, "create")
        backup(on, "restore latest --topic t --as copy")
        self.assertGreater(backup(on, "detach")["bytes"], 0)
        shutil.rmtree(folder / "backups")
        on.admin("topics delete-partitioned-topic t --force")
        on.admin("topics unload copy")
        self.assertEqual(records.read(on, "copy", (0,)), before)

    def test_an_idempotent_producer_goes_on_with_a_restored_topic_and_with_its_copy(self):
        on = self.standalone(f"--object-store {self.enterContext(Stage()).folder}")
        records.create(on, "t")
        producer = rdkafka.Producer({"bootstrap.servers": on.process.told["kafka"], "enable.idempotence": True, "log_level": 0})

        def write(topic, values):
            for value in values:
                producer.produce(topic, value)
                self.assertEqual(producer.flush(SOON), 0)

        write("t", "abc")
        backup(on, "create")
        write("t", "def")
        on.admin("topics delete-partitioned-topic t --force")
        for topic, flags in (("t", ""), ("copy", "--as copy")):
            backup(on, f"restore latest --topic t {flags}")
            write(topic, "uvwxy")
            self.assertEqual("".join(on.payloads(topic)), "abcuvwxy")

    def test_a_partitioned_topic_that_was_never_used_is_restored_alone(self):
        on = self.standalone("--object-store store")
        on.admin("topics create-partitioned-topic t --partitions 3")
        backup(on, "create")
        on.admin("topics delete-partitioned-topic t")
        for topic, flags in (("t", ""), ("t", ""), ("copy", "--as copy")):
            backup(on, f"restore latest --topic t {flags}")
            self.assertEqual(on.admin(f"topics get-partitioned-topic-metadata {topic}")["partitions"], 3)

    def test_a_restored_topic_keeps_its_retention_if_its_namespace_now_retains_less(self):
        on = self.standalone("--object-store store")
        values = ["x" * 100_000] * 20
        on.send("t", values)
        backup(on, "create")
        backup(on, "restore latest --topic t --as inheriting")
        self.assertEqual(on.text(f"{TOPICS}/inheriting/retention"), "")
        on.admin("namespaces set-retention public/default --time -1 --size 1M")
        on.admin("topics delete t")
        for topic, flags in (("t", ""), ("copy", "--as copy")):
            printed = on.run(f"backup restore latest --topic t {flags}")
            on.send(topic, values)
            on.text(f"{TOPICS}/{topic}/trim", {})
            self.assertEqual(len(on.payloads(topic)), 2 * len(values))
            self.assertIn("keeps the backup's retention", printed)

    def test_an_empty_mount_point_does_not_pass_for_the_store(self):
        on = self.standalone("--object-store store")
        first = backup(on, "create")["id"]
        store, unmounted = on.folder / "store", on.folder / "unmounted"
        store.rename(unmounted)
        store.mkdir()
        self.assertIn("mount the store", on.attempt("backup create").stderr)
        on.process.terminate()
        on.process.wait()
        on.broker("standalone --object-store store")
        self.assertIn("mount the store", on.attempt("backup create").stderr)
        store.rmdir()
        unmounted.rename(store)
        self.assertEqual([listed["id"] for listed in backup(on, "list")], [first])

    def test_a_restore_brings_back_no_access_that_was_withdrawn(self):
        on = self.enterContext(Stage()).with_users(f"--object-store {self.enterContext(Stage()).folder}")
        for topic in ("t", "shop/eu/t", "shop/eu/u"):
            on.admin(f"topics create {topic}")
        on.admin("namespaces grant-permission public/default --role leaver --actions consume")
        backup(on, "create")
        on.admin("namespaces revoke-permission public/default --role leaver")
        on.admin("topics delete t")
        backup(on, "restore latest --topic t")
        self.assertEqual(on.admin("namespaces permissions public/default"), {})

        on.admin("namespaces delete shop/eu --force")
        backup(on, "restore latest --namespace shop/eu")
        on.admin("users delete owner")
        on.admin("topics delete shop/eu/u")
        backup(on, "restore latest --namespace shop/eu")
        self.assertEqual([user["name"] for user in on.admin("users list")], ["admin"])
        self.assertIn("another tenant", on.run("backup restore latest --namespace shop/eu --as public/copy"))

    def test_a_topic_brings_the_rules_of_its_namespace_only_together_with_the_grants(self):
        store = f"--object-store {self.enterContext(Stage()).folder}"
        on = self.enterContext(Stage()).with_users(store)
        rules = {}
        for namespace in ("shop/eu", "public/default"):
            on.admin(f"topics create {namespace}/t")
            on.admin(f"namespaces grant-permission {namespace} --role clerk --actions consume")
            rules[namespace] = on.admin(f"rules add {namespace} --role clerk --operation read --resource topic --name t --deny")["id"]
        backup(on, "create")

        new = self.standalone(store)
        for namespace, rule in rules.items():
            with self.subTest(namespace):
                backup(new, f"restore latest --topic {namespace}/t")
                for line in (f"namespaces permissions {namespace}", f"rules list {namespace}"):
                    self.assertEqual(new.admin(line), on.admin(line))
            on.admin(f"rules remove {namespace} {rule}")
            on.admin(f"topics delete {namespace}/t")
            backup(on, f"restore latest --topic {namespace}/t")
            self.assertEqual(on.admin(f"rules list {namespace}"), [])

    def test_a_half_written_namespace_has_no_grants_and_the_restore_of_a_topic_completes_it(self):
        on = self.enterContext(Stage()).with_users("--object-store store")
        on.admin("topics create shop/eu/t")
        on.admin("namespaces grant-permission shop/eu --role clerk --actions consume")
        on.admin("rules add shop/eu --role clerk --operation read --resource topic --name t --deny")
        on.admin("rules add shop/eu --role auditor --operation read --resource topic --name t")
        access = {line: on.admin(line) for line in ("namespaces permissions shop/eu", "rules list shop/eu")}
        backup(on, "create")
        # An import writes like a restore. This record has no namespace, so it stops the import halfway.
        definitions = json.loads(on.run("backup export"))
        definitions["records"]["/admin/partitioned-topics/shop/missing/persistent/t"] = {"partitions": 1}
        (on.folder / "broken.json").write_text(json.dumps(definitions))
        on.admin("namespaces delete shop/eu --force")
        self.assertIn("does not exist", on.attempt("backup import broken.json").stderr)
        grants_meanwhile = on.admin("namespaces permissions shop/eu")

        backup(on, "restore latest --topic shop/eu/t")
        self.assertEqual({line: on.admin(line) for line in access}, access)
        self.assertEqual(grants_meanwhile, {})

    def test_a_whole_restore_after_a_partial_one_brings_everything_and_a_part_comes_from_the_own_backup(self):
        store = f"--object-store {self.enterContext(Stage()).folder}"
        on = self.enterContext(Stage()).with_users(store)
        on.admin("namespaces create shop/urgent")
        on.admin("namespaces set-retention public/default --time 365d --size -1")
        for topic in ("t", "shop/urgent/t"):
            on.run(f"client produce {topic} -m real")
        on.admin("rules add shop/eu --role partner --operation read --resource topic --name t --deny")
        backup(on, "create")

        drill = self.enterContext(Stage()).broker(f"standalone {store}")
        backup(drill, "restore latest --namespace shop/urgent")
        backup(drill, "restore latest")
        for line in ("namespaces get-retention public/default", "rules list shop/eu"):
            self.assertEqual(drill.admin(line), on.admin(line))

        drill.send("t", ["drill"])
        backup(drill, "create")
        backup(on, "restore latest --topic t --as copy")
        self.assertEqual(on.payloads("copy"), ["real"])

    def test_a_cluster_of_another_name_does_not_replicate_what_it_restores(self):
        store = f"--object-store {self.enterContext(Stage()).folder}"
        old = self.standalone(store)
        old.admin("clusters create far --url http://127.0.0.1:1 --broker-url pulsar://127.0.0.1:1")
        backup(old, "create")
        drill = self.standalone(f"{store} --cluster drill")
        self.assertIn("nothing is replicated", drill.run("backup restore latest"))
        self.assertEqual(drill.admin("clusters list"), ["drill"])

    def test_damage_costs_only_its_own_topic_and_has_an_exit_code_of_its_own(self):
        folder = self.enterContext(Stage()).folder
        old, new = (self.standalone(f"--object-store {folder}") for _ in range(2))
        for topic in ("intact", "lost"):
            old.send(topic, [topic])
            old.admin(f"topics unload {topic}")
        complete = backup(old, "create")["id"]
        next(path for path in folder.glob("backups/ledgers/*/*") if b"lost" in path.read_bytes()).unlink()
        restored = new.attempt("backup restore latest")
        self.assertEqual((restored.returncode, "default/lost" in restored.stdout, new.payloads("intact")), (3, True, ["intact"]))
        partial = new.attempt("backup create --output json")
        self.assertEqual((partial.returncode, json.loads(partial.stdout)["topics"]), (3, 1))
        self.assertIn(complete, new.run("backup list"))

    def test_a_damaged_definition_stops_only_the_backup_of_its_topic_and_the_export_of_its_namespace(self):
        on = self.cluster()
        on.admin("namespaces create public/other")
        on.admin("topics create-partitioned-topic parts -p 2")
        for topic in ("parts", "ruled", "public/other/intact"):
            on.send(topic, VALUES)
        rule = "/magnetar/routing/public/default/rules/damaged"
        for key in ("/admin/partitioned-topics/public/default/persistent/parts", "/magnetar/topic-policies/public/default/persistent/ruled", rule):
            on.put_in_etcd(key, b"{damaged")
        done = on.attempt("backup create --output json")
        self.assertEqual((done.returncode, json.loads(done.stdout)["topics"]), (3, 1))
        self.assertIn(rule, json.loads(done.stdout)["warnings"][0])
        backup(on, "restore latest --topic public/other/intact --as public/other/copy")
        self.assertEqual(on.payloads("public/other/copy"), VALUES)
        self.assertIn("intact", on.run("apply --export public/other"))
        for line in ("apply --export public/default", "backup export"):
            self.assertIn("a record of persistent://public/default/parts is damaged", on.attempt(line).stderr)

    def test_pruning_deletes_another_clusters_backups_only_on_request(self):
        store = f"--object-store {self.enterContext(Stage()).folder}"
        live, drill = (self.standalone(store) for _ in range(2))
        live.send("t", VALUES)
        first, _ = (backup(live, "create")["id"] for _ in range(2))
        own, _ = (backup(drill, "create")["id"] for _ in range(2))
        self.assertEqual(backup(drill, "prune --keep 1")["deleted"], [own])
        backup(live, f"verify {first}")
        self.assertEqual(backup(drill, "prune --keep 1 --all-clusters")["deleted"], [first])

    def test_incomplete_backups_displace_only_each_other(self):
        folder = self.enterContext(Stage()).folder
        old, new = (self.standalone(f"--object-store {folder}") for _ in range(2))
        old.send("lost", ["lost"])
        old.admin("topics unload lost")
        damaged = backup(old, "create")["id"]
        next(path for path in folder.glob("backups/ledgers/*/*") if b"lost" in path.read_bytes()).unlink()
        complete = [backup(new, "create")["id"] for _ in range(3)]
        self.assertEqual(new.attempt(f"backup restore {damaged}").returncode, 3)
        incomplete = [json.loads(new.attempt("backup create --output json").stdout) for _ in range(3)]
        self.assertTrue(all(manifest["problems"] for manifest in incomplete))
        self.assertEqual(backup(new, "prune --keep 2")["deleted"], [complete[0], incomplete[0]["id"]])

    def test_a_restored_topic_gets_the_retention_that_it_had_left_and_a_schedule_makes_backups(self):
        store = f"--object-store {self.enterContext(Stage()).folder}"
        old, new = (self.standalone(store) for _ in range(2))
        old.admin("clusters create far --url http://127.0.0.1:1 --broker-url pulsar://127.0.0.1:1")
        records.create(old, "t", config={"retention.ms": "15000"})
        records.produce(old, "t", VALUES)
        first = backup(old, "create")["id"]
        wait_for(lambda: records.watermarks(old, "t")[0] == len(VALUES))
        self.assertIn("older than the retention", new.run(f"backup restore {first}"))
        self.assertEqual((records.watermarks(new, "t"), "far" in new.admin("clusters list")), ((0, len(VALUES)), True))
        backup(new, "create")
        backup(new, "restore latest --topic t --as copy")
        new.admin("topics unload copy")
        self.assertEqual(records.watermarks(new, "copy"), (0, len(VALUES)))
        backup(new, "schedule --every 1h --keep 1")
        wait_for(lambda: backup(new, "schedule")["lastGoodMs"])
        wait_for(lambda: records.watermarks(new, "t")[0] == len(VALUES))

    def test_restored_messages_get_a_full_ttl_in_a_subscription_and_in_a_queue(self):
        store = f"--amqp-port 0 --object-store {self.enterContext(Stage()).folder}"
        old, new = (self.standalone(store) for _ in range(2))
        old.admin("topics create-subscription orders -s billing")
        old.admin("topics set-message-ttl orders --messageTTL 15s")
        old.call(None, "PUT", "/api/queues/%2F/jobs", {"arguments": {"x-message-ttl": 15_000}})
        for topic in ("jobs", "orders"):
            old.send(topic, VALUES)
        backup(old, "create")

        def backlogs(on):
            return on.backlog("orders", "billing"), json.loads(on.text("/api/queues/%2F/jobs"))["messages"]

        wait_for(lambda: backlogs(old) == (0, 0))
        backup(new, "restore latest")
        self.assertEqual(len(receive(new.client.subscribe("orders", "billing"), len(VALUES))), len(VALUES))
        self.assertEqual(backlogs(new), (len(VALUES), len(VALUES)))
        wait_for(lambda: backlogs(new) == (0, 0))

    def test_a_backup_fails_if_the_brokers_do_not_share_its_directory(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        on.bookie(etcd, "b")
        line = f"broker {etcd} --ensemble 1 --write-quorum 1 --ack-quorum 1"
        on.broker(f"{line} --object-store one").send("t", VALUES)
        other = on.serve(f"{line} --object-store other --bind 127.0.0.1 --broker-port 0 --http-port 0")
        (on.folder / "other/magnetar-store").touch()
        self.assertIn("do not share", on.attempt(f"backup create --admin-url {other.told['http']}").stderr)

    def test_definitions_move_as_a_file_without_a_store(self):
        old, new = self.standalone(""), self.standalone("")
        self.shop(old)
        self.assertIn("--object-store", old.attempt("backup create").stderr)
        (new.folder / "all.json").write_text("\ufeff" + old.run("backup export"), newline="\r\n")
        self.assertGreater(backup(new, "import all.json")["created"], 0)
        self.assertEqual(backup(new, "import all.json")["created"], 0)
        self.assertEqual((self.definitions(new), new.payloads("shop/eu/typed")), (self.definitions(old), []))

    def test_an_unused_default_namespace_takes_the_imported_permissions(self):
        old, new = self.standalone(""), self.standalone("")
        old.admin("namespaces grant-permission public/default --role reader --actions consume")
        (new.folder / "all.json").write_text(old.run("backup export"))
        self.assertEqual([backup(new, "import all.json")["created"] for _ in range(2)], [1, 0])
        self.assertEqual(new.admin("namespaces permissions public/default"), {"reader": ["consume"]})

    def test_a_restore_names_the_policies_that_the_new_system_cannot_follow(self):
        store = f"--object-store {self.enterContext(Stage()).folder}"
        old, new = self.standalone(f"{store} --bookies 2"), self.standalone(f"{store} --bookies 1")
        quorums = dict.fromkeys(("bookkeeperEnsemble", "bookkeeperWriteQuorum", "bookkeeperAckQuorum"), 2)
        old.text("/admin/v2/namespaces/public/default/persistence", quorums)
        old.send("t", VALUES)
        backup(old, "create")
        self.assertIn("public/default needs 2 bookies, and this cluster has 1", new.run("backup restore latest"))
        self.assertEqual(new.payloads("t"), VALUES)

    def test_the_next_backup_repairs_the_damage_that_verify_has_found(self):
        on = self.standalone("--object-store store")
        on.send("t", VALUES)
        on.admin("topics unload t")
        first = backup(on, "create")["id"]
        path = min((on.folder / "store/backups/ledgers").glob("*/*"))
        path.write_bytes(path.read_bytes().replace(b"value", b"VALUE"))
        (on.folder / "store/backups/manifests/Thumbs.db").touch()
        self.assertIn("create a new backup", on.attempt("backup verify latest").stderr)
        backup(on, "prune --keep 1")
        self.assertEqual([backup(on, "create")["newBytes"] > 0 for _ in range(2)], [True, False])
        backup(on, f"verify {first}")

    def test_a_broker_keeps_no_memory_from_verifying_a_backup_in_a_directory(self):
        on = self.standalone(f"--object-store {self.enterContext(Stage()).folder}?offload=false")
        for number in range(12):
            on.send(f"large-{number}", [bytes(500_000)] * 6)
        backup(on, "create")

        def resident_mib():
            with open(f"/proc/{on.process.pid}/status") as status:
                return int(status.read().split("RssAnon:")[1].split()[0]) >> 10

        before = resident_mib()
        for _ in range(4):
            backup(on, "verify latest")
        self.assertLess(resident_mib() - before, 10)

    def test_a_new_system_neither_prunes_nor_misses_the_backup_of_the_old_one(self):
        store = f"--object-store {self.enterContext(Stage()).folder}"
        old = self.standalone(store)
        old.admin("namespaces remove-retention public/default")
        old.admin("tenants update public --allowed-clusters standalone --admin-roles ops")
        self.shop(old)
        for setting in ("defaultRetentionTimeInMinutes", "defaultRetentionSizeInMB"):
            old.text(f"/admin/v2/brokers/configuration/{setting}/-1", {})
        old.send("t", VALUES)
        backup(old, "create")
        backup(old, "create --namespace shop/eu")
        for flags in ("", "--namespace public/default"):
            new = self.enterContext(Stage()).broker(f"standalone {store}")
            new.text("/admin/v2/brokers/configuration/maxProducersPerTopic/9", {})
            backup(new, "create")
            self.assertIn("--force", new.attempt("backup prune --keep 0").stderr)
            self.assertEqual(backup(new, "prune --keep 1")["deleted"], [])
            new.admin("topics create-partitioned-topic t --partitions 2")
            self.assertIn("does not come from this backup", new.attempt(f"backup restore latest {flags}").stderr)
            new.admin("topics delete-partitioned-topic t")
            backup(new, f"restore {backup(old, 'list')[0]['id'] if flags else 'latest'} {flags}")
            self.assertEqual(new.admin("namespaces get-retention public/default")["retentionTimeInMinutes"], -1)
            self.assertEqual((new.payloads("t"), new.admin("tenants get public")["adminRoles"]), (VALUES, ["ops"]))

    def test_an_import_leaves_existing_topics_alone_and_checks_its_values(self):
        old, new = self.standalone(""), self.standalone("")
        old.admin("topics create-partitioned-topic t --partitions 2")
        old.admin("topics create-subscription t -s s")
        old.text(f"{TOPICS}/t/maxProducers", 7)
        new.send("t", VALUES)
        exported = old.run("backup export")
        for text, error in [
            (exported, ""),
            (exported.replace('"partitions": 2', '"partitions": 0'), "number of partitions"),
            (exported.replace('topic": 7', 'topic": "many"'), "max_producers_per_topic must be"),
        ]:
            (new.folder / "all.json").write_text(text)
            done = new.attempt("backup import all.json")
            self.assertTrue(error in done.stderr and bool(done.returncode) == bool(error), done)
        self.assertEqual((json.loads(new.text(TOPICS)), new.text(f"{TOPICS}/t/maxProducers")), (["persistent://public/default/t"], ""))
        self.assertEqual(new.payloads("t"), VALUES)

    def test_an_inconsistent_copy_of_a_data_directory_is_refused_with_the_cause(self):
        on = self.standalone("")
        data, torn = on.folder / "data", on.folder / "torn"
        shutil.copytree(data, torn)
        on.send("t", VALUES)
        on.admin("topics unload t")
        for name in os.listdir(data):
            if name.startswith("metadata"):
                (shutil.copytree(data / name, torn / name, dirs_exist_ok=True) if (data / name).is_dir() else shutil.copy(data / name, torn))
        self.assertIn("inconsistent copy", on.attempt("standalone --data-dir torn --broker-port 0 --http-port 0").stderr)
        shutil.copytree(data, on.folder / "idle")
        on.process.kill()
        on.process.wait()
        for folder in ("data", "idle"):
            self.assertEqual(on.broker(f"standalone --data-dir {folder}").payloads("t"), VALUES)
