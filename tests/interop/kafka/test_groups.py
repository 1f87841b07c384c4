"""Groups of librdkafka's consumers, by both protocols, and what operators see of them."""

import struct

import pulsar
from confluent_kafka import OFFSET_INVALID, TopicPartition
from site_of_kafka import SOON, Case, Site, receive, refusal, take, values, wait_for
from wire import Peer, frame

CLASSIC = {"heartbeat_interval_ms": 200, "session_timeout_ms": 20_000}
KINDS = {
    "eager": CLASSIC,
    "cooperative": CLASSIC | {"partition_assignment_strategy": "cooperative-sticky"},
    "consumer": {"group_protocol": "consumer"},
}


def shares(consumers, sizes):
    """Polls them all until they have so many partitions each, and none has another's."""
    found = []

    def settled():
        assert all(consumer.poll(0.01) is None for consumer in consumers)
        found[:] = [{partition.partition for partition in consumer.assignment()} for consumer in consumers]
        return [len(share) for share in found] == sizes and len(set().union(*found)) == sum(sizes)

    wait_for(settled, lambda: found)
    return found


def commit(consumer, topic, offset, **more):
    consumer.commit(offsets=[TopicPartition(topic, 0, offset, **more)], asynchronous=False)


def string(word):
    return struct.pack(">h", len(word)) + word.encode()


def commit_v2(peer, group, topic, offset):
    """Returns the error code."""
    head = string(group) + struct.pack(">i", -1) + string("") + struct.pack(">qi", -1, 1)
    return int.from_bytes(peer.ask(frame(8, 2, head + string(topic) + struct.pack(">iiq", 1, 0, offset) + string("")))[-2:])


def committed(consumer, topic):
    return consumer.committed([TopicPartition(topic, 0)], SOON)[0]


class Groups(Case):
    def member(self, name, **settings):
        consumer = self.on.consumer(name, **settings)
        consumer.subscribe([name])
        return consumer

    def test_members_come_and_go_and_the_next_one_reads_on(self):
        for name, settings in KINDS.items():
            self.on.create(name, 6)
            members = [self.member(name, **settings) for _ in range(2)]
            before = shares(members, [3, 3])
            members.append(self.member(name, **settings))
            after = shares(members, [2, 2, 2])
            self.assertTrue(name == "eager" or (after[0] < before[0] and after[1] < before[1]), "they keep what they can")
            for member in members[1:]:
                member.close()
            shares(members[:1], [6])
            self.on.produce(name, [{"value": "first", "partition": number} for number in range(6)])
            take(members[0], 6)
            members[0].commit(asynchronous=False)
            members[0].close()
            self.on.produce(name, ["second"])
            self.assertEqual(values(take(self.member(name, **settings), 1)), ["second"])

    def test_a_static_member_gets_its_partitions_back_and_no_other_notices(self):
        for kind in ("eager", "consumer"):
            name, revoked = f"static-{kind}", []
            self.on.create(name, 4)
            other, static = self.on.consumer(name, **KINDS[kind]), lambda: self.member(name, group_instance_id="i", **KINDS[kind])
            other.subscribe([name], on_revoke=lambda _, partitions: revoked.append(partitions))
            before = shares([other, first := static()], [2, 2])
            revoked.clear()
            first.close()
            self.assertEqual((shares([other, static()], [2, 2]), revoked), (before, []))

    def test_a_pattern_finds_topics_that_come_later(self):
        for kind in ("eager", "consumer"):
            consumer = self.on.consumer(f"of-{kind}", topic_metadata_refresh_interval_ms=500, **KINDS[kind])
            self.on.produce(f"pattern-{kind}-1", "a")
            consumer.subscribe([f"^pattern-{kind}-.*"])
            self.assertEqual(values(take(consumer, 1)), ["a"])
            consumer.commit(asynchronous=False)
            self.on.produce(f"pattern-{kind}-2", "b")
            self.assertEqual(values(take(consumer, 1)), ["b"])

    def test_offsets_survive_a_crash_and_a_compaction_but_not_their_topic(self):
        on = self.enterContext(Site()).broker()
        on.create("t")
        consumer = on.consumer("g")
        for offset in range(1, 50):
            commit(consumer, "t", offset, metadata=f"at {offset}")
        stored = "pulsar/kafka/__consumer_offsets"
        on.admin(f"topics compact {stored}")
        wait_for(lambda: on.admin(f"topics compaction-status {stored}")["status"] == "SUCCESS")
        on.kill_and_start()
        found = committed(on.consumer("g"), "t")
        self.assertEqual((found.offset, found.metadata), (49, "at 49"))
        on.kafka_admin().delete_topics(["t"])["t"].result(SOON)
        on.create("t")
        self.assertEqual(committed(on.consumer("g"), "t").offset, OFFSET_INVALID)

    def test_the_topic_of_the_groups_cannot_be_written_truncated_or_terminated(self):
        on, stored = self.on, "pulsar/kafka/__consumer_offsets"
        on.create("guarded")
        commit(on.consumer("guarded"), "guarded", 0)
        with self.subTest("produce"), self.assertRaises(pulsar.NotAllowedError):
            on.client.create_producer(f"{stored}-partition-0")
        for line in (f"truncate {stored}", f"terminate {stored}-partition-0", f"update-partitioned-topic {stored} -p 17"):
            with self.subTest(line):
                self.assertIn("stores the Kafka groups", on.attempt(f"admin topics {line}").stderr)

    def test_a_group_reads_on_whatever_state_its_coordinator_died_in(self):
        on = self.enterContext(Site()).broker()
        for state in ("EMPTY", "COMPLETING_REBALANCING", "PREPARING_REBALANCING", "STABLE"):
            on.produce(state, "ab")
            commit(consumer := on.consumer(state, **CLASSIC), state, 1)
            if state.endswith("REBALANCING"):
                # A leader that never assigns, and never joins again.
                subscription = struct.pack(">hi", 0, 1) + string(state) + struct.pack(">i", -1)
                protocols = struct.pack(">i", 1) + string("range") + struct.pack(">i", len(subscription)) + subscription
                Peer(on).ask(frame(11, 0, string(state) + struct.pack(">i", 600_000) + string("") + string("consumer") + protocols))
            if state in ("PREPARING_REBALANCING", "STABLE"):
                consumer.subscribe([state])
            admin = on.kafka_admin()
            wait_for(lambda: admin.describe_consumer_groups([state])[state].result(SOON).state.name == state)
            on.kill_and_start()
            if state in ("EMPTY", "COMPLETING_REBALANCING"):
                consumer.subscribe([state])
            self.assertEqual(values(take(consumer, 1)), ["b"])
            consumer.commit(asynchronous=False)

    def test_operators_see_a_group_and_its_lag_until_it_is_deleted(self):
        on, name = self.on, 'a "group" <b>\\'
        on.produce("seen", "abcde")
        consumer, admin = on.consumer(name), on.kafka_admin()
        consumer.subscribe(["seen"])
        take(consumer, 5)
        commit(consumer, "seen", 2)
        group = {"group": name, "namespace": "public/default", "state": "Stable", "members": 1, "lag": 3, "missed": 0, "offsets": {"0": 2}}
        self.assertEqual(on.admin("topics kafka-groups seen"), [group])
        self.assertIn("has 3 messages left to read", on.admin(f"topics why seen '{name}'")["because"])
        self.assertIn("&lt;b&gt;", on.text("/console/topic?topic=seen"))
        topic = 'topic="persistent://public/default/seen",partition="0"}'
        for line in (f"kafka_topic_partition_current_offset{{{topic} 5", f'consumergroup="a \\"group\\" <b>\\\\",{topic} 2'):
            self.assertIn(line, on.text("/metrics/"))
        self.assertIn(name, [group.group_id for group in admin.list_consumer_groups().result(SOON).valid])
        self.assertEqual(refusal(admin.delete_consumer_groups([name])[name]), "NON_EMPTY_GROUP")
        consumer.close()
        self.assertIn("has no members; 3 messages are waiting", on.admin(f"topics why seen '{name}'")["because"])
        admin.delete_consumer_groups([name])[name].result(SOON)
        self.assertEqual(on.admin("topics kafka-groups seen"), [])

    def test_names_that_mean_something_else_in_pulsar_are_topics_of_their_own(self):
        on, names = self.on, ["a", "a-partition-1", "b-partition-0", "b", "__change_events"]
        for name in names:
            on.create(name, 2)
        for name in names:
            self.assertEqual(on.produce(name, [{"value": name, "partition": number} for number in range(2)]), [0, 0])
        admin = on.kafka_admin()
        self.assertLessEqual(set(names), set(admin.list_topics(timeout=SOON).topics))
        for name in names:
            self.assertEqual([values(on.read(name, partition=number)) for number in range(2)], [[name]] * 2)
        pulsars = on.client.subscribe("a-partition=1", "s", initial_position=pulsar.InitialPosition.Earliest)
        self.assertEqual([message.data() for message in receive(pulsars, 2)], [b"a-partition-1"] * 2)
        consumer = on.consumer("names", group_protocol="consumer")
        consumer.subscribe(["^a-partition-.*"])
        self.assertEqual({message.topic() for message in take(consumer, 2)}, {"a-partition-1"})
        consumer.commit(asynchronous=False)
        self.assertEqual([committed(consumer, name).offset for name in names[:2]], [OFFSET_INVALID, 1])
        admin.delete_topics(["a"])["a"].result(SOON)
        self.assertEqual(values(on.read("a-partition-1")), ["a-partition-1"])

    def test_no_group_is_created_in_a_namespace_that_does_not_exist(self):
        on = self.enterContext(Site()).broker("standalone --kafka-namespace public/later")
        on.create("public/default/t")
        peer, group_authorization_failed = Peer(on), 30
        peer.ask(frame(10, 0, string("g")))
        self.assertEqual(commit_v2(peer, "g", "public/default/t", 5), group_authorization_failed)
        on.admin("namespaces create public/later")
        self.assertEqual(commit_v2(peer, "g", "public/default/t", 5), 0)
        on.admin("namespaces delete public/later")
        self.assertEqual(commit_v2(peer, "g", "public/default/t", 6), group_authorization_failed)
