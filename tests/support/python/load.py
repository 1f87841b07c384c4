"""A steady load of numbered messages, which checks that each one arrives."""

import collections
import threading

import pulsar
from stage import wait_for


class Load:
    """Sends to each topic in turn, one message at a time, and consumes all of them."""

    def __init__(self, on, topics, padding=0, consumer_client=None):
        self.producers = [on.client.create_producer(topic, send_timeout_millis=0) for topic in topics]
        consumer_client = consumer_client or on.client
        self.consumer = consumer_client.subscribe(list(topics), "load", initial_position=pulsar.InitialPosition.Earliest)
        self.padding, self.sent, self.received = b" " * padding, 0, collections.Counter()
        self.stopping, self.order = threading.Event(), collections.defaultdict(list)
        self.sender = threading.Thread(target=self.send, daemon=True)
        self.sender.start()
        on.callback(self.stopping.set)

    def send(self):
        while not self.stopping.wait(0.002):
            self.producers[self.sent % len(self.producers)].send(b"%d" % self.sent + self.padding)
            self.sent += 1

    def has_received(self, count):
        try:
            while len(self.received) < count:
                message = self.consumer.receive(100)
                number = int(message.data())
                if not self.received[number]:
                    self.order[message.topic_name()].append(number)
                self.received[number] += 1
                self.consumer.acknowledge(message)
        except pulsar.Timeout:
            return False
        return True

    def flows(self, more=50):
        """Returns when this many messages that are sent from now on have arrived."""
        count = self.sent + more
        wait_for(lambda: self.has_received(count), lambda: f"{len(self.received)} of {self.sent} arrived")

    def finish(self):
        """Stops, and checks that exactly the sent numbers have arrived, each topic's in order."""
        self.stopping.set()
        wait_for(lambda: not self.sender.is_alive())
        self.flows(0)
        assert sorted(self.received) == list(range(self.sent))
        assert all(numbers == sorted(numbers) for numbers in self.order.values())
