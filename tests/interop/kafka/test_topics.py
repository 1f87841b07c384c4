"""Topics and their configuration, through librdkafka's admin client."""

import pulsar
from confluent_kafka import TopicPartition
from confluent_kafka.admin import (
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    ConfigSource,
    NewPartitions,
    NewTopic,
)
from site_of_kafka import SOON, Case, receive, refusal, values, wait_for


class Topics(Case):
    def setUp(self):
        self.admin = self.on.kafka_admin()

    def configs(self, topic):
        (future,) = self.admin.describe_configs([ConfigResource("topic", topic)]).values()
        return {name: entry.value for name, entry in future.result(SOON).items()}

    def alter(self, topic, name, value, admin=None):
        entry = ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
        (future,) = (self.admin if admin is None else admin).incremental_alter_configs([ConfigResource("topic", topic, incremental_configs=[entry])]).values()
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
            (create("remote", **{"remote.storage.enable": "true"}), "INVALID_CONFIG"),
            (self.alter("taken", "retention.ms", "a week"), "INVALID_CONFIG"),
            (self.alter("taken", "compression.gzip.level", "0"), "INVALID_CONFIG"),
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

    def test_settings_read_back_as_they_were_set_and_as_the_topics_own(self):
        settings = {
            "compression.gzip.level": "5",
            "compression.lz4.level": "9",
            "compression.zstd.level": "-3",
            "local.retention.bytes": "-2",
            "local.retention.ms": "1000",
            "remote.copy.lag.ms": "5",
            "remote.log.copy.disable": "true",
            "remote.log.delete.on.disable": "false",
            "remote.storage.enable": "false",
            "retention.bytes": "-5",
            "retention.ms": "9223372036854775807",
        }
        self.on.create("own", **settings)
        (future,) = self.admin.describe_configs([ConfigResource("topic", "own")]).values()
        own = {name: entry.value for name, entry in future.result(SOON).items() if entry.source == ConfigSource.DYNAMIC_TOPIC_CONFIG.value}
        self.assertEqual(own, settings)

    def test_writing_back_the_settings_of_a_topic_without_retention_sets_no_limit_of_zero(self):
        for topic, change in (("echoed", {"max.message.bytes": "2000000"}), ("prolonged", {"retention.ms": "2592000000"})):
            self.on.admin(f"topics create {topic}")
            read = {name: value for name, value in self.configs(topic).items() if name.startswith("retention.")}
            (altered,) = self.admin.alter_configs([ConfigResource("topic", topic, set_config=read | change)]).values()
            altered.result(SOON)
            (described,) = self.admin.describe_configs([ConfigResource("topic", topic)]).values()
            entries = described.result(SOON).values()
            own = {entry.name: entry.value for entry in entries if ConfigSource(entry.source) == ConfigSource.DYNAMIC_TOPIC_CONFIG}
            self.assertEqual(own, change)

    def test_concurrent_changes_of_different_settings_all_hold(self):
        self.on.create("at-once")
        admins = {name: self.on.kafka_admin() for name in ("retention.ms", "max.message.bytes", "segment.ms")}
        for hours in range(1, 21):
            value = str(hours * 3_600_000)
            for future in [self.alter("at-once", name, value, admin) for name, admin in admins.items()]:
                future.result(SOON)
            configs = self.configs("at-once")
            self.assertEqual([configs[name] for name in admins], [value] * 3)

    def test_records_are_deleted_only_where_the_cleanup_policy_names_delete(self):
        self.on.create("policy", cleanup_policy="compact")
        self.on.produce("policy", [{"key": key, "value": "v"} for key in "abc"])
        delete = lambda offset: next(iter(self.admin.delete_records([TopicPartition("policy", 0, offset)]).values()))
        self.assertIsNotNone(refused := delete(1).exception(SOON))
        self.assertEqual(refused.args[0].name(), "POLICY_VIOLATION")
        for offset, policy in ((1, "compact,delete"), (2, "delete")):
            self.alter("policy", "cleanup.policy", policy).result(SOON)
            self.assertEqual(delete(offset).result(SOON).low_watermark, offset)
        self.assertEqual(self.on.produce("policy", ["no key"]), [3])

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
        on.create("table", cleanup_policy="compact", delete_retention_ms=0)
        self.assertEqual(on.produce("table", ["no key"], enable_idempotence=False, compression_type="zstd"), ["INVALID_RECORD"])
        # The second key is the first one's base64.
        batches = [[(b"\xff", "1"), (b"/w==", "2"), (b"old", "3")], [(b"empty", "")], [(b"old", "4"), (b"gone", "5")], [(b"gone", None)]]
        for batch in batches:
            on.produce("table", [{"key": key, "value": value, "headers": [("h", b"\xff")]} for key, value in batch], compression_type="lz4", linger_ms=100)
        self.assertEqual(len(on.read("table")), 7)
        # The last record stays even if it is a tombstone whose time is over.
        for newer, last in (([], (6, b"gone", None)), ([b"new"], (7, b"new", b"6"))):
            on.produce("table", [{"key": key, "value": "6", "headers": [("h", b"\xff")]} for key in newer])
            on.admin(f"topics compact {partition}")
            wait_for(lambda: on.admin(f"topics compaction-status {partition}")["status"] == "SUCCESS")
            expected = [(0, b"\xff", b"1"), (1, b"/w==", b"2"), (3, b"empty", b""), (4, b"old", b"4"), last]
            for _ in range(2):
                self.assertEqual([(m.offset(), m.key(), m.value(), m.headers()) for m in on.read("table")], [(*row, [("h", b"\xff")]) for row in expected])
                on.admin(f"topics unload {partition}")
        reader = on.client.create_reader(partition, pulsar.MessageId.earliest, is_read_compacted=True)
        self.assertEqual([reader.read_next(SOON * 1_000).data() for _ in expected], [value for *_, value in expected])

    def test_compaction_keeps_an_empty_pulsar_message_as_a_value_for_kafka_and_a_tombstone_for_pulsar(self):
        on = self.on
        for topic, is_batched in (("emptied", False), ("emptied-in-batch", True)):
            with self.subTest(topic):
                partition = f"{topic}-partition-0"
                on.create(topic, cleanup_policy="compact", delete_retention_ms=0)
                producer = on.client.create_producer(partition, batching_enabled=is_batched)
                for key, value in (("emptied", b"1"), ("emptied", b""), ("last", b"2")):
                    producer.send_async(value, lambda *_: None, partition_key=key)
                producer.flush()
                self.assertEqual(values(on.read(topic)), ["1", b"", "2"])
                on.admin(f"topics compact {partition}")
                wait_for(lambda partition=partition: on.admin(f"topics compaction-status {partition}")["status"] == "SUCCESS")
                table = on.client.create_table_view(partition)
                self.assertEqual((table.get("emptied"), len(table)), (None, 1))
                table.close()
                self.assertEqual([(m.key(), m.value()) for m in on.read(topic)], [(b"emptied", b""), (b"last", b"2")])


class SmallTopics(Case):
    """Every topic is written before the first test, so that their times run together."""

    HEADERS = (("h", None), ("h", b""), ("magnetar.kafka.null", b"[]"))

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        on = cls.on
        on.create("by-time", retention_ms=1_000)
        on.create("by-size", retention_bytes=1_500)
        on.create("compacted", cleanup_policy="compact", max_compaction_lag_ms=1_000)
        on.create("both", cleanup_policy="compact,delete", max_compaction_lag_ms=1, retention_ms=1_000)
        for topic in ("by-time", "by-size", "both"):
            on.produce(topic, [{"key": key, "value": "x" * 1_000} for key in "abcd"], batch_num_messages=1)
        records = [{"key": key, "value": value, "headers": list(cls.HEADERS)} for key, value in ("a1", "b2", "a3")]
        on.produce("compacted", records, compression_type="snappy", linger_ms=100)

    def test_expired_records_become_unreadable_and_their_space_follows(self):
        for topic in ("by-time", "both"):
            wait_for(lambda topic=topic: self.on.admin(f"topics stats {topic}-partition-0")["storageSize"] == 0 and self.on.bounds(topic) == (4, 4))

    def test_the_oldest_records_go_when_a_topic_is_too_large(self):
        wait_for(lambda: self.on.bounds("by-size") == (2, 4))
        reader = self.on.client.create_reader("by-size-partition-0", pulsar.MessageId.earliest)
        self.assertEqual(reader.read_next(SOON * 1_000).partition_key(), "c")

    def test_replaced_values_go_and_the_others_keep_their_headers(self):
        wait_for(lambda: values(self.on.read("compacted")) == ["2", "3"])
        self.assertEqual([tuple(message.headers()) for message in self.on.read("compacted")], [self.HEADERS] * 2)
