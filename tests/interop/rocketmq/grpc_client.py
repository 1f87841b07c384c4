"""Scenarios for RocketMQ's gRPC API with the official Python client.

Usage: grpc_client.py ENDPOINT NAMESERVER [SCENARIO...]

Topics and groups are created over remoting, because gRPC has no administration. The optional environment variables are
ROCKETMQ_ACCESS_KEY, ROCKETMQ_SECRET_KEY and ROCKETMQ_TLS. The client writes its log below $HOME/logs.
"""

import base64
import hmac
import json
import os
import pathlib
import re
import socket
import struct
import sys
import time
import traceback
import uuid
from concurrent.futures import ThreadPoolExecutor

from rocketmq import (
    ClientConfiguration,
    ConsumeResult,
    Credentials,
    FilterExpression,
    Message,
    MessageListener,
    Producer,
    PushConsumer,
    SimpleConsumer,
    TransactionChecker,
    TransactionResolution,
)
from rocketmq.v5.util import Misc

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "support/python"))
from waiting import wait_for

# The client would otherwise find its own address by connecting a UDP socket to a public address.
Misc.get_local_ip = staticmethod(lambda: "127.0.0.1")

TIMEOUT = 30
SHORT = 2
LONG = 120
ACCESS_KEY = os.environ.get("ROCKETMQ_ACCESS_KEY", "")
SECRET_KEY = os.environ.get("ROCKETMQ_SECRET_KEY", "")
TLS = bool(os.environ.get("ROCKETMQ_TLS"))


def equal(expected, actual, what):
    assert expected == actual, f"{what}: expected {expected!r}, got {actual!r}"


def remoting(address, code, fields, body=b"", accepted=(0,)):
    """Sends one remoting request, and returns the response's code and body."""
    if ACCESS_KEY:
        fields = {**fields, "AccessKey": ACCESS_KEY}
        signed = "".join(fields[name] for name in sorted(fields)).encode() + body
        fields["Signature"] = base64.b64encode(hmac.digest(SECRET_KEY.encode(), signed, "sha1")).decode()
    header = json.dumps({"code": code, "extFields": fields, "flag": 0, "language": "PYTHON", "opaque": 1, "version": 513}).encode()
    host, port = address.rsplit(":", 1)
    with socket.create_connection((host, int(port)), TIMEOUT) as connection, connection.makefile("rb") as stream:
        connection.sendall(struct.pack(">II", 4 + len(header) + len(body), len(header)) + header + body)
        length, header_length = struct.unpack(">II", stream.read(8))
        response = json.loads(stream.read(header_length))
        assert response["code"] in accepted, f"request {code} failed: {response}"
        return response["code"], stream.read(length - 4 - header_length).decode()


class Setup:
    """A topic and a group of their own. The group's retries are one second apart."""

    def __init__(self, message_type, retries=2):
        self.topic = f"python-{uuid.uuid4().hex[:12]}"
        self.group = f"group-{self.topic}"
        self.configuration = ClientConfiguration(ENDPOINT, Credentials(ACCESS_KEY, SECRET_KEY), request_timeout=10)
        topic = {"topic": self.topic, "defaultTopic": "TBW102", "readQueueNums": "2", "writeQueueNums": "2", "perm": "6",
                 "topicFilterType": "SINGLE_TAG", "order": "false", "attributes": f"+message.type={message_type}"}
        group = {"groupName": self.group, "consumeMessageOrderly": message_type == "FIFO", "retryMaxTimes": retries,
                 "groupRetryPolicy": {"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": [1000, 1000, 1000]}}}
        for broker in re.findall(r'\{"?0"?:"([^"]+)"', remoting(NAME_SERVER, 106, {})[1]):
            remoting(broker, 17, topic)
            remoting(broker, 200, {}, json.dumps(group).encode())
        wait_for_route(self.topic)

    def producer(self, checker=None):
        return started(Producer(self.configuration, (self.topic,), checker, tls_enable=TLS))

    def simple_consumer(self, tags="*", topic=None):
        subscription = {topic or self.topic: FilterExpression(tags)}
        return started(SimpleConsumer(self.configuration, self.group, subscription, await_duration=5, tls_enable=TLS))

    def push_consumer(self, succeeds):
        class Listener(MessageListener):
            def consume(self, message):
                return ConsumeResult.SUCCESS if succeeds(message) else ConsumeResult.FAILURE

        subscription = {self.topic: FilterExpression()}
        return started(PushConsumer(self.configuration, self.group, Listener(), subscription, tls_enable=TLS))

    def message(self, body, **attributes):
        message = Message()
        message.topic = self.topic
        message.body = body.encode()
        for name, value in attributes.items():
            setattr(message, name, value)
        return message

    def dead_letters(self):
        topic = f"%DLQ%{self.group}"
        wait_for_route(topic)
        # A dead letter keeps its count of attempts, so the group that reads it needs a higher limit.
        return consume(Setup("NORMAL", retries=16).simple_consumer(topic=topic), 1)


def wait_for_route(topic):
    wait_for(lambda: remoting(NAME_SERVER, 105, {"topic": topic}, accepted=(0, 17))[0] == 0, lambda: f"the route of {topic}")


def started(client):
    client.startup()
    return client


def receive(consumer, invisible):
    """Receives one message without acknowledging it."""
    return wait_for(lambda: consumer.receive(1, invisible), lambda: "a message")[0]


def consume(consumer, count):
    """Receives and acknowledges at least the given number of messages."""
    received = []

    def has_enough():
        for message in consumer.receive(16, LONG) or []:
            assert not message.corrupted, "the body does not match its checksum"
            consumer.ack(message)
            received.append(message)
        return len(received) >= count

    wait_for(has_enough, lambda: f"{count} messages")
    return received


def bodies(messages):
    return [message.body.decode() for message in messages]


def normal():
    setup = Setup("NORMAL")
    consumer = setup.simple_consumer()
    producer = setup.producer()
    message = setup.message("first", tag="tag", keys="k1")
    message.add_property("colour", "grün")
    sent = producer.send(message)
    [first] = consume(consumer, 1)
    equal((b"first", setup.topic, sent.message_id, "tag", {"k1"}, "grün", 1),
          (first.body, first.topic, first.message_id, first.tag, set(first.keys), first.properties["colour"], first.delivery_attempt),
          "message")
    large = "0123456789" * 10_240
    producer.send_async(setup.message(large)).result(TIMEOUT)
    assert bodies(consume(consumer, 1)) == [large], "the large body changed"


def invisible():
    setup = Setup("NORMAL")
    consumer = setup.simple_consumer()
    producer = setup.producer()
    producer.send(setup.message("acknowledged"))
    consumer.ack(receive(consumer, SHORT))
    producer.send(setup.message("ignored"))
    start = time.monotonic()
    equal(b"ignored", receive(consumer, SHORT).body, "body")
    again = consume(consumer, 1)
    assert time.monotonic() - start >= SHORT, "the message was redelivered while it was invisible"
    equal([(b"ignored", 2)], [(message.body, message.delivery_attempt) for message in again], "redeliveries")


def change_invisible():
    setup = Setup("NORMAL")
    consumer = setup.simple_consumer()
    producer = setup.producer()
    producer.send(setup.message("extended"))
    extended = receive(consumer, SHORT)
    consumer.change_invisible_duration(extended, LONG)
    producer.send(setup.message("shortened"))
    shortened = receive(consumer, LONG)
    equal(b"shortened", shortened.body, "body")
    consumer.change_invisible_duration(shortened, 2 * SHORT)
    equal(["shortened"], bodies(consume(consumer, 1)), "redelivered bodies")
    consumer.ack(extended)


def tags():
    setup = Setup("NORMAL")
    consumer = setup.simple_consumer("A || C")
    producer = setup.producer()
    producer.send(setup.message("none"))
    for tag in "BADC":
        producer.send(setup.message(tag, tag=tag))
    equal(["A", "C"], sorted(bodies(consume(consumer, 2))), "bodies")


def delay():
    setup = Setup("DELAY")
    consumer = setup.simple_consumer()
    producer = setup.producer()
    due = int(time.time()) + 4
    producer.send(setup.message("delayed", delivery_timestamp=due))
    equal(["delayed"], bodies(consume(consumer, 1)), "bodies")
    # Apache's broker can be up to one second early.
    assert time.time() >= due - 1, "the message came early"


def transaction():
    checked = set()

    class Checker(TransactionChecker):
        def check(self, message):
            checked.add(message.body.decode())
            return TransactionResolution.COMMIT if message.body.endswith(b"commit") else TransactionResolution.ROLLBACK

    setup = Setup("TRANSACTION")
    consumer = setup.simple_consumer()
    producer = setup.producer(Checker())
    for body in ["checked rollback", "checked commit", "rollback", "commit"]:
        half = producer.begin_transaction()
        producer.send(setup.message(body), half)
        if body == "rollback":
            half.rollback()
        if body == "commit":
            half.commit()
    wait_for(lambda: len(checked) >= 2, lambda: "two check-backs")
    equal(["checked commit", "commit"], sorted(bodies(consume(consumer, 2))), "bodies")
    equal({"checked rollback", "checked commit"}, checked, "check-backs")


def push_retry():
    attempts = []

    def succeeds(message):
        attempts.append(f"{message.body.decode()} {message.delivery_attempt}")
        return message.body == b"flaky" and message.delivery_attempt > 1

    setup = Setup("NORMAL")
    setup.push_consumer(succeeds)
    producer = setup.producer()
    producer.send(setup.message("flaky"))
    producer.send(setup.message("poison"))
    wait_for(lambda: len(attempts) >= 5, lambda: "five attempts")
    equal(["poison"], bodies(setup.dead_letters()), "dead letters")
    equal(["flaky 1", "flaky 2", "poison 1", "poison 2", "poison 3"], sorted(attempts), "attempts")


def fifo():
    consumed = {"a": [], "b": []}
    attempts = []

    def succeeds(message):
        body = message.body.decode()
        attempts.append(body)
        if body == "b5" or (body == "a3" and attempts.count(body) == 1):
            return False
        consumed[message.message_group].append(body)
        return True

    setup = Setup("FIFO")
    setup.push_consumer(succeeds)
    producer = setup.producer()
    for i in range(10):
        for key in "ab":
            producer.send(setup.message(f"{key}{i}", message_group=key))
    wait_for(lambda: len(consumed["a"]) + len(consumed["b"]) >= 19, lambda: "19 messages")
    equal({"a": [f"a{i}" for i in range(10)], "b": [f"b{i}" for i in range(10) if i != 5]}, consumed, "order")
    equal(["b5"], bodies(setup.dead_letters()), "dead letters")


SCENARIOS = {scenario.__name__.replace("_", "-"): scenario
             for scenario in [normal, invisible, change_invisible, tags, delay, transaction, push_retry, fifo]}


def run(name):
    start = time.monotonic()
    try:
        SCENARIOS[name]()
    except Exception as error:  # noqa: BLE001
        lines = [frame.lineno for frame in traceback.extract_tb(error.__traceback__) if frame.filename == __file__]
        print(f"FAIL {name}: {type(error).__name__}: {error} (lines {lines})\n", end="", flush=True)
        return False
    print(f"ok   {name} ({time.monotonic() - start:.1f} s)\n", end="", flush=True)
    return True


if __name__ == "__main__":
    if len(sys.argv) < 3 or not set(sys.argv[3:]) <= set(SCENARIOS):
        sys.exit(f"usage: grpc_client.py ENDPOINT NAMESERVER [SCENARIO...]; the scenarios are {list(SCENARIOS)}")
    ENDPOINT, NAME_SERVER = sys.argv[1:3]
    results = list(ThreadPoolExecutor(len(SCENARIOS)).map(run, sys.argv[3:] or SCENARIOS))
    # The clients are not shut down, because that waits for the end of their long polls.
    os._exit(0 if all(results) else 1)
