"""Entries that expand far beyond their stored size, read by clients of the other protocol and over HTTP."""

import pathlib
import socket
import struct
import urllib.parse
import zlib
from concurrent.futures import ThreadPoolExecutor

import pulsar
from site_of_kafka import SOON, Case, Site, receive, values, wait_for
from wire import Peer, frame

LARGE = bytes(20_000_000)


def protobuf(**fields):
    """Encodes the fields f1=…, f2=…, which are numbers or bytes."""

    def varint(number):
        return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)

    def field(number, value):
        if isinstance(value, int):
            return varint(number << 3) + varint(value)
        return varint(number << 3 | 2) + varint(len(value)) + value

    return b"".join(field(int(name[1:]), value) for name, value in fields.items())


def fetch(topic):
    partition = struct.pack(f">ih{len(topic)}siiqi", 1, len(topic), topic.encode(), 1, 0, 0, 1 << 20)
    return frame(1, 4, struct.pack(">iiiib", -1, 10_000, 1, 1 << 20, 0) + partition)


def resident_mib(on):
    status = pathlib.Path(f"/proc/{on.process.pid}/status").read_text()
    return int(status.split("RssAnon:")[1].split()[0]) >> 10


class Conversion(Case):
    def connect(self, url):
        address = urllib.parse.urlsplit(url)
        return self.enterContext(socket.create_connection((address.hostname, address.port), SOON))

    def publish_batch(self, topic, plain, count):
        """Publishes a batch that no client library would make."""
        link = self.connect(self.on.service)
        answers = self.enterContext(link.makefile("rb"))

        def call(kind, command, rest=b""):
            command = protobuf(f1=kind, **{f"f{kind}": command})
            link.sendall(struct.pack(">ii", 4 + len(command) + len(rest), len(command)) + command + rest)
            return answers.read(int.from_bytes(answers.read(4)))[5]

        call(2, protobuf(f1=b"test", f4=21))
        call(5, protobuf(f1=f"persistent://public/default/{topic}-partition-0".encode(), f2=1, f3=1))
        metadata = protobuf(f1=b"test", f2=0, f3=1, f8=2, f9=len(plain), f11=count)
        entry = struct.pack(">i", len(metadata)) + metadata + zlib.compress(plain)
        self.assertEqual(call(6, protobuf(f1=1, f2=0, f3=count), entry), 7)

    def test_a_batch_of_millions_reaches_kafka_as_one_record_with_a_note(self):
        self.on.create("millions")
        self.publish_batch("millions", b"\0\0\0\x02\x18\0" * 2_000_000, 2_000_000)
        self.on.produce("millions", ["next"])
        consumer = self.on.consumer()
        consumer.subscribe(["millions"])
        noted = consumer.poll(SOON)
        self.assertEqual((noted.offset(), noted.headers()), (1_999_999, [("magnetar.note", b"too large to convert")]))
        self.assertEqual(values([consumer.poll(SOON)]), ["next"])

    def test_unread_answers_share_one_copy_and_ordinary_batches_are_still_converted(self):
        self.on.create("large")
        self.on.send("large", [LARGE], compression_type=pulsar.CompressionType.ZSTD)
        path = "/admin/v2/persistent/public/default/large-partition-0/examinemessage"
        self.assertTrue(self.on.open(path).read() == LARGE)
        before = resident_mib(self.on)
        for _ in range(10):
            link = self.connect(self.on.http)
            link.sendall(f"GET {path} HTTP/1.1\r\nHost: {self.on.http.split('//')[1]}\r\n\r\n".encode())
            self.assertEqual(link.recv(12), b"HTTP/1.1 200")
        self.assertLess(resident_mib(self.on) - before, 100)

        self.on.create("ordinary")
        self.on.send("ordinary", ["a", "b"], batch=2, compression_type=pulsar.CompressionType.LZ4)
        self.assertEqual(values(self.on.read("ordinary")), ["a", "b"])

    def test_unread_fetches_share_one_copy(self):
        self.on.create("fetched")
        self.on.send("fetched", [LARGE], compression_type=pulsar.CompressionType.ZSTD)
        before = resident_mib(self.on)
        for _ in range(10):
            peer = Peer(self.on)
            self.addCleanup(peer.socket.close)
            self.addCleanup(peer.answers.close)
            peer.socket.sendall(fetch("fetched"))
            self.assertGreater(int.from_bytes(peer.socket.recv(4)), len(LARGE))
        self.assertLess(resident_mib(self.on) - before, 100)

    def test_large_compressed_kafka_batches_reach_pulsar_and_browse_in_order(self):
        self.on.create("zstd")
        sent = [b"first", b"x" * 12_000_000, b"last"]
        for value in sent:
            self.on.produce("zstd", [value], compression_type="zstd", message_max_bytes=20_000_000)
        consumer = self.on.client.subscribe("zstd", "s", initial_position=pulsar.InitialPosition.Earliest)
        self.assertTrue([message.data() for message in receive(consumer, 3)] == sent)
        self.assertEqual([message["size"] for message in self.on.browse("zstd")], [len(value) for value in sent])

    def test_a_broker_with_little_memory_returns_the_buffers_of_large_conversions(self):
        on = self.enterContext(Site()).broker("standalone --memory 256MiB")
        topics = [f"t{number}" for number in range(4)]
        for topic in topics:
            on.create(topic)
            on.produce(topic, [b"x" * 12_000_000] * 3, compression_type="zstd", message_max_bytes=20_000_000)
        before = resident_mib(on)
        with ThreadPoolExecutor(len(topics)) as pool:
            self.assertEqual([len(found) for found in pool.map(on.browse, topics)], [3] * len(topics))
        wait_for(lambda: resident_mib(on) < before + 80)
