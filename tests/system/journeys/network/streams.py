"""An official client's producer and consumer on one topic. The consumer connects first, and then only waits."""

import contextlib
import itertools
import threading

import confluent_kafka as rdkafka
import pika
import pulsar
from confluent_kafka.admin import AdminClient, NewTopic
from stage import SOON, wait_for


class Stream(contextlib.ExitStack):
    def __init__(self, cluster, owner):
        super().__init__()
        self.cluster, self.owner = cluster, owner
        self.received, self.numbers, self.stopped = set(), itertools.count(), threading.Event()
        self.prepare()
        consumer = threading.Thread(target=self.consume, daemon=True)
        consumer.start()
        self.callback(consumer.join, SOON)
        self.callback(self.stopped.set)
        self.passes_a_message([owner])

    def passes_a_message(self, brokers):
        """Sends a message with a new producer that connects to these brokers, and waits until the consumer has it."""
        self.has_received(self.send(self.producer(brokers)))

    def send(self, producer):
        body = str(next(self.numbers)).encode()
        producer(body)
        return body

    def has_received(self, body):
        wait_for(lambda: body in self.received, lambda: f"{self.topic} delivers {body}")


class PulsarStream(Stream):
    def client(self, brokers):
        logger = pulsar.FileLogger(pulsar.LoggerLevel.Warn, str(self.cluster.folder / "client.log"))
        client = pulsar.Client("pulsar://" + ",".join(f"{host}:6650" for host in brokers), logger=logger)
        self.callback(client.shutdown)
        return client

    def prepare(self):
        self.topic = self.cluster.topic_on(self.owner, "pulsar")
        self.consumer = self.client(self.cluster.brokers).subscribe(self.topic, "s")

    def producer(self, brokers):
        return self.client(brokers).create_producer(self.topic, send_timeout_millis=0).send

    def consume(self):
        while not self.stopped.is_set():
            with contextlib.suppress(pulsar.Timeout):
                message = self.consumer.receive(500)
                self.received.add(message.data())
                self.consumer.acknowledge(message)


class KafkaStream(Stream):
    """A message counts as received once its group has committed it."""

    def settings(self, brokers):
        return {"bootstrap.servers": ",".join(f"{host}:9092" for host in brokers), "log_level": 0}

    def prepare(self):
        self.topic = self.cluster.topic_on(self.owner, "kafka", "-partition-0")
        admin = AdminClient(self.settings([self.owner]))
        admin.create_topics([NewTopic(self.topic, 1)])[self.topic].result(SOON)

    def producer(self, brokers):
        producer = rdkafka.Producer(self.settings(brokers))

        def send(body):
            errors = []
            producer.produce(self.topic, body, on_delivery=lambda error, _: errors.append(error))
            producer.flush(SOON)
            assert errors == [None], errors

        return send

    def consume(self):
        group = {"group.id": self.topic, "auto.offset.reset": "earliest", "session.timeout.ms": 6_000, "heartbeat.interval.ms": 1_000}
        consumer = rdkafka.Consumer(self.settings(self.cluster.brokers) | group)
        consumer.subscribe([self.topic])
        uncommitted = set()
        while not self.stopped.is_set():
            message = consumer.poll(0.5)
            if message and not message.error():
                uncommitted.add(message.value())
                offset = rdkafka.TopicPartition(self.topic, 0, message.offset() + 1)
            with contextlib.suppress(rdkafka.KafkaException):
                if uncommitted and not consumer.commit(offsets=[offset], asynchronous=False)[0].error:
                    self.received |= uncommitted
                    uncommitted.clear()
        consumer.close()


def amqp_channel(broker):
    channel = pika.BlockingConnection(pika.ConnectionParameters(broker.address, heartbeat=0)).channel()
    channel.confirm_delivery()
    return channel


class AmqpStream(Stream):
    """The consumer starts at the queue's owner, and turns to the next broker after an error."""

    def prepare(self):
        self.topic = self.cluster.topic_on(self.owner, "amqp")
        channel = amqp_channel(self.owner)
        channel.queue_declare(self.topic, durable=True)
        channel.connection.close()

    def producer(self, brokers):
        channel = amqp_channel(brokers[0])
        return lambda body: channel.basic_publish("", self.topic, body, mandatory=True)

    def consume(self):
        for broker in itertools.cycle([self.owner, *self.cluster.others(self.owner)]):
            with contextlib.suppress(pika.exceptions.AMQPError):
                channel = amqp_channel(broker)
                for method, _, body in channel.consume(self.topic, inactivity_timeout=0.5):
                    if method:
                        self.received.add(body)
                        channel.basic_ack(method.delivery_tag)
                    if self.stopped.is_set():
                        break
            if self.stopped.wait(0.2):
                return


def streams_on(case, broker):
    return [case.enterContext(kind(case.cluster, broker)) for kind in (PulsarStream, KafkaStream, AmqpStream)]
