"""Helpers for the suites that use pika."""

import contextlib
import itertools
import pathlib
import sys
import unittest

import pika

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "support/python"))
from stage import SOON, Stage, password_of, receive, wait_for

__all__ = ["SOON", "STANDALONE", "Case", "Inbox", "Stage", "password_of", "receive", "url_of", "wait_for"]

STANDALONE = "standalone --amqp-port 0"
NUMBERS = itertools.count()


def url_of(process, host="%2F", login="guest:guest"):
    return f"amqp://{login}@{process.told['amqp']}/{host}"


class Inbox(list):
    """A consumer. It collects the method, the properties and the body of each message."""

    def __init__(self, channel, queue, **options):
        super().__init__()
        self.channel = channel
        self.tag = channel.basic_consume(queue, lambda _channel, *delivery: self.append(delivery), **options)

    def poll(self):
        self.channel.connection.process_data_events(0.01)
        return self

    def bodies(self, count):
        wait_for(lambda: len(self.poll()) >= count, lambda: self)
        return [body.decode() for _, _, body in self]


class Case(unittest.TestCase):
    maxDiff = None
    url = None

    def connect(self, url=None):
        connection = pika.BlockingConnection(pika.URLParameters(url or self.url))
        self.addCleanup(self.close, connection)
        return connection

    @staticmethod
    def close(connection):
        with contextlib.suppress(pika.exceptions.AMQPError):
            connection.close()

    def channel(self, url=None):
        channel = self.connect(url).channel()
        channel.confirm_delivery()
        return channel

    def name(self):
        return f"{self._testMethodName[5:30]}-{id(self)}-{next(NUMBERS)}"

    def queue(self, channel, durable=True, **arguments):
        arguments = {f"x-{name.replace('_', '-')}": value for name, value in arguments.items()}
        return channel.queue_declare(self.name(), durable=durable, arguments=arguments).method.queue

    @staticmethod
    def send(channel, key, bodies, exchange="", **properties):
        for body in bodies:
            channel.basic_publish(exchange, key, str(body), pika.BasicProperties(**properties))

    @staticmethod
    def count(channel, queue):
        return channel.queue_declare(queue, passive=True).method.message_count

    @staticmethod
    def drain(channel, queue):
        return [body.decode() for body in iter(lambda: channel.basic_get(queue, auto_ack=True)[2], None)]

    @contextlib.contextmanager
    def refused(self, code, text=""):
        with self.assertRaises((pika.exceptions.ChannelClosedByBroker, pika.exceptions.ConnectionClosedByBroker)) as caught:
            yield
        self.assertEqual(caught.exception.reply_code, code, caught.exception)
        self.assertIn(text, caught.exception.reply_text)
