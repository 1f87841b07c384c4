"""RocketMQ together with the other protocols, permissions, restarts, deletion and backups."""

import json
import shutil
import ssl
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

import confluent_kafka as rdkafka
import pulsar
from site_of_rocketmq import (
    NO_PERMISSION,
    NO_TOPIC,
    SOON,
    STANDALONE,
    Client,
    Refused,
    Stage,
    receive,
    wait_for,
)


class Features(unittest.TestCase):
    maxDiff = None

    def start(self, flags="", on=None):
        on = (on or self.enterContext(Stage())).broker(f"{STANDALONE} {flags}")
        return on, self.enterContext(Client(on.process))

    def restart(self, on):
        on.process.kill()
        on.process.wait()
        return self.start(on=on)[1]

    def refusal(self, act):
        with self.assertRaises(Refused) as caught:
            act()
        return caught.exception

    def test_a_paused_group_neither_pulls_nor_pops_until_it_is_resumed(self):
        on, client = self.start()
        client.create("t")
        client.request(200, json.dumps({"groupName": "pulling"}).encode())
        client.commit("t", 0, group="pulling")
        self.assertEqual(client.pop("t", group="popping"), [])
        for group in ("pulling", "popping"):
            on.admin(f"readers pause t {group}")
        client.send("t", "a")
        client.send("%RETRY%pulling", "retry")
        for _ in range(2):
            self.assertEqual(client.pull("%RETRY%pulling", group="pulling"), ([], 0, 1))
            self.assertEqual(client.pull("t", group="pulling"), ([], 0, 1))
            self.assertEqual(client.pop("t", group="popping"), [])
            self.assertEqual(client.bodies("t", group="other"), ["a"])
        for group in ("pulling", "popping"):
            on.admin(f"readers resume t {group}")
        self.assertEqual(client.bodies("t", group="pulling") + client.bodies("%RETRY%pulling", group="pulling"), ["a", "retry"])
        self.assertEqual([message.body for message in client.pop("t", group="popping")], ["a"])

    def test_the_first_pop_gives_a_group_an_offset_in_every_queue(self):
        on, client = self.start()
        client.create("t", 4)
        for queue in range(4):
            client.send("t", queue, queue)
        client.request(200050, topic="t", consumerGroup="g", queueId=-1, maxMsgNums=1, invisibleTime=60_000, initMode=1)
        self.assertEqual([on.admin(f"topics subscriptions t-partition-{queue}") for queue in range(4)], [["g"]] * 4)

    def test_the_route_for_a_new_topic_has_no_more_queues_than_the_topic_will(self):
        on, client = self.start()
        on.text("/admin/v2/namespaces/public/default/autoTopicCreation", {"allowAutoTopicCreation": True, "topicType": "partitioned", "defaultNumPartitions": 2})
        self.assertRegex(client.request(105, topic="TBW102")[1].decode(), r'"writeQueueNums": ?2\b')

    def test_every_protocol_reads_what_the_others_wrote(self):
        on, client = self.start("--kafka-port 0")
        client.create("t")
        pulsars = on.client.subscribe("t", "s")
        client.send("t", "rocket", TAGS="a", KEYS="k", colour="red")
        on.send("t", ["p0", "p1"], lambda number: {"properties": {"n": str(number)}}, batch=2, compression_type=pulsar.CompressionType.LZ4)
        kafka = {"bootstrap.servers": on.process.told["kafka"]}
        producer = rdkafka.Producer(kafka)
        producer.produce("t", "kafka", headers={"n": "2"})
        self.assertEqual(producer.flush(SOON), 0)
        expected = ["rocket", "p0", "p1", "kafka"]
        self.assertEqual([(message.offset, message.body) for message in client.messages("t")], list(enumerate(expected)))
        self.assertEqual(client.bodies("t", subscription="n >= 1", expressionType="SQL92"), ["p1", "kafka"])
        self.assertEqual(client.bodies("t", subscription="a || b"), ["rocket"])
        received = receive(pulsars, 4)
        self.assertEqual(([message.data().decode() for message in received], received[0].properties()["colour"]), (expected, "red"))
        consumer = rdkafka.Consumer(kafka | {"group.id": "k"})
        self.addCleanup(consumer.close)
        consumer.assign([rdkafka.TopicPartition("t", 0, 0)])
        self.assertEqual([record.value().decode() for record in consumer.consume(4, SOON)], expected)

    def test_a_group_is_a_subscription_with_a_backlog_and_a_diagnosis(self):
        on, client = self.start()
        client.create("t")
        for number in range(5):
            client.send("t", number)
        client.commit("t", 2)
        wait_for(lambda: on.admin("topics stats t-partition-0")["subscriptions"].get("g", {}).get("msgBacklog") == 3)
        client.pull("t", 2)
        self.assertTrue(client.lock("t", "ada"))
        because = json.loads(on.text("/admin/v2/persistent/public/default/t-partition-0/subscription/g/why"))["because"]
        self.assertRegex(because, "RocketMQ group is consuming, and has 3 entries.*ada")
        self.assertIn("magnetar_rocketmq_connections{} 1", on.text("/metrics/"))
        self.assertIn(">g<", on.text("/console/topic?topic=t-partition-0"))
        client.request(34, {"clientID": "ada", "consumerDataSet": [{"groupName": "g", "subscriptionDataSet": [{"topic": "t", "subString": "a || b"}]}]})
        (group,) = on.admin("readers list t")["readers"]
        self.assertEqual((group["kind"], group["lag"]["messages"], group["members"][0]["filter"]), ("rocketmqGroup", 3, "a || b"))
        on.admin("readers reset t g --offset 1 --execute")
        wait_for(lambda: client.offset("t") == 1)

    def test_the_first_burst_of_delayed_messages_is_accepted(self):
        on, client = self.start()
        client.create("t")
        clients = [self.enterContext(Client(on.process)) for _ in range(40)]
        with ThreadPoolExecutor(len(clients)) as pool:
            list(pool.map(lambda sender: sender.send("t", "delayed", TIMER_DELAY_MS=100), clients))
        wait_for(lambda: len(client.bodies("t")) == len(clients))

    def test_the_plain_port_also_serves_tls_and_says_that_its_certificate_proves_nothing(self):
        on, plain = self.start()
        plain.create("t")
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        client = self.enterContext(Client(on.process, tls=context))
        client.send("t", "encrypted")
        self.assertEqual(plain.bodies("t"), ["encrypted"])
        wait_for(lambda: "--tls-cert" in (on.folder / "log").read_text())

    def test_offsets_acknowledgements_and_held_messages_survive_a_kill(self):
        on, client = self.start()
        client.create("t")
        for number in range(3):
            client.send("t", number)
        client.commit("t", 2)
        self.assertEqual(len(client.pop("t", "poppers")), 3)
        client.acknowledge("t", 1, "poppers")
        committed, rolled_back = client.send_half("t", "committed"), client.send_half("t", "rolled back")
        client.send_half("t", "asked about", first_check=1)
        wait_for(lambda: on.admin("topics stats t-partition-0")["subscriptions"].get("g", {}).get("msgBacklog") == 1)
        client.send("t", "delayed", TIMER_DELAY_SEC=3)
        client = self.restart(on)
        self.assertEqual((client.offset("t"), {message.body for message in client.pop("t", "poppers")} - {"delayed"}), (2, set()))
        for offset in (0, 2):
            client.hide("t", offset, 0, "poppers")
            self.assertIn((str(offset), 1), [(message.body, message.retries) for message in client.pop("t", "poppers")])
        wait_for(lambda: "delayed" in client.bodies("t"))
        client.decide(rolled_back, False)
        for commits in (True, True, False):
            client.decide(committed, commits)
        self.refusal(lambda: client.decide(rolled_back, True))
        ((body, fields), *_) = wait_for(client.check_backs)
        client.decide(fields, True)
        self.assertEqual((body, client.bodies("t", offset=3)), ("asked about", ["delayed", "committed", "asked about"]))

    def test_racing_decisions_release_a_half_message_once(self):
        on, client = self.start()
        client.create("t")
        halves = [client.send_half("t", number) for number in range(50)]
        client.send("t", "not held up")
        clients = [self.enterContext(Client(on.process)) for _ in range(4)]
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda racer: [racer.decide(half, True) for half in halves], clients))
        self.assertEqual(client.bodies("t"), ["not held up", *map(str, range(50))])

    def test_a_held_message_does_not_reach_a_new_topic_of_the_same_name(self):
        on, client = self.start()
        client.create("t")
        half = client.send_half("t", "for the old topic")
        on.admin("topics delete-partitioned-topic t --force")
        wait_for(lambda: client.request(105, accepted=(0, NO_TOPIC), topic="t")[1] == b"")
        client.create("t")
        client.decide(half, True)
        client.send("t", "new")
        self.assertEqual(client.bodies("t"), ["new"])

    def test_a_deleted_namespace_leaves_no_held_message_and_no_group(self):
        on, _ = self.start()
        client = self.enterContext(Client(on.process, AccessKey="public/shop"))
        for _ in range(2):
            on.admin("namespaces create public/shop")
            client.create("t")
            self.assertEqual(client.bodies("t"), [])
            self.assertEqual(json.loads(client.request(352, group="g")[1])["retryMaxTimes"], 16)
            client.request(200, {"groupName": "g", "retryMaxTimes": 3})
            client.send("t", "soon", TIMER_DELAY_MS=200)
            client.send("t", "late", TIMER_DELAY_SEC=3600)
            self.assertEqual(wait_for(lambda: client.bodies("t")), ["soon"])
            on.admin("namespaces delete public/shop --force")

    def test_a_restored_backup_has_offsets_groups_and_delayed_messages(self):
        store = f"--object-store {self.enterContext(Stage()).folder}"
        old, client = self.start(store)
        client.create("t")
        client.request(200, {"groupName": "g", "retryMaxTimes": 3})
        for number in range(3):
            client.send("t", number)
        client.commit("t", 2)
        wait_for(lambda: old.admin("topics stats t-partition-0")["subscriptions"].get("g", {}).get("msgBacklog") == 1)
        client.send("t", "delayed", TIMER_DELIVER_MS=int(time.time() * 1000) + 4_000)
        client.send_half("t", "half", first_check=1)
        old.run("backup create")
        new, client = self.start(store)
        new.run("backup restore latest")
        # The delayed message is released although no client has used its namespace.
        wait_for(lambda: "delayed" in new.payloads("t"))
        self.assertEqual((client.offset("t"), json.loads(client.request(352, group="g")[1])["retryMaxTimes"]), (2, 3))
        ((_, fields), *_) = wait_for(client.check_backs)
        client.decide(fields, True)
        self.assertEqual(client.bodies("t", offset=3), ["delayed", "half"])

    def test_the_namespaces_limits_for_consumers_do_not_hold_up_releases(self):
        on, client = self.start()
        namespace = "/admin/v2/namespaces/public/default"
        on.text(f"{namespace}/maxUnackedMessagesPerConsumer", 2)
        for rate in ("dispatchRate", "subscriptionDispatchRate"):
            on.text(f"{namespace}/{rate}", {"dispatchThrottlingRateInMsg": 1, "ratePeriodInSecond": 3600})
        for topic in ("ended", "open"):
            client.create(topic)
        on.text("/admin/v2/persistent/public/default/ended/terminate/partitions", {})
        for topic in ("ended", "ended", "ended", "open"):
            client.send(topic, "delayed", TIMER_DELAY_MS=200)
        self.assertEqual(wait_for(lambda: on.payloads("open")), ["delayed"])

    def test_a_topic_with_a_held_message_is_not_deleted_as_inactive(self):
        on, client = self.start()
        on.text("/admin/v2/namespaces/public/default/inactiveTopicPolicies", {"deleteWhileInactive": False})
        on.admin("topics create awaited")
        client.send("awaited", "delayed", TIMER_DELAY_SEC=3600)
        rule = {"deleteWhileInactive": True, "maxInactiveDurationSeconds": 1}
        on.text("/admin/v2/namespaces/public/default/inactiveTopicPolicies", rule)
        applied = "/admin/v2/persistent/public/default/awaited/inactiveTopicPolicies?applied=true"
        self.assertFalse(json.loads(on.text(applied))["deleteWhileInactive"])

    def test_a_commit_lasts_although_its_queue_is_full(self):
        on, client = self.start()
        client.create("t")
        on.admin("topics create-subscription t -s s")
        client.send("t", "x" * 2_000)
        half = client.send_half("t", "half")
        on.text("/admin/v2/persistent/public/default/t/backlogQuota", {"limitSize": 1_000, "policy": "producer_exception"})
        on.admin("topics unload t-partition-0")
        self.refusal(lambda: client.send("t", "plain"))
        client.decide(half, True)
        client = self.restart(on)
        on.admin("topics clear-backlog t -s s")
        self.assertEqual(wait_for(lambda: client.bodies("t", offset=1)), ["half"])

    def test_a_held_message_is_neither_evicted_nor_accepted_beyond_its_topics_size_limit(self):
        on, client = self.start()
        client.create("t")
        on.text("/admin/v2/namespaces/public/default/backlogQuota", {"limitSize": 10_000, "policy": "consumer_backlog_eviction"})
        halves = [client.send_half("t", "x" * 1_000) for _ in range(30)]
        on.admin("topics unload __rocketmq_half")
        for half in halves:
            client.decide(half, True)
        self.assertEqual(len(client.bodies("t")), 30)
        on.text("/admin/v2/persistent/public/default/t/maxMessageSize", 1_000)
        self.assertEqual(self.refusal(lambda: client.send("t", "x" * 5_000, TIMER_DELAY_SEC=60)).code, 13)

    def test_a_held_message_is_refused_if_its_topic_requires_a_schema_or_encryption(self):
        on, client = self.start()
        client.create("t")
        on.text("/admin/v2/schemas/public/default/t/schema", {"type": "STRING", "schema": "", "properties": {}})
        for policy in ("schemaValidationEnforced", "encryptionRequired"):
            on.text(f"/admin/v2/namespaces/public/default/{policy}", True)
            with self.subTest(policy):
                self.assertIn(policy, self.refusal(lambda: client.send("t", "plain")).remark)
                self.assertIn(policy, self.refusal(lambda: client.send("t", "delayed", TIMER_DELAY_SEC=60)).remark)
                self.assertIn(policy, self.refusal(lambda: client.send_half("t", "half")).remark)
            on.text(f"/admin/v2/namespaces/public/default/{policy}", False)
        client.decide(client.send_half("t", "allowed"), True)
        self.assertEqual(client.bodies("t"), ["allowed"])

    def test_an_advertised_address_needs_a_port_from_any_source(self):
        line = "standalone --bind 127.0.0.1 --broker-port 0 --http-port 0"
        for flags, variables in (("", {"MAGNETAR_STANDALONE_ROCKETMQ_PORT": "0"}), ("--config port.toml", {})):
            with self.subTest(flags=flags), Stage() as on:
                (on.folder / "port.toml").write_text("[standalone]\nrocketmq-port = 0\n")
                address = f"127.0.0.1:{on.closed_port()}"
                process = on.serve(f"{line} {flags} --rocketmq-advertise {address}", **variables)
                self.assertIn("rocketmq", process.told)
        with Stage() as on:
            for flag in ("--rocketmq", "--rocketmq-tls"):
                self.assertIn(f"{flag}-port", on.attempt(f"{line} {flag}-advertise 127.0.0.1").stderr)

    def test_the_refused_migration_to_a_scalable_topic_names_rocketmq(self):
        on, client = self.start()
        client.create("t")
        client.send("t", "x")
        answer = on.open("/admin/v2/scalable/public/default/t/migrate", {})
        self.assertIn("RocketMQ clients have used it", answer.read().decode())

    def test_retries_and_dead_letters_arrive_in_topics_that_a_pulsar_consumer_has_created(self):
        on, client = self.start()
        client.create("t")
        client.send("t", "failed")
        on.text("/admin/v2/namespaces/public/default/autoTopicCreation", {"allowAutoTopicCreation": True, "topicType": "partitioned", "defaultNumPartitions": 2})
        for topic, level in (("%DLQ%g", -1), ("%RETRY%g", 1)):
            watcher = on.client.subscribe(topic, "watcher")
            client.request(36, group="g", offset=0, originTopic="t", delayLevel=level)
            self.assertEqual(receive(watcher, 1)[0].data(), b"failed")

    def test_retry_and_dead_letter_topics_cannot_be_created_with_partitions(self):
        on, client = self.start()
        for topic in ("%DLQ%g", "%RETRY%g"):
            self.assertIn("without partitions", on.attempt(f"admin topics create-partitioned-topic {topic} -p 2").stderr)
            client.create(topic, 2)
            client.send(topic, "failed")
            self.assertEqual(client.bodies(topic), ["failed"])

    def test_a_message_that_would_not_fit_a_pulsar_consumers_frame_is_refused(self):
        _, client = self.start()
        client.create("t")
        largest = "x" * (5 << 20)
        client.send("t", largest, note="x" * 4_000)
        self.assertEqual(self.refusal(lambda: client.send("t", largest, note="x" * 20_000)).code, 13)
        self.assertEqual(self.refusal(lambda: client.send("t", largest, note="x" * 20_000, TIMER_DELAY_SEC=60)).code, 13)

    def test_a_group_keeps_its_offset_in_its_retries_without_subscription_auto_creation(self):
        on, client = self.start()
        on.text("/admin/v2/namespaces/public/default/autoSubscriptionCreation", {"allowAutoSubscriptionCreation": False})
        client.send("%RETRY%g", "retry")
        self.assertIn("auto-creation", self.refusal(lambda: client.commit("%RETRY%g", 1, group="other")).remark)
        client.commit("%RETRY%g", 1)
        on.admin("namespaces unload public/default")
        self.assertEqual(client.offset("%RETRY%g"), 1)

    def test_a_consumer_follows_a_reset_that_an_earlier_owner_has_made(self):
        on, client = self.start()
        client.create("t")
        for number in range(3):
            client.send("t", number)
        for group in ("g", "h"):
            client.commit("t", 3, group)
        client.request(222, topic="t", group="g", timestamp=0)
        on.admin("readers reset t h --offset 0 --execute")
        client = self.restart(on)
        client.commit("t", 3, "g")
        for group in ("g", "h"):
            moved, _ = client.request(11, accepted=(19, 21), topic="t", queueId=0, consumerGroup=group, queueOffset=3, commitOffset=3, sysFlag=5)
            self.assertEqual((moved["nextBeginOffset"], client.bodies("t", group=group)), ("0", ["0", "1", "2"]))
        # Neither a reset that was followed nor the consumer's own step back holds up later commits.
        for offset in (2, 1, 3):
            on.admin("topics unload t-partition-0")
            client.commit("t", offset)
            self.assertEqual(client.offset("t"), offset)

    def test_a_queue_that_cannot_be_read_keeps_no_pop_from_the_other_queues(self):
        store = self.enterContext(Stage()).folder / "store"
        store.mkdir()
        on, client = self.start(f"--object-store {store}")
        on.admin("namespaces set-offload-policies public/default --size 0 --lag 0")
        client.create("t", 2)
        client.send("t", "offloaded")
        on.admin("topics unload t-partition-0")
        wait_for(lambda: on.admin("topics stats-internal t-partition-0")["ledgers"][0].get("bookkeeperDeleted"))
        on.process.terminate()
        on.process.wait()
        hidden = store.rename(store.with_name("hidden"))
        store.mkdir()
        _, client = self.start(f"--object-store {store}", on)
        client.send("t", "readable", queue=1)
        self.assertEqual(client.pop("t"), [])
        self.assertIn(b"readable", client.request(200050, topic="t", consumerGroup="g", queueId=-1, invisibleTime=60_000)[1])
        shutil.copytree(hidden, store, dirs_exist_ok=True)
        self.assertEqual([message.body for message in wait_for(lambda: client.pop("t"))], ["offloaded"])

    def test_a_stale_commit_does_not_bring_back_a_cleared_backlog(self):
        on, client = self.start()
        client.create("t")
        for number in range(3):
            client.send("t", number)
        client.commit("t", 1)
        on.admin("topics clear-backlog t -s g")
        on.admin("topics unload t-partition-0")
        client.commit("t", 1)
        self.assertEqual(client.offset("t"), 3)

    def test_the_commit_of_a_truncated_half_message_fails(self):
        on, client = self.start()
        client.create("t")
        dropped = client.send_half("t", "dropped")
        on.admin("topics truncate __rocketmq_half")
        for later in [client.send_half("t", "later") for _ in range(2)]:
            client.decide(later, True)
            client.decide(later, True)
            client.decide(dropped, False)
            self.assertIn("truncated", self.refusal(lambda: client.decide(dropped, True)).remark)
            on.admin("topics unload __rocketmq_half")
        self.assertEqual(client.bodies("t"), ["later"] * 2)

    def test_a_group_that_has_changed_from_pops_to_pulls_follows_a_reset(self):
        on, client = self.start()
        client.create("t")
        client.send("t", "x")
        client.acknowledge("t", client.pop("t")[0].offset)
        client.pull("t", client.offset("t"))
        on.admin("readers reset t g --offset 0 --execute")
        self.assertEqual(client.offset("t"), 0)
        client.commit("t", 1)
        self.assertEqual(client.offset("t"), 0)

    def test_a_pull_from_a_negative_offset_is_moved_to_the_start(self):
        _, client = self.start()
        client.create("t")
        client.send("t", "unread")
        moved, _ = client.request(11, accepted=(21,), topic="t", queueId=0, consumerGroup="g", queueOffset=-1, sysFlag=4)
        self.assertEqual(moved["nextBeginOffset"], "0")

    def test_a_commit_fails_after_a_check_back_has_rolled_its_message_back(self):
        _, client = self.start()
        client.create("t")
        client.join(producers=["p"])
        half = client.send_half("t", "slow", first_check=0)
        ((_, fields), *_) = wait_for(client.check_backs)
        client.decide(fields, False)
        self.assertIn("rolled back", self.refusal(lambda: client.decide(half, True)).remark)

    def test_the_commit_of_an_old_offset_does_not_bring_expired_messages_back(self):
        on, client = self.start()
        client.create("t")
        on.admin("namespaces set-retention public/default --time 1h --size 1G")
        client.commit("t", 0)
        for body in ("read", "expired"):
            client.send("t", body)
        on.admin("namespaces set-message-ttl public/default --messageTTL 2s")
        wait_for(lambda: client.offset("t") == 2)
        # The next owner does not know that the TTL has moved the group.
        on.admin("topics unload t-partition-0")
        client.commit("t", 1)
        _, body = client.request(11, accepted=(0, 19, 20, 21), topic="t", queueId=0, consumerGroup="g", queueOffset=1, maxMsgNums=1, sysFlag=4)
        self.assertNotIn(b"expired", body)

    def test_a_commit_fails_after_a_rollback_even_if_the_log_has_moved(self):
        on, client = self.start()
        client.create("t")
        half = client.send_half("t", "half")
        for reason in ("rolled back", "outcome is unknown"):
            client.decide(half, False)
            self.assertIn(reason, self.refusal(lambda: client.decide(half, True)).remark)
            on.admin("topics unload __rocketmq_half")
        self.assertEqual(client.bodies("t"), [])

    def test_bad_input_is_refused_and_the_connection_stays_usable(self):
        _, client = self.start()
        client.create("t")
        for code, act in (
            (13, lambda: client.send("t", "x", TIMER_DELAY_SEC=400 * 86_400)),
            (13, lambda: client.send("t", "x", large="x" * 40_000)),
            (17, lambda: client.send("t", "x", queue=1)),
            (23, lambda: client.pull("t", subscription="a >", expressionType="SQL92")),
            (1, lambda: client.send("__rocketmq_delayed", "x")),
            (3, lambda: client.request(9_999)),
        ):
            self.assertEqual(self.refusal(act).code, code)
        self.assertEqual((client.send("t", "fine")["queueOffset"], client.bodies("t")), ("0", ["fine"]))

    def test_each_request_needs_its_permission(self):
        on = self.enterContext(Stage())
        roles = {"writer": "produce", "reader": "consume", "stranger": None, "shop": None}
        (on.folder / "keys").write_text("".join(f"key-{role} secret-{role} {role} shop/eu\n" for role in roles))
        on.secured("--rocketmq-port 0 --rocketmq-keys keys")
        for role, actions in roles.items():
            if actions:
                on.admin(f"namespaces grant-permission shop/eu --role {role} --actions {actions}")
        signing = {role: self.enterContext(Client(on.process, f"secret-{role}", AccessKey=f"key-{role}")) for role in roles}
        with_token = {role: self.enterContext(Client(on.process, AccessKey="shop/eu", SecurityToken=on.token_of(role))) for role in roles}
        owner = signing["shop"]
        owner.create("t")
        owner.send("t", "x", KEYS="k")
        with_topic = {"topic": "t", "queueId": 0}
        for allowed, act in (
            ("writer reader", lambda client: client.request(105, topic="t")),
            ("writer reader", lambda client: client.request(30, **with_topic)),
            ("writer reader", lambda client: client.request(206)),
            ("writer", lambda client: client.send("t", "x")),
            ("writer", lambda client: client.send("t", "x", TIMER_DELAY_SEC=60)),
            ("writer", lambda client: client.send_half("t", "x")),
            ("writer", lambda client: client.decide(owner.send_half("t", "x"), True)),
            ("writer", lambda client: client.request(370, recallHandle=owner.send("t", "x", TIMER_DELAY_SEC=60)["recallHandle"])),
            ("reader", lambda client: client.pull("t")),
            ("reader", lambda client: client.pop("t", "poppers")),
            ("reader", lambda client: client.acknowledge("t", 0, "poppers")),
            ("reader", lambda client: client.commit("t", 1)),
            ("reader", lambda client: client.offset("t")),
            ("reader", lambda client: client.lock("t", "c")),
            ("reader", lambda client: client.join(consumers=["g"])),
            ("reader", lambda client: client.send("%RETRY%g", "x")),
            ("reader", lambda client: client.request(36, group="g", offset=0, originTopic="t", delayLevel=18)),
            ("reader", lambda client: client.request(12, topic="t", key="k", maxNum=1, beginTimestamp=0, endTimestamp=2**62)),
            ("reader", lambda client: client.request(33, topic="t", offset=0)),
            ("reader", lambda client: client.request(222, topic="t", group="g", timestamp=0)),
            ("", lambda client: client.create("other")),
            ("", lambda client: client.request(215, topic="other")),
            ("", lambda client: client.request(200, {"groupName": "h"})),
            ("", lambda client: client.request(401, {"topic": "t", "consumerGroup": "h", "mode": "POP"})),
            ("", lambda client: client.request(207, groupName="h")),
        ):
            for role, client in [*signing.items(), *with_token.items()]:
                with self.subTest(role=role, line=act.__code__.co_firstlineno):
                    if role in ["shop", *allowed.split()]:
                        act(client)
                    else:
                        self.assertEqual(self.refusal(lambda: act(client)).code, NO_PERMISSION)  # noqa: B023
        for credentials in ({}, {"secret": "wrong", "AccessKey": "key-shop"}, {"AccessKey": "key-shop"}, {"AccessKey": "shop/eu", "SecurityToken": "x"}):
            with Client(on.process, **credentials) as client:
                self.assertIn("authentication", self.refusal(lambda: client.send("t", "x")).remark)
