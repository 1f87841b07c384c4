"""Topics, namespaces and tenants are deleted while clients of both protocols use them."""

import json
import os
import queue
import signal
import unittest
import urllib.request

import confluent_kafka as rdkafka
import pulsar
from site_of_kafka import SOON, Case, Site, receive, take, values, wait_for


def call(on, method, path, body=None):
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"{on.http}/admin/v2/{path}", data, {"x-requested-with": "test"}, method=method)
    with urllib.request.urlopen(request, timeout=SOON) as answer:
        return json.loads(answer.read() or "null")


def status(on, path):
    return on.open(f"/admin/v2/{path}").status


def commit(on, group, topic, offset, partition=0):
    on.consumer(group).commit(offsets=[rdkafka.TopicPartition(topic, partition, offset)], asynchronous=False)


def offsets(on, group):
    answer = on.kafka_admin().list_consumer_group_offsets([rdkafka.ConsumerGroupTopicPartitions(group)])[group].result(SOON)
    return sorted((one.topic, one.partition, one.offset) for one in answer.topic_partitions)


def groups(on):
    return sorted(group.group_id for group in on.kafka_admin().list_consumer_groups().result(SOON).valid)


def topic_id(on, topic):
    return str(on.kafka_admin().describe_topics(rdkafka.TopicCollection([topic]))[topic].result(SOON).topic_id)


def open_transaction(on, topic, key):
    producer = rdkafka.Producer(on.settings({"transactional.id": f"{topic}-{key}"}))
    producer.init_transactions(SOON)
    producer.begin_transaction()
    producer.produce(topic, key=key, value=key)
    assert producer.flush(SOON) == 0
    return producer


def compact(on, topic):
    on.admin(f"topics compact {topic}")
    wait_for(lambda: call(on, "GET", f"persistent/public/default/{topic}-partition-0/compaction")["status"] == "SUCCESS")


class Standalone(Case):
    def test_a_kafka_consumer_stops_a_deletion_without_force(self):
        on = self.on
        on.admin("topics create read-plain")
        on.create("read-partitioned")
        for topic, verb in (("read-plain", "delete"), ("read-partitioned", "delete-partitioned-topic")):
            on.send(topic, ["a"])
            consumer = on.consumer()
            consumer.assign([rdkafka.TopicPartition(topic, 0, 0)])
            take(consumer, 1)
            self.assertIn("consumers connected", on.attempt(f"admin topics {verb} {topic}").stderr)
            consumer.close()
            wait_for(lambda line=f"admin topics {verb} {topic}": on.attempt(line).returncode == 0)

    def test_a_consumer_does_not_continue_in_a_new_topic_at_its_old_offset(self):
        on = self.on
        on.create("again")
        on.produce("again", "abc")
        consumer = on.consumer()
        consumer.assign([rdkafka.TopicPartition("again", 0, 0)])
        take(consumer, 3)
        partitions = consumer.assignment()
        consumer.pause(partitions)
        on.kafka_admin().delete_topics(["again"])["again"].result(SOON)
        on.create("again")
        on.produce("again", "12345")
        consumer.resume(partitions)
        self.assertEqual(values(take(consumer, 5)), list("12345"))

    def test_a_truncation_hides_all_messages_at_once_and_survives_a_kill(self):
        on = self.enterContext(Site()).broker()
        on.create("t")
        on.admin("namespaces set-deduplication public/default --enable")
        on.send("t", ["deduplicated"])
        producer = rdkafka.Producer(on.settings({"transactional.id": "writer"}))
        producer.init_transactions(SOON)
        producer.begin_transaction()
        producer.produce("t", "committed")
        producer.commit_transaction(SOON)
        producer.begin_transaction()
        producer.produce("t", "open")
        producer.flush(SOON)
        on.admin("topics truncate t")
        self.assertEqual(on.payloads("t"), ["open"])
        on.kill_and_start()
        self.assertEqual((on.payloads("t"), on.bounds("t")[0]), (["open"], 3))
        producer.commit_transaction(SOON)
        wait_for(lambda: values(on.read("t")) == ["open"])

    def test_a_truncation_of_a_compacted_topic_keeps_the_records_of_open_transactions(self):
        on = self.on
        on.create("table", cleanup_policy="compact")
        on.produce("table", [{"key": "a", "value": "old"}])
        compact(on, "table")
        on.produce("table", [{"key": "a", "value": "newer"}])
        first = open_transaction(on, "table", "a")
        second = open_transaction(on, "table", "b")
        on.admin("topics truncate table")
        first.commit_transaction(SOON)
        wait_for(lambda: "a" in values(on.read("table")))
        compact(on, "table")
        second.commit_transaction(SOON)
        wait_for(lambda: "b" in values(on.read("table")))
        on.admin("topics unload table")
        self.assertEqual(values(on.read("table")), ["a", "b"])

    def test_a_truncation_deletes_compacted_records_when_the_log_has_only_an_open_transaction(self):
        on = self.on
        on.create("trimmed", cleanup_policy="compact")
        on.produce("trimmed", [{"key": "old", "value": "old"}])
        compact(on, "trimmed")
        wait_for(lambda: on.admin("topics stats-internal trimmed-partition-0")["numberOfEntries"] == 0)
        producer = open_transaction(on, "trimmed", "open")
        on.admin("topics truncate trimmed")
        producer.commit_transaction(SOON)
        wait_for(lambda: "open" in values(on.read("trimmed")))
        self.assertEqual(values(on.read("trimmed")), ["open"])

    def test_clients_of_a_deleted_partitioned_topic_do_not_recreate_its_partitions(self):
        on = self.on
        call(on, "PUT", "namespaces/public/parts")
        call(on, "PUT", "persistent/public/parts/p/partitions", 6)
        old = on.client.create_producer("public/parts/p", send_timeout_millis=2000)
        call(on, "DELETE", "persistent/public/parts/p/partitions?force=true")
        with self.assertRaises(pulsar.TopicNotFound):
            on.client.create_producer("public/parts/p-partition-5")
        self.assertEqual(call(on, "GET", "persistent/public/parts"), [])

        call(on, "PUT", "persistent/public/parts/p/partitions", 2)
        consumer, results = on.client.subscribe("public/parts/p", "s"), queue.SimpleQueue()
        for number in range(30):
            old.send_async(b"x", lambda result, _: results.put(result), partition_key=str(number))
        acknowledged = [results.get(timeout=SOON) for _ in range(30)].count(pulsar.Result.Ok)
        self.assertLess(acknowledged, 30)
        receive(consumer, acknowledged)

    def test_a_namespace_is_deleted_while_its_clients_keep_reconnecting(self):
        on, clients = self.on, []
        call(on, "PUT", "namespaces/public/busy")
        for name in [f"public/busy/t{number}" for number in range(40)] + ["non-persistent://public/busy/volatile"]:
            clients += [on.client.subscribe(name, "s"), on.client.create_producer(name)]
            clients[-1].send(b"x")
        call(on, "DELETE", "namespaces/public/busy?force=true")
        self.assertNotIn("public/busy", call(on, "GET", "namespaces/public"))
        wait_for(lambda: not any(client.is_connected() for client in clients))
        for client in clients:
            client.close()
        call(on, "PUT", "namespaces/public/busy")
        self.assertEqual(call(on, "GET", "namespaces/public/busy/topics?mode=ALL"), [])

    def test_a_group_reads_all_of_a_topic_that_pulsars_admin_api_recreated(self):
        on = self.on
        for topic, path, body in [("plain", "plain", None), ("parted", "parted/partitions", 1)]:
            ids = set()
            for records in ["abc", "defgh"]:
                call(on, "PUT", f"persistent/public/default/{path}", body)
                call(on, "POST", f"persistent/public/default/{topic}/retention", {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1})
                on.produce(topic, records)
                consumer = on.consumer(topic)
                consumer.assign([rdkafka.TopicPartition(topic, 0)])
                self.assertEqual(values(take(consumer, 3)), list(records[:3]))
                consumer.commit(asynchronous=False)
                consumer.close()
                ids.add(topic_id(on, topic))
                call(on, "DELETE", f"persistent/public/default/{path}?force=true")
            self.assertEqual(len(ids), 2)

    def test_deleting_one_partition_deletes_only_its_offsets(self):
        on = self.on
        on.create("halves", 2)
        for partition in range(2):
            on.produce("halves", [{"value": "a", "partition": partition}])
            commit(on, "halves", "halves", 1, partition)
        call(on, "DELETE", "persistent/public/default/halves-partition-1?force=true")
        self.assertEqual(offsets(on, "halves"), [("halves", 0, 1)])

    def test_a_topic_keeps_its_id_and_offsets_when_its_policies_are_removed(self):
        on = self.on
        on.create("configured")
        commit(on, "configured", "configured", 1)
        before = topic_id(on, "configured")
        call(on, "DELETE", "persistent/public/default/configured/policies")
        self.assertEqual((topic_id(on, "configured"), offsets(on, "configured")), (before, [("configured", 0, 1)]))

    def test_a_topic_that_kafka_creates_keeps_the_policies_that_were_set_in_advance(self):
        call(self.on, "POST", "persistent/public/default/planned/maxProducers", 7)
        self.on.create("planned")
        self.assertEqual(call(self.on, "GET", "persistent/public/default/planned/maxProducers"), 7)


class Tenant(unittest.TestCase):
    def test_a_new_tenant_of_the_same_name_inherits_nothing(self):
        on = self.enterContext(Site()).broker()
        on.create("orders")
        commit(on, "old-team", "orders", 5)
        call(on, "POST", "schemas/public/default/unused/schema", {"type": "STRING", "schema": "", "properties": {}})
        call(on, "POST", "persistent/public/default/later/deadLetterPolicy", {"maxRedeliverCount": 0, "deadLetterTopic": "persistent://pulsar/system/drop"})
        call(on, "DELETE", "tenants/public?force=true")
        on.kill_and_start()

        call(on, "PUT", "tenants/public", {"allowedClusters": ["standalone"]})
        call(on, "PUT", "namespaces/public/default")
        self.assertEqual(groups(on), [])
        self.assertEqual(status(on, "schemas/public/default/unused/schema"), 404)
        self.assertIsNone(call(on, "GET", "persistent/public/default/later/deadLetterPolicy"))


class Cluster(unittest.TestCase):
    def test_another_broker_finishes_the_deletion_of_a_namespace_after_a_crash(self):
        on = self.enterContext(Site())
        etcd = on.etcd()
        local = f"{etcd} --bind 127.0.0.1 --http-port 0"
        for number in range(3):
            on.serve(f"bookie {local} --port 0 --bookie-id b{number} --journal-dir j{number} --ledger-dir l{number}")
        survivor = on.serve(f"broker {local} --broker-port 0 --kafka-port 0 --lease 30")
        on.broker(f"broker {etcd} --lease 5")
        wait_for(lambda: len(call(on, "GET", "brokers/standalone")) == 2)
        on.create("orders", 16)
        on.produce("orders", [{"value": "a", "partition": number} for number in range(16)])
        leaders = on.kafka_admin().list_topics("orders", SOON).topics["orders"].partitions.values()
        self.assertEqual(len({partition.leader for partition in leaders}), 2)
        for number in range(4):
            commit(on, f"group-{number}", "orders", 1)

        # The deletion cannot end while the other broker is paused.
        os.kill(survivor.pid, signal.SIGSTOP)
        on.spawn("admin namespaces delete public/default --force")
        wait_for(lambda: call(on, "GET", "namespaces/public/default")["deleted"])
        on.process.kill()
        os.kill(survivor.pid, signal.SIGCONT)
        on.http, on.bootstrap = survivor.told["http"], survivor.told["kafka"]
        wait_for(lambda: status(on, "namespaces/public/default") == 404)

        call(on, "PUT", "namespaces/public/default")
        self.assertEqual((call(on, "GET", "persistent/public/default"), groups(on)), ([], []))
