"""A replayed dead letter returns to its queue as it was, or stays where it is."""

import unittest

import channels
from stage import Stage, wait_for


class QueueReplay(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.on = cls.enterClassContext(Stage()).broker("standalone --amqp-port 0")

    def setUp(self):
        self.channel = self.enterContext(channels.connect(self.on)).channel()
        self.channel.confirm_delivery()

    def ready(self, queue):
        return self.channel.queue_declare(queue, passive=True).method.message_count

    def reject(self, queue, bodies, **arguments):
        """Makes dead letters in the queue of the same name with the suffix `-dead`."""
        channel = self.channel
        channel.queue_declare(f"{queue}-dead", durable=True)
        arguments |= {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": f"{queue}-dead"}
        channel.queue_declare(queue, durable=True, arguments=arguments)
        channel.queue_bind(queue, "amq.direct", f"to-{queue}")
        for body in bodies:
            channel.basic_publish("amq.direct", f"to-{queue}", body)
            channel.basic_reject(channel.basic_get(queue)[0].delivery_tag, requeue=False)
        wait_for(lambda: self.ready(f"{queue}-dead") == len(bodies))

    def test_letters_stay_if_their_queue_was_deleted(self):
        self.on.admin("topics create-subscription read -s audit")
        for queue in ("gone", "read"):
            self.reject(queue, "abc")
            self.channel.queue_delete(queue)
            outcome = self.on.admin(f"topics replay-dead-letters {queue}-dead -s amqp")
            self.assertRegex(outcome.pop("reason"), f"{queue} was deleted")
            self.assertEqual((outcome, self.ready(f"{queue}-dead")), ({"entries": 0, "left": 3}, 3))
        self.assertNotIn("persistent://public/default/gone", self.on.admin("topics list public/default"))

    def test_a_replay_fills_a_queue_up_to_its_limit_in_bytes(self):
        self.reject("small", ["aaaa", "bbbb", "cccc"], **{"x-max-length-bytes": 9})
        self.assertIn("maximum size", self.on.attempt("admin topics replay-dead-letters small-dead -s amqp").stderr)
        self.assertEqual((self.ready("small"), self.ready("small-dead")), (2, 1))

    def test_a_replay_keeps_to_the_length_limit_and_restores_the_exchange(self):
        self.reject("short", "abc", **{"x-max-length": 2})
        replay = "admin topics replay-dead-letters short-dead -s amqp"
        self.assertIn("maximum length", self.on.attempt(replay).stderr)
        received = [self.channel.basic_get("short", auto_ack=True) for _ in range(2)]
        self.on.run(replay)
        received.append(self.channel.basic_get("short", auto_ack=True))
        places = [(method.exchange, method.routing_key, body) for method, _, body in received]
        self.assertEqual(places, [("amq.direct", "to-short", body) for body in (b"a", b"b", b"c")])
        self.assertEqual((self.ready("short"), self.ready("short-dead")), (0, 0))
