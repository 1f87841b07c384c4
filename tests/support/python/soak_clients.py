"""The soak test's clients of Kafka, AMQP and RocketMQ, with an operator's moves, backups and deletions.

The argument lists the addresses of each broker as JSON. When standard input closes, the script checks its messages and exits.
"""

import itertools
import json
import select
import sys
import time
import types

import confluent_kafka as rdkafka
import pika
from confluent_kafka.admin import AdminClient, NewTopic
from mixed_load import Amqp, Client, Refused, RocketMq, Transactions
from stage import SOON, Stage, wait_for

PAUSE_SECONDS = 2
DELETE_GROUP, DELETE_TOPIC = 207, 215


class Failed(Exception):
    """A command has failed, perhaps because a server is restarting."""


def patiently(step):
    """Repeats a step that a restart may interrupt, and returns its result."""
    failures, results = [], []

    def has_succeeded():
        try:
            results.append(step())
        except (Failed, Refused, OSError, pika.exceptions.AMQPError, rdkafka.KafkaException) as failure:
            failures.append(failure)
        return results

    return wait_for(has_succeeded, lambda: f"{step.__qualname__}: {failures[-1]!r}", 3 * SOON)[0]


def unless_done(future, *codes):
    """Waits for a request of Kafka's admin client. The error codes show that an earlier attempt has succeeded."""
    try:
        future.result()
    except rdkafka.KafkaException as failure:
        if failure.args[0].code() not in codes:
            raise


class Chores:
    """Each chore takes a name that has not been used before, so anything that a deletion leaves behind adds up."""

    def __init__(self, broker):
        self.broker = broker
        self.kafka = {"bootstrap.servers": broker.told["kafka"], "log_level": 0, "topic.metadata.refresh.interval.ms": 1_000}
        self.kafka_admin = AdminClient(self.kafka)

    def command(self, line):
        def run():
            with Stage() as temporary:
                temporary.variables["MAGNETAR_ADMIN_URL"] = self.broker.told["http"]
                done = temporary.attempt(line)
            if done.returncode:
                raise Failed(done)

        patiently(run)

    def move(self, _name):
        self.command("admin namespaces unload public/default")

    def backup(self, _name):
        for line in ("create", "verify latest", "prune --keep 2"):
            self.command(f"backup {line}")

    def amqp_queue(self, name):
        def connect():
            return pika.BlockingConnection(pika.URLParameters(f"amqp://{self.broker.told['amqp']}"))

        def use():
            with connect() as connection:
                channel = connection.channel()
                channel.confirm_delivery()
                channel.exchange_declare(name, "fanout", durable=True)
                for queue in (name, ""):
                    channel.queue_bind(channel.queue_declare(queue, durable=bool(queue), exclusive=not queue).method.queue, name)
                channel.basic_publish(name, "", name)
                assert wait_for(lambda: channel.basic_get(name)[2]) == name.encode()

        def delete():
            with connect() as connection:
                channel = connection.channel()
                channel.queue_delete(name)
                channel.exchange_delete(name)

        patiently(use)
        patiently(delete)

    def kafka_topic(self, name):
        admin, errors = self.kafka_admin, rdkafka.KafkaError

        def use():
            unless_done(admin.create_topics([NewTopic(name, 2)])[name], errors.TOPIC_ALREADY_EXISTS)
            producer = rdkafka.Producer(self.kafka | {"enable.idempotence": True})
            producer.produce(name, name)
            with rdkafka.Consumer(self.kafka | {"group.id": name, "auto.offset.reset": "earliest", "enable.auto.commit": False}) as consumer:
                consumer.subscribe([name])
                records = wait_for(lambda: [record for record in consumer.consume(1, 1) if not record.error()], lambda: name, 2 * SOON)
                assert records[0].value() == name.encode()
                consumer.commit(asynchronous=False)

        def delete():
            unless_done(admin.delete_consumer_groups([name])[name], errors.GROUP_ID_NOT_FOUND)
            unless_done(admin.delete_topics([name])[name], errors.UNKNOWN_TOPIC_OR_PART)

        patiently(use)
        patiently(delete)

    def rocketmq_topic(self, name):
        def use():
            with Client(self.broker) as client:
                client.create(name)
                client.send(name, name)
                popped = wait_for(lambda: client.pop(name, group=name, invisible_ms=5_000))
                assert popped[0].body == name
                client.acknowledge(name, popped[0].offset, group=name)

        def delete():
            with Client(self.broker) as client:
                client.request(DELETE_GROUP, groupName=name, cleanOffset="true")
                client.request(DELETE_TOPIC, topic=name)

        patiently(use)
        patiently(delete)


def main():
    brokers = [types.SimpleNamespace(told=addresses) for addresses in json.loads(sys.argv[1])]
    with Stage() as on:
        # The first broker is never restarted.
        chores = Chores(brokers[0])
        chores.command("admin namespaces set-retention public/default --time 5m --size -1 --yes")
        loads = [kind(on, lambda: brokers) for kind in (Amqp, RocketMq, Transactions)]
        kinds = [chores.amqp_queue, chores.kafka_topic, chores.rocketmq_topic, chores.move, chores.backup]
        slowest = {}
        for number, chore in enumerate(itertools.cycle(kinds)):
            is_over = select.select([sys.stdin], [], [], PAUSE_SECONDS)[0]
            if is_over and number >= len(kinds):
                break
            began = time.monotonic()
            chore(f"short-{number}")
            slowest[chore.__name__] = max(slowest.get(chore.__name__, 0), round(time.monotonic() - began))
            for load in loads:
                load.flows()
        for load in loads:
            load.finish()
            print(f"{type(load).__name__}: all {len(load.confirmed)} confirmed messages arrived")
        print(f"{number} chores; the slowest of each kind in seconds: {slowest}")


if __name__ == "__main__":
    main()
