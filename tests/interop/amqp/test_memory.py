"""A tenant's queues keep working while their memory is scarce. A broker of 128 MiB gives them 16 MiB."""

import contextlib

import pika
from site_of_amqp import STANDALONE, Case, Inbox, Stage, url_of, wait_for
from stage import metric

SHARE = 16 << 20
LARGE = "x" * (1 << 20)


class Memory(Case):
    def setUp(self):
        self.on = self.enterContext(Stage()).broker(f"{STANDALONE} --memory 128MiB")
        self.url = url_of(self.on.process)

    def held(self):
        return metric(self.on.text("/metrics/"), 'magnetar_account_bytes{tenant="public",purpose="queues"')

    def test_permits_that_were_granted_for_small_messages_do_not_admit_large_ones(self):
        channel, worker = self.channel(), self.channel()
        queue = self.queue(channel)
        self.send(channel, queue, range(100))
        worker.basic_qos(prefetch_count=1)
        Inbox(worker, queue).bodies(1)
        self.send(channel, queue, [LARGE] * 40)
        self.assertLess(self.held(), SHARE)

    def test_every_refused_message_of_a_burst_is_dead_lettered(self):
        channel = self.connect().channel()
        letters = self.queue(channel)
        queue = self.queue(channel, max_length=1, overflow="reject-publish-dlx", dead_letter_exchange="", dead_letter_routing_key=letters)
        self.send(channel, queue, [LARGE * 4] * 8)
        wait_for(lambda: self.count(channel, letters) == 7, lambda: self.count(channel, letters))

    def test_the_backlogs_of_unused_queues_take_little_memory(self):
        channel = self.channel()
        queues = [self.queue(channel, max_priority=5) for _ in range(12)]
        for queue in queues:
            self.send(channel, queue, [f"{number}{LARGE}" for number in range(3)])
        wait_for(lambda: self.held() < SHARE / 2, self.held)
        for queue in queues:
            self.assertEqual([body[0] for body in self.drain(channel, queue)], ["0", "1", "2"])

    def test_transient_queues_without_consumers_page_out_several_times_the_share(self):
        channel = self.channel()
        queues = [self.queue(channel, durable=False) for _ in range(2)]
        bodies = [f"{number:03}{LARGE * (8 if number == 7 else 1)}" for number in range(24)]
        for queue in queues:
            self.send(channel, queue, bodies)
        wait_for(lambda: self.held() < SHARE / 2, self.held)
        for queue in queues:
            self.assertTrue(self.drain(channel, queue) == bodies)

    def test_small_messages_and_direct_replies_pass_while_the_memory_is_exhausted(self):
        # The quota ends the paging.
        self.on.run("admin tenants set-limits public --max-storage-bytes 1M --yes")
        channel = self.channel()
        # Large messages fill half of the share. Each queue may hold 64 KiB beyond that.
        for body in [LARGE] * 10 + [LARGE[: 60 << 10]] * 150:
            with contextlib.suppress(pika.exceptions.NackError):
                self.send(channel, self.queue(channel, durable=False), [body])
        self.assertGreater(self.held(), SHARE * 0.9)
        for durable in (True, False):
            self.send(channel, queue := self.queue(channel, durable), range(10))
            self.assertEqual(len(Inbox(channel, queue).bodies(10)), 10)
        with self.assertRaises(pika.exceptions.NackError):
            self.send(channel, self.queue(channel, durable=False), [LARGE])

        replies = Inbox(channel, "amq.rabbitmq.reply-to", auto_ack=True)
        self.send(channel, queue := self.queue(channel), ["request"], reply_to="amq.rabbitmq.reply-to")
        self.send(channel, channel.basic_get(queue)[1].reply_to, ["reply"])
        self.assertEqual(replies.bodies(1), ["reply"])
