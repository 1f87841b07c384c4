"""Messages above 5 MiB, in a cluster and for the readers of every protocol. MAGNETAR_TEST_FULL adds one of 100 MiB."""

import concurrent.futures
import hashlib
import os
import pathlib
import re
import threading
import time

import confluent_kafka as rdkafka
import pika
import pulsar
from site_of_amqp import SOON, Case, Stage, receive, url_of, wait_for
from stage import full_run_only, metric, scrape

# isort: split
import records

MIB = 1 << 20
PERSISTENT = pika.BasicProperties(delivery_mode=2)


def digest(body):
    """Stands for a body in an assertion, which would otherwise print it."""
    return len(body), hashlib.sha256(body).hexdigest()


def peak_mib(process):
    return int(re.search(r"VmHWM:\s*(\d+)", pathlib.Path(f"/proc/{process.pid}/status").read_text())[1]) >> 10


class Large(Case):
    def setUp(self):
        self.on = self.enterContext(Stage())

    def connect(self, url=None):
        parameters = pika.URLParameters(url)
        # The client's own limit is 64 MiB.
        parameters.max_inbound_message_body_size = 128 * MIB
        connection = pika.BlockingConnection(parameters)
        self.addCleanup(self.close, connection)
        return connection

    def start_cluster(self, bookies, flags=""):
        on = self.on
        self.etcd = on.etcd()
        self.bookies = [on.bookie(self.etcd, f"b{number}") for number in range(bookies)]
        quorums = f"--ensemble {bookies} --write-quorum {bookies} --ack-quorum {min(bookies, 2)}"
        self.line = f"broker {self.etcd} --bind 127.0.0.1 --broker-port 0 --http-port 0 --amqp-port 0 --lease 10 {quorums} {flags}"
        self.brokers = [on.serve(self.line) for _ in range(2)]
        on.connect(self.brokers[0])

    def queue_of(self, broker, channel, **arguments):
        """Declares queues until one belongs to this broker."""
        while True:
            queue = self.queue(channel, **arguments)
            if broker.told["broker"] in self.on.run(f"admin topics lookup {queue}"):
                return queue

    def get(self, channel, queue, **options):
        method, properties, body = wait_for(lambda: (found := channel.basic_get(queue, **options))[0] and found, self.log)
        return method, properties, digest(body)

    def log(self):
        return (self.on.folder / "log").read_text()[-4000:]

    def test_the_largest_message_crosses_brokers_as_a_dead_letter_and_survives_a_crash_of_its_bookie(self):
        self.start_cluster(1)
        on, (near, far) = self.on, self.brokers
        channel = self.channel(url_of(near))
        dead = self.queue_of(near, channel)
        work = self.queue_of(far, channel, dead_letter_exchange="", dead_letter_routing_key=dead)
        on.admin(f"topics create-subscription {dead} -s audit")
        body = os.urandom(16 * MIB)
        channel.basic_publish("", work, body, PERSISTENT)
        method, _, received = self.get(channel, work)
        self.assertEqual(received, digest(body))
        channel.basic_reject(method.delivery_tag, requeue=False)
        wait_for(lambda: self.count(channel, dead) == 1, self.log)
        channel.basic_publish("", dead, b"after", PERSISTENT)

        self.bookies[0].kill()
        self.bookies[0].wait()
        on.bookie(self.etcd, "b0")
        on.admin(f"topics unload {dead}")
        consumer = on.client.subscribe(dead, "audit", receiver_queue_size=1)
        self.assertEqual([digest(message.data()) for message in receive(consumer, 2)], [digest(body), digest(b"after")])
        _, properties, received = self.get(self.channel(url_of(far)), dead)
        self.assertEqual((properties.headers["x-first-death-queue"], received), (work, digest(body)))

        with self.refused(406, "larger than configured max size 16777216"):
            channel.basic_publish("", work, body + b"x")
        wait_for(lambda: re.search("too large; see --amqp-max-message-size.*16777217", self.log()), self.log)
        self.assertEqual(metric(scrape(near), 'magnetar_oversized_messages_total{protocol="amqp"'), 1)

    def test_a_message_that_a_bookie_cannot_take_is_refused_and_harms_no_other(self):
        self.start_cluster(1)
        self.on.bookie(self.etcd, "small", "--memory 128MiB")
        broker = self.on.serve(f"{self.line} --max-message-size 40MiB")
        for other in self.brokers:
            other.terminate()
            other.wait()
        channel = self.channel(url_of(broker))
        queue = self.queue(channel)
        with self.assertRaises(pika.exceptions.NackError):
            channel.basic_publish("", queue, bytes(33 * MIB))
        wait_for(lambda: "--memory of bookie small" in self.log(), self.log)
        self.send(channel, queue, ["after"])
        self.assertEqual(self.drain(channel, queue), ["after"])

    def test_a_limit_that_the_memory_cannot_serve_is_refused_at_the_start(self):
        self.assertIn("needs 136 MiB of memory", self.on.attempt("standalone --memory 128MiB --max-message-size 17MiB").stderr)
        self.assertIn("from 1MiB to 128MiB", self.on.attempt("standalone --amqp-max-message-size 129MiB").stderr)

    def test_a_raised_limit_holds_for_pulsar_and_kafka_and_a_backup_has_the_messages(self):
        line = f"standalone --kafka-port 0 --max-message-size 24MiB --object-store {self.enterContext(Stage()).folder}"
        on = self.on.broker(line)
        on.admin("namespaces set-retention public/default --time -1 --size -1")
        records.create(on, "t", config={"max.message.bytes": str(30 * MIB)})
        values = [os.urandom(20 * MIB) for _ in range(2)]
        on.send("t-partition-0", values[:1])
        producer = rdkafka.Producer(records.settings(on) | {"message.max.bytes": 30 * MIB})
        errors = []
        for value in (values[1], bytes(25 * MIB)):
            producer.produce("t", value, partition=0, on_delivery=lambda error, _: errors.append(error and error.code()))
            self.assertEqual(producer.flush(SOON), 0)
        self.assertEqual(errors, [None, rdkafka.KafkaError.MSG_SIZE_TOO_LARGE])
        wait_for(lambda: re.search("too large; see --max-message-size.*kafka", self.log()), self.log)
        on.run("backup create")

        restored = self.enterContext(Stage()).broker(line)
        restored.run("backup restore latest")
        expected = [digest(value) for value in values]
        self.assertEqual([digest(value) for _, _, value in records.read(restored, "t")], expected)
        consumer = restored.client.subscribe("t-partition-0", "s", initial_position=pulsar.InitialPosition.Earliest)
        self.assertEqual([digest(message.data()) for message in receive(consumer, 2)], expected)

    @full_run_only
    def test_a_message_of_100_mib_passes_through_a_cluster_while_a_second_tenant_keeps_publishing(self):
        self.start_cluster(3, "--amqp-max-message-size 128MiB")
        on, (near, far) = self.on, self.brokers
        on.admin("tenants create other --allowed-clusters standalone")
        on.admin("namespaces create other/ns")
        topics = (f"other/ns/t{number}" for number in range(100))
        topic = next(topic for topic in topics if far.told["broker"] in on.run(f"admin topics lookup {topic}"))
        producer = on.client.create_producer(topic)
        channel = self.channel(url_of(near))
        dead = self.queue_of(near, channel)
        work = self.queue_of(far, channel, dead_letter_exchange="", dead_letter_routing_key=dead)
        on.admin(f"topics create-subscription {dead} -s audit")
        body = os.urandom(100 * MIB)
        latencies, stop = [], threading.Event()

        def publish():
            while not stop.is_set():
                begun = time.monotonic()
                producer.send(b"small")
                latencies.append(time.monotonic() - begun)

        with concurrent.futures.ThreadPoolExecutor() as pool:
            publishing = pool.submit(publish)
            try:
                channel.basic_publish("", work, body, PERSISTENT)
                method, _, received = self.get(channel, work)
                self.assertEqual(received, digest(body))
                channel.basic_reject(method.delivery_tag, requeue=False)
                self.assertEqual(digest(receive(on.client.subscribe(dead, "audit"), 1)[0].data()), digest(body))
            finally:
                stop.set()
            publishing.result()
        print(
            f"\nthe second tenant published {len(latencies)} messages, the slowest in {max(latencies):.2f} s; peak MiB:",
            f"brokers {[peak_mib(broker) for broker in self.brokers]}, bookies {[peak_mib(bookie) for bookie in self.bookies]}")
        self.assertNotIn("replacement", self.log())

        # A new bookie gets the copies of a lost one, and is then the only one left.
        on.admin(f"topics unload {dead}")
        on.bookie(self.etcd, "new")
        on.run(f"bookie drain b0 {self.etcd}")
        for bookie in self.bookies:
            bookie.terminate()
            bookie.wait()
        on.bookie(self.etcd, "empty1")
        on.bookie(self.etcd, "empty2")
        self.assertEqual(self.get(self.channel(url_of(far)), dead)[2], digest(body))
