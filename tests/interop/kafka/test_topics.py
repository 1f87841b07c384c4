"""Topics and their configuration, through librdkafka's admin client."""

from confluent_kafka import TopicPartition
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewPartitions, NewTopic
from site_of_kafka import SOON, Case, receive, refusal, values, wait_for


class Topics(Case):
    def setUp(self):
        self.admin = self.on.kafka_admin()

    def configs(self, topic):
        (future,) = self.admin.describe_configs([ConfigResource("topic", topic)]).values()
        return {name: entry.value for name, entry in future.result(SOON).items()}

    def alter(self, topic, name, value):
        entry = ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
        (future,) = self.admin.incremental_alter_configs([ConfigResource("topic", topic, incremental_configs=[entry])]).values()
        return future

    def test_a_topic_is_created_grows_with_its_subscriptions_and_is_deleted(self):
        self.on.create("grows", 2)
        self.on.admin("topics create-subscription grows -s s")
        self.admin.create_partitions([NewPartitions("grows", 3)])["grows"].result(SOON)
        self.assertEqual(len(self.admin.list_topics(timeout=SOON).topics["grows"].partitions), 3)
        self.on.produce("grows", [{"value": "new", "partition": 2}])
        self.assertEqual(receive(self.on.client.subscribe("grows", "s"), 1)[0].data(), b"new")
        self.admin.delete_topics(["grows"])["grows"].result(SOON)
        self.assertNotIn("grows", self.admin.list_topics(timeout=SOON).topics)

    def test_what_cannot_be_is_refused_with_kafkas_codes(self):
        self.on.create("taken")
        create = lambda name, partitions=1, **config: self.admin.create_topics([NewTopic(name, partitions, config=config)])[name]
        cases = [
            (create("taken"), "TOPIC_ALREADY_EXISTS"),
            (create("a b"), "TOPIC_EXCEPTION"),
            (create("persistent://public/default/a-partition-1"), "TOPIC_EXCEPTION"),
            (create("no/such/namespace"), "TOPIC_EXCEPTION"),
            (create("many", 5_000), "INVALID_PARTITIONS"),
            (create("odd", colour="red"), "INVALID_CONFIG"),
            (self.alter("taken", "retention.ms", "a week"), "INVALID_CONFIG"),
            (self.admin.create_partitions([NewPartitions("taken", 1)])["taken"], "INVALID_PARTITIONS"),
            (self.admin.delete_topics(["absent"])["absent"], "UNKNOWN_TOPIC_OR_PART"),
        ]
        self.assertEqual([refusal(future) for future, _ in cases], [name for _, name in cases])

    def test_a_new_topic_has_a_retention_unless_its_namespace_has(self):
        self.on.admin("namespaces create public/kept")
        self.on.admin("namespaces set-retention public/kept --time -1 --size -1")
        for topic in ("by-use", "public/kept/by-use"):
            self.on.produce(topic, "a")
        self.assertEqual([self.configs(topic)["retention.ms"] for topic in ("by-use", "public/kept/by-use")], ["604800000", "-1"])
        self.alter("by-use", "retention.ms", "90000").result(SOON)
        self.assertEqual(self.configs("by-use")["retention.ms"], "90000")
        self.assertIn('"retentionTimeInMinutes":2', self.on.text("/admin/v2/persistent/public/default/by-use/retention"))

    def test_a_topic_sets_the_time_and_the_size_of_its_batches(self):
        self.on.create("set", message_timestamp_type="LogAppendTime", max_message_bytes=1_000)
        self.assertEqual(self.on.produce("set", ["x" * 1_000], enable_idempotence=False), ["MSG_SIZE_TOO_LARGE"])
        self.on.produce("set", [{"value": "v", "timestamp": 5}])
        kind, time = self.on.read("set")[0].timestamp()
        self.assertTrue(kind == 2 and time > 1_700_000_000_000)

    def test_deleted_records_stay_deleted_and_their_ledgers_go(self):
        for texts in ("abc", "def"):
            self.on.produce("cut", texts)
            self.on.admin("topics unload cut")
        (future,) = self.admin.delete_records([TopicPartition("cut", 0, 4)]).values()
        self.assertEqual(future.result(SOON).low_watermark, 4)
        wait_for(lambda: len(self.on.admin("topics stats-internal cut-partition-0")["ledgers"]) == 1)
        self.on.admin("topics unload cut")
        self.assertEqual((self.on.bounds("cut"), values(self.on.read("cut"))), ((4, 6), ["e", "f"]))

    def test_a_compacted_topic_keeps_the_newest_of_each_key_at_its_offset(self):
        on, partition = self.on, "table-partition-0"
        on.create("table", cleanup_policy="compact")
        self.assertEqual(on.produce("table", ["no key"], enable_idempotence=False, compression_type="zstd"), ["INVALID_RECORD"])
        # The second key is the first one's base64.
        batches = [[(b"\xff", "1"), (b"/w==", "2"), (b"old", "3")], [(b"empty", "")], [(b"old", "4"), (b"gone", "5")], [(b"gone", None)]]
        for batch in batches:
            on.produce("table", [{"key": key, "value": value, "headers": [("h", b"\xff")]} for key, value in batch], compression_type="lz4", linger_ms=100)
        self.assertEqual(len(on.read("table")), 7)
        # As when the time for tombstones is over.
        on.text("/admin/v2/persistent/public/default/table/retention", {"retentionTimeInMinutes": 0, "retentionSizeInMB": 0}, headers={"content-type": "application/json"})
        for newer in ([], [(7, b"new", b"6")]):
            on.produce("table", [{"key": key, "value": value, "headers": [("h", b"\xff")]} for _, key, value in newer])
            on.admin(f"topics compact {partition}")
            wait_for(lambda: on.admin(f"topics compaction-status {partition}")["status"] == "SUCCESS")
            on.admin(f"topics unload {partition}")
            # The next producer opens a ledger, so that the others may go.
            on.client.create_producer(partition).close()
            wait_for(lambda: on.admin(f"topics stats-internal {partition}")["numberOfEntries"] == 0)
            expected = [(0, b"\xff", b"1"), (1, b"/w==", b"2"), (3, b"empty", b""), (4, b"old", b"4"), *newer]
            self.assertEqual([(m.offset(), m.key(), m.value(), m.headers()) for m in on.read("table")], [(*row, [("h", b"\xff")]) for row in expected])
