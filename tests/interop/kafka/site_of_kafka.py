"""A stage whose brokers speak Kafka's protocol, and Kafka's clients pointed at it."""

import logging
import os
import pathlib
import shutil
import sys
import unittest

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "support/python"))

import confluent_kafka as rdkafka
from confluent_kafka.admin import AdminClient, NewTopic
from stage import SOON, Stage, full_run_only, password_of, receive, wait_for  # noqa: F401

QUIET = logging.getLogger("librdkafka")
QUIET.disabled = True

TOOLS = {
    "acls": "AclCommand",
    "configs": "ConfigCommand",
    "topics": "TopicCommand",
    "groups": "consumer.group.ConsumerGroupCommand",
    "console-producer": "ConsoleProducer",
    "console-consumer": "consumer.ConsoleConsumer",
    "offsets": "GetOffsetShell",
    "verifiable-producer": "VerifiableProducer",
    "verifiable-consumer": "VerifiableConsumer",
    "transactions": "TransactionsCommand",
    "log-dirs": "LogDirsCommand",
    "reassign-partitions": "reassign.ReassignPartitionsCommand",
    "leader-election": "LeaderElectionCommand",
    "metadata-quorum": "MetadataQuorumCommand",
    "all-groups": "GroupsCommand",
    "share-groups": "consumer.group.ShareGroupCommand",
    "console-share-consumer": "consumer.ConsoleShareConsumer",
}


class Site(Stage):
    def __init__(self):
        super().__init__()
        self.login = {}

    def broker(self, line="standalone"):
        """It keeps its port over a restart."""
        self.port = getattr(self, "port", None) or self.closed_port()
        super().broker(f"{line} --kafka-port {self.port}")
        self.bootstrap = self.process.told["kafka"]
        return self

    def kill_and_start(self):
        self.process.kill()
        self.process.wait()
        self.broker()

    def settings(self, more):
        given = {name if name.endswith("_cb") else name.replace("_", "."): value for name, value in (self.login | more).items()}
        return {"bootstrap.servers": self.bootstrap, "logger": QUIET, "reconnect.backoff.max.ms": 500} | given

    def kafka_admin(self, **more):
        admin = AdminClient(self.settings(more))
        # Its futures do not keep it alive.
        self.callback(lambda: admin)
        return admin

    def create(self, topic, partitions=1, **configs):
        configs = {name.replace("_", "."): str(value) for name, value in configs.items()}
        self.kafka_admin().create_topics([NewTopic(topic, partitions, config=configs)])[topic].result(SOON)

    def produce(self, topic, records, **more):
        """Each record is a value, or the arguments of one. Gives the offsets, or the names of the errors."""
        producer, reports = rdkafka.Producer(self.settings({"enable_idempotence": True} | more)), []
        report = lambda error, message: reports.append(error.name() if error else message.offset())
        for record in records:
            producer.produce(topic, on_delivery=report, **(record if isinstance(record, dict) else {"value": record}))
        assert producer.flush(SOON) == 0
        return reports

    def consumer(self, group="unused", **more):
        defaults = {"group_id": group, "auto_offset_reset": "earliest", "enable_auto_commit": False, "check_crcs": True}
        consumer = rdkafka.Consumer(self.settings(defaults | more))
        self.callback(consumer.close)
        return consumer

    def read(self, topic, offset=rdkafka.OFFSET_BEGINNING, partition=0, **more):
        """A partition from an offset to its end."""
        consumer, messages = self.consumer(enable_partition_eof=True, fetch_wait_max_ms=10, **more), []
        consumer.assign([rdkafka.TopicPartition(topic, partition, offset)])
        while not (message := consumer.poll(SOON)).error():
            messages.append(message)
        consumer.close()
        if message.error().code() != rdkafka.KafkaError._PARTITION_EOF:
            raise rdkafka.KafkaException(message.error())
        return messages

    def bounds(self, topic, partition=0):
        return self.consumer().get_watermark_offsets(rdkafka.TopicPartition(topic, partition), SOON)

    def java(self, tool, line):
        """The command line of one of Kafka's tools, for `run` or `spawn`."""
        name = f"org.apache.kafka.tools.{TOOLS[tool]}" if tool in TOOLS else tool
        jars = f"{os.environ['MAGNETAR_KAFKA']}/dependency/*"
        return f"-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp '{jars}' {name} --bootstrap-server {self.bootstrap} {line}", shutil.which("java")

    def tool(self, tool, line):
        line, program = self.java(tool, line)
        return self.run(line, program=program)


def scram(user, bits=512):
    """The settings with which librdkafka logs in as a stored user."""
    return {"security_protocol": "SASL_PLAINTEXT", "sasl_mechanism": f"SCRAM-SHA-{bits}", "sasl_username": user, "sasl_password": password_of(user)}


def take(consumer, count):
    messages = []

    def has_all():
        messages.extend(consumer.consume(count - len(messages), 0.1))
        assert not [message.error() for message in messages if message.error()]
        return len(messages) == count

    wait_for(has_all, lambda: f"{len(messages)} of {count}")
    return messages


def values(messages):
    return [message.value() and message.value().decode() for message in messages]


def refusal(future):
    """The name of an admin call's error."""
    return future.exception(SOON).args[0].name()


class Case(unittest.TestCase):
    """Its tests share a standalone."""

    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.on = cls.enterClassContext(Site()).broker()
