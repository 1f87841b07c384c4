"""Pulsar's WebSocket API with the `websockets` library, in a cluster and with authentication."""

import base64
import contextlib
import json
import unittest

import pulsar
from stage import SOON, TOPICS, Stage, receive, wait_for
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import connect


class Socket:
    def __init__(self, on, kind, path, **options):
        path = path if path.startswith("shop/") else f"public/default/{path}"
        url = f"{on.http.replace('http', 'ws')}/ws/v2/{kind}/persistent/{path}"
        self.socket = on.enter_context(connect(url, proxy=None, max_size=None, max_queue=None, open_timeout=SOON, **options))

    def send(self, **fields):
        self.socket.send(json.dumps(fields))

    def next(self):
        return json.loads(self.socket.recv(SOON))

    def publish(self, text, **fields):
        self.send(payload=base64.b64encode(text.encode()).decode(), **fields)
        return self.next()

    def take(self, count):
        messages = [self.next() for _ in range(count)]
        return [message | {"text": base64.b64decode(message["payload"]).decode()} for message in messages]

    def texts(self, count):
        return [message["text"] for message in self.take(count)]

    def is_quiet(self):
        """The response to a command would follow every message that the broker may send."""
        self.send(type="isEndOfTopic")
        return "endOfTopic" in self.next()

    def closure(self):
        try:
            while True:
                self.next()
        except ConnectionClosed as closed:
            return closed.rcvd and (closed.rcvd.code, closed.rcvd.reason)


def status_of(on, kind, path, **options):
    try:
        Socket(on, kind, path, **options)
    except InvalidStatus as refusal:
        return refusal.response.status_code
    return 101


class InACluster(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.on = on = cls.enterClassContext(Stage())
        etcd = on.etcd()
        on.bookie(etcd, "b0")
        flags = f"broker {etcd} --ensemble 1 --write-quorum 1 --ack-quorum 1 --lease 20"
        on.serve(f"{flags} --bind 127.0.0.1 --broker-port 0 --http-port 0")
        on.broker(flags)
        wait_for(lambda: len(on.admin("brokers list standalone")) == 2)
        on.admin("namespaces set-retention public/default --time -1 --size -1")

    def test_messages_of_every_partition_keep_their_fields_and_their_order_across_an_unload(self):
        on = self.on
        on.admin("topics create-partitioned-topic wide -p 8")
        self.assertEqual(len({on.admin(f"topics lookup wide-partition-{n}")["httpUrl"] for n in range(8)}), 2)
        consumer, producer = Socket(on, "consumer", "wide/s"), Socket(on, "producer", "wide")
        native = on.client.subscribe("wide", "native")
        for number in range(40):
            if number == 20:
                on.admin("topics unload wide")
            receipt = producer.publish(str(number), key=f"k{number % 10}", properties={"n": "é"}, context=f"c{number}", eventTime="1000")
            self.assertEqual((receipt["result"], receipt["context"]), ("ok", f"c{number}"))
        found = {}
        while len(found) < 40:
            (message,) = consumer.take(1)
            found.setdefault(int(message["text"]), message)
            consumer.send(messageId=message["messageId"])
        self.assertEqual([number for number in found if number % 10 == 3], [3, 13, 23, 33])
        self.assertEqual([found[39][name] for name in ("key", "properties", "messageId")], ["k9", {"n": "é"}, receipt["messageId"]])
        self.assertEqual({message.event_timestamp() for message in receive(native, 40)}, {1000})

        def is_acknowledged():
            consumer.send(type="isEndOfTopic")
            while "messageId" in (message := consumer.next()):
                consumer.send(messageId=message["messageId"])
            return on.backlog("wide", "s") == 0

        wait_for(is_acknowledged)

    def test_only_the_unacknowledged_messages_of_a_compressed_batch_are_redelivered(self):
        on = self.on
        consumer = Socket(on, "consumer", "batch/s?subscriptionType=Shared&negativeAckRedeliveryDelay=1")
        on.send("batch", "abc", batch=3, compression_type=pulsar.CompressionType.ZSTD)
        first, second, _ = consumer.take(3)
        consumer.send(messageId=first["messageId"])
        consumer.send(type="negativeAcknowledge", messageId=second["messageId"])
        again = consumer.take(2)
        self.assertEqual([(message["text"], message["redeliveryCount"]) for message in again], [("b", 1), ("c", 1)])
        consumer.send(messageId=second["messageId"])
        consumer.socket.close()
        self.assertEqual(Socket(on, "consumer", "batch/s?subscriptionType=Shared").texts(1), ["c"])

    def test_the_window_and_the_permits_limit_what_is_sent(self):
        self.on.send("flow", "abcdef", batch=4)
        earliest = "subscriptionInitialPosition=Earliest"
        pushed, pulled = (Socket(self.on, "consumer", f"flow/{rest}&{earliest}") for rest in ("a?receiverQueueSize=2", "b?pullMode=true"))
        first, _ = pushed.take(2)
        pulled.send(type="permit", permitMessages=5)
        self.assertEqual(pulled.texts(5), list("abcde"))
        self.assertTrue(pushed.is_quiet() and pulled.is_quiet())
        pushed.send(messageId=first["messageId"])
        self.assertEqual(pushed.texts(1), ["c"])

    def test_a_reader_starts_after_its_message_and_leaves_no_subscription(self):
        for topic in ("read-0", "read-1", "read-2", "read-3"):
            self.on.send(topic, "abcd", batch=3)
            reader = Socket(self.on, "reader", f"{topic}?messageId=earliest")
            for at, message in enumerate(reader.take(4)[:3]):
                later = Socket(self.on, "reader", f"{topic}?messageId={message['messageId']}")
                self.assertEqual(later.texts(3 - at), list("abcd"[at + 1 :]))
                later.socket.close()
            reader.socket.close()
            wait_for(lambda topic=topic: self.on.admin(f"topics subscriptions {topic}") == [])

    def test_bad_input_gets_an_error_and_harms_no_other_message(self):
        on = self.on
        producer = Socket(on, "producer", "bad")
        producer.socket.send("{")
        self.assertEqual(producer.next()["result"], "send-error:3")
        producer.send(payload="not Base64", context="1")
        self.assertEqual(producer.next()["result"], "send-error:7")
        self.assertEqual(producer.publish("x" * 1_000_000)["result"], "ok")
        with contextlib.suppress(ConnectionClosed):
            producer.send(payload="A" * 8_000_000)
        self.assertIn(producer.closure(), [(1009, "the message is larger than the broker accepts"), None])
        consumer = Socket(on, "consumer", "bad/s")
        self.assertEqual(status_of(on, "consumer", "bad/s"), 409)
        consumer.send(messageId="nonsense")
        self.assertEqual(consumer.closure()[0], 1008)
        for path in ("bad/t?subscriptionType=Some", "bad/t?maxRedeliverCount=3", "bad/t?receiverQueueSize=-1"):
            self.assertEqual(status_of(on, "consumer", path), 400)
        self.assertEqual(status_of(on, "reader", "bad", origin="http://other.invalid"), 403)
        self.assertEqual(len(on.browse("bad")), 1)

    def test_the_topics_limits_apply(self):
        on = self.on
        on.admin("topics create limited")
        on.text(f"{TOPICS}/limited/maxMessageSize", 200)
        on.text(f"{TOPICS}/limited/maxProducers", 1)
        producer = Socket(on, "producer", "limited")
        self.assertGreaterEqual(status_of(on, "producer", "limited"), 400)
        self.assertIn("maxMessageSize", producer.publish("x" * 500)["errorMsg"])


class WithAuthentication(unittest.TestCase):
    def test_a_socket_needs_its_permission_for_as_long_as_it_is_open(self):
        on = self.enterContext(Stage()).secured()
        token = on.token_of("app")
        on.admin("namespaces grant-permission shop/eu --role app --actions consume")
        self.assertEqual(status_of(on, "consumer", "shop/eu/t/s"), 401)
        self.assertEqual(status_of(on, "producer", f"shop/eu/t?token={token}"), 403)
        consumer = Socket(on, "consumer", f"shop/eu/t/s?token={token}", origin="https://shop.invalid")
        Socket(on, "producer", "shop/eu/t", additional_headers={"authorization": f"Bearer {on.token}"}).publish("a")
        self.assertEqual(consumer.texts(1), ["a"])
        on.admin("namespaces revoke-permission shop/eu --role app")
        self.assertEqual(consumer.closure()[0], 1008)
        self.assertNotIn(token, (on.folder / "log").read_text())
