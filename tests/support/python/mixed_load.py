"""Steady loads of Kafka's transactions, AMQP, RocketMQ and OpenWire, whose clients move to another broker when theirs stops."""

import contextlib
import itertools
import sys
import threading

import confluent_kafka as rdkafka
import pika
from stage import ROOT, SOON, wait_for

sys.path += [str(ROOT / "tests/interop/openwire"), str(ROOT / "tests/interop/rocketmq")]
from site_of_openwire import Program, url_of
from site_of_rocketmq import Client, Refused


class Arrivals(set):
    """A set of numbers, which also lists them in the order of their first arrival."""

    def __init__(self):
        super().__init__()
        self.in_order = []

    def add(self, number):
        if number not in self:
            self.in_order.append(number)
            super().add(number)

    def update(self, numbers):
        for number in numbers:
            self.add(number)


class Steady:
    """Sends numbers in a thread, and receives them. After a failure, it connects to the next broker."""

    failures = ()
    # Seconds between two rounds.
    pause = 0.02

    def __init__(self, on, running_brokers):
        self.running_brokers, self.attempts = running_brokers, itertools.count()
        self.confirmed, self.attempted, self.received = set(), 0, Arrivals()
        self.is_sending, self.stopping, self.last_failure = True, threading.Event(), None
        self.has_sent_all = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()
        on.callback(self.stopping.set)

    def run(self):
        while not self.stopping.wait(0.1):
            brokers = self.running_brokers()
            try:
                with self.connect(brokers[next(self.attempts) % len(brokers)]) as connection:
                    self.work(connection)
            except self.failures as failure:
                self.last_failure = failure

    def rounds(self):
        """Yields a new number to send in each round, or None once the sending has ended."""
        while not self.stopping.wait(self.pause):
            if self.is_sending:
                self.attempted += 1
                yield self.attempted
            else:
                self.has_sent_all.set()
                yield None

    def describe(self):
        return f"{type(self).__name__} lacks {sorted(self.confirmed - self.received)[:9]} of {self.attempted}: {self.last_failure!r}"

    def flows(self):
        """Returns when a message that is sent from now on has arrived."""
        sent = self.attempted
        wait_for(lambda: max(self.received.copy(), default=0) > sent, self.describe, 2 * SOON)

    def finish(self):
        """Stops, and checks that every confirmed number has arrived, and none that was never sent."""
        self.flows()
        self.is_sending = False
        wait_for(self.has_sent_all.is_set, self.describe, 2 * SOON)
        wait_for(lambda: self.confirmed.copy() <= self.received.copy(), self.describe, 2 * SOON)
        self.stopping.set()
        assert self.received.copy() <= set(range(1, self.attempted + 1))

    def key_of(self, _number):
        """Numbers with the same key must arrive in order."""
        return 0

    def check_order(self):
        """A number that was not confirmed is skipped, because its broker may store it late."""
        latest = {}
        for number in self.received.in_order:
            if number in self.confirmed:
                key = self.key_of(number)
                assert number > latest.get(key, 0), f"{type(self).__name__} received {number} after {latest[key]}"
                latest[key] = number


class Amqp(Steady):
    failures = (pika.exceptions.AMQPError, OSError)

    def connect(self, broker):
        return pika.BlockingConnection(pika.URLParameters(f"amqp://{broker.told['amqp']}"))

    def work(self, connection):
        channel = connection.channel()
        channel.confirm_delivery()
        channel.exchange_declare("work", "topic", durable=True)
        channel.queue_declare("jobs", durable=True)
        channel.queue_bind("jobs", "work", "job.*")
        for number in self.rounds():
            if number:
                channel.basic_publish("work", "job.new", str(number), mandatory=True)
                self.confirmed.add(number)
            # The consumer stays behind, so that every restart finds a backlog.
            while (not number or len(self.confirmed) > len(self.received) + 20) and (got := channel.basic_get("jobs"))[0]:
                self.received.add(int(got[2]))
                channel.basic_ack(got[0].delivery_tag)


class RocketMq(Steady):
    failures = (Refused, OSError)
    has_topic = False

    def connect(self, broker):
        return Client(broker)

    def key_of(self, number):
        """A delayed message has no place in the order."""
        return number if number % 5 == 0 else 0

    def work(self, client):
        if not self.has_topic:
            client.create("rockets")
            client.commit("rockets", 0)
            self.has_topic = True
        offset = client.offset("rockets")
        for number in self.rounds():
            if number:
                client.send("rockets", number, **({"TIMER_DELAY_MS": 2_000} if number % 5 == 0 else {}))
                self.confirmed.add(number)
            messages, offset, _ = client.pull("rockets", offset)
            self.received.update(int(message.body) for message in messages)
            client.commit("rockets", offset)


class OpenWire(Steady):
    """Sends persistent messages through one ordered queue. ActiveMQ's client reconnects by itself."""

    def __init__(self, on, running_brokers):
        self.jms = Program(on)
        super().__init__(on, running_brokers)

    def connect(self, _broker):
        urls = ",".join(url_of(broker) for broker in self.running_brokers())
        self.jms.do(f"connect load failover:({urls})", "produce load", "consume load tasks")
        return contextlib.nullcontext(self.jms)

    def work(self, jms):
        for number in self.rounds():
            if number:
                if (answer := jms.ask(f"send load tasks {number}")) == "ok":
                    self.confirmed.add(number)
                else:
                    self.last_failure = answer
            # The consumer stays behind, so that every move finds a backlog.
            while len(self.confirmed - self.received) > (20 if number else 0):
                if not (answer := jms.ask("receive load")).startswith("text "):
                    self.last_failure = answer
                    break
                self.received.add(int(answer.split()[1]))


class Transactions(Steady):
    """Commits the odd numbers, and aborts the even ones."""

    failures = (rdkafka.KafkaException,)

    def connect(self, _broker):
        servers = ",".join(broker.told["kafka"] for broker in self.running_brokers())
        self.settings = {"bootstrap.servers": servers, "log_level": 0, "topic.metadata.refresh.interval.ms": 1_000}
        return rdkafka.Consumer(self.settings | {"group.id": "reader", "enable.auto.commit": False})

    def work(self, consumer):
        producer = rdkafka.Producer(self.settings | {"transactional.id": "steady"})
        producer.init_transactions(SOON)
        consumer.assign([rdkafka.TopicPartition("decided", 0, rdkafka.OFFSET_BEGINNING)])
        for number in self.rounds():
            if number:
                producer.begin_transaction()
                producer.produce("decided", str(number), partition=0)
                producer.flush(SOON)
                if number % 2:
                    producer.commit_transaction(SOON)
                    self.confirmed.add(number)
                else:
                    producer.abort_transaction(SOON)
            self.received.update(int(record.value()) for record in consumer.consume(100, 0) if not record.error())

    def flows(self):
        super().flows()
        self.check_aborts()

    def finish(self):
        super().finish()
        self.check_aborts()

    def check_aborts(self):
        aborted = sorted(number for number in self.received.copy() if number % 2 == 0)
        assert not aborted, f"aborted records have arrived: {aborted[:9]}"
