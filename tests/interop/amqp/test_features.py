"""AMQP together with the other protocols, permissions, deletion, backups and the management API."""

import base64
import json
import os
import select
import socket
import urllib.error
import urllib.request

import confluent_kafka as rdkafka
import pika
import pulsar
from site_of_amqp import SOON, STANDALONE, Case, Inbox, Stage, receive, url_of, wait_for


def api(on, method, path, body=None, token=None):
    headers = {"authorization": f"Bearer {token}"} if token else {}
    request = urllib.request.Request(f"{on.http}/api/{path}", body and json.dumps(body).encode(), headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=SOON) as response:
            return json.loads(response.read() or str(response.status))
    except urllib.error.HTTPError as refusal:
        with refusal:
            return refusal.code


class WithOtherProtocols(Case):
    """The tests share a standalone, and each has queues of its own."""

    @classmethod
    def setUpClass(cls):
        cls.on = cls.enterClassContext(Stage()).broker(f"{STANDALONE} --kafka-port 0")
        cls.url = url_of(cls.on.process)

    def test_every_protocol_reads_what_the_others_wrote(self):
        on, ch = self.on, self.channel()
        queue = self.queue(ch)
        subscriber = on.client.subscribe(queue, "audit")
        self.send(ch, queue, ["amqp"], headers={"from": "rabbit"})
        on.send(queue, ["p0", "p1", "p2"], lambda _: {"properties": {"from": "pulsar"}}, batch=3, compression_type=pulsar.CompressionType.LZ4)
        kafka = {"bootstrap.servers": on.process.told["kafka"]}
        producer = rdkafka.Producer(kafka)
        producer.produce(queue, "kafka", headers={"from": "kafka"})
        self.assertEqual(producer.flush(SOON), 0)
        everything = ["amqp", "p0", "p1", "p2", "kafka"]
        inbox = Inbox(ch, queue)
        self.assertEqual(inbox.bodies(5), everything)
        self.assertEqual([properties.headers["from"] for _, properties, _ in inbox], ["rabbit", *["pulsar"] * 3, "kafka"])
        self.assertEqual(receive(subscriber, 1)[0].properties()["from"], "rabbit")
        reader = rdkafka.Consumer(kafka | {"group.id": "g"})
        self.addCleanup(reader.close)
        reader.assign([rdkafka.TopicPartition(queue, 0, 0)])
        self.assertEqual([message.value().decode() for message in reader.consume(5, SOON)], everything)
        for at in (0, 2):
            ch.basic_ack(inbox[at][0].delivery_tag)
        ch.close()
        on.admin(f"topics unload {queue}")
        self.assertEqual(self.drain(self.channel(), queue), ["p0", "p2", "kafka"])

    def test_the_dead_letter_of_a_large_compressed_message_fits_into_a_frame(self):
        on, ch = self.on, self.channel()
        target = self.queue(ch)
        source = self.queue(ch, message_ttl=0, dead_letter_exchange="", dead_letter_routing_key=target)
        size = (5 << 20) + 30_000
        on.send(source, ["x" * size], compression_type=pulsar.CompressionType.LZ4)
        self.assertEqual(len(Inbox(ch, target).bodies(1)[0]), size)
        self.assertLess(on.admin(f"topics stats {target}")["bytesInCounter"], 5 << 20)

    def test_a_copy_above_5_mib_is_moved_whole(self):
        on, ch = self.on, self.channel()
        source, target = self.queue(ch), self.queue(ch)
        # Zstandard shrinks this text, and the broker's LZ4 does not.
        body = base64.b64encode(os.urandom(4 << 20))[:(5 << 20) + 20_000]
        on.send(source, [body], compression_type=pulsar.CompressionType.ZSTD)
        on.run(f"admin queues move {source} --to {target}")
        self.assertEqual(len(Inbox(ch, target).bodies(1)[0]), len(body))

    def test_a_ttl_of_zero_outlasts_a_delay_in_the_broker_only_if_a_consumer_is_waiting(self):
        on, ch = self.on, self.channel()
        dead, timer = self.queue(ch), self.queue(ch, message_ttl=500)
        served, unserved = (self.queue(ch, dead_letter_exchange="", dead_letter_routing_key=dead) for _ in range(2))
        inbox = Inbox(ch, served, auto_ack=True)
        # An open transaction keeps the queue from reading the messages behind it.
        producer = rdkafka.Producer({"bootstrap.servers": on.process.told["kafka"], "transactional.id": "slow"})
        producer.init_transactions(SOON)
        producer.begin_transaction()
        producer.produce(served, "first")
        self.assertEqual(producer.flush(SOON), 0)
        self.send(ch, served, ["awaited"], expiration="0")
        self.send(ch, unserved, ["first"])
        self.send(ch, unserved, ["unwanted"], expiration="0")
        self.send(ch, timer, ["tick"])
        wait_for(lambda: self.count(ch, timer) == 0)
        producer.commit_transaction(SOON)
        late = Inbox(ch, unserved, auto_ack=True)
        wait_for(lambda: len(inbox.poll()) + len(late) + self.count(ch, dead) == 4)
        self.assertEqual(self.drain(ch, dead), ["unwanted"])

    def test_a_delayed_exchange_delivers_to_a_stock_client(self):
        channel = self.channel()
        channel.exchange_declare("later", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
        channel.queue_bind(queue := self.queue(channel), "later")
        for body, delay_ms in (("late", 3_600_000), ("soon", 100)):
            self.send(channel, "", [body], "later", headers={"x-delay": delay_ms})
        self.assertEqual(Inbox(channel, queue).bodies(1), ["soon"])

    def test_a_stream_on_an_older_topic_deletes_nothing_that_a_kafka_group_holds(self):
        on, ch = self.on, self.channel()
        on.admin("topics create events")
        group = rdkafka.Consumer({"bootstrap.servers": on.process.told["kafka"], "group.id": "g"})
        self.addCleanup(group.close)
        start = rdkafka.TopicPartition("events", 0, 0)
        self.assertEqual(group.get_watermark_offsets(start, SOON), (0, 0))
        group.commit(offsets=[start], asynchronous=False)
        on.send("events", ["x" * 100_000] * 30)
        ch.queue_declare("events", durable=True, arguments={"x-queue-type": "stream", "x-max-length-bytes": 1 << 20})
        # A topic applies its retention when it is loaded.
        on.admin("topics unload events")
        self.assertEqual(self.count(ch, "events"), 30)
        self.assertEqual(group.get_watermark_offsets(start, SOON), (0, 30))


class Names(Case):
    def test_objects_are_read_back_under_the_name_by_which_their_virtual_host_was_asked_for(self):
        on = self.enterContext(Stage()).broker(STANDALONE)
        for name in ("shop", "/shop", "public/shop", "default"):
            with self.subTest(name):
                host = name.replace("/", "%2F")
                api(on, "PUT", f"vhosts/{host}")
                for path in ("queues/{}/q", "exchanges/{}/x"):
                    api(on, "PUT", path.format(host))
                api(on, "PUT", f"policies/{host}/p", {"pattern": "^q", "definition": {"max-length": 1}})
                found = [api(on, "GET", path.format(host)) for path in ("queues/{}/q", "exchanges/{}/x", "policies/{}/p")]
                found += api(on, "GET", f"queues/{host}") + api(on, "GET", f"bindings/{host}")
                self.assertEqual({one["vhost"] for one in found} | {api(on, "GET", f"vhosts/{host}")["name"]}, {name})


class Closing(Case):
    def test_the_client_is_the_first_to_hang_up_after_its_close(self):
        on = self.enterContext(Stage()).broker(STANDALONE)
        host, port = on.process.told["amqp"].rsplit(":", 1)
        client = self.enterContext(socket.create_connection((host, int(port)), SOON))
        stream = self.enterContext(client.makefile("rb", buffering=0))

        def call(*methods):
            client.sendall(b"".join(pika.frame.Method(0, method).marshal() for method in methods))
            frame = b""
            while not (decoded := pika.frame.decode_frame(frame)[1]):
                frame += stream.read(1) or self.fail("the broker has hung up")
            return decoded.method

        client.sendall(pika.frame.ProtocolHeader().marshal())
        call()
        tune = call(pika.spec.Connection.StartOk({}, "PLAIN", "\0guest\0guest"))
        call(pika.spec.Connection.TuneOk(tune.channel_max, tune.frame_max, 0), pika.spec.Connection.Open("/"))
        self.assertIsInstance(call(pika.spec.Connection.Close(200, "done", 0, 0)), pika.spec.Connection.CloseOk)
        self.assertEqual(select.select([client], [], [], 0.02)[0], [])
        self.assertEqual(stream.read(1), b"", "a client that stays is disconnected later")


class Features(Case):
    def start(self, flags=""):
        self.on = self.enterContext(Stage()).broker(f"{STANDALONE} {flags}")
        self.url = url_of(self.on.process)
        return self.on, self.channel()

    def test_a_deleted_queue_leaves_its_topic_to_a_kafka_group_with_a_backlog(self):
        on, ch = self.start("--kafka-port 0")
        group = rdkafka.Consumer({"bootstrap.servers": on.process.told["kafka"], "group.id": "g"})
        self.addCleanup(group.close)
        for queue, offset in (("finished", 2), ("behind", 1)):
            ch.queue_declare(queue, durable=True)
            self.send(ch, queue, ["first", "second"])
            self.assertEqual(group.get_watermark_offsets(rdkafka.TopicPartition(queue, 0), SOON), (0, 2))
            group.commit(offsets=[rdkafka.TopicPartition(queue, 0, offset)], asynchronous=False)
            ch.queue_purge(queue)
            on.admin(f"topics unload {queue}")
            ch.queue_delete(queue, if_unused=True, if_empty=True)
        self.assertEqual(api(on, "GET", "queues"), [])
        self.assertEqual(json.loads(on.text("/admin/v2/persistent/public/default")), ["persistent://public/default/behind"])
        group.assign([rdkafka.TopicPartition("behind", 0)])
        self.assertEqual(group.poll(SOON).value(), b"second")

    def test_a_restored_backup_has_the_bindings_and_the_backlog_and_dead_letters_without_a_client(self):
        store = f"--object-store {self.enterContext(Stage()).folder}"
        old, ch = self.start(store)
        ch.exchange_declare("x", "topic", durable=True)
        ch.queue_bind(queue := self.queue(ch), "x", "a.*")
        ch.queue_declare("temporary", exclusive=True)
        dead = self.queue(ch)
        waiting = self.queue(ch, dead_letter_exchange="", dead_letter_routing_key=dead, message_ttl=4_000)
        self.send(ch, "a.b", ["before"], "x")
        self.send(ch, waiting, ["expires"])
        old.run("backup create")
        new, ch = self.start(store)
        new.run("backup restore latest")
        wait_for(lambda: len(api(new, "GET", "queues?disable_stats=true")) == 3)
        self.send(ch, "a.c", ["after"], "x")
        self.assertEqual((self.drain(ch, queue), Inbox(ch, dead).bodies(1)), (["before", "after"], ["expires"]))

    def test_definitions_are_imported_counted_and_exported(self):
        on, _ = self.start()
        shop = {"vhost": "shop", "durable": True, "auto_delete": False, "arguments": {}}
        binding = {"vhost": "shop", "source": "x", "destination": "a/b", "destination_type": "queue", "routing_key": "k", "arguments": {}}
        definitions = {"vhosts": [{"name": "shop"}], "exchanges": [shop | {"name": "x", "type": "direct"}], "queues": [shop | {"name": "a/b"}], "bindings": [binding]}
        policy = {"policies": [{"name": "far", "pattern": "", "definition": {"federation-upstream": "other"}}]}
        self.assertEqual((api(on, "POST", "definitions", definitions | policy), api(on, "GET", "vhosts/shop")), (400, 404))
        self.assertIn("skipped", api(on, "POST", "definitions", definitions))
        message = {"routing_key": "k", "payload": "hi", "payload_encoding": "string", "properties": {"headers": {"n": 1}}}
        self.assertEqual([api(on, "POST", "exchanges/shop/x/publish", message) for _ in range(2)], [{"routed": True}] * 2)
        (got,) = api(on, "POST", "queues/shop/a%2Fb/get", {"count": 1, "ackmode": "ack_requeue_true", "encoding": "auto"})
        self.assertEqual((got["payload"], got["properties"]), ("hi", {"headers": {"n": 1}}))
        self.channel(url_of(on.process, "shop")).basic_get("a/b")
        (counted,) = api(on, "GET", "queues/shop?page=1&use_regex=true&name=%5Ea.b")["items"]
        self.assertEqual([counted[f"messages{part}"] for part in ("", "_ready", "_unacknowledged")], [2, 1, 1])
        self.assertEqual(api(on, "GET", "definitions/shop")["bindings"], [binding | {"properties_key": "k"}])
        on.admin("namespaces delete public/shop --force")
        api(on, "PUT", "vhosts/shop")
        wait_for(lambda: api(on, "GET", "definitions/shop")["exchanges"] == [])

    def test_queues_and_bindings_are_in_the_console_the_diagnosis_and_the_metrics(self):
        on, ch = self.start()
        odd = '<b>"\\'
        for queue in ("jobs", odd):
            ch.queue_declare(queue, durable=True)
        self.assertIn("has no binding", on.admin("topics why jobs")["because"])
        ch.exchange_declare("work", "topic")
        ch.queue_bind("jobs", "work", "eu.#")
        self.assertIn('is bound to "work"', on.admin("topics why jobs")["because"])
        self.send(ch, "eu.north", range(30), "work")
        self.send(ch, "lost", "x", "work")
        diagnosis = "/admin/v2/persistent/public/default/jobs/subscription/amqp/why"
        self.assertIn("has no consumer; ready messages: 30,", on.text(diagnosis))
        ch.basic_qos(prefetch_count=2)
        Inbox(ch, "jobs").bodies(2)
        self.assertIn("higher prefetch; ready messages: 28, unacknowledged: 2", on.text(diagnosis))
        metrics = on.text("/metrics/").splitlines()
        for line in (
            'rabbitmq_queue_messages_ready{vhost="/",queue="jobs"} 28',
            'rabbitmq_queue_messages_unacked{vhost="/",queue="jobs"} 2',
            'rabbitmq_queue_messages_published_total{vhost="/",queue="jobs"} 30',
            r'rabbitmq_queue_consumers{vhost="/",queue="<b>\"\\"} 0',
            'magnetar_amqp_bindings{vhost="/"} 1',
            "magnetar_amqp_unroutable_messages_total{} 1",
        ):
            self.assertIn(line, metrics)
        page = on.text("/console/queues")
        for part in ("<td>28</td><td>2</td><td>1</td>", "<code>eu.#</code> → queue jobs", "&lt;b&gt;"):
            self.assertIn(part, page)
        self.assertNotIn("jobs", on.text("/console/queues?match=%3Cb"))

    def test_each_method_needs_its_permission(self):
        on = self.enterContext(Stage())
        on.secured("--amqp-port 0")
        roles = {"writer": "produce", "reader": "consume", "both": "produce,consume", "stranger": None}
        tokens = {role: on.token_of(role) for role in roles}
        for role, actions in roles.items():
            if actions:
                on.admin(f"namespaces grant-permission shop/eu --role {role} --actions {actions}")
        connections = {role: self.connect(url_of(on.process, "shop%2Feu", f"any:token%3A{token}")) for role, token in tokens.items() if roles[role]}
        queue = self.queue(connections["both"].channel())
        for allowed, act in (
            ("writer reader both", lambda ch: self.queue(ch)),
            ("writer reader both", lambda ch: ch.exchange_declare(self.name())),
            ("writer reader both", lambda ch: self.count(ch, queue)),
            ("writer both", lambda ch: ch.confirm_delivery() or self.send(ch, queue, "x")),
            ("reader both", lambda ch: ch.basic_get(queue)),
            ("reader both", lambda ch: Inbox(ch, queue)),
            ("reader both", lambda ch: ch.queue_purge(queue)),
            ("reader both", lambda ch: ch.queue_bind(queue, "amq.direct", self.name())),
            ("reader both", lambda ch: ch.queue_unbind(queue, "amq.direct", "k")),
            ("reader both", lambda ch: ch.queue_delete(self.queue(ch))),
            ("both", lambda ch: ch.queue_delete(self.queue(connections["both"].channel()))),
            ("both", lambda ch: self.queue(ch, dead_letter_exchange="x")),
            ("both", lambda ch: ch.exchange_delete("x")),
        ):
            for role, connection in connections.items():
                with self.subTest(role=role, line=act.__code__.co_firstlineno):
                    if role in allowed.split():
                        act(connection.channel())
                        continue
                    with self.refused(403):
                        act(connection.channel())
        self.assertEqual([api(on, "GET", "queues/shop%2Feu", token=token) for token in (None, tokens["stranger"])], [401, 403])
        self.assertEqual(api(on, "GET", "queues", token=tokens["stranger"]), [])
        login = base64.b64encode(f"any:token:{tokens['reader']}".encode()).decode()
        with urllib.request.urlopen(urllib.request.Request(f"{on.http}/api/whoami", headers={"authorization": f"Basic {login}"})) as answer:
            self.assertEqual(json.load(answer)["name"], "reader")
        with self.assertRaises(pika.exceptions.ProbableAuthenticationError):
            self.connect(url_of(on.process))

    def test_a_bare_token_is_accepted_as_a_password_and_as_a_new_secret(self):
        on = self.enterContext(Stage()).secured("--amqp-port 0")
        token = on.token_of("shop")
        channel = self.channel(url_of(on.process, "shop%2Feu", f":{token}"))
        channel.connection.update_secret(token, "renewal")
        self.send(channel, self.queue(channel), "x", user_id="shop")
        self.assertEqual(on.call("any", "GET", "/api/whoami", password=token)[1]["name"], "shop")
        self.assertEqual(on.call("any", "PUT", "/api/users/ann", {"password": token, "tags": ""}, password=on.token)[0], 201)
        self.assertEqual([on.call(user, "GET", "/api/whoami", password=token)[1]["name"] for user in ("ann", "any")], ["ann", "shop"])
        with self.assertRaises(pika.exceptions.ProbableAuthenticationError):
            self.connect(url_of(on.process, "shop%2Feu", f":{token[:-8]}"))
