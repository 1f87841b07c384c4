"""Records and their offsets, with librdkafka and kafka-python, and the same topics through Pulsar's client."""

import base64
import json
import time
from concurrent.futures import ThreadPoolExecutor

import kafka
import pulsar
from confluent_kafka import TopicPartition
from site_of_kafka import SOON, Case, Site, receive, take, values, wait_for

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
TEXTS = [f"message {number} " * 9 for number in range(300)]
HEADERS = [("twice", b"1"), ("binary", b"\xff\x00"), ("twice", b"2"), ("null", None)]
RECORDS = [
    {"key": b"k", "value": b"v", "headers": HEADERS, "timestamp": 1_700_000_000_000},
    {"key": b"\xfe", "value": None, "timestamp": 1_700_000_000_001},
    {"key": None, "value": b"", "timestamp": 5},
]


class Records(Case):
    def subscribe(self, topic, **options):
        return self.on.client.subscribe(topic, "s", initial_position=pulsar.InitialPosition.Earliest, **options)

    def test_every_codec_is_read_by_both_protocols_from_memory_and_from_ledgers(self):
        for codec in CODECS:
            self.assertEqual(self.on.produce(codec, TEXTS, compression_type=codec, batch_num_messages=70), list(range(300)))
            consumer = self.subscribe(codec)
            for _ in range(2):
                self.assertEqual(values(self.on.read(codec)), TEXTS)
                self.assertEqual([message.data().decode() for message in receive(consumer, 300)], TEXTS)
                self.on.admin(f"topics unload {codec}")
            consumer.close()

    def test_keys_headers_nulls_and_times_reach_both_protocols(self):
        self.on.create("fields")
        consumer = self.subscribe("fields")
        self.on.produce("fields", RECORDS, partitioner="consistent")
        read = [(m.key(), m.value(), m.headers(), m.timestamp()[1]) for m in self.on.read("fields")]
        self.assertEqual(read, [(r["key"], r["value"], r.get("headers"), r["timestamp"]) for r in RECORDS])
        first, binary, bare = receive(consumer, 3)
        self.assertEqual((first.partition_key(), first.data(), first.event_timestamp()), ("k", b"v", 1_700_000_000_000))
        properties = first.properties()
        self.assertEqual((base64.b64decode(properties["binary"]), json.loads(properties["magnetar.kafka.base64"])), (b"\xff\x00", ["binary"]))
        self.assertEqual((base64.b64decode(binary.partition_key()), bare.partition_key(), bare.event_timestamp()), (b"\xfe", "", 5))
        self.assertEqual(self.on.payloads("fields --key k"), ["v"])

    def test_what_pulsars_producers_write_has_an_offset_for_each_message(self):
        self.on.create("mixed")
        expected = []
        for compression in ("NONE", "LZ4", "ZLib", "ZSTD", "SNAPPY"):
            for batch in (0, 4):
                each = lambda number: {"partition_key": f"k{number}", "properties": {"p": "q"}, "event_timestamp": 9 + number}
                self.on.send("mixed", TEXTS[:6], each, batch, compression_type=getattr(pulsar.CompressionType, compression))
                expected += [(f"k{n}".encode(), TEXTS[n].encode(), [("p", b"q")], 9 + n) for n in range(6)]
                self.assertEqual(self.on.produce("mixed", [{"value": "between", "timestamp": 1}]), [len(expected)])
                expected.append((None, b"between", None, 1))
        for start in (0, 9):
            read = self.on.read("mixed", start)
            self.assertEqual([(m.key(), m.value(), m.headers(), m.timestamp()[1]) for m in read], expected[start:])
            self.assertEqual([message.offset() for message in read], list(range(start, len(expected))))

    def test_a_batch_is_acknowledged_in_part_and_its_dead_letters_are_messages(self):
        self.on.create("parts")
        self.on.admin("topics set-dead-letter-policy parts -c 0 -s s -d dead")
        consumer = self.subscribe("parts", consumer_type=pulsar.ConsumerType.Shared, batch_index_ack_enabled=True)
        self.on.produce("parts", "abc", linger_ms=500)
        consumer.acknowledge(receive(consumer, 3)[1])
        # Closing sends the acknowledgement; the next consumer gives the rest back.
        consumer.close()
        consumer = self.subscribe("parts", consumer_type=pulsar.ConsumerType.Shared)
        wait_for(lambda: consumer.redeliver_unacknowledged_messages() or self.on.backlog("parts", "s") == 0)
        self.assertEqual(values(self.on.read("dead")), ["a", "c"])

    def test_what_was_stored_before_kafka_came_is_counted_once(self):
        on, large = self.enterContext(Site()).broker(), [f"{number:04}" * 1_000 for number in range(1_500)]
        on.admin("topics create-subscription old -s keeps")
        on.send("old", large, batch=7)
        on.admin("topics unload old")
        on.send("old", "xyz")
        self.assertEqual(on.produce("old", ["new"]), [1_503])
        on.kill_and_start()
        self.assertEqual(values(on.read("old")), [*large, *"xyz", "new"])
        self.assertEqual(values(on.read("old", 1_498)), [*large[-2:], *"xyz", "new"])

    def test_offsets_go_on_after_a_crash_and_after_everything_was_deleted(self):
        on = self.enterContext(Site()).broker()
        self.assertEqual(on.produce("t", "abc"), [0, 1, 2])
        on.kill_and_start()
        self.assertEqual(on.produce("t", "de"), [3, 4])
        on.admin("topics truncate t")
        wait_for(lambda: on.bounds("t") == (5, 5))
        wait_for(lambda: on.admin("topics stats-internal t-partition-0")["ledgers"] == [])
        on.kill_and_start()
        self.assertEqual((on.produce("t", "f"), on.bounds("t")), ([5], (5, 6)))

    def test_five_batches_in_flight_are_stored_once_and_in_order_while_their_partition_moves(self):
        self.on.create("moves")
        texts = [str(number) for number in range(3_000)]
        with ThreadPoolExecutor() as pool:
            offsets = pool.submit(self.on.produce, "moves", texts, batch_num_messages=2, retry_backoff_ms=10, retry_backoff_max_ms=20)
            for passed in range(0, 2_000, 200):
                wait_for(lambda: self.on.admin("topics stats-internal moves-partition-0")["numberOfEntries"] > passed // 2)
                self.on.admin("topics unload moves")
        self.assertEqual((offsets.result(), values(self.on.read("moves"))), (list(range(3_000)), texts))

    def test_a_time_is_found_among_times_in_no_order(self):
        times = [[10, 30], [20, 25], [40, 35], [15, 50]]
        for batch in times:
            self.on.produce("times", [{"value": "v", "timestamp": time} for time in batch])
            if batch == times[1]:
                self.on.admin("topics unload times")
        consumer = self.on.consumer()
        found = [consumer.offsets_for_times([TopicPartition("times", 0, time)], SOON)[0].offset for time in (0, 21, 31, 41, 51)]
        self.assertEqual(found, [0, 1, 4, 7, -1])

    def test_a_waiting_fetch_is_woken_by_the_next_message(self):
        self.on.produce("woken", "a")
        consumer = self.on.consumer(fetch_wait_max_ms=30_000)
        consumer.assign([TopicPartition("woken", 0, 0)])
        take(consumer, 1)
        self.on.send("woken", "b")
        # Half of what the fetch would wait by itself.
        self.assertEqual(consumer.poll(15).value(), b"b")

    def test_a_batch_beyond_a_consumers_limits_is_sent_all_the_same(self):
        self.on.produce("large", ["x" * 500_000] * 3)
        self.assertEqual(len(self.on.read("large", max_partition_fetch_bytes=1_000)), 3)

    def test_a_fetch_is_held_to_the_dispatch_rate(self):
        self.on.produce("slow", TEXTS[:30], batch_num_messages=1)
        rate = {"dispatchThrottlingRateInMsg": 10, "dispatchThrottlingRateInByte": -1, "ratePeriodInSecond": 1}
        self.on.text("/admin/v2/persistent/public/default/slow/dispatchRate", rate)
        self.on.admin("topics unload slow")
        began = time.monotonic()
        self.assertEqual(len(self.on.read("slow")), 30)
        self.assertGreater(time.monotonic() - began, 1)

    def test_kafka_python_writes_and_reads_in_a_group(self):
        producer = self.enterContext(kafka.KafkaProducer(bootstrap_servers=self.on.bootstrap, compression_type="gzip"))
        sent = [producer.send("python", r["value"], r["key"], [("h", b"1"), ("h", b"2")], 0, r["timestamp"]) for r in RECORDS]
        self.assertEqual([future.get(SOON).offset for future in sent], [0, 1, 2])
        settings = {"group_id": "python", "auto_offset_reset": "earliest", "consumer_timeout_ms": SOON * 1000}
        consumer = self.enterContext(kafka.KafkaConsumer("python", bootstrap_servers=self.on.bootstrap, **settings))
        read = [(m.key, m.value, m.headers, m.timestamp) for m in (next(consumer) for _ in RECORDS)]
        self.assertEqual(read, [(r["key"], r["value"], [("h", b"1"), ("h", b"2")], r["timestamp"]) for r in RECORDS])
        consumer.commit()
        self.assertEqual(consumer.committed(kafka.TopicPartition("python", 0)), 3)
