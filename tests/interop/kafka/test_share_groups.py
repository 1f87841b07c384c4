"""Kafka's share consumer and its tools. MAGNETAR_KAFKA names the folder that pom.xml has filled."""

import os
import pathlib
import unittest
from concurrent.futures import ThreadPoolExecutor

import confluent_kafka as rdkafka
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource
from site_of_kafka import SOON, Case, Site, full_run_only, wait_for

SHARER = str(pathlib.Path(__file__).with_name("Sharer.java"))


class Sharing(Case):
    def prepare(self, name, partitions=1, settings=""):
        """Creates a topic, and a group with the same name that starts at the beginning."""
        self.on.create(name, partitions)
        self.prepare_group(name, settings)

    def prepare_group(self, name, settings):
        pairs = [pair.split("=") for pair in f"share.auto.offset.reset=earliest{settings}".split(",")]
        entries = [ConfigEntry(key, value, incremental_operation=AlterConfigOpType.SET) for key, value in pairs]
        (altered,) = self.on.kafka_admin().incremental_alter_configs([ConfigResource("group", name, incremental_configs=entries)]).values()
        altered.result(SOON)

    def consume(self, name, count):
        return self.on.tool(SHARER, f"{name} {name} {count}").split()

    def test_records_are_accepted_released_and_rejected_and_a_restart_keeps_that(self):
        on = self.on
        self.prepare("jobs", settings=",share.delivery.count.limit=3")
        on.produce("jobs", ["a", "release", "reject", "b"], linger_ms=500, compression_type="lz4")
        self.assertCountEqual(self.consume("jobs", 6), ["0:a:1", "1:release:1", "1:release:2", "1:release:3", "2:reject:1", "3:b:1"])
        wait_for(lambda: on.backlog("jobs-partition-0", "jobs") == 0)
        on.kill_and_start()
        on.send("jobs", ["from-pulsar", "too"], batch=2)
        self.assertEqual(self.consume("jobs", 2), ["4:from-pulsar:1", "5:too:1"])

    def test_the_records_of_a_member_that_died_go_to_another(self):
        self.prepare("risky", settings=",share.record.lock.duration.ms=2000")
        self.on.produce("risky", ["crash"])
        self.assertEqual(self.consume("risky", 1) + self.consume("risky", 1), ["0:crash:1", "0:crash:2"])

    @full_run_only
    def test_a_record_that_kills_its_member_takes_no_other_with_it(self):
        self.prepare("mixed", settings=",share.record.lock.duration.ms=2000,share.delivery.count.limit=2")
        self.on.produce("mixed", ["crash", "a", "b"], linger_ms=500)
        self.assertEqual(self.consume("mixed", 3), ["0:crash:1"])
        # The member ends after the fetch that has its one record.
        self.assertEqual(self.consume("mixed", 1), ["0:crash:2"])

    @unittest.skipUnless(os.environ.get("MAGNETAR_TEST_FULL"), "takes a minute; see tests/run full")
    def test_a_busy_member_keeps_its_subscription_from_expiring_after_a_move(self):
        on = self.enterContext(Site()).broker()
        on.admin("namespaces set-subscription-expiration-time public/default -t 1")
        on.create("slow")
        on.admin("topics create-subscription slow -s busy")
        on.produce("slow", ["long job"])
        member = self.enterContext(rdkafka.ShareConsumer(on.settings({"group_id": "busy"})))
        member.subscribe(["slow"])
        wait_for(lambda: len(member.poll(1)))
        on.admin("topics unload slow")
        on.admin("topics create-subscription slow -s unused")
        subscriptions = lambda: list(on.admin("topics stats slow-partition-0")["subscriptions"])
        wait_for(lambda: "unused" not in subscriptions(), seconds=120)
        self.assertEqual(subscriptions(), ["busy"])

    def test_a_group_cannot_take_the_name_of_one_of_the_brokers_cursors(self):
        self.on.create("guarded")
        self.on.produce("guarded", ["a"])
        with self.assertRaises(AssertionError):
            self.on.tool(SHARER, "__compaction guarded 1")

    def test_rejected_and_exhausted_records_become_dead_letters(self):
        on = self.on
        self.prepare("picky")
        on.admin("topics set-dead-letter-policy picky -c 1 -s picky")
        on.produce("picky", ["reject", "fine", "release"], linger_ms=500)
        self.assertCountEqual(self.consume("picky", 4), ["0:reject:1", "1:fine:1", "2:release:1", "2:release:2"])
        wait_for(lambda: on.backlog("picky-partition-0", "picky") == 0)
        self.assertCountEqual(on.payloads("picky-picky-DLQ"), ["reject", "release"])

    @full_run_only
    def test_a_dead_letter_is_stored_after_the_last_member_has_gone(self):
        on = self.on
        self.prepare("fatal", settings=",share.delivery.count.limit=1")
        on.admin("topics set-dead-letter-policy fatal -c 1 -s fatal")
        on.produce("fatal", ["crash"])
        self.assertEqual(self.consume("fatal", 1), ["0:crash:1"])
        wait_for(lambda: on.backlog("fatal-partition-0", "fatal") == 0)
        self.assertEqual(on.payloads("fatal-fatal-DLQ"), ["crash"])

    def test_two_members_get_each_record_once(self):
        on = self.on
        self.prepare("wide", 3)
        expected = [str(number) for number in range(3_000)]
        on.produce("wide", expected, batch_num_messages=7)
        with ThreadPoolExecutor() as pool:
            outputs = pool.map(lambda _: on.tool("console-share-consumer", "--group wide --topic wide --timeout-ms 8000"), range(2))
        self.assertCountEqual([word for output in outputs for word in output.split() if word.isdigit()], expected)

    @full_run_only
    def test_the_tool_describes_resets_and_deletes_a_group(self):
        on, tool = self.on, self.on.tool
        on.create("kept")
        on.tool("configs", "--alter --group kept --add-config share.auto.offset.reset=earliest")
        on.produce("kept", ["a", "b"])
        self.consume("kept", 2)
        on.produce("kept", ["c"])
        self.assertIn("kept", tool("share-groups", "--list").split())
        self.assertRegex(tool("all-groups", "--list"), r"kept +Share +share")
        self.assertNotIn("kept", tool("groups", "--list").split())
        self.assertRegex(tool("share-groups", "--describe --group kept"), r"kept +kept +0 +2 +1")
        self.assertEqual([(reader["kind"], reader["lag"]["messages"]) for reader in on.admin("readers list kept")["readers"]], [("shareGroup", 1)])
        tool("share-groups", "--reset-offsets --group kept --topic kept --to-earliest --execute")
        self.assertEqual(self.consume("kept", 3), ["0:a:1", "1:b:1", "2:c:1"])
        self.assertIn("successful", tool("share-groups", "--delete --group kept"))
        self.assertEqual(on.admin("topics stats kept-partition-0")["subscriptions"], {})

    def test_a_group_reads_the_compacted_records_and_then_the_log(self):
        on = self.on
        on.create("keyed", cleanup_policy="compact", segment_ms=1_000, max_compaction_lag_ms=1_000)
        on.produce("keyed", [{"key": str(number % 3), "value": str(number)} for number in range(12)])
        wait_for(lambda: len(on.read("keyed")) == 3 and on.admin("topics stats-internal keyed-partition-0")["numberOfEntries"] == 0, seconds=120)
        on.tool("configs", "--alter --group keyed --add-config share.auto.offset.reset=earliest")
        self.assertEqual(self.consume("keyed", 3), ["9:9:1", "10:10:1", "11:11:1"])
        on.kill_and_start()
        late = self.enterContext(rdkafka.ShareConsumer(on.settings({"group_id": "late"})))
        late.subscribe(["keyed"])
        received = []
        wait_for(lambda: received.extend(late.poll(0.2)) or "late" in on.admin("topics stats keyed-partition-0")["subscriptions"])
        on.produce("keyed", [{"key": "0", "value": "new"}])
        wait_for(lambda: received.extend(late.poll(0.2)) or received)
        self.assertEqual([record.offset() for record in received], [12])
        self.assertEqual(self.consume("keyed", 1), ["12:new:1"])
        wait_for(lambda: on.backlog("keyed-partition-0", "keyed") == 0)

    def test_a_group_passes_the_records_that_compaction_has_removed_from_a_batch(self):
        on = self.on
        on.create("sparse", cleanup_policy="compact")
        self.prepare_group("sparse", ",share.record.lock.duration.ms=3600000")
        keyed = [{"key": str(number) if number % 5_000 == 0 else "hot", "value": "v"} for number in range(30_000)]
        on.produce("sparse", keyed, linger_ms=200)
        self.assertIn("its key", on.admin("topics why sparse-partition-0")["evidence"]["oldestMessage"]["deletedBy"])
        on.admin("topics compact sparse")
        expected = [*range(0, 30_000, 5_000), 29_999]
        wait_for(lambda: [record.offset() for record in on.read("sparse")] == expected)
        self.assertIn("each key", wait_for(lambda: on.admin("topics why sparse-partition-0")["evidence"].get("oldestMessage"))["keptBy"])
        member, offsets = self.enterContext(rdkafka.ShareConsumer(on.settings({"group_id": "sparse"}))), []
        member.subscribe(["sparse"])
        wait_for(lambda: offsets.extend(record.offset() for record in member.poll(0.2)) or offsets == expected, lambda: offsets)

    def test_a_group_stays_registered_until_its_last_subscription_is_deleted(self):
        on = self.on
        self.prepare("halves", 2)
        on.produce("halves", [{"value": "a", "partition": number} for number in range(2)])
        self.consume("halves", 2)
        for number, role in enumerate(("stream", "pubSub")):
            on.admin(f"topics unsubscribe halves-partition-{number} -s halves --force")
            self.assertEqual(on.admin("topics why halves-partition-1")["evidence"]["role"], role)

    def test_a_group_skips_deleted_records_at_once_and_frees_their_ledgers(self):
        on, purged = self.on, 200_000
        self.prepare("purged")
        on.admin("topics create-subscription purged -s purged")
        on.produce("purged", ["first"])
        self.assertEqual(self.consume("purged", 1), ["0:first:1"])
        on.produce("purged", ["old"] * (purged - 1), queue_buffering_max_messages=purged)
        on.admin("topics unload purged")
        on.produce("purged", ["new"])
        (deleted,) = on.kafka_admin().delete_records([rdkafka.TopicPartition("purged", 0, purged)]).values()
        deleted.result(SOON)
        wait_for(lambda: on.admin("topics stats-internal purged-partition-0")["numberOfEntries"] == 1)
        self.assertEqual(self.consume("purged", 1), [f"{purged}:new:1"])
