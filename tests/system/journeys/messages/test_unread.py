"""Messages that nobody has read are kept, and a policy that removes them says so."""

import unittest

import channels
import confluent_kafka as rdkafka
import records
from stage import SOON, TOPICS, Stage, full_run_only, metric, receive, wait_for

VALUES = [f"value {number}" for number in range(30)]


class Unread(unittest.TestCase):
    def setUp(self):
        self.on = on = self.enterContext(Stage())
        etcd = on.etcd()
        on.bookie(etcd, "b")
        line = f"broker {etcd} --ensemble 1 --write-quorum 1 --ack-quorum 1 --kafka-port 0 --amqp-port 0 --ledger-entries-max 10"
        self.brokers = [on.broker(line).process, on.serve(f"{line} --bind 127.0.0.1 --broker-port 0 --http-port 0")]

    def stored(self, topic):
        return self.on.admin(f"topics stats-internal {topic}")["numberOfEntries"]

    def delete_what_is_consumed(self):
        """Sets the policy under which only a group's offsets keep its records."""
        self.on.admin("namespaces set-retention public/default --time 0 --size 0")

    def removed(self, policy):
        texts = [self.on.connect(broker).text("/metrics/summary") for broker in self.brokers]
        return metric("".join(texts), f'magnetar_removed_unread_total{{namespace="public/default",policy="{policy}"')

    def test_a_topic_without_a_subscription_keeps_its_messages_until_the_setting_is_off(self):
        on = self.on
        on.admin("topics create-subscription consumed -s s")
        for topic in ("unread", "consumed"):
            on.send(topic, VALUES)
        on.admin("topics clear-backlog consumed -s s")
        wait_for(lambda: self.stored("consumed") < len(VALUES))
        self.assertEqual(on.payloads("unread"), VALUES)
        self.assertNotIn("unreadRetention", on.attempt("doctor").stdout)
        on.admin("brokers update-dynamic-config -c unreadRetentionTimeInMinutes -v 0")
        wait_for(lambda: self.stored("unread") < len(VALUES))
        self.assertIn("unreadRetention", on.attempt("doctor").stdout)
        removed = self.removed("retention")
        self.assertGreaterEqual(removed, 20)
        on.admin("topics unload unread")
        self.assertIn(f"retention has removed {removed:.0f} messages", on.admin("topics why unread")["because"])

    def write_ledgers(self, topic, values):
        """Stores the values in closed ledgers, and one more message behind them."""
        for first in range(0, len(values), 10):
            records.produce(self.on, topic, values[first : first + 10])
            self.on.admin(f"topics unload {topic}")
        records.produce(self.on, topic, ["last"])

    def wait_for_a_trim(self):
        """Returns after a topic that is consumed from now on has deleted its ledgers."""
        self.on.admin("topics create-subscription witness -s s")
        self.write_ledgers("witness", VALUES)
        self.on.admin("topics clear-backlog witness -s s")
        wait_for(lambda: self.stored("witness") < len(VALUES))

    def test_a_later_subscription_frees_only_the_messages_that_it_has_consumed(self):
        on = self.on
        on.admin("topics create t")
        self.write_ledgers("t", VALUES)
        on.admin("topics unload t")
        on.client.subscribe("t", "late").close()
        self.write_ledgers("t", ["consumed"] * 30)
        on.admin("topics clear-backlog t -s late")
        wait_for(lambda: "consumed" not in on.payloads("t"), lambda: on.payloads("t"))
        on.admin("topics unload t")
        self.assertEqual(on.payloads("t")[: len(VALUES)], VALUES)
        oldest = on.admin("topics why t")["evidence"]["oldestMessage"]
        self.assertIn("nobody has consumed (7 d", oldest["keptBy"])
        self.assertGreater(oldest["deletedAt"], oldest["storedAt"])

    def test_consuming_deletes_nothing_while_a_kafka_group_reads_a_topic(self):
        on = self.on
        on.admin("topics create-subscription t -s s")
        self.write_ledgers("t", VALUES)
        with records.consumer(on, "g") as group:
            group.subscribe(["t"])
            wait_for(lambda: group.poll(0.1) and group.assignment())
            on.admin("topics clear-backlog t -s s")
            self.wait_for_a_trim()
            self.assertEqual(on.payloads("t"), [*VALUES, "last"])
            group.commit(offsets=[rdkafka.TopicPartition("t", 0, len(VALUES) + 1)], asynchronous=False)
        evidence = on.admin("topics why t")["evidence"]
        self.assertEqual(evidence["role"], "stream")
        self.assertIn("read by offset", evidence["oldestMessage"]["keptBy"])

    def test_an_empty_queue_is_not_deleted_as_inactive(self):
        on = self.on
        with channels.connect(on) as connection:
            connection.channel().queue_declare("jobs", durable=True)
        on.admin("topics create other")
        on.admin("namespaces set-inactive-topic-policies public/default -t 1s -m delete_when_subscriptions_caught_up")
        wait_for(lambda: "default/other" not in on.run("admin topics list public/default"), seconds=3 * SOON)
        self.assertEqual(on.admin("topics why jobs")["evidence"]["role"], "queue")

    def test_a_kafka_group_holds_what_it_has_not_committed(self):
        on = self.on
        self.delete_what_is_consumed()
        on.admin("topics create-subscription t -s queue")
        # A full ledger takes entries until the next one exists, so only an unload ends it at a known offset.
        for first in range(0, len(VALUES), 10):
            on.admin("topics unload t")
            records.produce(on, "t", VALUES[first : first + 10])
        group = records.consumer(on, "g")
        self.addCleanup(group.close)
        group.commit(offsets=[rdkafka.TopicPartition("t", 0, 15)], asynchronous=False)
        on.admin("topics clear-backlog t -s queue")
        self.assertLessEqual(wait_for(lambda: records.watermarks(on, "t")[0]), 15)
        group.commit(offsets=[rdkafka.TopicPartition("t", 0, 25)], asynchronous=False)
        wait_for(lambda: 15 < records.watermarks(on, "t")[0] <= 25)

    @full_run_only
    def test_a_kafka_group_holds_a_partition_that_was_empty_at_its_last_commit(self):
        on = self.on
        self.delete_what_is_consumed()
        on.admin("topics create-partitioned-topic t -p 2")
        on.admin("topics create-subscription t -s queue")
        group = records.consumer(on, "g")
        self.addCleanup(group.close)
        records.watermarks(on, "t")
        group.commit(offsets=[rdkafka.TopicPartition("t", 0, 0)], asynchronous=False)
        for first in range(0, len(VALUES), 10):
            on.admin("topics unload t")
            records.produce(on, "t", VALUES[first : first + 10], (0, 1))
        group.commit(offsets=[rdkafka.TopicPartition("t", 0, len(VALUES))], asynchronous=False)
        on.admin("topics clear-backlog t -s queue")
        wait_for(lambda: records.watermarks(on, "t")[0])
        self.assertEqual(on.payloads("t-partition-1"), VALUES)

    def test_a_member_holds_a_topic_in_which_its_group_has_not_committed_yet(self):
        on = self.on
        self.delete_what_is_consumed()
        for topic in ("busy", "rare"):
            on.admin(f"topics create-subscription {topic} -s queue")
        group = records.consumer(on, "g")
        self.addCleanup(group.close)
        group.subscribe(["busy", "rare"])
        wait_for(lambda: group.poll(0.1) and len(group.assignment()) == 2)
        for first in range(0, len(VALUES), 10):
            for topic in ("rare", "busy"):
                on.admin(f"topics unload {topic}")
                records.produce(on, topic, VALUES[first : first + 10])
        group.commit(offsets=[rdkafka.TopicPartition("busy", 0, len(VALUES))], asynchronous=False)
        on.admin("namespaces clear-backlog public/default")
        wait_for(lambda: records.watermarks(on, "busy")[0])
        self.assertEqual(on.payloads("rare"), VALUES)

    @full_run_only
    def test_a_stopped_group_holds_a_topic_in_which_it_has_not_committed_yet(self):
        on = self.on
        self.delete_what_is_consumed()
        for topic in ("busy", "rare"):
            on.admin(f"topics create-subscription {topic} -s queue")
        with records.consumer(on, "g") as group:
            group.subscribe(["busy", "rare"])
            wait_for(lambda: group.poll(0.1) and len(group.assignment()) == 2)
            group.commit(offsets=[rdkafka.TopicPartition("busy", 0, len(VALUES))], asynchronous=False)
        on.admin("namespaces unload pulsar/kafka")
        for first in range(0, len(VALUES), 10):
            for topic in ("rare", "busy"):
                on.admin(f"topics unload {topic}")
                records.produce(on, topic, VALUES[first : first + 10])
        for topic in ("rare", "busy"):
            on.admin(f"topics clear-backlog {topic} -s queue")
        wait_for(lambda: records.watermarks(on, "busy")[0])
        self.assertEqual(on.payloads("rare"), VALUES)

    @full_run_only
    def test_a_stopped_group_holds_partitions_that_were_unused_added_or_deleted(self):
        on = self.on
        on.admin("topics create-partitioned-topic t -p 2")
        on.admin("namespaces set-retention public/default --time 1h --size 1G")
        with records.consumer(on, "g") as group:
            records.watermarks(on, "t")
            group.commit(offsets=[rdkafka.TopicPartition("t", 0, len(VALUES))], asynchronous=False)
        on.admin("topics update-partitioned-topic t -p 4")
        self.delete_what_is_consumed()
        records.produce(on, "t", ["deleted"], (3,))
        on.admin("topics delete t-partition-3 --force")
        on.admin("topics create-subscription t -s queue")
        for number in reversed(range(4)):
            on.send(f"t-partition-{number}", VALUES)
            on.admin(f"topics unload t-partition-{number}")
            on.send(f"t-partition-{number}", ["last"])
            on.admin(f"topics clear-backlog t-partition-{number} -s queue")
        wait_for(lambda: self.stored("t-partition-0") < len(VALUES))
        for number, history in enumerate(("unused", "added", "deleted"), 1):
            with self.subTest(history):
                self.assertEqual(on.payloads(f"t-partition-{number}"), [*VALUES, "last"])

    def test_a_group_holds_a_topic_while_its_first_commit_is_in_an_open_transaction(self):
        on = self.on
        self.delete_what_is_consumed()
        for topic in ("held", "free"):
            on.admin(f"topics create-subscription {topic} -s queue")
            records.produce(on, topic, VALUES)
        producer = rdkafka.Producer(records.settings(on) | {"transactional.id": "t", "transaction.timeout.ms": 900_000})
        producer.init_transactions(SOON)
        producer.begin_transaction()
        with records.consumer(on, "g") as group:
            producer.send_offsets_to_transaction([rdkafka.TopicPartition("held", 0, 0)], group.consumer_group_metadata(), SOON)
        for topic in ("held", "free"):
            on.admin(f"topics clear-backlog {topic} -s queue")
        wait_for(lambda: self.stored("free") < len(VALUES))
        producer.commit_transaction(SOON)
        self.assertEqual(on.payloads("held"), VALUES)

    def test_an_inactive_topic_is_kept_while_a_kafka_group_lags_in_it(self):
        on = self.on
        group = records.consumer(on, "g")
        self.addCleanup(group.close)
        on.admin("topics create-partitioned-topic retained -p 1")
        on.text("/admin/v2/persistent/public/default/retained/retention", {"retentionTimeInMinutes": 0, "retentionSizeInMB": 0})
        records.produce(on, "retained", ["read"])
        group.commit(offsets=[rdkafka.TopicPartition("retained", 0, 1)], asynchronous=False)
        for topic, offset in (("lagging", 2), ("read", len(VALUES))):
            on.admin(f"topics create {topic}")
            records.produce(on, topic, VALUES)
            group.commit(offsets=[rdkafka.TopicPartition(topic, 0, offset)], asynchronous=False)
        on.admin("namespaces set-inactive-topic-policies public/default -t 1s -m delete_when_subscriptions_caught_up")
        wait_for(lambda: "default/read" not in on.run("admin topics list public/default"), seconds=3 * SOON)
        self.assertEqual(on.payloads("lagging"), VALUES)
        self.assertEqual(records.watermarks(on, "retained")[1], 1)

    def test_commands_that_would_do_something_else_than_they_say_change_nothing(self):
        on = self.on
        on.admin("topics create-subscription t -s s")
        on.send("t", VALUES)
        policies = on.admin("namespaces policies public/default")
        for line in (
            "tenants update public/default --allowed-clusters standalone",
            "tenants delete public/default",
            "clusters delete standalone/failureDomain",
            "namespaces set-backlog-quota public/default --limitTime 3s -p producer_exception",
            "namespaces set-backlog-quota public/default --limit 1M --type message_age -p producer_exception",
        ):
            self.assertRegex(on.attempt(f"admin {line}").stderr, "slash|--limitTime", line)
        self.assertEqual(on.admin("namespaces policies public/default"), policies)
        on.admin("topics skip t -s s -n 0")
        self.assertEqual(on.admin("topics stats t")["subscriptions"]["s"]["msgBacklog"], len(VALUES))

    def test_throttled_records_without_acks_are_stored_after_their_producer_has_left(self):
        on = self.on
        on.admin("topics create t")
        on.admin("tenants set-limits public --msg-publish-rate 5")
        with rdkafka.Producer(records.settings(on) | {"acks": 0, "linger.ms": 0, "batch.num.messages": 1}) as producer:
            for value in VALUES:
                producer.produce("t", value)
            producer.flush(SOON)
        wait_for(lambda: self.stored("t") == len(VALUES))

    def test_truncation_spares_an_open_transaction(self):
        on = self.on
        consumer = on.client.subscribe("t", "s")
        producer = rdkafka.Producer({"bootstrap.servers": on.process.told["kafka"], "transactional.id": "x", "log_level": 0})
        on.send("t", ["before"])
        consumer.close()
        producer.init_transactions(SOON)
        producer.begin_transaction()
        producer.produce("t", "first")
        producer.flush(SOON)
        on.admin("topics truncate t")
        producer.produce("t", "second")
        producer.commit_transaction(SOON)
        self.assertEqual([message.data() for message in receive(on.client.subscribe("t", "s"), 2)], [b"first", b"second"])

    def test_eviction_spares_what_an_open_transaction_keeps_from_a_consumer(self):
        on = self.on
        consumer = on.client.subscribe("t", "s")
        on.admin("topics create-subscription t -s absent")
        on.send("t", ["before"])
        consumer.acknowledge(receive(consumer, 1)[0])
        producer = rdkafka.Producer(records.settings(on) | {"transactional.id": "t"})
        producer.init_transactions(SOON)
        producer.begin_transaction()
        producer.produce("t", b"transfer")
        producer.flush(SOON)
        on.send("t", ["x" * 1000] * 40)
        on.text(f"{TOPICS}/t/backlogQuota", {"limitSize": 10_000, "policy": "consumer_backlog_eviction"})
        wait_for(lambda: self.removed("backlog_quota"))
        producer.commit_transaction(SOON)
        self.assertEqual(receive(consumer, 1)[0].data(), b"transfer")
        wait_for(lambda: on.backlog("t", "absent") < 15)
