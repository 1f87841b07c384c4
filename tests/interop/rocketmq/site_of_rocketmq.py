"""Helpers for the RocketMQ suites: a small remoting client, and the start of the programs next to this file."""

import base64
import collections
import hmac
import itertools
import json
import os
import pathlib
import socket
import struct
import sys
import unittest

HERE = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1] / "support/python"))
from stage import SOON, Stage, receive, wait_for

__all__ = ["HERE", "SOON", "STANDALONE", "Client", "Programs", "Refused", "Stage", "receive", "wait_for"]

STANDALONE = "standalone --rocketmq-port 0 --rocketmq-check-interval 4"
NO_PERMISSION, NO_TOPIC = 16, 17
NUMBERS = itertools.count(1)

Message = collections.namedtuple("Message", "offset physical retries body properties")


class Refused(Exception):
    def __init__(self, code, remark):
        super().__init__(code, remark)
        self.code, self.remark = code, remark


def decode(data):
    """Yields the messages in the body of a pull's response."""
    while data:
        size, offset, physical, retries, length = struct.unpack(">I16xQQ36xI8xI", data[:88])
        body, rest = data[88:88 + length], data[88 + length:size]
        pairs = rest[rest[0] + 3:].decode().split("\x02")
        yield Message(offset, physical, retries, body.decode(), dict(pair.split("\x01") for pair in pairs if pair))
        data = data[size:]


class Client:
    """One connection. It sends requests with JSON headers, and collects the broker's own requests in `asked`."""

    def __init__(self, process, secret=None, tls=None, **credentials):
        host, port = process.told["rocketmq"].rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)), SOON)
        if tls:
            self.socket = tls.wrap_socket(self.socket)
        self.stream = self.socket.makefile("rb")
        self.secret, self.credentials, self.asked = secret, credentials, []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stream.close()
        self.socket.close()

    def request(self, code, body=b"", accepted=(0,), **fields):
        """Returns the fields and the body of the response."""
        body = body if isinstance(body, bytes) else json.dumps(body).encode()
        fields = {name: str(value) for name, value in (fields | self.credentials).items()}
        if self.secret:
            signed = "".join(fields[name] for name in sorted(fields)).encode() + body
            fields["Signature"] = base64.b64encode(hmac.digest(self.secret.encode(), signed, "sha1")).decode()
        header = json.dumps({"code": code, "extFields": fields, "flag": 0, "language": "PYTHON", "opaque": next(NUMBERS), "version": 513}).encode()
        self.socket.sendall(struct.pack(">II", 4 + len(header) + len(body), len(header)) + header + body)
        while True:
            if len(prefix := self.stream.read(8)) < 8:
                raise ConnectionError("the broker has closed the connection")
            length, header_length = struct.unpack(">II", prefix)
            header, body = json.loads(self.stream.read(header_length)), self.stream.read(length - 4 - header_length)
            if not header["flag"] & 1:
                self.asked.append((header["code"], header["extFields"], body))
            elif header["code"] in accepted:
                return header.get("extFields", {}), body
            else:
                raise Refused(header["code"], header.get("remark"))

    def create(self, topic, queues=1):
        self.request(17, topic=topic, readQueueNums=queues, writeQueueNums=queues, perm=6)

    def send(self, topic, body, queue=0, flags=0, **properties):
        properties = "".join(f"{name}\x01{value}\x02" for name, value in properties.items())
        return self.request(10, str(body).encode(), topic=topic, queueId=queue, producerGroup="p", sysFlag=flags, properties=properties)[0]

    def send_half(self, topic, body, first_check=3600):
        """Returns the fields with which the message is decided."""
        sent = self.send(topic, body, flags=4, TRAN_MSG="true", CHECK_IMMUNITY_TIME_IN_SECONDS=first_check)
        return {"commitLogOffset": int(sent["msgId"][16:], 16), "tranStateTableOffset": sent["queueOffset"], "msgId": sent["transactionId"]}

    def decide(self, half, commits):
        self.request(37, commitOrRollback=8 if commits else 12, **half)

    def join(self, producers=(), consumers=(), name=None):
        groups = {"producerDataSet": producers, "consumerDataSet": consumers}
        self.request(34, {"clientID": name or f"client-{id(self)}"} | {key: [{"groupName": group} for group in names] for key, names in groups.items()})

    def check_backs(self):
        """Returns the half messages about which the broker has asked since the last call, each with its fields."""
        self.join(producers=["p"])
        asked, self.asked = self.asked, []
        return [(next(decode(body)).body, fields) for code, fields, body in asked if code == 39]

    def pull(self, topic, offset=0, group="g", queue=0, **fields):
        fields = {"subscription": "*"} | fields
        answer, body = self.request(11, accepted=(0, 19, 20), topic=topic, queueId=queue, consumerGroup=group, queueOffset=offset, maxMsgNums=1000, sysFlag=4, **fields)
        return list(decode(body)), int(answer["nextBeginOffset"]), int(answer["maxOffset"])

    def messages(self, topic, offset=0, **options):
        """Returns all messages from an offset on."""
        found, offset, end = self.pull(topic, offset, **options)
        while offset < end:
            more, offset, end = self.pull(topic, offset, **options)
            found += more
        return found

    def bodies(self, topic, **options):
        return [message.body for message in self.messages(topic, **options)]

    def pop(self, topic, group="g", invisible_ms=60_000):
        fields = {"topic": topic, "consumerGroup": group, "queueId": 0, "maxMsgNums": 32, "invisibleTime": invisible_ms, "initMode": 0}
        return list(decode(self.request(200050, accepted=(0, 210), **fields)[1]))

    def acknowledge(self, topic, offset, group="g"):
        self.request(200051, topic=topic, consumerGroup=group, queueId=0, offset=offset)

    def hide(self, topic, offset, invisible_ms, group="g"):
        self.request(200053, topic=topic, consumerGroup=group, queueId=0, offset=offset, invisibleTime=invisible_ms)

    def commit(self, topic, offset, group="g"):
        self.request(15, topic=topic, queueId=0, consumerGroup=group, commitOffset=offset)

    def offset(self, topic, group="g"):
        return int(self.request(14, topic=topic, queueId=0, consumerGroup=group)[0]["offset"])

    def lock(self, topic, client, group="g"):
        queues = [{"topic": topic, "brokerName": "magnetar", "queueId": 0}]
        return bool(json.loads(self.request(41, {"consumerGroup": group, "clientId": client, "mqSet": queues})[1])["lockOKMQSet"])


class Programs(unittest.TestCase):
    """Runs the programs next to this file. Each prints one line for each of its scenarios."""

    def start(self, flags=""):
        self.on = self.enterContext(Stage()).broker(f"{STANDALONE} {flags}")
        return self.on.process.told["rocketmq"]

    def passes(self, program, line):
        done = self.on.attempt(line, program=program)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr[-3000:])
        self.assertIn("ok ", done.stdout)

    def java(self, jars, source, line, flags=""):
        # A client without a name server's address would ask a public host for one.
        settings = f"-Drocketmq.namesrv.domain=127.0.0.1:1 -Djava.net.preferIPv4Stack=true -Duser.home={self.on.folder} -Dtimeout={SOON}"
        path = f"{os.environ['MAGNETAR_ROCKETMQ']}/{jars}/dependency/*"
        self.on.run(f"-J-XX:TieredStopAtLevel=1 -J-XX:+UseSerialGC -proc:none -d classes -cp {path} -sourcepath {HERE} {HERE / source}", program="javac")
        main = source.removesuffix(".java")
        self.passes("java", f"-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xmx384m {settings} {flags} -cp classes:{path} {main} {line}")
