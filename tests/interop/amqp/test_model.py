"""Exchanges, queues and their extensions. With MAGNETAR_AMQP_URL, the same tests run against a RabbitMQ."""

import os

import pika
from site_of_amqp import STANDALONE, Case, Inbox, Stage, url_of, wait_for


class Durable(Case):
    durable = True

    @classmethod
    def setUpClass(cls):
        cls.url = os.environ.get("MAGNETAR_AMQP_URL") or url_of(cls.enterClassContext(Stage()).broker(STANDALONE).process)

    def setUp(self):
        self.ch = self.channel()

    def new(self, **arguments):
        return self.queue(self.ch, self.durable, **arguments)

    def exchange(self, kind, **options):
        self.ch.exchange_declare(name := self.name(), kind, **options)
        return name

    def bound(self, exchange, key="", arguments=None):
        self.ch.queue_bind(queue := self.new(), exchange, key, arguments)
        return queue

    def test_a_message_keeps_its_properties_and_a_large_body(self):
        queue, body = self.new(), os.urandom(700_000)
        headers = {"n": 1, "nested": {"list": [True, "x"]}}
        sent = pika.BasicProperties("a/b", headers=headers, priority=3, correlation_id="c", timestamp=5, user_id="guest")
        for content in (body, b""):
            self.ch.basic_publish("", queue, content, sent)
            method, properties, received = self.ch.basic_get(queue)
            self.assertEqual((method.routing_key, method.redelivered, vars(properties), received), (queue, False, vars(sent), content))

    def test_a_get_sees_what_its_channel_has_published_without_confirms(self):
        queue, plain = self.new(), self.ch.connection.channel()
        for number in range(30):
            self.send(plain, queue, [number, "next"])
            self.assertEqual(self.drain(plain, queue), [str(number), "next"])

    def test_each_kind_of_exchange_routes(self):
        direct, fanout, topic, headers = map(self.exchange, ("direct", "fanout", "topic", "headers"))
        queues = [self.bound(direct, "a.b"), self.bound(fanout), self.bound(topic, "*.b"), self.bound(topic, "a.#")]
        queues += [self.bound(headers, arguments={"x-match": mode, "n": 1, "s": "x"}) for mode in ("all", "any")]
        for exchange in (direct, fanout, topic, headers):
            self.send(self.ch, "a.b", ["both"], exchange, headers={"n": 1, "s": "x"})
            self.send(self.ch, "a", ["one"], exchange, headers={"n": 1})
        self.assertEqual([self.drain(self.ch, queue) for queue in queues], [["both"], ["both", "one"]] * 3)

    def test_a_queue_gets_one_copy_over_several_ways_and_an_alternate_gets_the_rest(self):
        rest = self.exchange("fanout")
        first, second = self.exchange("direct", arguments={"alternate-exchange": rest}), self.exchange("fanout")
        queue, unmatched = self.bound(first, "k"), self.bound(rest)
        self.ch.queue_bind(queue, second)
        self.ch.exchange_bind(second, first, "k")
        self.ch.exchange_bind(first, second)
        self.send(self.ch, "k", ["once"], first)
        self.send(self.ch, "other", ["rest"], first)
        self.assertEqual((self.drain(self.ch, queue), self.drain(self.ch, unmatched)), (["once"], ["rest"]))
        with self.assertRaises(pika.exceptions.UnroutableError):
            self.ch.basic_publish("", "nowhere", "x", mandatory=True)

    def test_a_requeued_message_returns_to_its_place(self):
        queue, other = self.new(), self.channel()
        self.send(self.ch, queue, range(4))
        tags = [other.basic_get(queue)[0].delivery_tag for _ in range(3)]
        other.basic_ack(tags[1])
        other.basic_nack(tags[2])
        other.close()
        wait_for(lambda: self.count(self.ch, queue) == 3)
        inbox = Inbox(self.ch, queue)
        self.assertEqual((inbox.bodies(3), [method.redelivered for method, _, _ in inbox]), (["0", "2", "3"], [True, True, False]))

    def test_prefetch_limits_a_consumer_or_a_whole_channel(self):
        for is_global, expected in ((False, 4), (True, 2)):
            queues, channel = [self.new(), self.new()], self.channel()
            channel.basic_qos(prefetch_count=2, global_qos=is_global)
            for queue in queues:
                self.send(self.ch, queue, range(5))
            inboxes = [Inbox(channel, queue) for queue in queues]

            def received(inboxes=inboxes):
                return sum(len(inbox.poll()) for inbox in inboxes)

            wait_for(lambda queues=queues, left=10 - expected: sum(self.count(self.ch, queue) for queue in queues) == left)
            self.assertEqual(wait_for(lambda least=expected: received() >= least and received()), expected)
            wait_for(lambda channel=channel: channel.basic_ack(0, multiple=True) or received() == 10)
            self.assertEqual([inbox.bodies(5) for inbox in inboxes], [list("01234")] * 2)

    def test_a_purge_leaves_unacknowledged_messages(self):
        queue, other = self.new(), self.channel()
        self.send(self.ch, queue, range(40))
        other.basic_get(queue)
        self.assertEqual(self.ch.queue_purge(queue).method.message_count, 39)
        other.basic_recover(requeue=True)
        self.assertEqual(self.drain(other, queue), ["0"])
        self.send(self.ch, queue, range(40))
        self.assertEqual((self.ch.queue_purge(queue).method.message_count, self.drain(self.ch, queue)), (40, []))

    def test_errors_close_only_their_channel(self):
        queue, connection = self.new(), self.connect()
        self.send(self.ch, queue, "x")
        exclusive = self.ch.queue_declare("", exclusive=True).method.queue
        for code, text, act in (
            (404, "no queue 'none' in vhost '/'", lambda ch: ch.queue_declare("none", passive=True)),
            (404, "no exchange 'none'", lambda ch: ch.queue_bind(queue, "none")),
            (403, "reserved prefix", lambda ch: ch.exchange_declare("amq.mine")),
            (405, "locked", lambda ch: ch.basic_get(exclusive)),
            (406, "inequivalent arg 'durable'", lambda ch: ch.queue_declare(queue, durable=not self.durable)),
            (406, "not empty", lambda ch: ch.queue_delete(queue, if_empty=True)),
            (406, "unknown delivery tag 7", lambda ch: ch.basic_ack(7) or ch.basic_qos()),
            (406, "user_id", lambda ch: self.send(ch, queue, "x", user_id="other") or ch.basic_qos()),
        ):
            with self.subTest(text), self.refused(code, text):
                act(connection.channel())
        self.assertEqual(self.drain(connection.channel(), queue), ["x"])

    def test_temporary_queues_end_with_their_users(self):
        owner, exchange = self.channel(), self.exchange("fanout", auto_delete=True)
        exclusive = owner.queue_declare(self.name(), exclusive=True).method.queue
        auto = owner.queue_declare(self.name(), durable=self.durable, auto_delete=True).method.queue
        owner.queue_bind(auto, exchange)
        Inbox(owner, auto)
        expiring = self.new(expires=1)
        owner.connection.close()

        def is_gone(act):
            try:
                act(self.ch.connection.channel())
            except pika.exceptions.ChannelClosedByBroker as error:
                return error.reply_code == 404
            return False

        for name in (exclusive, auto):
            wait_for(lambda name=name: is_gone(lambda ch: ch.queue_declare(name, passive=True)))
        wait_for(lambda: is_gone(lambda ch: ch.exchange_declare(exchange, passive=True)))
        wait_for(lambda: is_gone(lambda ch: ch.queue_bind(expiring, "amq.fanout")))

    def test_the_deletion_of_a_queue_cancels_its_consumers(self):
        queue, cancelled = self.new(), []
        self.ch.add_on_cancel_callback(cancelled.append)
        inbox = Inbox(self.ch, queue)
        self.channel().queue_delete(queue)
        wait_for(lambda: inbox.poll() or cancelled)
        self.assertEqual(cancelled[0].method.consumer_tag, inbox.tag)

    def test_a_retry_loop_counts_its_deaths(self):
        work = self.name()
        wait = self.new(message_ttl=10, dead_letter_exchange="", dead_letter_routing_key=work)
        self.ch.queue_declare(work, durable=self.durable, arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": wait})
        self.send(self.ch, work, ["job"], expiration="60000")
        inbox = Inbox(self.ch, work)
        for count in (1, 2, 3):
            inbox.bodies(count)
            self.ch.basic_reject(inbox[-1][0].delivery_tag, requeue=False)
        properties = inbox[2][1]
        deaths = [(death["queue"], death["reason"], death["count"], death.get("original-expiration")) for death in properties.headers["x-death"]]
        self.assertEqual((deaths, properties.expiration), ([(wait, "expired", 2, None), (work, "rejected", 2, "60000")], None))

    def test_a_length_limit_drops_the_head_or_refuses(self):
        dead = self.new()
        dropping = self.new(max_length=2, dead_letter_exchange="", dead_letter_routing_key=dead)
        self.send(self.ch, dropping, range(5))
        self.assertEqual((Inbox(self.ch, dead).bodies(3), self.drain(self.ch, dropping)), (list("012"), list("34")))
        refusing = self.new(max_length_bytes=2, overflow="reject-publish")
        self.send(self.ch, refusing, "ab")
        with self.assertRaises(pika.exceptions.NackError):
            self.send(self.ch, refusing, "c")
        self.assertEqual(self.drain(self.ch, refusing), list("ab"))

    def test_a_higher_priority_comes_first(self):
        queue = self.new(max_priority=5)
        for body, priority in enumerate((0, 9, 2, 5, None)):
            self.send(self.ch, queue, [body], priority=priority)
        self.assertEqual(self.drain(self.ch, queue), list("13204"))

    def test_a_single_active_consumer_is_replaced_when_it_leaves(self):
        queue = self.new(single_active_consumer=True)
        first, second = Inbox(self.channel(), queue), Inbox(self.ch, queue)
        self.send(self.ch, queue, range(3))
        self.assertEqual((first.bodies(3), second.poll()), (list("012"), []))
        first.channel.connection.close()
        self.assertEqual(sorted(second.bodies(3)), list("012"))

    def test_a_transaction_takes_effect_at_its_commit(self):
        source, targets, tx = self.new(), [self.new(), self.new()], self.connect().channel()
        self.send(self.ch, source, ["in"])
        tx.tx_select()
        tag = tx.basic_get(source)[0].delivery_tag
        for end, expected in ((tx.tx_rollback, []), (tx.tx_commit, ["out"])):
            for target in targets:
                self.send(tx, target, ["out"])
            tx.basic_ack(tag)
            end()
            self.assertEqual([self.drain(self.ch, target) for target in targets], [expected] * 2)
        tx.close()
        self.assertEqual(self.drain(self.ch, source), [])

    def test_a_direct_reply_reaches_its_requester(self):
        queue, server = self.new(), self.channel()
        replies = Inbox(self.ch, "amq.rabbitmq.reply-to", auto_ack=True)
        self.send(self.ch, queue, ["ping"], reply_to="amq.rabbitmq.reply-to")
        self.send(server, server.basic_get(queue)[1].reply_to, ["pong"])
        self.assertEqual(replies.bodies(1), ["pong"])

    def test_a_quorum_queue_limits_deliveries(self):
        dead = self.new()
        queue = self.queue(self.ch, queue_type="quorum", delivery_limit=2, dead_letter_exchange="", dead_letter_routing_key=dead)
        self.send(self.ch, queue, ["poison"])
        inbox = Inbox(self.ch, queue)
        for count in (1, 2, 3):
            inbox.bodies(count)
            self.ch.basic_nack(inbox[-1][0].delivery_tag)
        self.assertEqual((inbox[2][1].headers["x-delivery-count"], Inbox(self.ch, dead).bodies(1)), (2, ["poison"]))

    def test_a_stream_is_read_from_any_offset(self):
        stream = self.queue(self.ch, queue_type="stream")
        self.send(self.ch, stream, range(5))
        self.ch.basic_qos(prefetch_count=100)
        inboxes = [Inbox(self.ch, stream, arguments={"x-stream-offset": offset}) for offset in ("first", 3, "next")]
        self.send(self.ch, stream, [5])
        self.assertEqual([inbox.bodies(count) for inbox, count in zip(inboxes, (6, 3, 1))], [list("012345"), list("345"), ["5"]])
        self.assertEqual(inboxes[1][0][1].headers["x-stream-offset"], 3)

    def test_the_last_message_of_a_stream_may_be_from_a_transaction(self):
        stream = self.queue(self.ch, queue_type="stream")
        self.ch.basic_qos(prefetch_count=100)
        last = {"x-stream-offset": "last"}
        early = Inbox(self.ch, stream, arguments=last)
        self.send(self.ch, stream, [0])
        tx = self.connect().channel()
        tx.tx_select()
        self.send(tx, stream, [1, 1])
        tx.tx_commit()
        self.assertEqual(early.bodies(3), list("011"))
        after_commit = Inbox(self.ch, stream, arguments=last)
        self.send(self.ch, stream, [2])
        self.assertEqual(after_commit.bodies(1)[0], "1")
        self.assertEqual(Inbox(self.ch, stream, arguments=last).bodies(1), ["2"])


class InMemory(Durable):
    durable = False
