"""What no client sends on demand: repeated batches, gaps, and bytes that are no request."""

import random
import socket
import struct

from confluent_kafka import TopicPartition
from confluent_kafka.admin import OffsetSpec
from kafka.record.default_records import DefaultRecordBatchBuilder
from kafka.record.util import calc_crc32c
from site_of_kafka import SOON, Case, Site, values, wait_for
from wire import Peer, frame, produce

OUT_OF_ORDER, STALE_EPOCH, CORRUPT, INVALID_RECORD, NOT_LEADER = 45, 47, 2, 87, 6


def batch(value, sequence=-1, epoch=0, producer=7):
    producer, epoch = (producer, epoch) if sequence >= 0 else (-1, -1)
    builder = DefaultRecordBatchBuilder(2, 0, False, producer, epoch, sequence, 1 << 20)
    builder.append(0, 1, None, value.encode(), [])
    return bytes(builder.build())


def damaged(records):
    return records[:-1] + b"\x01"


def claiming(max_timestamp, times, compression):
    """Builds a batch with a record for each time, whose header claims another time as the latest."""
    builder = DefaultRecordBatchBuilder(2, compression, False, -1, -1, -1, 1 << 20)
    for offset, time in enumerate(times):
        builder.append(offset, time, None, b"v" * 100, [])
    built = builder.build()
    struct.pack_into(">q", built, 35, max_timestamp)
    struct.pack_into(">I", built, 17, calc_crc32c(built[21:]))
    return bytes(built)


class Wire(Case):
    def test_a_repeated_batch_is_stored_once_also_after_a_crash(self):
        on = self.enterContext(Site()).broker()
        on.create("t")
        self.assertEqual(Peer(on).produce("t", batch("a", 0), batch("b", 1), batch("a", 0), batch("gap", 3)), [0, 1, 0, -OUT_OF_ORDER])
        # So many that the producer is known from a snapshot alone.
        on.produce("t", ["other"] * 2_500, batch_num_messages=1)
        on.send("t", ["other"])
        for _ in range(2):
            on.kill_and_start()
            self.assertEqual(Peer(on).produce("t", batch("b", 1), batch("c", 2)), [1, 2_503])
        self.assertEqual(Peer(on).produce("t", batch("d", 0, epoch=1), batch("old", 3)), [2_504, -STALE_EPOCH])
        self.assertEqual([text for text in values(on.read("t")) if text != "other"], list("abcd"))

    def test_a_search_by_time_goes_by_the_records_and_not_by_the_header(self):
        admin = self.on.kafka_admin()
        for topic, compression in (("plain", 0), ("gzip", 1)):
            self.on.create(topic)
            # A compressed batch is opened only if its header is evidently wrong.
            too_low = 0 if compression else 301
            batches = [claiming(-1, [100, 200], compression), claiming(too_low, [300, 900], compression), claiming(9_000, [400, 500], compression)]
            self.assertEqual(Peer(self.on).produce(topic, *batches), [0, 2, 4])
            specs = [OffsetSpec.for_timestamp(150), OffsetSpec.for_timestamp(600), OffsetSpec.max_timestamp()]
            futures = [future for spec in specs for future in admin.list_offsets({TopicPartition(topic, 0): spec}).values()]
            self.assertEqual([future.result(SOON).offset for future in futures], [1, 3, 3], topic)

    def test_no_batch_of_a_new_or_forgotten_producer_overtakes_a_failed_one(self):
        for first in (0, 40, 2**31 - 1):
            with self.subTest(first):
                topic = f"from-{first}"
                self.on.create(topic)
                a, b, c = (batch(value, (first + number) % 2**31) for number, value in enumerate("abc"))
                answers = Peer(self.on).produce(topic, damaged(a), b, batch("other", 50, producer=8), c, a, b, c)
                self.assertEqual(answers, [-CORRUPT, -NOT_LEADER, 0, -NOT_LEADER, 1, 2, 3])

    def test_a_producer_goes_on_after_it_has_resent_a_failed_batch_elsewhere_or_given_it_up(self):
        self.on.create("elsewhere")
        peer = Peer(self.on)
        self.assertEqual(peer.produce("elsewhere", damaged(batch("a", 0))), [-CORRUPT])
        self.assertEqual(Peer(self.on).produce("elsewhere", batch("a", 0)), [0])
        self.assertEqual(peer.produce("elsewhere", batch("b", 1), batch("b", 1)), [-NOT_LEADER, 1])
        self.assertEqual(peer.produce("elsewhere", damaged(batch("c", 2)), batch("d", 0, epoch=1)), [-CORRUPT, 2])

    def test_a_connection_with_too_many_failed_batches_is_closed(self):
        self.on.create("failing")
        peer = Peer(self.on)
        for first in range(0, 10_000, 500):
            batches = [damaged(batch("a", 0, producer=first + number)) for number in range(500)]
            self.assertEqual(set(peer.produce("failing", *batches)), {-CORRUPT})
        self.assertIsNone(peer.ask(produce("failing", damaged(batch("a", 0, producer=10_000)))))

    def test_a_bad_batch_is_refused_and_the_next_one_taken(self):
        self.on.create("bad")
        good = batch("good")
        answers = Peer(self.on).produce("bad", damaged(good), good[:-1], good * 2, b"", good)
        self.assertEqual(answers, [-CORRUPT, -INVALID_RECORD, -INVALID_RECORD, -INVALID_RECORD, 0])

    def test_later_versions_are_told_what_there_is(self):
        self.assertEqual(struct.unpack(">h", Peer(self.on).ask(frame(18, 99, b"\0"))[4:6]), (35,))

    def test_what_is_no_request_ends_its_connection_alone(self):
        huge = struct.pack(">i", 2**31 - 1)
        for request in (huge + bytes(9), b"\xff" * 9, bytes(9), frame(999, 0, b""), frame(0, 2, b""), frame(3, 1, huge), frame(3, 1, struct.pack(">i", 20_000) + bytes(40_000))):
            self.assertIsNone(Peer(self.on).ask(request), request[:20])
        self.assertEqual(self.on.produce("alive", "a"), [0])

    def test_a_browser_is_told_whose_port_it_is(self):
        peer = Peer(self.on)
        peer.socket.sendall(b"GET / HTTP/1.1\r\n\r\n")
        self.assertIn(b"this port is for Kafka clients", peer.answers.read())

    def test_a_client_on_pulsars_port_is_named_in_the_log(self):
        with socket.create_connection(self.on.service.removeprefix("pulsar://").split(":"), SOON) as wrong:
            wrong.sendall(frame(18, 0, b""))
            wait_for(lambda: "Kafka clients must use the port set by --kafka-port" in (self.on.folder / "log").read_text())

    def test_every_version_of_every_request_takes_any_bytes(self):
        listed, chance = Peer(self.on).ask(frame(18, 0, b""))[10:], random.Random(22)
        for key, first, last in struct.iter_unpack(">hhh", listed):
            for version in range(first, last + 1):
                for _ in range(10):
                    with Site() as peers:
                        peers.bootstrap = self.on.bootstrap
                        peer = Peer(peers)
                        peer.socket.sendall(frame(key, version, bytes(chance.choices([0, 1, 2, 97, 255], [24, 6, 3, 1, 1], k=64))))
                        peer.socket.shutdown(socket.SHUT_WR)
                        peer.answer()
        self.assertEqual(self.on.produce("still-alive", "a"), [0])
        self.assertNotIn("panicked", (self.on.folder / "log").read_text())
