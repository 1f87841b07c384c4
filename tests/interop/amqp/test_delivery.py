"""What a queue remembers about its deliveries, and where the messages go that leave it."""

from site_of_amqp import STANDALONE, Case, Inbox, Stage, url_of, wait_for


class Delivery(Case):
    def setUp(self):
        self.on = self.enterContext(Stage()).broker(STANDALONE)
        self.url = url_of(self.on.process)

    def test_only_delivered_messages_are_marked_after_an_unload_and_their_count_goes_on(self):
        channel = self.channel()
        queue = self.queue(channel, queue_type="quorum")
        self.send(channel, queue, ["failed", "fresh"])
        channel.basic_reject(channel.basic_get(queue)[0].delivery_tag)
        self.count(channel, queue)
        self.on.admin(f"topics unload {queue}")
        got = [channel.basic_get(queue) for _ in range(2)]
        self.assertEqual([(method.redelivered, properties.headers) for method, properties, _ in got], [(True, {"x-delivery-count": 1}), (False, None)])

    def test_a_reset_of_the_cursor_replays_the_messages_that_an_open_channel_has_acknowledged(self):
        channel = self.channel()
        queue = self.queue(channel)
        self.send(channel, queue, range(3))
        self.assertEqual(self.drain(channel, queue), list("012"))
        self.on.admin(f"topics reset-cursor {queue} -s amqp --time 1h")
        self.assertEqual(self.drain(channel, queue), list("012"))

    def test_the_dead_letter_policy_takes_rejected_and_endlessly_requeued_messages(self):
        self.on.admin("namespaces set-dead-letter-policy public/default --max-redeliver-count 1")
        channel = self.channel()
        for durable in (True, False):
            queue = self.queue(channel, durable)
            self.send(channel, queue, ["rejected", "requeued"])
            for requeue in (False, True, True):
                channel.basic_reject(channel.basic_get(queue)[0].delivery_tag, requeue=requeue)
            self.assertEqual(self.drain(channel, queue), [])
            letters = f"{queue}-amqp-DLQ"
            wait_for(lambda letters=letters: letters in self.on.run("admin topics list public/default") and self.on.backlog(letters, "dead-letters") == 2)

    def test_the_topic_of_a_queue_cannot_become_scalable(self):
        channel = self.channel()
        queue = self.queue(channel)
        self.on.admin(f"topics unload {queue}")
        for flags in ("", "--force"):
            self.assertIn("holds an AMQP queue", self.on.attempt(f"admin scalable-topics migrate {queue} {flags}").stderr)
            self.send(channel, queue, ["kept"])
            self.assertEqual(self.drain(channel, queue), ["kept"])

    def test_a_dead_letter_is_replayed_to_its_queue(self):
        channel = self.channel()
        letters = self.queue(channel)
        queue = self.queue(channel, dead_letter_exchange="", dead_letter_routing_key=letters)
        self.send(channel, queue, ["again"])
        channel.basic_reject(channel.basic_get(queue)[0].delivery_tag, requeue=False)
        wait_for(lambda: self.count(channel, letters) == 1)
        self.on.admin(f"topics replay-dead-letters {letters} -s amqp")
        self.assertEqual((self.drain(channel, queue), self.count(channel, letters)), (["again"], 0))

    def test_at_least_once_keeps_a_dead_letter_until_a_full_target_takes_it(self):
        channel = self.channel()
        letters = self.queue(channel, max_length=1, overflow="reject-publish")
        safe = {"queue_type": "quorum", "dead_letter_strategy": "at-least-once", "overflow": "reject-publish"}
        queue = self.queue(channel, message_ttl=0, dead_letter_exchange="", dead_letter_routing_key=letters, **safe)
        self.send(channel, queue, range(3))
        wait_for(lambda: self.count(channel, letters) == 1)
        self.assertEqual(sorted(Inbox(channel, letters, auto_ack=True).bodies(3)), list("012"))

    def test_an_imported_limit_waits_for_its_dead_letter_queue_and_for_higher_policies(self):
        channel = self.channel()
        for queue in ("q-kept", "q-cut"):
            channel.queue_declare(queue, durable=True)
            self.send(channel, queue, "123")
        limit = {"name": "short", "pattern": "^q", "definition": {"max-length": 1, "dead-letter-exchange": "amq.fanout"}}
        others = [{"name": name, "pattern": name, "priority": 1, "definition": {"max-length": 9}} for name in ("x", "y", "z", "kept")]
        binding = {"source": "amq.fanout", "destination": "dead", "destination_type": "queue"}
        definitions = {"policies": [limit, *others], "queues": [{"name": "dead"}], "bindings": [binding]}
        self.assertEqual(self.on.call("any", "POST", "/api/definitions", definitions)[0], 200)
        self.assertEqual(self.drain(channel, "q-kept"), list("123"))
        self.assertEqual(sorted(Inbox(channel, "dead").bodies(2)), list("12"))

    def test_at_least_once_keeps_a_dead_letter_that_would_circle(self):
        channel = self.channel()
        letters = self.queue(channel)
        queue = self.queue(channel, queue_type="quorum", message_ttl=0, overflow="reject-publish", dead_letter_strategy="at-least-once", dead_letter_exchange="amq.direct")
        channel.queue_bind(queue, "amq.direct", queue)
        self.send(channel, queue, ["kept"])
        wait_for(lambda: "in a cycle" in (self.on.folder / "log").read_text() or self.on.backlog(queue, "amqp") == 0)
        self.assertEqual(self.on.backlog(queue, "amqp"), 1)
        channel.queue_bind(letters, "amq.direct", queue)
        self.assertEqual(Inbox(channel, letters).bodies(1), ["kept"])

    def test_a_declaration_over_http_postpones_the_expiry_of_a_queue(self):
        channel = self.channel()
        queue = self.queue(channel, expires=3_000)
        self.send(channel, queue, ["kept"])
        unused = self.queue(channel, expires=3_500)
        declaration = {"arguments": {"x-expires": 3_000}}
        wait_for(lambda: self.on.call("any", "PUT", f"/api/queues/%2F/{queue}", declaration) and unused not in self.on.text("/api/bindings"))
        self.assertEqual(self.drain(channel, queue), ["kept"])

    def test_a_policy_changes_the_timeout_of_a_running_consumer(self):
        channel = self.channel(f"{self.url}?heartbeat=1")
        queue = self.queue(channel, durable=False)
        Inbox(channel, queue)
        self.assertEqual(self.on.call("any", "PUT", "/api/policies/%2F/p", {"pattern": ".", "definition": {"consumer-timeout": 1}})[0], 201)
        with self.refused(406, "timed out"):
            wait_for(lambda: self.send(channel, queue, ["held"]))

    def test_the_markers_of_transactions_do_not_count_as_messages(self):
        channel = self.channel()
        queue = self.queue(channel)
        transactional = channel.connection.channel()
        transactional.tx_select()
        for _ in range(20):
            self.send(transactional, queue, range(2))
            transactional.tx_commit()
        self.assertEqual(self.count(channel, queue), 40)

    def test_a_consumer_that_holds_a_message_beyond_its_timeout_loses_its_channel(self):
        channel = self.channel(f"{self.url}?heartbeat=1")
        queue = self.queue(channel, consumer_timeout=1)
        self.send(channel, queue, ["slow"])
        inbox = Inbox(channel, queue)
        inbox.bodies(1)
        with self.refused(406, "timed out"):
            wait_for(lambda: self.count(channel, queue) < 0)
        self.assertEqual(self.drain(self.channel(), queue), ["slow"])
