"""A publisher, a consumer and their queue on three brokers. MAGNETAR_CHAOS_ROUNDS asks for more kills than one."""

import base64
import concurrent.futures
import datetime
import json
import os
import signal
import threading
import time
import urllib.request

import pika
from site_of_amqp import Case, Inbox, Stage, url_of, wait_for


class Cluster(Case):
    def setUp(self):
        self.on = on = self.enterContext(Stage())
        self.etcd = etcd = on.etcd()
        self.bookie = on.bookie(etcd, "b0")
        quorums = "--ensemble 1 --write-quorum 1 --ack-quorum 1"
        self.line = f"broker {etcd} --bind 127.0.0.1 --broker-port 0 --http-port 0 --amqp-port 0 --lease 3 {quorums}"
        self.brokers = [on.serve(self.line) for _ in range(3)]
        on.connect(self.brokers[0])

    def owner_first(self, queue):
        owner = self.on.run(f"admin topics lookup {queue}")
        return sorted(self.brokers, key=lambda broker: broker.told["broker"] not in owner)

    def test_a_near_and_a_far_queue_share_the_prefetch_limit_of_a_channel(self):
        channel = self.channel(url_of(self.brokers[0]))
        by_owner = {}
        while len(by_owner) < 2:
            queue = self.queue(channel)
            by_owner[self.owner_first(queue)[0] is self.brokers[0]] = queue
        for queue in by_owner.values():
            self.send(channel, queue, range(200))
        channel.basic_qos(prefetch_count=2, global_qos=True)
        received = []
        for queue in by_owner.values():
            channel.basic_consume(queue, lambda _channel, method, *_: received.append(method))
        for settled in range(220):
            while len(received) < settled + 2:
                channel.connection.process_data_events(0.01)
            # A round trip to each queue stands for the work on a message.
            for queue in by_owner.values():
                self.count(channel, queue)
            channel.basic_ack(received[settled].delivery_tag)
        for queue in by_owner.values():
            self.assertGreater(sum(method.routing_key == queue for method in received[20:]), 60, queue)

    def flow(self, queue, publisher, consumer, disturb):
        """Publishes and consumes before, during and after `disturb`. Returns the confirmed and the received numbers."""
        confirmed, stop = [], threading.Event()

        def publish():
            channel = self.channel(url_of(publisher))
            while not stop.is_set():
                self.send(channel, queue, [len(confirmed)])
                confirmed.append(len(confirmed))

        channel, received = self.channel(url_of(consumer)), []
        channel.basic_qos(prefetch_count=20)
        channel.basic_consume(queue, lambda _channel, method, _, body: received.append(int(body)) or channel.basic_ack(method.delivery_tag))

        def receive_until(number):
            wait_for(lambda: channel.connection.process_data_events(0.05) or (publishing.done() and publishing.result()) or number in received)

        with concurrent.futures.ThreadPoolExecutor() as pool:
            publishing = pool.submit(publish)
            try:
                receive_until(50)
                disturb()
                receive_until(len(confirmed) + 50)
            finally:
                stop.set()
        receive_until(confirmed[-1])
        channel.connection.close()
        return confirmed, received

    def test_a_kill_of_the_owner_loses_no_confirmed_message(self):
        for _ in range(int(os.environ.get("MAGNETAR_CHAOS_ROUNDS", "1"))):
            queue = self.queue(self.channel(url_of(self.brokers[0])))
            owner, publisher, consumer = self.owner_first(queue)
            confirmed, received = self.flow(queue, publisher, consumer, owner.kill)
            self.assertEqual(list(dict.fromkeys(received)), confirmed)
            self.brokers = [publisher, consumer, self.on.serve(self.line)]
            self.on.connect(publisher)

    def test_queues_serve_new_clients_without_etcd_and_those_in_memory_end_with_their_broker(self):
        home, other = (self.channel(url_of(broker)) for broker in self.brokers[:2])
        queue = self.queue(home, durable=False)
        self.send(other, queue, ["kept"])
        durable = self.queue(home)
        for broker in self.brokers:
            self.send(self.channel(url_of(broker)), durable, ["before"])
        self.assertEqual(self.drain(home, durable), ["before"] * 3)
        self.on.etcd_process.send_signal(signal.SIGSTOP)
        # The outage lasts longer than a broker's lease, and than the time that a missing broker has to return.
        end = time.monotonic() + 15
        wait_for(lambda: time.monotonic() > end)
        for broker in self.brokers:
            channel = self.channel(url_of(broker))
            channel.queue_declare(durable, durable=True)
            self.send(channel, durable, ["during"])
            self.assertEqual(Inbox(channel, durable, auto_ack=True).bodies(1), ["during"])
            channel.connection.close()
        self.on.etcd_process.send_signal(signal.SIGCONT)
        wait_for(lambda: self.on.attempt("admin brokers list standalone").stdout.count("127.0.0.1") == 3)
        self.assertEqual(self.count(other, self.queue(other)), 0)
        self.assertEqual(self.drain(home, queue), ["kept"])
        self.brokers[0].kill()
        self.on.connect(self.brokers[1])
        wait_for(lambda: queue not in self.on.text("/api/bindings"))

    def damage(self, name):
        log = self.on.folder / "log"
        before = log.read_text().count("a record is unreadable")
        record = {"key": f"/magnetar/routing/public/default/{name}", "value": "{"}
        body = json.dumps({field: base64.b64encode(text.encode()).decode() for field, text in record.items()})
        urllib.request.urlopen(self.etcd.split("etcd:")[1] + "/v3/kv/put", body.encode()).close()
        wait_for(lambda: log.read_text().count("a record is unreadable") >= before + len(self.brokers))

    def test_a_damaged_binding_or_policy_refuses_messages_until_it_is_removed_or_replaced(self):
        self.url = url_of(self.brokers[0])
        channel = self.channel()
        channel.queue_declare("q", durable=True)
        channel.queue_bind("q", "amq.direct", "intact")
        self.damage("topics/q/amqp-bindings/damaged")
        with self.refused(406, "topics/q/amqp-bindings"):
            self.send(self.channel(), "other", ["refused"], "amq.direct")
        self.send(channel, "intact", ["routed"], "amq.direct")
        self.assertEqual(channel.queue_delete("q").method.message_count, 1)
        for method, body in (("DELETE", None), ("PUT", {"pattern": ".", "definition": {"max-length": 9}})):
            self.damage("amqp-policies/p")
            with self.refused(406, "amqp-policies/p"):
                self.send(self.channel(), "other", ["refused"], "amq.direct")
            with self.refused(406, "policy is corrupt"):
                self.queue(self.channel())
            self.assertEqual(self.on.call("any", method, "/api/policies/%2F/p", body)[0], 204)
            self.send(channel, self.queue(channel), ["accepted"], "amq.direct")

    def test_a_message_for_a_damaged_queue_or_exchange_is_not_dropped(self):
        channel = self.channel(url_of(self.brokers[0]))
        self.damage("topics/damaged")
        self.damage("amqp-exchanges/damaged")
        log = self.on.folder / "log"
        queue = self.queue(channel, message_ttl=0, dead_letter_exchange="damaged")
        self.send(channel, queue, ["kept"])
        with self.refused(406, "corrupt"):
            self.send(channel, "damaged", ["refused"])
        wait_for(lambda: "could not store a dead letter" in log.read_text())
        self.assertEqual(self.on.backlog(queue, "amqp"), 1)

    def test_a_broker_that_pauses_costs_its_consumer_no_auto_delete_queue(self):
        channel = self.channel(url_of(self.brokers[0]))
        channel.queue_declare("q", durable=True, auto_delete=True)
        owner, front, _ = self.owner_first("q")
        self.on.connect(owner)
        inbox = Inbox(self.channel(url_of(front)), "q")
        front.send_signal(signal.SIGSTOP)
        publisher = self.channel(url_of(owner))
        wait_for(lambda: publisher.queue_declare("q", passive=True).method.consumer_count == 0)
        self.send(publisher, "q", ["kept"])
        visitor = self.channel(url_of(owner))
        Inbox(visitor, "q")
        visitor.close()
        front.send_signal(signal.SIGCONT)
        self.assertEqual(inbox.bodies(1), ["kept"])

    def test_a_queue_that_moves_is_not_deleted_before_its_consumer_has_followed(self):
        for kind in ({"auto_delete": True}, {"arguments": {"x-expires": 1_000}}):
            with self.subTest(kind):
                queue = self.name()
                owner, front, _ = self.owner_first(queue)
                self.on.connect(owner)
                near, far = self.channel(url_of(owner)), self.channel(url_of(front))
                far.queue_declare(queue, durable=True, **kind)
                inbox = Inbox(far, queue)
                leaving = Inbox(near, queue)
                front.send_signal(signal.SIGSTOP)
                threading.Timer(2, front.send_signal, [signal.SIGCONT]).start()
                self.on.admin(f"topics unload {queue}")
                self.send(near, queue, ["kept"])
                near.basic_cancel(leaving.tag)
                wait_for(lambda inbox=inbox: inbox.poll() or not inbox.channel.consumer_tags)
                self.assertEqual([body for _, _, body in inbox], [b"kept"])

    def test_a_paused_broker_routes_by_a_binding_that_was_confirmed_meanwhile(self):
        paused = self.on.serve(self.line.replace("--lease 3", "--lease 60"))
        wait_for(lambda: len(self.on.admin("brokers list standalone")) == 4)
        channel = self.channel(url_of(self.brokers[0]))
        queue = self.queue(channel)
        stale = self.channel(url_of(paused))
        self.send(stale, "key", ["before"], "amq.direct")
        paused.send_signal(signal.SIGSTOP)
        os.waitpid(paused.pid, os.WUNTRACED)
        channel.queue_bind(queue, "amq.direct", "key")
        # The message is in the broker's socket when it resumes.
        threading.Timer(0.5, paused.send_signal, [signal.SIGCONT]).start()
        self.send(stale, "key", ["after"], "amq.direct")
        self.assertEqual(self.drain(channel, queue), ["after"])

    def test_a_move_neither_expires_nor_drops_the_messages_of_a_waiting_consumer(self):
        channel = self.channel(url_of(self.brokers[0]))
        for arguments, expiration in (({"message_ttl": 0}, None), ({"max_length": 1}, None), ({}, "0")):
            with self.subTest(arguments):
                dead = self.queue(channel)
                queue = self.queue(channel, dead_letter_exchange="", dead_letter_routing_key=dead, **arguments)
                owner, front, _ = self.owner_first(queue)
                self.on.connect(owner)
                publisher = self.channel(url_of(owner))
                inbox = Inbox(self.channel(url_of(front)), queue, auto_ack=True)
                front.send_signal(signal.SIGSTOP)
                threading.Timer(1, front.send_signal, [signal.SIGCONT]).start()
                self.on.admin(f"topics unload {queue}")
                self.send(publisher, queue, range(3), expiration=expiration)
                wait_for(lambda inbox=inbox, dead=dead: len(inbox.poll()) + self.count(channel, dead) >= 3)
                self.assertEqual(self.drain(channel, dead), [])

    def test_a_planned_move_stores_and_delivers_each_message_once(self):
        queue = self.queue(self.channel(url_of(self.brokers[0])))
        self.on.admin(f"topics create-subscription {queue} -s audit")
        owner, publisher, consumer = self.owner_first(queue)
        self.on.connect(publisher)

        def move():
            self.on.admin("namespaces unload public/default")
            owner.terminate()
            owner.wait()

        confirmed, received = self.flow(queue, publisher, consumer, move)
        self.assertEqual((received, self.on.backlog(queue, "audit")), (confirmed, len(confirmed)))

    def test_a_consumer_on_another_broker_keeps_its_messages_and_its_role_when_the_owner_stops(self):
        for stop in ("terminate", "kill"):
            queue = self.queue(self.channel(url_of(self.brokers[0])), single_active_consumer=True)
            owner, first, second = self.owner_first(queue)
            self.on.connect(first)
            active, standby = (Inbox(self.channel(url_of(broker)), queue) for broker in (first, second))
            self.send(active.channel, queue, range(5))
            active.bodies(5)
            # A purge returns when the cursor is durable, which then names both consumers.
            active.channel.queue_purge(queue)
            getattr(owner, stop)()
            owner.wait()
            self.send(standby.channel, queue, [5])
            self.assertEqual(active.bodies(6), list("012345"), stop)
            active.channel.basic_ack(0, multiple=True)
            active.channel.connection.close()
            self.send(standby.channel, queue, [6])
            self.assertEqual(standby.bodies(1), ["6"], stop)
            self.brokers = [first, second, self.on.serve(self.line)]

    def test_a_stream_answers_while_a_consumer_searches_slow_storage_for_a_time(self):
        channel = self.channel(url_of(self.brokers[0]))
        queue = self.queue(channel, queue_type="stream")
        since = datetime.datetime.now(datetime.UTC)
        self.send(channel, queue, range(3))
        self.on.admin(f"topics unload {queue}")
        self.assertEqual(self.count(channel, queue), 3)
        channel.basic_qos(prefetch_count=10)
        self.bookie.send_signal(signal.SIGSTOP)
        timeout = threading.Timer(10, self.bookie.send_signal, [signal.SIGCONT])
        timeout.start()
        self.addCleanup(timeout.cancel)
        inbox = Inbox(channel, queue, arguments={"x-stream-offset": since})
        self.assertEqual(self.count(channel, queue), 3)
        self.assertTrue(timeout.is_alive(), "the stream has waited for the bookie")
        self.bookie.send_signal(signal.SIGCONT)
        self.assertEqual(inbox.bodies(3), ["0", "1", "2"])

    def test_bindings_replies_and_transactions_work_through_any_broker(self):
        first, second, third = (self.channel(url_of(broker)) for broker in self.brokers)
        temporary, durable = self.queue(first, durable=False), self.queue(first)
        replies = Inbox(third, "amq.rabbitmq.reply-to", auto_ack=True)
        for number in range(20):
            second.queue_bind(temporary, "amq.direct", f"k{number}")
            self.send(third, f"k{number}", [number], "amq.direct", reply_to="amq.rabbitmq.reply-to")
            _, properties, body = second.basic_get(temporary, auto_ack=True)
            self.send(second, properties.reply_to, [body.decode()])
        self.assertEqual(replies.bodies(20), [str(number) for number in range(20)])
        self.send(first, durable, [0])
        for channel in (first, second, third):
            tx = channel.connection.channel()
            tx.tx_select()
            method, _, body = tx.basic_get(durable)
            self.send(tx, durable, [int(body) + 1])
            tx.basic_ack(method.delivery_tag)
            tx.tx_commit()
        self.assertEqual(self.drain(first, durable), ["3"])
        cancelled = []
        second.add_on_cancel_callback(cancelled.append)
        inbox = Inbox(second, temporary)
        self.brokers[0].kill()
        wait_for(lambda: inbox.poll() or cancelled)
        with self.assertRaises(pika.exceptions.UnroutableError):
            second.basic_publish("amq.direct", "k0", "x", mandatory=True)
