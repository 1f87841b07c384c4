"""`client consume` acknowledges only what it has printed, and it and `client produce` outlast moves and restarts."""

import os
import shlex
import subprocess
import threading
import unittest

import confluent_kafka as rdkafka
import pulsar
from stage import BINARY, SOON, Stage, wait_for

ORDERS = [f"order {number} {'x' * 200}" for number in range(20)]


class Case(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.on = on = cls.enterClassContext(Stage())
        cls.line = f"standalone --broker-port {on.closed_port()} --http-port {on.closed_port()} --kafka-port 0"
        on.connect(on.serve(cls.line))

    def topic(self, name):
        self.on.admin(f"topics create-subscription {name} -s s")
        return name

    def consume(self, topic, count):
        return self.on.run(f"client consume {topic} -s s -n {count}").splitlines()

    def start(self, line, **streams):
        streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | streams
        process = self.enterContext(subprocess.Popen([BINARY, *shlex.split(line)], env=self.on.variables, text=True, **streams))
        self.addCleanup(process.kill)
        # The tests read lines without a timeout, so a command that waits for a lost message must end.
        watchdog = threading.Timer(5 * SOON, process.kill)
        watchdog.start()
        self.addCleanup(watchdog.cancel)
        return process


class Printing(Case):
    def assert_printed_in_two_parts(self, topic, values):
        self.assertEqual(self.consume(topic, 3), values[:3])
        self.assertEqual(self.consume(topic, len(values) - 3), values[3:])
        self.assertEqual(self.on.backlog(topic, "s"), 0)

    def test_pulsars_batches_are_printed_with_every_codec_and_can_be_left_in_the_middle(self):
        for codec in ["NONE", "LZ4", "ZLib", "ZSTD", "SNAPPY"]:
            with self.subTest(codec):
                self.on.send(self.topic(codec), ORDERS, batch=8, compression_type=getattr(pulsar.CompressionType, codec))
                self.assert_printed_in_two_parts(codec, ORDERS)

    def test_kafkas_batches_are_printed_with_every_codec(self):
        for codec in ["gzip", "snappy", "lz4", "zstd"]:
            with self.subTest(codec):
                topic = self.topic(f"kafka-{codec}")
                producer = rdkafka.Producer({"bootstrap.servers": self.on.process.told["kafka"], "compression.type": codec})
                for order in ORDERS:
                    producer.produce(topic, order)
                self.assertEqual(producer.flush(SOON), 0)
                self.assert_printed_in_two_parts(topic, ORDERS)

    def test_a_compressed_and_chunked_message_is_printed_whole(self):
        values = ["a", "b", os.urandom(6 << 20).hex(), "d"]
        self.on.send(self.topic("chunked"), values, chunking_enabled=True, compression_type=pulsar.CompressionType.LZ4)
        self.assertGreater(self.on.backlog("chunked", "s"), len(values))
        self.assertTrue(self.consume("chunked", 4) == values)
        self.assertEqual(self.on.backlog("chunked", "s"), 0)

    def test_an_encrypted_message_ends_the_command_and_stays_in_the_backlog(self):
        on = self.on
        on.run("genrsa -out private.key 2048", program="openssl")
        on.run("rsa -in private.key -pubout -out public.key", program="openssl")
        keys = pulsar.CryptoKeyReader(str(on.folder / "public.key"), str(on.folder / "private.key"))
        on.send(self.topic("secret"), ["plain"])
        on.send("secret", ["hidden"], encryption_key="key", crypto_key_reader=keys)
        done = on.attempt("client consume secret -s s -n 2")
        self.assertEqual((done.returncode, done.stdout), (1, "plain\n"))
        self.assertRegex(done.stderr, r"^magnetar: secret: message \d+:1 is encrypted.* stays in the backlog\n$")
        self.assertEqual(on.backlog("secret", "s"), 1)

    def test_messages_stay_in_the_backlog_if_the_output_is_closed_or_full(self):
        self.on.send(self.topic("unwritten"), ORDERS, batch=8)
        reading, closed = os.pipe()
        os.close(reading)
        for output, code, error in [(closed, 0, "^$"), (os.open("/dev/full", os.O_WRONLY), 1, "stay in the backlog")]:
            process = self.start("client consume unwritten -s s -n 20", stdout=output)
            os.close(output)
            self.assertRegex(process.communicate(timeout=SOON)[1], error)
            self.assertEqual(process.returncode, code)
        self.assertEqual(self.consume("unwritten", 20), ORDERS)


class Reconnecting(Case):
    def restart(self):
        self.on.process = self.on.serve(self.line)

    def kill(self):
        self.on.process.kill()
        self.on.process.wait()

    def test_a_stream_arrives_once_and_in_order_through_unloads_and_a_crash(self):
        on = self.on
        on.admin("namespaces set-deduplication public/default --enable")
        self.topic("stream")
        rounds = [[f"{turn}-{number}\n" for number in range(3000)] for turn in range(4)]
        consumer = self.start(f"client consume stream -s s -n {4 * 3000}")
        # The first address of the list is that of a broker that is down.
        addresses = on.service.replace("//", f"//127.0.0.1:{on.closed_port()},")
        producer = self.start(f"client produce stream -f - --service-url {addresses}")
        for turn, lines in enumerate(rounds):
            producer.stdin.writelines(lines)
            producer.stdin.flush()
            self.assertEqual(consumer.stdout.readline(), lines[0])
            if turn == 1:
                self.kill()
                self.restart()
            else:
                on.admin("topics unload stream")
            self.assertEqual([consumer.stdout.readline() for _ in lines[1:]], lines[1:])
        self.assertEqual(producer.communicate(timeout=SOON)[0], "12000 messages published to stream\n")
        self.assertEqual((producer.returncode, consumer.wait(SOON)), (0, 0))
        self.assertEqual(on.backlog("stream", "s"), 0)

    def test_the_load_generator_goes_on_when_its_topic_moves(self):
        consumer = self.start(f"perf consume {self.topic('load')} -s s --messages 1500 --json")
        producer = self.start("perf produce load --rate 1000 --messages 1500 --json")
        wait_for(lambda: self.on.admin("topics stats load")["msgOutCounter"] > 0)
        self.on.admin("topics unload load")
        for process in (producer, consumer):
            errors = process.communicate(timeout=SOON)[1]
            self.assertEqual(process.returncode, 0, errors)

    def test_a_batch_that_is_being_printed_while_the_topic_moves_is_not_printed_again(self):
        # The first batch is larger than a pipe, so the command is still writing it.
        values = [f"{number} {'x' * 100_000}" for number in range(2)]
        self.on.send(self.topic("slow"), values, batch=2, batching_max_allowed_size_in_bytes=1 << 20)
        self.on.send("slow", ["last"])
        consumer = self.start("client consume slow -s s -n 3")
        printed = consumer.stdout.read(1)
        self.on.admin("topics unload slow")
        self.assertTrue((printed + consumer.stdout.read()).splitlines() == [*values, "last"])
        self.assertEqual((consumer.wait(SOON), self.on.backlog("slow", "s")), (0, 0))

    def test_both_commands_give_up_on_a_broker_that_stays_down(self):
        consumer = self.start(f"client consume {self.topic('down')} -s s -n 0 --reconnect-timeout 300ms")
        producer = self.start("client produce down -f - --reconnect-timeout 300ms")
        print("first", file=producer.stdin, flush=True)
        self.assertEqual(consumer.stdout.readline(), "first\n")
        wait_for(lambda: self.on.backlog("down", "s") == 0)
        self.kill()
        self.addCleanup(self.restart)
        self.assertRegex(producer.communicate("second\n", SOON)[1], r"gave up after 300ms.*cannot connect.*; 1 messages were published")
        self.assertRegex(consumer.communicate(timeout=SOON)[1], r"gave up after 300ms \(--reconnect-timeout\): cannot connect")
        self.assertEqual((producer.returncode, consumer.returncode), (1, 1))
