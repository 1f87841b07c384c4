"""Two brokers, three bookies and etcd; everything is asked of one broker."""

import base64
import json
import signal
import unittest
import urllib.request

import confluent_kafka as rdkafka
import pulsar
import records
from s3 import S3
from stage import TOPICS, Stage, receive, wait_for

PARTITIONS = 16


class Cluster(unittest.TestCase):
    def setUp(self):
        self.on = on = self.enterContext(Stage())
        self.etcd = on.etcd()
        local = f"{self.etcd} --bind 127.0.0.1 --http-port 0"
        self.bookies = [on.serve(f"bookie {local} --port 0 --bookie-id b{n} --journal-dir j{n} --ledger-dir l{n}") for n in range(3)]
        self.other = on.serve(f"broker {local} --broker-port 0 --kafka-port 0 --lease 20")
        on.broker(f"broker {self.etcd} --kafka-port 0 --lease 20")
        wait_for(lambda: len(on.admin("brokers list standalone")) == 2)

    def spread(self, topic):
        self.on.admin(f"topics create-partitioned-topic {topic} -p {PARTITIONS}")
        owners = {self.on.admin(f"topics lookup {topic}-partition-{n}")["httpUrl"] for n in range(PARTITIONS)}
        self.assertEqual(len(owners), 2)

    def test_messages_and_figures_of_both_brokers_come_together(self):
        on, texts = self.on, [f"{number:02}" for number in range(PARTITIONS)]
        self.spread("t")
        on.admin("topics create-subscription t -s s")
        on.send("t", texts)
        for message in on.browse("t"):
            on.run(f"client send t --edit {message['id']} -k copy")
            self.assertIn("no consumer", on.text(f"/console/topic?topic=t-partition-{message['id'].split(':')[2]}"))
        self.assertEqual(sorted(on.payloads("t --key copy")), texts)
        self.assertEqual(on.admin("topics why t s")["because"], "in each partition: no consumer is connected; 2 entries wait")
        wait_for(lambda: on.admin("topics list --sort size")["total"]["msgBacklog"] == on.backlog("t", "s") == 2 * PARTITIONS)

        following = on.spawn(f"client browse t --follow --last 1 -n {2 * PARTITIONS} -o raw")
        self.assertEqual(sorted(following.stdout.readline().strip() for _ in texts), texts)
        self.other.terminate()
        self.other.wait()
        on.send("t", texts)
        self.assertEqual(sorted(following.stdout.read().split()), texts)

    def test_letters_of_all_partitions_are_replayed_and_counted(self):
        self.spread("t-s-DLQ")
        # Some get no letter, and so no subscription.
        self.on.client.create_producer("t-s-DLQ").close()
        consumer = self.on.dead_letters("t", [str(number) for number in range(12)])
        replay = "topics replay-dead-letters t-s-DLQ -s dead-letters"
        some = ",".join(letter["id"] for letter in self.on.browse("t-s-DLQ -s dead-letters -n 4"))
        self.assertEqual([self.on.admin(line)["entries"] for line in (f"{replay} -m {some}", replay)], [4, 8])
        self.assertEqual(sorted(int(message.data()) for message in receive(consumer, 12)), list(range(12)))

    def test_a_count_or_a_message_id_is_refused_for_a_whole_partitioned_topic(self):
        on = self.on
        on.admin("topics create-partitioned-topic t -p 4")
        on.admin("topics create-subscription t -s s")
        on.send("t", "abcdefgh")
        ledger = max(int(message["id"].split(":")[0]) for message in on.browse("t"))
        message = {"ledgerId": ledger, "entryId": 0}
        calls = {"resetcursor": message, "expireMessages": message, "skip/1": {}, "skipByMessageIds": {"messageIds": [message]}}
        for call, body in calls.items():
            status = on.open(f"{TOPICS}/t/subscription/s/{call}", body).status
            self.assertEqual((status, on.backlog("t", "s")), (405, 8), call)
        on.admin("topics reset-cursor t -s s -m latest")
        self.assertEqual(on.backlog("t", "s"), 0)

    def test_a_refused_unsubscribe_keeps_the_backlog_of_every_partition(self):
        on = self.on
        on.admin("topics create-partitioned-topic t -p 4")
        on.admin("topics create-subscription t -s s")
        on.send("t", "abcdefgh")
        consumer = on.client.subscribe("t-partition-2", "s")
        for line in ("topics unsubscribe t -s s", "namespaces unsubscribe public/default -s s"):
            self.assertIn("has consumers connected", on.attempt(f"admin {line}").stderr)
            self.assertEqual(on.backlog("t", "s"), 8, line)
        consumer.close()
        on.admin("topics unsubscribe t -s s")
        self.assertEqual(on.admin("topics subscriptions t"), [])

    def test_a_chunked_message_stays_whole_as_a_dead_letter_and_in_its_replay(self):
        on = self.on
        self.spread("spread")
        owner = lambda topic: on.admin(f"topics lookup {topic}")["httpUrl"]
        partitions = (f"spread-partition-{number}" for number in range(PARTITIONS))
        consumer = on.client.subscribe("t", "s", pulsar.ConsumerType.Shared)
        remote = next(partition for partition in partitions if owner(partition) != owner("t"))
        payload = bytes(11_000_000)
        on.client.create_producer("t", chunking_enabled=True).send(payload)
        receive(consumer, 1)
        for target in (remote, "spread"):
            on.admin(f"topics set-dead-letter-policy t -c 0 --dead-letter-topic {target}")
            consumer.redeliver_unacknowledged_messages()
            wait_for(lambda: on.backlog("t", "s") == 0)
            self.assertEqual(on.admin(f"topics replay-dead-letters {target} -s dead-letters")["entries"], 3)
            self.assertEqual(len(receive(consumer, 1)[0].data()), len(payload))

    def test_a_deleted_partition_keeps_its_subscriptions(self):
        on = self.on
        on.admin("topics create-partitioned-topic t -p 2")
        on.admin("topics create-subscription t -s s")
        on.send("t-partition-0", ["deleted"])
        on.admin("topics delete t-partition-0")
        on.send("t-partition-0", ["kept"])
        self.assertEqual(on.backlog("t", "s"), 1)
        self.assertEqual(receive(on.client.subscribe("t-partition-0", "s"), 1)[0].data(), b"kept")
        # A broker that crashes during the deletion leaves this mark.
        on.send("t-partition-1", ["deleted"])
        mark = {"version": 1, "mode": "forced", "subscriptions": {"s": {}}}
        self.on.put_in_etcd("/magnetar/deletions/persistent%3A%2F%2Fpublic%2Fdefault%2Ft-partition-1", json.dumps(mark).encode())
        wait_for(lambda: "finished the deletion" in (on.folder / "log").read_text())
        on.send("t-partition-1", ["kept"])
        self.assertEqual(on.backlog("t", "s"), 2)

    def test_a_subscription_that_is_created_while_a_topic_grows_gets_the_new_partitions(self):
        on = self.on
        owner = lambda partition: json.loads(on.text(f"/lookup/v2/topic/persistent/public/default/{partition}"))["httpUrl"]
        self.spread("spread")
        on.admin("topics create-partitioned-topic t -p 1")
        on.admin("topics create-subscription t -s s")
        near, far = sorted((on.process, self.other), key=lambda broker: broker.told["http"] != owner("t-partition-0"))
        on.connect(near)
        far.send_signal(signal.SIGSTOP)
        growth = on.spawn(f"admin topics update-partitioned-topic t -p {PARTITIONS}")
        wait_for(lambda: on.text(TOPICS).count("/t-partition-") > 1)
        on.admin("topics create-subscription t -s late")
        far.send_signal(signal.SIGCONT)
        self.assertEqual(growth.wait(), 0)
        on.send("t", "x" * PARTITIONS)
        self.assertEqual(on.backlog("t", "late"), PARTITIONS)
        # This time the whole growth happens while the creation waits for partition 0.
        owners = [owner(f"spread-partition-{n}") for n in range(PARTITIONS)]
        far, near = sorted((near, far), key=lambda broker: broker.told["http"] != owners[0])
        on.connect(near)
        far.send_signal(signal.SIGSTOP)
        creation = on.spawn("admin topics create-subscription spread -s slow")
        wait_for(lambda: b"slow" in on.open(f"{TOPICS}/spread-partition-{owners.index(on.http)}/subscriptions").read())
        on.admin(f"topics update-partitioned-topic spread -p {PARTITIONS + 1}")
        far.send_signal(signal.SIGCONT)
        self.assertEqual(creation.wait(), 0)
        on.send(f"spread-partition-{PARTITIONS}", "x")
        self.assertEqual(on.backlog("spread", "slow"), 1)

    def test_an_inactive_partition_is_kept_for_its_subscriptions(self):
        on = self.on
        on.admin("topics create-partitioned-topic t -p 2")
        on.admin("topics create-subscription t -s s")
        on.send("t-partition-0", "a")
        on.admin("namespaces set-inactive-topic-policies public/default -t 1s -m delete_when_subscriptions_caught_up")
        on.admin("topics create-subscription witness -s s")
        wait_for(lambda: "witness" not in on.run("admin topics list public/default"))
        on.send("t-partition-1", "b")
        self.assertEqual(on.backlog("t", "s"), 2)

    def test_no_read_of_a_partitioned_topic_answers_for_one_partition_only(self):
        on = self.on
        on.admin("topics create-partitioned-topic t -p 3")
        on.admin("topics create-subscription t -s s")
        on.admin("topics create-subscription t-partition-1 -s other")
        on.send("t", "abc", each=lambda number: {"partition_key": str(number)})
        reads = ("lastMessageId", "internalStats", "examinemessage", "messageid/0", "subscription/s/position/1")
        statuses = {on.open(f"{TOPICS}/t/{read}").status for read in reads}
        statuses.add(on.open(f"{TOPICS}/t/subscription/s/analyzeBacklog", {"ledgerId": 0, "entryId": 0}).status)
        names = on.admin("topics subscriptions t")
        on.admin("topics compact t-partition-1")
        wait_for(lambda: on.admin("topics compaction-status t-partition-1")["status"] == "SUCCESS")
        compaction = on.admin("topics compaction-status t")["status"]
        self.assertEqual((statuses, names, compaction), ({405}, ["other", "s"], "SUCCESS"))

    def test_a_cursor_moves_by_the_ids_that_browse_prints(self):
        on = self.on
        on.admin("topics create-partitioned-topic t -p 2")
        on.admin("topics create-subscription t -s s")
        on.send("t-partition-1", "abcde", batch=5)
        ids = {message["payload"]: message["id"] for message in on.browse("t")}
        on.admin(f"topics reset-cursor t -s s -m {ids['b']}")
        on.admin(f"topics skip-by-id t -s s -m {ids['c']},{ids['d']}")
        self.assertIn("is not in", on.attempt(f"admin topics reset-cursor t-partition-0 -s s -m {ids['b']}").stderr)
        self.assertIn("no message 40", on.attempt(f"admin topics skip-by-id t -s s -m {ids['b']},{ids['e']}0").stderr)
        self.assertEqual([message.data() for message in receive(on.client.subscribe("t", "s"), 2)], [b"b", b"e"])

    def test_commands_for_a_namespace_say_that_they_leave_kafka_groups_alone(self):
        for verb, advice in (("clear-backlog", "readers reset"), ("unsubscribe", "readers delete")):
            done = self.on.attempt(f"admin namespaces {verb} public/default -s g")
            self.assertEqual((done.returncode, done.stdout), (0, ""))
            self.assertIn(advice, done.stderr)

    def test_a_policy_for_one_partition_is_refused(self):
        self.on.admin("topics create-partitioned-topic t -p 2")
        self.assertEqual(self.on.open(f"{TOPICS}/t-partition-1/messageTTL", 600).status, 412)

    def test_a_server_does_not_join_the_running_servers_of_an_old_format_version(self):
        self.on.put_in_etcd("/magnetar/format-version", b"4")
        refused = self.on.attempt(f"broker {self.etcd} --bind 127.0.0.1 --broker-port 0 --http-port 0")
        self.assertRegex(refused.stderr, "stop all old servers.*broker .*bookie b0, bookie b1, bookie b2")
        self.assertEqual((refused.returncode, self.on.admin("upgrade status")["formatVersion"]), (1, 4))

    def test_a_topic_with_a_damaged_record_raises_an_alert_until_it_is_deleted(self):
        on = self.on
        self.on.put_in_etcd("/managed-ledgers/public/default/persistent/t", b"\xff\xff")
        self.assertIn("corrupt", on.attempt("admin topics stats t").stderr)
        overview = lambda: json.loads(on.text("/admin/v2/broker-stats/overview"))
        wait_for(lambda: "inspect unloaded topics" in (on.folder / "log").read_text())
        self.assertIn("public/default/t has a damaged record", on.run("admin top"))
        self.assertEqual(overview()["summary"]["unmeasured"], 1)
        on.admin("topics delete t --force")
        # The bookies share this machine's disk, which can raise its alert at any time.
        wait_for(lambda: all(alert["what"].endswith("% full") for alert in overview()["alerts"]), overview)

    def test_the_overview_warns_while_the_transactions_are_unknown(self) -> None:
        def unknown() -> list[bool]:
            alerts = json.loads(self.on.text("/admin/v2/broker-stats/overview"))["alerts"]
            return [alert["isFailure"] for alert in alerts if alert["what"] == "It is unknown whether a transaction holds up readers"]

        key = "/admin/partitioned-topics/pulsar/system/persistent/transaction_coordinator_assign"
        self.assertEqual(unknown(), [])
        self.on.put_in_etcd(key, b"{")
        wait_for(lambda: self.on.attempt("admin transactions list").returncode != 0)
        self.assertEqual(unknown(), [False])
        self.on.put_in_etcd(key, b'{"partitions":16}')
        wait_for(lambda: not unknown())

    def test_a_namespace_with_a_damaged_record_is_deleted_only_by_force(self):
        on = self.on
        on.admin("namespaces create public/bad")
        on.send("public/bad/t", ["old"])
        for name in ("bad", "empty"):
            self.on.put_in_etcd(f"/admin/policies/public/{name}", b"{")
            self.assertNotEqual(on.attempt(f"admin namespaces delete public/{name}").returncode, 0)
            on.admin(f"namespaces delete public/{name} --force")
            on.admin(f"namespaces create public/{name}")
            self.assertEqual(on.admin(f"topics list public/{name}"), [])

    def test_the_command_follows_the_deletion_of_a_large_namespace(self):
        on = self.on
        on.admin("namespaces create public/large")
        self.spread("public/large/t")
        on.send("public/large/t", ["old"] * PARTITIONS)
        self.assertFalse(on.admin("namespaces deletion-status public/large")["isBeingDeleted"])
        # An empty record is a topic without ledgers.
        for first in range(0, 5_100, 100):
            keys = [f"/managed-ledgers/public/large/persistent/empty-{number}" for number in range(first, first + 100)]
            puts = [{"requestPut": {"key": base64.b64encode(key.encode()).decode()}} for key in keys]
            urllib.request.urlopen(f"{on.etcd_url}/v3/kv/txn", json.dumps({"success": puts}).encode()).close()
        deletion = on.attempt("admin namespaces delete public/large --force --yes")
        self.assertEqual(deletion.returncode, 0, deletion)
        self.assertIn("continues in the background", deletion.stderr)
        self.assertIn("HTTP 404", on.attempt("admin namespaces deletion-status public/large").stderr)
        on.admin("namespaces create public/large")
        self.assertEqual(on.admin("topics list public/large"), [])

    def test_a_missing_bookie_and_a_silent_broker_are_named(self):
        self.on.admin("topics create-subscription t -s s")
        self.assertIn("a read takes", self.on.run(f"doctor {self.etcd}"))
        self.bookies[0].terminate()
        wait_for(lambda: "Bookie b0 is offline" in self.on.run("admin top"))
        for line in ("admin topics why t", "admin topics why t s", "admin top"):
            self.assertIn("needs 3 writable bookies and there are 2", self.on.run(line))
        self.other.kill()
        wait_for(lambda: "its topics are not included" in self.on.attempt("admin topics list --sort size").stdout)
