"""A command shows what it will store and delete, asks on a terminal, and needs a script's consent to a side effect."""

import json
import os
import pty
import shlex
import subprocess
import unittest

import channels
import confluent_kafka as rdkafka
import pika
import pulsar
from stage import BINARY, SOON, Stage, wait_for


class Plans(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.on = on = cls.enterClassContext(Stage())
        etcd = on.etcd()
        for number in range(3):
            on.bookie(etcd, f"b{number}")
        flags = f"broker {etcd} --lease 30 --kafka-port 0 --amqp-port 0"
        on.serve(f"{flags} --bind 127.0.0.1 --broker-port 0 --http-port 0")
        on.broker(flags)
        wait_for(lambda: len(on.admin("brokers list standalone")) == 2)

    def plan(self, line):
        return self.on.admin(f"{line} --dry-run")

    def loses(self, line):
        return self.plan(line)["unreadMessages"]["messages"]

    def backlog(self, topic, count=20, partitions=4):
        self.on.admin(f"topics create-partitioned-topic {topic} -p {partitions}" if partitions else f"topics create {topic}")
        self.on.admin(f"topics create-subscription {topic} -s billing")
        self.on.send(topic, [f"order {number}" for number in range(count)])

    def lag(self, topic):
        return self.on.admin(f"readers list {topic}")["readers"][0]["lag"]["messages"]

    def on_terminal(self, line, answer):
        ours, theirs = pty.openpty()
        self.addCleanup(os.close, ours)
        os.write(ours, answer.encode())
        done = subprocess.run([BINARY, *shlex.split(line)], env=self.on.variables, stdin=theirs, stderr=theirs, timeout=SOON, check=False)
        os.write(theirs, b"\0")
        os.close(theirs)
        shown = b""
        while not shown.endswith(b"\0"):
            shown += os.read(ours, 4096)
        return done.returncode, shown.decode()

    def test_each_change_that_takes_unread_messages_counts_them_and_changes_nothing(self):
        on = self.on
        on.admin("tenants create shop --allowed-clusters standalone")
        on.admin("namespaces create shop/eu")
        self.backlog("shop/eu/orders")
        self.backlog("shop/eu/plain", 5, partitions=0)
        policies = on.admin("namespaces policies shop/eu")
        expected = {
            "topics delete-partitioned-topic shop/eu/orders": 20,
            "topics truncate shop/eu/orders": 20,
            "topics delete shop/eu/plain": 5,
            "topics unsubscribe shop/eu/orders -s billing": 20,
            "topics clear-backlog shop/eu/orders -s billing": 20,
            "topics skip shop/eu/plain -s billing -n 2": 2,
            "topics expire-messages shop/eu/orders -s billing -t 1h": 0,
            "topics reset-cursor shop/eu/plain -s billing -m latest": 5,
            "topics reset-cursor shop/eu/plain -s billing -m earliest": 0,
            "readers reset shop/eu/orders billing --to latest --execute": 20,
            "readers delete shop/eu/orders billing": 20,
            "namespaces clear-backlog shop/eu": 25,
            "namespaces unsubscribe shop/eu -s billing": 25,
            "namespaces delete shop/eu --force": 25,
            "tenants delete shop --force": 25,
            "namespaces set-message-ttl shop/eu --messageTTL 5m": 25,
            "namespaces set-message-ttl shop/eu --messageTTL 3d": 0,
            "namespaces set-retention shop/eu --time 1m --size 1G": 0,
            "namespaces set-subscription-expiration-time shop/eu --time 1d": 25,
            "namespaces unload shop/eu": 0,
        }
        self.assertEqual({line: self.loses(line) for line in expected}, expected)
        self.assertGreaterEqual(self.loses("brokers update-dynamic-config -c ttlDurationDefaultInSeconds -v 60"), 25)
        for line in (
            "topics terminate shop/eu/plain",
            "namespaces set-backlog-quota shop/eu --limit 10 --policy producer_exception",
            "namespaces set-storage-quota shop/eu --limit 10",
        ):
            self.assertTrue(self.plan(line)["stopsWrites"], line)
        self.assertFalse(self.plan("namespaces set-backlog-quota shop/eu --limit 1G --policy producer_exception")["warnings"])
        self.assertEqual((self.lag("shop/eu/orders"), self.lag("shop/eu/plain")), (20, 5))
        self.assertEqual(on.admin("namespaces policies shop/eu"), policies)
        self.assertEqual(on.admin("brokers get-all-dynamic-config"), {})

    def test_a_script_must_consent_to_a_retention_without_units_that_deletes_a_groups_records(self):
        on = self.on
        on.admin("namespaces create public/kafka")
        on.admin("topics create-partitioned-topic public/kafka/orders -p 1")
        kafka = {"bootstrap.servers": on.process.told["kafka"], "log_level": 0}
        producer = rdkafka.Producer(kafka)
        for _ in range(100):
            producer.produce("public/kafka/orders", "order")
        self.assertEqual(producer.flush(SOON), 0)
        group = rdkafka.Consumer(kafka | {"group.id": "billing"})
        group.commit(offsets=[rdkafka.TopicPartition("public/kafka/orders", 0, 10)], asynchronous=False)
        group.close()

        self.assertEqual(on.attempt("admin namespaces set-retention public/kafka --time 7d --size 10G").stderr, "")
        for flag, code, minutes in (("", 1, 7 * 24 * 60), ("--yes", 0, 1)):
            done = on.attempt(f"admin namespaces set-retention public/kafka --time 7 --size 10 {flag}")
            self.assertEqual((done.returncode, done.stdout), (code, ""))
            for part in ("to 1 minute and 1.0 MiB", "--time 7 has no unit", '90 of the Kafka group "billing"'):
                self.assertIn(part, done.stderr)
            self.assertEqual(on.admin("namespaces get-retention public/kafka")["retentionTimeInMinutes"], minutes)

    def test_a_script_must_consent_to_a_rate_or_a_limit_without_a_unit(self):
        for command in (
            "namespaces set-publish-rate public/default --byte-publish-rate",
            "namespaces set-dispatch-rate public/default --byte-dispatch-rate",
            "namespaces set-auto-scale-policy public/default --split-bytes-rate-in",
            "namespaces set-auto-scale-policy public/default --merge-window",
            "tenants set-limits public --max-storage-bytes",
            "tenants set-limits public --max-metadata-bytes",
            "clusters set-limits --byte-publish-rate",
            "resourcegroups create bare --byte-dispatch-rate",
        ):
            with self.subTest(command):
                done = self.on.attempt(f"admin {command} 500")
                self.assertIn(f"{command.split()[-1]} 500 has no unit", done.stderr)
                self.assertEqual(done.returncode, 1)

    def test_a_script_needs_consent_for_a_side_effect_but_not_for_a_deletion(self):
        on = self.on
        on.admin("namespaces create public/scripted")
        topic = "public/scripted/orders"
        self.backlog(topic)
        policies = on.admin("namespaces policies public/scripted")
        for line in (
            "namespaces set-message-ttl public/scripted --messageTTL 1s",
            "namespaces set-message-ttl public/scripted --messageTTL 864000",
            "namespaces set-backlog-quota public/scripted --limit 10B --policy producer_exception",
            "namespaces set-storage-quota public/scripted --limit 10B",
            "brokers update-dynamic-config -c ttlDurationDefaultInSeconds -v 1",
            f"topics set-message-ttl {topic} --messageTTL 1s",
        ):
            done = on.attempt(f"admin {line}")
            self.assertEqual(done.returncode, 1, line)
            self.assertIn("add --yes", done.stderr)
        self.assertEqual((self.lag(topic), on.admin("namespaces policies public/scripted")), (20, policies))
        on.run("admin namespaces set-message-ttl public/scripted --messageTTL 10d")
        on.run(f"admin topics clear-backlog {topic} -s billing")
        self.assertEqual(self.lag(topic), 0)

    def test_a_dry_run_tells_no_change_a_change_and_harm_apart_by_its_exit_code(self):
        on = self.on
        self.backlog("coded")
        on.admin("topics set-message-ttl coded --messageTTL 10d")
        for ttl, code in (("10d", 0), ("20d", 4), ("1s", 5)):
            done = on.attempt(f"admin topics set-message-ttl coded --messageTTL {ttl} --dry-run --detailed-exit-code --output json")
            self.assertEqual((done.returncode, done.stderr, bool(json.loads(done.stdout)["warnings"])), (code, "", code == 5))
        self.assertIn("needs --dry-run", on.attempt("admin topics delete-partitioned-topic coded --detailed-exit-code").stderr)
        self.assertEqual(self.lag("coded"), 20)

    def test_a_script_must_consent_to_a_limit_that_locks_connected_consumers_out(self):
        on = self.on
        for _ in range(2):
            self.addCleanup(on.client.subscribe("crowded", "s", pulsar.ConsumerType.Shared).close)
        self.assertIn("locked out", on.attempt("admin topics set-max-consumers-per-topic crowded --max 1").stderr)
        self.assertIsNone(on.admin("topics get-max-consumers-per-topic crowded"))
        on.run("admin topics set-max-consumers-per-topic crowded --max 2")

    def test_a_tenants_ceiling_a_subscription_type_and_a_message_size_can_lock_clients_out_too(self):
        on = self.on
        on.admin("tenants create busy --allowed-clusters standalone")
        on.admin("namespaces create busy/eu")
        on.admin("topics create busy/eu/t")
        message_size = "topics set-max-message-size busy/eu/t -m 1K"
        self.assertFalse(self.plan(message_size)["needsConsent"])
        self.addCleanup(on.client.create_producer("busy/eu/t").close)
        for _ in range(2):
            self.addCleanup(on.client.subscribe("busy/eu/t", "s", pulsar.ConsumerType.Shared).close)
        expected = {message_size: True, "tenants set-limits busy --max-consumers 1": True, "tenants set-limits busy --max-consumers 2": False}
        self.assertEqual({line: self.plan(line)["needsConsent"] for line in expected}, expected)
        for types, needs_consent in ((["Exclusive"], True), (["Exclusive", "Shared"], False)):
            plan = json.loads(on.text("/admin/plan/admin/v2/namespaces/busy/eu/subscriptionTypesEnabled", types))
            self.assertEqual(plan["needsConsent"], needs_consent, plan)

    def test_no_form_of_topic_hides_its_messages_from_a_plan(self):
        on = self.on
        self.backlog("migrated", 12, partitions=2)
        on.admin("scalable-topics migrate migrated")
        for line in ("topics set-message-ttl migrated --messageTTL 1s", "scalable-topics delete migrated"):
            plan = self.plan(line)
            self.assertEqual((plan["unreadMessages"]["messages"], len(plan["warnings"])), (12, 1), plan)

        on.admin("topics create compacted")
        on.send("compacted", ["value"], lambda _: {"partition_key": "key"})
        on.admin("topics compact compacted")
        wait_for(lambda: on.admin("topics compaction-status compacted")["status"] == "SUCCESS")
        for verb in ("delete", "truncate"):
            self.assertIn("compacted messages", self.plan(f"topics {verb} compacted")["warnings"][-1])

    def test_a_dry_run_reports_a_refusal_and_a_weaker_guarantee(self):
        self.on.admin("topics create-partitioned-topic three -p 3")
        for line in ("topics update-partitioned-topic three -p 2", "topics create public/missing/t -p 2"):
            self.assertEqual(self.on.attempt(f"admin {line} --dry-run").returncode, 1, line)
        for line in ("topics set-max-message-size three -m 1B", "topics set-persistence three -e 1 -w 1 -a 1"):
            self.assertTrue(self.plan(line)["warnings"], line)

    def test_new_partitions_of_a_used_topic_warn_that_keys_move(self):
        on = self.on
        on.admin("topics create-partitioned-topic growing -p 2")
        self.assertEqual(self.plan("topics update-partitioned-topic growing -p 3")["warnings"], [])
        on.send("growing", ["first"])
        done = on.attempt("admin topics update-partitioned-topic growing -p 3")
        self.assertEqual(done.returncode, 0)
        self.assertIn("keys move", done.stderr)

    def test_the_dry_run_of_a_streams_purge_is_refused(self):
        self.on.admin("queues declare replayed --type stream")
        self.assertIn("is a stream", self.on.attempt("admin queues purge replayed --dry-run").stderr)

    def test_a_terminal_is_asked_only_before_harm(self):
        self.backlog("asked")
        line = "admin topics clear-backlog asked -s billing"
        for answer in ("n\n", "\n", "\x04"):
            code, shown = self.on_terminal(line, answer)
            self.assertEqual((code, self.lag("asked")), (1, 20), shown)
            self.assertRegex(shown, r"(?s)skips 20 unread messages.*\[y/N\]")
        self.assertEqual((self.on_terminal(line, "y\n")[0], self.lag("asked")), (0, 0))
        self.assertNotIn("[y/N]", self.on_terminal(line, "")[1])
        self.on.send("asked", ["one more"])
        self.assertEqual((self.on_terminal(f"{line} --yes", "")[0], self.lag("asked")), (0, 0))

    def test_a_queues_messages_are_counted_before_a_purge(self):
        connection = self.enterContext(channels.connect(self.on))
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("jobs", durable=True)
        for _ in range(3):
            channel.basic_publish("", "jobs", "job")
        self.assertEqual([self.loses(f"queues {verb} jobs") for verb in ("purge", "delete")], [3, 3])
        self.assertEqual(channel.queue_declare("jobs", passive=True).method.message_count, 3)
        channel.basic_get("jobs")
        self.assertEqual([self.loses(f"queues {verb} jobs") for verb in ("purge", "delete")], [2, 3])
        channel.exchange_declare("later", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
        channel.queue_declare("reminders", durable=True)
        channel.queue_bind("reminders", "later")
        channel.basic_publish("later", "", "job", pika.BasicProperties(headers={"x-delay": 3_600_000}))
        self.assertIsNone(channel.basic_get("reminders")[0])
        self.assertEqual([self.loses(f"queues {verb} reminders") for verb in ("purge", "delete")], [1, 1])

    def test_a_purge_does_not_count_the_dead_letters_that_wait_for_their_target(self):
        channel = self.enterContext(channels.connect(self.on)).channel()
        channel.confirm_delivery()
        channel.queue_declare("strict", durable=True, arguments={
            "x-queue-type": "quorum", "x-overflow": "reject-publish", "x-dead-letter-strategy": "at-least-once",
            "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "missing"})
        for _ in range(5):
            channel.basic_publish("", "strict", "job")
        for _ in range(2):
            channel.basic_reject(channel.basic_get("strict")[0].delivery_tag, requeue=False)
        self.assertEqual(channel.queue_declare("strict", passive=True).method.message_count, 3)
        self.assertEqual([self.loses(f"queues {verb} strict") for verb in ("purge", "delete")], [3, 5])

    def test_messages_that_are_older_than_every_subscription_are_unread(self):
        on = self.on
        on.send("late", ["early"] * 20)
        on.admin("topics create-subscription late -s billing")
        on.send("late", ["consumed"] * 5)
        on.admin("topics clear-backlog late -s billing")
        on.send("late", ["held"] * 3)
        self.assertEqual([self.loses(f"topics set-retention late --time {time} --size -1") for time in ("1m", "1d")], [20, 0])

    def test_opening_a_subscription_is_harmful_unlike_revoking_its_last_role(self):
        target = "public/default --subscription audit"
        self.on.admin(f"namespaces grant-subscription-permission {target} --roles ann")
        self.assertEqual(self.plan(f"namespaces revoke-subscription-permission {target} --role ann")["warnings"], [])
        self.assertIn("every consumer may then use it", self.plan(f"namespaces open-subscription {target}")["warnings"][0])


class Permissions(unittest.TestCase):
    def test_a_plan_needs_the_permission_of_its_change_and_shows_no_password(self):
        on = self.enterContext(Stage()).with_users()
        on.admin("topics create secret")
        status, answer = on.call("owner", "DELETE", "/admin/plan/admin/v2/persistent/public/default/secret")
        self.assertEqual(status, 403, answer)
        (on.folder / "new.txt").write_text("a-password-to-hide")
        printed = on.run("admin users create eve --home shop/eu --new-password-file new.txt --dry-run")
        self.assertIn("nothing was changed", printed)
        self.assertNotIn("a-password-to-hide", printed)
        self.assertNotIn("eve", json.dumps(on.admin("users list")))
