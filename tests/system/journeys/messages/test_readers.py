"""Readers of every protocol are listed, reset, paused and deleted through a broker that owns only some of their partitions."""

import json
import signal
import unittest
import zlib

import channels
import confluent_kafka as rdkafka
import pika
import pulsar
from confluent_kafka.admin import AdminClient, NewTopic
from stage import SOON, Stage, receive, wait_for

PARTITIONS = 8


class Readers(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.on = on = cls.enterClassContext(Stage())
        etcd = on.etcd()
        for number in range(3):
            on.bookie(etcd, f"b{number}")
        flags = f"broker {etcd} --lease 30 --kafka-port 0 --amqp-port 0"
        cls.other = on.serve(f"{flags} --bind 127.0.0.1 --broker-port 0 --http-port 0")
        on.broker(flags)
        wait_for(lambda: len(on.admin("brokers list standalone")) == 2)
        on.admin("namespaces set-retention public/default --time -1 --size -1")
        cls.kafka = {"bootstrap.servers": on.process.told["kafka"], "log_level": 0}

    def create(self, topic, **settings):
        admin = AdminClient(self.kafka)
        admin.create_topics([NewTopic(topic, PARTITIONS, config=settings)])[topic].result(SOON)

    def produce(self, topic, records, **settings):
        producer = rdkafka.Producer(self.kafka | settings)
        for record in records:
            producer.produce(topic, **record)
        self.assertEqual(producer.flush(SOON), 0)

    def consumer(self, group):
        settings = {"group.id": group, "client.id": "till", "enable.auto.commit": False, "auto.offset.reset": "earliest"}
        return rdkafka.Consumer(self.kafka | settings)

    def reader(self, topic, name):
        (found,) = (reader for reader in self.on.admin(f"readers list {topic}")["readers"] if reader["name"] == name)
        return found

    def lag(self, topic, name):
        lag = self.reader(topic, name)["lag"]
        self.assertFalse(lag["isEstimate"])
        return lag["messages"]

    def refusal(self, line):
        done = self.on.attempt(f"admin {line}")
        self.assertNotEqual(done.returncode, 0, done)
        return done.stderr

    def channel(self):
        return channels.confirming(self.enterContext(channels.connect(self.on)))

    def test_a_kafka_group_is_previewed_reset_and_deleted_but_not_under_its_members(self):
        on = self.on
        self.create("orders")
        hour_ms = 3_600_000
        records = [{"value": "x", "partition": n % PARTITIONS, "timestamp": (1 + n // PARTITIONS) * hour_ms} for n in range(80)]
        self.produce("orders", records)
        owners = {on.admin(f"topics lookup orders-partition-{n}")["httpUrl"] for n in range(PARTITIONS)}
        self.assertEqual(len(owners), 2)
        consumer = self.consumer("billing")
        consumer.subscribe(["orders"])
        wait_for(lambda: consumer.poll(1))
        consumer.commit(offsets=[rdkafka.TopicPartition("orders", n, 4 if n == 5 else 8) for n in range(PARTITIONS)], asynchronous=False)

        group = self.reader("orders", "billing")
        self.assertEqual((group["kind"], group["lag"]["messages"], group["memberCount"]), ("kafkaGroup", 20, 1))
        self.assertEqual((group["members"][0]["name"], group["members"][0]["partitions"]), ("till", list(range(PARTITIONS))))
        self.assertIsNotNone(group["ageSeconds"])
        self.assertRegex(on.admin("topics why orders billing")["because"], r'partition 5 has the largest lag \(6\), and is assigned to "till"')
        self.assertIn("has members", self.refusal("readers reset orders billing --to earliest --execute"))
        self.assertIn("has members", self.refusal("readers delete orders billing"))
        self.assertIn("cannot be paused", self.refusal("readers pause orders billing"))
        consumer.close()

        self.assertIn("Nothing was changed", on.run("admin readers reset orders billing --to earliest"))
        self.assertIn("--partition", self.refusal("readers reset orders billing --offset 3 --execute"))
        self.assertIn("from 0 to 10", self.refusal("readers reset orders billing --offset 11 --partition 0 --execute"))
        self.assertEqual(self.lag("orders", "billing"), 20)
        for target, lag in (("--to earliest", 80), ("--offset 7 --partition 2", 73), ("--to latest", 0), ("--since 1970-01-01T08:00:00Z", 24)):
            on.admin(f"readers reset orders billing {target} --execute")
            self.assertEqual(self.lag("orders", "billing"), lag, target)
        consumer = self.consumer("billing")
        self.assertEqual(consumer.committed([rdkafka.TopicPartition("orders", 5)], SOON)[0].offset, 7)
        consumer.close()
        on.admin("readers delete orders billing")
        self.assertEqual(on.admin("readers list orders")["readers"], [])

    def test_the_lag_of_a_subscription_counts_the_messages_of_batches(self):
        on = self.on
        consumer = on.client.subscribe("batched", "s", pulsar.ConsumerType.Shared, consumer_name="one", batch_index_ack_enabled=True)
        on.send("batched", [str(number) for number in range(30)], batch=10)
        for message in receive(consumer, 13):
            consumer.acknowledge(message)
        wait_for(lambda: self.lag("batched", "s") == 17, lambda: self.reader("batched", "s"))
        self.assertEqual([member["name"] for member in self.reader("batched", "s")["members"]], ["one"])
        self.assertIn("has members", self.refusal("readers delete batched s"))
        consumer.close()
        self.assertIn("have no offsets", self.refusal("readers reset batched s --offset 3"))
        (plan,) = on.admin("readers reset batched s --to earliest")["partitions"]
        self.assertEqual((plan["lagAfter"]["messages"], self.lag("batched", "s")), (30, 17))
        on.admin("readers reset batched s --to earliest --execute")
        self.assertEqual(self.lag("batched", "s"), 30)

        on.send("batched", ["x" * 10_000] * 100, batch=5)
        self.assertEqual(self.lag("batched", "s"), 130)
        on.admin("readers delete batched s")
        self.assertEqual(on.admin("topics subscriptions batched"), [])

    def test_a_paused_subscription_gets_nothing_from_any_partition_until_it_is_resumed(self):
        on = self.on
        on.admin(f"topics create-partitioned-topic held -p {PARTITIONS}")
        paused = on.client.subscribe("held", "paused", pulsar.ConsumerType.Shared)
        witness = on.client.subscribe("held", "witness")
        on.admin("readers pause held paused")
        passing = on.client.create_reader("held-partition-0", pulsar.MessageId.earliest)
        (name,) = {reader["name"] for reader in on.admin("readers list held")["readers"]} - {"paused", "witness"}
        self.assertIn("only a durable", self.refusal(f"readers pause held {name}"))
        passing.close()
        on.admin("topics unload held")
        on.admin(f"topics update-partitioned-topic held -p {PARTITIONS + 1}")
        for partition in range(PARTITIONS):
            on.send(f"held-partition-{partition}", [str(partition)])
        receive(witness, PARTITIONS)
        wait_for(lambda: len(on.admin("topics partitioned-stats held")["subscriptions"]["paused"]["consumers"]) >= PARTITIONS)
        self.assertEqual(on.admin("topics partitioned-stats held")["subscriptions"]["paused"]["msgOutCounter"], 0)
        found = self.reader("held", "paused")
        self.assertEqual((found["isPaused"], len(found["partitions"])), (True, PARTITIONS + 1))
        self.assertIn("delivery is paused", on.admin("topics why held paused")["because"])
        on.admin("readers resume held-partition-3 paused")
        self.assertEqual(receive(paused, 1)[0].data(), b"3")
        self.assertIn("partly paused", on.run("admin readers list held"))
        on.admin("readers resume held paused")
        receive(paused, PARTITIONS - 1)

    def test_a_paused_queue_takes_and_counts_messages_but_hands_none_out(self):
        channel = self.channel()
        channel.queue_declare("stopped", durable=True)
        self.on.admin("readers pause stopped amqp")
        channel.basic_publish("", "stopped", "a")
        self.assertEqual(channel.basic_get("stopped"), (None, None, None))
        channel.queue_declare("aside", durable=True)
        self.assertIn("if it is paused", self.refusal("queues move stopped --to aside"))
        received = []
        channel.basic_consume("stopped", lambda *delivery: received.append(delivery[3]))
        self.assertEqual(channel.queue_declare("stopped", passive=True).method.message_count, 1)
        self.assertIn("delivery is paused", self.on.admin("topics why stopped amqp")["because"])
        self.on.admin("readers resume stopped amqp")
        wait_for(lambda: channel.connection.process_data_events() or received == [b"a"])

    def test_a_browsed_record_shows_the_offset_that_kafkas_clients_see(self):
        self.create("numbered")
        for values in ("abc", "d"):
            self.produce("numbered", [{"value": value, "partition": 2} for value in values], **{"linger.ms": 1000})
        self.on.send("numbered-partition-2", "ef", batch=2)
        self.assertEqual([(found["offset"], found["payload"]) for found in self.on.browse("numbered")], list(enumerate("abcdef")))
        admin = AdminClient(self.kafka)
        (deletion,) = admin.delete_records([rdkafka.TopicPartition("numbered", 2, 2)]).values()
        deletion.result(SOON)
        self.assertEqual([found["payload"] for found in self.on.browse("numbered") if "note" not in found], list("cdef"))
        self.on.send("unnumbered", "ab")
        self.assertEqual([found.get("offset") for found in self.on.browse("unnumbered")], [None, None])

    def test_the_records_that_remain_only_in_the_compacted_view_are_browsed(self):
        on, partition = self.on, "latest-partition-0"
        self.create("latest", **{"cleanup.policy": "compact"})
        for keys in ("aba", "cd"):
            self.produce("latest", [{"key": key, "value": key, "partition": 0} for key in keys], **{"linger.ms": 1000})
        on.admin(f"topics unload {partition}")
        on.admin(f"topics compact {partition}")
        wait_for(lambda: on.admin(f"topics stats-internal {partition}")["numberOfEntries"] == 0)

        def browsed(flags=""):
            return [(found["offset"], found["payload"]) for found in on.browse(f"latest {flags}")]

        kept = [(1, "b"), (2, "a"), (3, "c"), (4, "d")]
        self.assertEqual((browsed(), browsed("--since 1h"), browsed("--last 3")), (kept, kept, kept[1:]))
        self.produce("latest", [{"key": "e", "value": "e", "partition": 0}])
        kept.append((5, "e"))
        self.assertEqual((browsed(), browsed("--last 2"), browsed("--key c")), (kept, kept[3:], [(3, "c")]))
        self.assertEqual(browsed(f"--from {on.browse('latest')[1]['id']}"), kept[1:])

    def test_a_queue_shows_its_real_consumers_its_limit_and_readable_properties(self):
        on, channel = self.on, self.channel()
        on.admin("""queues declare jobs --arguments '{"x-max-length": 2, "x-overflow": "reject-publish"}'""")
        on.admin("exchanges declare work --type topic")
        on.admin("queues bind jobs work -k 'job.*'")
        self.assertEqual(on.admin("exchanges route work -k job.mail")["queues"], ["jobs"])
        self.assertEqual(on.admin("exchanges route work -k other")["queues"], [])
        channel.basic_publish("work", "job.mail", "a", pika.BasicProperties(correlation_id="c-1", headers={"tries": 3}))
        self.assertTrue(on.admin("exchanges publish work -k job.fax -m b")["routed"])

        queue = self.reader("jobs", "amqp")
        self.assertEqual((queue["kind"], queue["memberCount"], queue["lag"]["messages"]), ("queue", 0, 2))
        view = on.admin("topics views jobs")["amqp"]
        self.assertEqual((view["arguments"]["x-max-length"], view["bindings"][0]["routingKey"]), (2, "job.*"))
        self.assertIn("maximum length of 2, so new messages are rejected", on.admin("topics why jobs")["because"])
        (found,) = on.browse("jobs --where amqp.correlation_id=c-1")
        self.assertEqual((found["payload"], found["properties"]["amqp.headers.tries"]), ("a", "3"))
        self.assertIn("queues delete", self.refusal("readers delete jobs amqp --force"))
        channel.basic_consume("jobs", lambda *_: None)
        self.assertEqual(self.reader("jobs", "amqp")["memberCount"], 1)

    def test_a_move_between_queues_keeps_every_message_even_if_the_destination_is_full(self):
        on, channel = self.on, self.channel()
        channel.queue_declare("from", durable=True)
        channel.queue_declare("to", durable=True)
        channel.queue_declare("small", durable=True, arguments={"x-max-length": 3, "x-overflow": "reject-publish"})
        for number in range(250):
            channel.basic_publish("", "from", str(number), pika.BasicProperties(message_id=str(number)))
        self.assertIn("3 messages were moved", self.refusal("queues move from --to small -n 5"))
        self.assertIn("another queue", self.refusal("queues move from --to from"))
        wait_for(lambda: on.admin("queues get from")["messages_ready"] == 247)
        self.assertEqual(on.admin("queues move from --to to -n 7"), {"moved": 7, "left": 240})
        self.assertEqual(on.admin("queues move from --to to"), {"moved": 240, "left": 0})
        received = []
        for queue in ("small", "to", "from"):
            while (message := channel.basic_get(queue, auto_ack=True))[0]:
                received.append((message[1].message_id, message[2].decode()))
        self.assertEqual(received, [(str(number), str(number)) for number in range(250)])

    def test_a_move_never_makes_the_rules_of_a_queue_destroy_or_copy_a_message(self):
        on, channel = self.on, self.channel()
        channel.queue_declare("kept", durable=True, arguments={"x-delivery-limit": 1})
        on.send("kept", [str(number) for number in range(20)], batch=10)
        on.send("kept", ["too many properties"], lambda _: {"properties": {"big": "x" * 150_000}})
        back = {"x-overflow": "reject-publish-dlx", "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "kept"}
        for name, arguments, reason, left in (
            ("dropping", {"x-max-length": 3}, "maximum length; 3 messages were moved", 18),
            ("returning", {"x-max-length": 2} | back, "maximum length; 2 messages were moved", 16),
            ("sized", {"x-max-length-bytes": 2}, "reject-publish", 16),
            ("expiring", {"x-message-ttl": 0}, "TTL of 0", 16),
            ("transient", None, "durable", 16),
            ("roomy", {}, "incomplete; 15 messages were moved", 1),
            *[("roomy", {}, "incomplete; 0 messages were moved", 1)] * 3,
        ):
            channel.queue_declare(name, durable=arguments is not None, arguments=arguments)
            self.assertIn(reason, self.refusal(f"queues move kept --to {name}"))
            wait_for(lambda left=left: self.reader("kept", "amqp")["lag"]["messages"] == left, lambda name=name: name)

    def test_a_reset_reaches_the_partitions_in_which_a_group_has_committed_nothing(self):
        self.create("sparse")
        self.produce("sparse", [{"value": "x", "partition": number % 2} for number in range(10)])
        consumer = self.consumer("picky")
        self.addCleanup(consumer.close)
        consumer.commit(offsets=[rdkafka.TopicPartition("sparse", 0, 1)], asynchronous=False)
        self.on.admin("readers reset sparse picky --to latest --execute")
        committed = consumer.committed([rdkafka.TopicPartition("sparse", number) for number in range(3)], SOON)
        self.assertEqual([partition.offset for partition in committed], [5, 5, 0])

    def test_a_published_key_goes_to_the_partition_that_the_producers_choose(self):
        on = self.on
        for partitioner in ("murmur2_random", "consistent_random", "fnv1a_random"):
            self.create(partitioner)
            keys = [f"key-{zlib.crc32(bytes([number]))}"[: 5 + number % 7] + "é" * (number % 2) for number in range(40)]
            self.produce(partitioner, [{"key": key, "value": "client"} for key in keys], partitioner=partitioner)
            messages = [{"key": key, "payload": "rest"} for key in keys]
            on.text(f"/topics/persistent/public/default/{partitioner}", {"messages": messages})
            for key in keys[:4]:
                on.run(f"client produce {partitioner} -k {key} -m command")
            places = {"client": set(), "rest": set(), "command": set()}
            for message in on.browse(partitioner):
                places[message["payload"]].add((message["key"], message["id"].split(":")[2]))
            self.assertEqual(places["rest"], places["client"], partitioner)
            self.assertEqual(places["command"], {place for place in places["client"] if place[0] in keys[:4]}, partitioner)
        on.run("client produce unheard-of -k a -m a --partitioner auto")
        on.admin("topics create-partitioned-topic non-persistent://public/default/fleeting -p 2")
        on.text("/topics/non-persistent/public/default/fleeting?partitioner=auto", {"messages": messages})

    def places(self, topic, payload):
        return {(message["key"], message["id"].split(":")[2]) for message in self.on.browse(topic) if message["payload"] == payload}

    def publish_keys(self, topic, keys):
        self.on.text(f"/topics/persistent/public/default/{topic}", {"messages": [{"key": key, "payload": "rest"} for key in keys]})

    def test_a_published_key_goes_to_the_partition_that_the_python_client_chooses(self):
        self.on.admin("topics create-partitioned-topic boosted -p 7")
        keys = [f"{number}-é-a-rather-long-key"[: number + 1] for number in range(20)]
        producer = self.on.client.create_producer("boosted")
        for key in keys:
            producer.send(b"client", partition_key=key)
        self.publish_keys("boosted", keys)
        self.assertEqual(self.places("boosted", "rest"), self.places("boosted", "client"))

    def test_the_hash_of_the_producers_is_recognised_after_partitions_were_added(self):
        keys = [f"key-{number}" for number in range(30)]
        self.on.admin("topics create-partitioned-topic grown -p 3")
        self.produce("grown", [{"key": key, "value": "client"} for key in keys])
        self.on.admin("topics update-partitioned-topic grown -p 4")
        self.publish_keys("grown", keys)
        self.assertEqual(self.places("grown", "rest"), {(key, str(zlib.crc32(key.encode()) % 4)) for key in keys})

    def test_a_key_is_refused_if_no_known_hash_explains_the_stored_keys(self):
        self.create("routed")
        self.produce("routed", [{"key": f"key-{number}", "value": "client", "partition": number // 4} for number in range(32)])
        refused = self.on.attempt("client produce routed -k key-1 -m command")
        self.assertIn("no known hash", refused.stderr)
        self.on.run("client produce routed -k key-1 -m command --partitioner crc32")

    def test_a_compacted_topic_shows_its_cleanup_policy_and_no_retention(self):
        self.create("prices", **{"cleanup.policy": "compact"})
        self.produce("prices", [{"key": "tea", "value": "2", "partition": 1}])
        views = self.on.admin("topics views prices")
        self.assertEqual(views["kafka"]["settings"], {"cleanup.policy": "compact"})
        self.assertEqual(views["offsets"][1], {"partition": 1, "start": 0, "end": 1})

    def test_rabbitmqs_health_checks_tell_a_listener_from_a_missing_one(self):
        port = self.on.process.told["amqp"].rsplit(":", 1)[1]
        checks = {"alarms": 200, "virtual-hosts": 200, f"port-listener/{port}": 200, "protocol-listener/amqp": 200}
        checks |= {f"port-listener/{self.on.http.rsplit(':', 1)[1]}": 200, "protocol-listener/amqp0-9-1": 200}
        for check, status in (checks | {"port-listener/1": 503, "protocol-listener/mqtt": 503}).items():
            response = self.on.open(f"/api/health/checks/{check}")
            self.assertEqual((response.status, json.load(response)["status"]), (status, "ok" if status == 200 else "failed"), check)


class Outages(unittest.TestCase):
    def test_no_bookie_is_safe_to_stop_while_another_is_frozen_or_dead_but_still_registered(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        bookies = [on.bookie(etcd, f"b{number}", "--session-timeout 120") for number in range(2)]
        on.run(f"bookie safe-to-stop {etcd}")
        for how in (signal.SIGSTOP, signal.SIGKILL):
            bookies[1].send_signal(how)
            done = on.attempt(f"bookie safe-to-stop {etcd}")
            self.assertEqual(done.returncode, 1, done)
            self.assertIn("b1 is registered but does not respond", done.stdout)

    def test_a_dead_broker_hides_only_its_own_partitions_and_stops_a_reset(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        on.bookie(etcd, "only")
        flags = f"broker {etcd} --lease 120 --kafka-port 0 --ensemble 1 --write-quorum 1 --ack-quorum 1"
        other = on.serve(f"{flags} --bind 127.0.0.1 --broker-port 0 --http-port 0")
        on.broker(flags)
        wait_for(lambda: len(on.admin("brokers list standalone")) == 2)
        on.admin("topics create-partitioned-topic t -p 16")
        on.admin("topics create-subscription t -s s")
        other.kill()
        other.wait()
        done = on.attempt("admin readers list t --output json")
        self.assertEqual(done.returncode, 3, done)
        listing = json.loads(done.stdout)
        (reader,) = listing["readers"]
        self.assertTrue(listing["problems"] and reader["lag"]["isEstimate"] and 0 < len(reader["partitions"]) < 16, listing)
        self.assertIn("nothing was changed", on.attempt("admin readers reset t s --to latest --execute").stderr)

    def test_rabbitmqs_alarm_check_fails_while_too_few_bookies_take_writes(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        bookie = on.bookie(etcd, "only")
        on.broker(f"broker {etcd} --amqp-port 0 --ensemble 1 --write-quorum 1 --ack-quorum 1")
        self.assertEqual(on.open("/api/health/checks/alarms").status, 200)
        bookie.terminate()
        wait_for(lambda: on.open("/api/health/checks/alarms").status == 503)
