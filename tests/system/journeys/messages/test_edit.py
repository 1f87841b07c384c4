"""Changed copies and replayed dead letters, as the official client receives them."""

import json

import confluent_kafka as rdkafka
import pulsar
from schemas import FIELD, ORDERS, Protobuf, avro
from stage import SOON, Case, Stage, receive


class Edit(Case):
    def test_a_copy_differs_only_in_what_was_changed(self):
        tags = lambda _: {"partition_key": "k", "properties": {"a": "1", "b": "2"}, "event_timestamp": 5}
        self.on.admin("topics create-partitioned-topic copied -p 3")
        self.on.send("copied", ["x", "y"], tags, batch=2, compression_type=pulsar.CompressionType.ZSTD)
        consumer = self.on.client.subscribe("copied", "s")
        self.on.run(f"client send copied --edit {self.on.browse('copied')[1]['id']} -p a -p c=3")
        [copy] = receive(consumer, 1)
        found = (copy.data(), copy.partition_key(), copy.properties(), copy.event_timestamp())
        self.assertEqual(found, (b"y", "k", {"b": "2", "c": "3"}, 5))
        self.assertEqual(self.on.payloads("copied"), ["x", "y", "y"])

    def test_a_copy_of_a_kafka_record_has_its_own_key_value_and_headers(self):
        on = self.enterContext(Stage()).broker("standalone --kafka-port 0")
        consumer = on.client.subscribe("records", "s")
        producer = rdkafka.Producer({"bootstrap.servers": on.process.told["kafka"], "linger.ms": 1000})
        for value in "xy":
            producer.produce("records", value, key="k", headers={"a": "1"})
        self.assertEqual(producer.flush(SOON), 0)
        first, second = on.browse("records")
        on.run(f"client send records --edit {first['id']} -p a=2")
        found = lambda message: (message.data(), message.partition_key(), message.properties())
        self.assertEqual(found(receive(consumer, 3)[2]), (b"x", "k", {"a": "2"}))
        on.run(f"client send records --edit {second['id']} -m z")
        self.assertEqual(found(receive(consumer, 1)[0]), (b"z", "k", {"a": "1"}))

    def test_a_non_persistent_dead_letter_topic_is_refused(self):
        self.on.admin("topics create kept")
        for scope in ("topics set-dead-letter-policy kept -s s", "topics set-dead-letter-policy kept"):
            done = self.on.attempt(f"admin {scope} -c 0 --dead-letter-topic non-persistent://public/default/lost")
            self.assertIn("must be persistent", done.stderr)

    def test_an_exclusive_subscription_redelivers_a_chunked_message_whole(self):
        consumer = self.on.client.subscribe("chunked", "s")
        self.on.admin("topics set-dead-letter-policy chunked -c 0")
        producer = self.on.client.create_producer("chunked", chunking_enabled=True)
        sizes = [6_000_000, 1]
        for size in sizes:
            producer.send(bytes(size))
        receive(consumer, 2)
        consumer.redeliver_unacknowledged_messages()
        self.assertEqual(len(receive(consumer, 1)[0].data()), sizes[0])

    def test_what_an_editor_saves_is_encoded_by_the_schema(self):
        for topic, schema, value, changed in [
            ("avro", avro(), ORDERS[1], ORDERS[1] | {"id": -8}),
            ("protobuf", Protobuf(), FIELD, type(FIELD)(kind=FIELD.kind, number=8, options=FIELD.options)),
        ]:
            self.on.send(topic, [value], schema=schema)
            consumer = self.on.client.subscribe(topic, "s", schema=schema)
            edit = f"client send {topic} --edit {self.on.browse(topic)[0]['id']}"
            self.assertRegex(self.on.attempt(edit, EDITOR="sed -i s/7/true/").stderr, "does not fit.*your edited payload is saved in")
            self.on.run(edit, EDITOR="sed -i s/7/8/")
            self.assertEqual(receive(consumer, 1)[0].value(), changed)

    def test_one_some_and_all_letters_of_a_batch_go_back_once(self):
        consumer = self.on.dead_letters("some", "abcde", batch=5)
        told = "dead letter from persistent://public/default/some .*, subscription s: given back 1 times"
        self.assertRegex(self.on.run("client browse some-s-DLQ"), told)
        ids = [letter["id"] for letter in self.on.browse("some-s-DLQ")]
        replay = "admin topics replay-dead-letters some-s-DLQ -s dead-letters"
        self.on.run(f"client send some-s-DLQ --edit {ids[1]} -m B --replay")
        self.on.run(f"{replay} -m {ids[4]},{ids[2]}")
        self.on.admin("topics unload some-s-DLQ")
        self.assertEqual(self.on.payloads("some-s-DLQ -s dead-letters"), ["a", "d"])
        self.assertIn("it was already replayed", self.on.attempt(f"{replay} -m {ids[1]}").stderr)
        self.on.run(replay)
        self.assertEqual([(m.data().decode(), m.properties()) for m in receive(consumer, 5)], [(text, {}) for text in "Becad"])
        self.assertEqual((self.on.backlog("some-s-DLQ", "dead-letters"), self.on.backlog("some", "s")), (0, 5))

    def test_a_letter_keeps_its_schema_there_and_back(self):
        consumer = self.on.dead_letters("typed", ORDERS, schema=avro(), batch=2)
        letters = self.on.browse("typed-s-DLQ")
        self.assertEqual([json.loads(letter["payload"]) for letter in letters], ORDERS)
        self.on.run(f"client send typed-s-DLQ --edit {letters[0]['id']} --replay", EDITOR="sed -i s/OPEN/PAID/")
        self.on.admin("topics replay-dead-letters typed-s-DLQ -s dead-letters")
        self.assertEqual([m.value() for m in receive(consumer, 2)], [ORDERS[0] | {"state": "PAID"}, ORDERS[1]])
        self.assertEqual([m["format"] for m in self.on.browse("typed")], ["decoded"] * 4)
