"""The console's pages for Kafka's and AMQP's users in Chromium, with markup in names. Pictures are left in target/console."""

import json
import os
import re
import struct
import time
import unittest
import urllib.parse

import channels
import confluent_kafka as rdkafka
import pika
from confluent_kafka.admin import AdminClient, NewTopic
from playwright.sync_api import expect, sync_playwright
from stage import ROOT, SOON, Stage, clock_set_back_to, wait_for

MARKUP = '"><img id=planted src=x>{count}+%2F/é'

expect.set_options(timeout=SOON * 1000)


class Pages(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.on = on = cls.enterClassContext(Stage())
        (on.folder / "store").mkdir()
        on.broker("standalone --all-protocols --kafka-port 0 --amqp-port 0 --rocketmq-port 0 --openwire-port 0 --object-store store")
        cls.kafka = {"bootstrap.servers": on.process.told["kafka"], "log_level": 0}
        cls.browser = cls.enterClassContext(sync_playwright()).chromium.launch(executable_path=os.environ["MAGNETAR_CHROMIUM"])

    def setUp(self):
        self.page = self.enterContext(self.browser.new_context()).new_page()
        self.errors = []
        self.page.on("pageerror", lambda error: self.errors.append(error.message))
        self.page.on("dialog", lambda dialog: dialog.accept())
        self.notice, self.main = self.page.locator("#notice"), self.page.locator("main")

    def tearDown(self):
        self.assertEqual(self.errors, [])

    def open(self, page, **parameters):
        self.page.goto(f"{self.on.http}/console/{page}?{urllib.parse.urlencode(parameters)}")

    def picture(self, name, text):
        """Checks that the page has a text and no planted markup, and that it fits a desktop and a phone."""
        expect(self.main).to_contain_text(re.compile(text))
        self.assertEqual(self.page.locator("#planted").count(), 0)
        for width, scheme in [(320, "dark"), (1200, "light")]:
            self.page.set_viewport_size({"width": width, "height": 800})
            self.page.emulate_media(color_scheme=scheme)
            self.page.screenshot(path=ROOT / f"target/console/{name}-{scheme}.png", full_page=True, caret="initial")
            self.assertLessEqual(self.page.evaluate("document.documentElement.scrollWidth"), width, name)

    def submit(self, title, fields=None, notice=None):
        form = self.main.locator(f"form[aria-label^={json.dumps(title)}]").first
        form.evaluate("form => form.closest('details')?.setAttribute('open', '')")
        for label, value in (fields or {}).items():
            if isinstance(value, list):
                form.get_by_role("combobox", name=label).select_option(*value)
            else:
                form.get_by_label(re.compile(f"^{label}")).fill(value)
        self.notice.evaluate("notice => notice.textContent = ''")
        form.get_by_role("button").click()
        if notice:
            expect(self.notice).to_contain_text(notice)

    def follow(self, name, heading):
        self.main.get_by_role("link", name=name, exact=True).first.click()
        expect(self.page.get_by_role("heading", level=1)).to_contain_text(heading)

    def channel(self):
        return channels.confirming(self.enterContext(channels.connect(self.on)))

    def listed_consumers(self, topic):
        """Returns a topic's number of consumers in the console's list, and in the total of `topics list --sort`."""
        self.open("topics", match=topic)
        summary = json.loads(self.on.text(f"/admin/v2/broker-stats/summary?match={topic}"))
        return int(self.page.locator("tbody td").last.inner_text()), summary["total"]["consumers"]

    def test_a_partitioned_topic_is_listed_with_all_its_partitions_before_its_first_use(self):
        self.on.admin("topics create-partitioned-topic fresh -p 6")
        for parameters, text in (({}, "This partition has no stored messages."), ({"offset": 0}, "has no messages yet")):
            self.open("messages", topic="fresh", partition=2, **parameters)
            expect(self.main).to_contain_text(text)
        self.open("topics", match="fresh")
        self.picture("unused-topic", "public/default/fresh 6 partitions never used")
        self.assertIn("public/default/fresh", self.on.run("admin top --once --limit 100"))
        self.on.send("fresh-partition-4", "a")
        self.open("topics", match="fresh")
        expect(self.page.locator("tbody th")).to_have_text(["public/default/fresh 6 partitions"])

    def test_a_queue_shows_its_rates_and_only_the_consumers_that_it_has(self):
        channel = self.channel()
        channel.queue_declare("jobs", durable=True)
        for number in range(5):
            channel.basic_publish("", "jobs", str(number))
        self.assertEqual(self.listed_consumers("jobs"), (0, 0))
        self.open("queue", name="jobs")
        expect(self.main).to_contain_text("No consumers.")
        channel.basic_qos(prefetch_count=2)
        next(channel.consume("jobs"))
        consumers = self.page.get_by_role("region", name="Consumers").locator("tbody tr")
        expect(consumers.locator("td:first-of-type")).to_have_text(["2"])
        self.picture("queue-consumers", r"Consumers1Messages in/s[\d.]+Messages out/s[\d.]+Acknowledged/s0")
        self.assertEqual(self.listed_consumers("jobs"), (1, 1))

    def test_kafka_members_count_once_and_a_group_that_is_behind_is_not_green(self):
        self.on.admin("topics create-partitioned-topic views -p 12")
        settings = {"group.id": "counters", "enable.auto.commit": False, "heartbeat.interval.ms": 100}
        members = [rdkafka.Consumer(self.kafka | settings) for _ in range(2)]
        for member in members:
            self.addCleanup(member.close)
            member.subscribe(["views"])
        wait_for(lambda: [member.poll(0) or len(member.assignment()) for member in members] == [6, 6])
        for member in members:
            member.commit(offsets=[rdkafka.TopicPartition("views", own.partition, 0) for own in member.assignment()], asynchronous=False)
        wait_for(lambda: self.listed_consumers("views") == (2, 2), lambda: self.listed_consumers("views"))
        self.open("topic", topic="views")
        state = self.page.get_by_role("region", name="Kafka group counters").locator(".state")
        expect(state).to_have_class("state good")

        self.on.run("client produce views -m old", **clock_set_back_to(time.time() - 600))
        self.open("topic", topic="views")
        self.picture("group-behind", r"it is behind: the oldest of them was published \d+ min ago")
        expect(state).to_have_class("state")
        self.assertFalse(self.on.admin("topics why views counters")["flowing"])

    def test_messages_are_chosen_by_partition_offset_time_and_binary_key(self):
        self.on.admin("topics create-partitioned-topic meters -p 2")
        producer = rdkafka.Producer(self.kafka | {"linger.ms": 1000})
        keys = [struct.pack(">i", 42), struct.pack(">q", -7), b"\x00\x01meter-7", b"\xff\x00\x9c", MARKUP]
        for number in range(10):
            producer.produce("meters", json.dumps({"reading": number}), key=keys[number // 2], partition=number % 2)
        self.assertEqual(producer.flush(SOON), 0)

        def column(name):
            return self.page.locator(f".messages .{name}")

        self.open("messages", topic="meters")
        expect(column("offset")).to_have_count(10)
        self.page.get_by_label("From offset").fill("3")
        self.page.get_by_role("button", name="Search").click()
        expect(self.main).to_contain_text("choose a partition")
        self.page.get_by_label("Partition").select_option("1")
        self.page.get_by_role("button", name="Search").click()
        expect(column("value")).to_have_text(['{"reading": 7}', '{"reading": 9}'])
        expect(column("offset")).to_have_text(["3", "4"])
        for parameters, text in (({"offset": 6}, "offsets go from 0 to 5"), ({"offset": "x"}, "whole number"), ({"since": "2999-01-01 08:15"}, "0 matches")):
            self.open("messages", topic="meters", partition=1, **parameters)
            expect(self.main).to_contain_text(text)

        self.open("messages", topic="meters", partition=0, since="1h")
        expect(column("key")).to_have_text(["42 int32", "-7 int64", r"\x00\x01meter-7", "0xff009c", MARKUP])
        self.page.locator(".messages summary").first.click()
        self.picture("kafka-messages", "key 0x0000002a")
        self.page.get_by_role("link", name="0x0000002a").click()
        expect(column("key")).to_have_text(["42 int32"] * 2)

    def test_one_flag_prints_how_to_connect_with_each_protocol(self):
        lines = dict(self.on.process.stdout.readline().split()[:2] for _ in range(5))
        self.assertEqual(list(lines), ["Console", "Pulsar", "Kafka", "AMQP", "RocketMQ"])
        pika.BlockingConnection(pika.URLParameters(lines["AMQP"])).close()
        self.assertTrue(AdminClient(dict([lines["Kafka"].split("=")])).list_topics(timeout=SOON).brokers)

    def test_a_queue_and_an_exchange_are_declared_bound_used_and_deleted(self):
        queue, exchange, channel = f"q{MARKUP}", f"e{MARKUP}", self.channel()
        self.open("queues")
        self.submit("Declare a queue", {"Name": queue, "Arguments": "[1]"}, "enter an object")
        self.submit("Declare a queue", {"Name": queue, "Arguments": '{"x-max-length": 9}'}, "The queue was declared.")
        self.submit("Declare a queue", {"Name": "parked"}, "The queue was declared.")
        self.submit("Declare an exchange", {"Name": exchange, "Type": ["topic"]}, "The exchange was declared.")
        self.picture("queues", "x-max-length=9")
        self.follow(queue, "Queue ")
        self.submit("Bind", {"Exchange": exchange, "Routing key": f"{MARKUP}.*"}, "The queue was bound.")
        self.submit("Publish", {"Payload": "one", "Properties": '{"correlation_id": "c-7"}'}, "The message was published.")
        self.picture("queue", r"Ready\s*1")
        self.follow(exchange, "Exchange ")
        self.submit("Test a routing key", {"Routing key": f"{MARKUP}.eu"})
        expect(self.page.locator("#route")).to_have_text(f"The message would reach {queue}")
        self.picture("exchange", "Bindings")
        self.submit("Publish", {"Routing key": "other", "Payload": "lost"}, "reached no queue")
        self.submit("Publish", {"Routing key": f"{MARKUP}.eu", "Payload": "two"}, "The message was published.")
        self.follow(queue, "Queue ")
        self.follow("Its topic", "public/default/")
        self.picture("topic-of-queue", "ready 2unacknowledged 0consumers 0")
        self.follow("Messages", "public/default/")
        self.picture("amqp-messages", "amqp.correlation_id=c-7")

        self.open("queue", name=queue)
        self.submit("Move messages", {"To the queue": "parked", "Number": "1"}, "Moved 1, and 1 are left.")
        self.assertEqual(channel.basic_get("parked", auto_ack=True)[2], b"one")
        self.submit("Purge", notice="The queue was purged.")
        self.assertEqual(channel.queue_declare(queue, passive=True).method.message_count, 0)
        self.submit("Unbind", notice="The binding was removed.")
        expect(self.main).to_contain_text("No bindings.")
        self.submit("Delete", notice="The queue was deleted.")
        self.follow(exchange, "Exchange ")
        self.submit("Delete", notice="The exchange was deleted.")
        expect(self.main).not_to_contain_text(MARKUP)

    def test_the_dead_letters_of_a_queue_with_any_name_are_found_and_replayed(self):
        channel = self.channel()
        channel.queue_declare("failures", durable=True)
        channel.exchange_bind("amq.headers", "amq.fanout")
        channel.queue_bind("failures", "amq.headers")
        channel.queue_declare("invoices", durable=True, arguments={"x-dead-letter-exchange": "amq.fanout"})
        channel.basic_publish("", "invoices", "two books")
        channel.basic_reject(channel.basic_get("invoices")[0].delivery_tag, requeue=False)
        wait_for(lambda: channel.queue_declare("failures", passive=True).method.message_count)
        self.open("dead-letters")
        self.picture("dead-letter-queues", "failures")
        self.follow("failures", "failures")
        self.page.get_by_role("button", name="Replay all").click()
        expect(self.notice).to_have_text("Replayed 1.")
        self.assertEqual(wait_for(lambda: channel.basic_get("invoices", auto_ack=True)[2]), b"two books")

    def test_a_kafka_group_is_found_previewed_reset_and_deleted(self):
        admin = AdminClient(self.kafka)
        admin.create_topics([NewTopic("prices", 2, config={"cleanup.policy": "compact"})])["prices"].result(SOON)
        producer = rdkafka.Producer(self.kafka)
        for number in range(10):
            producer.produce("prices", "1", key=str(number), partition=number % 2)
        self.assertEqual(producer.flush(SOON), 0)
        consumer = rdkafka.Consumer(self.kafka | {"group.id": MARKUP})
        self.addCleanup(consumer.close)
        consumer.commit(offsets=[rdkafka.TopicPartition("prices", 0, 4), rdkafka.TopicPartition("prices", 1, 3)], asynchronous=False)

        self.open("topic", topic="prices")
        self.picture("kafka-topic", "lag 3.*cleanup.policy=compact")
        wait_for(lambda: self.open("readers") or MARKUP in self.main.inner_text())
        self.picture("readers", r"3\d+ s0Kafka grouppublic/default/prices")
        self.follow(MARKUP, "Kafka group")
        self.submit("Preview a reset", {"Move to": ["earliest"]})
        expect(self.page.get_by_role("region", name="Preview").locator("tbody tr")).to_have_text(["0015", "1025"])
        self.picture("reader", "Lag in messages3")
        self.submit("Apply the reset", notice="The reader was reset.")
        self.assertEqual(consumer.committed([rdkafka.TopicPartition("prices", 0)], SOON)[0].offset, 0)
        self.submit("Delete", notice="The reader was deleted.")
        self.assertEqual(self.on.admin("readers list prices")["readers"], [])

    def test_a_subscription_is_paused_and_resumed(self):
        consumer = self.on.client.subscribe("held", MARKUP)
        self.open("reader", topic="held", name=MARKUP)
        self.submit("Pause", notice="The reader was paused.")
        self.on.send("held", "a")
        self.open("reader", topic="held", name=MARKUP)
        self.picture("paused-reader", "Lag in messages1.*delivery is paused")
        self.submit("Resume", notice="The reader was resumed.")
        self.assertEqual(consumer.receive(SOON * 1000).data(), b"a")

    def test_a_transaction_is_named_by_its_id_and_aborted_with_a_button(self):
        on = self.on
        consumer = on.client.subscribe("ledger", "audit")
        for page, parameters in (("topic", {"topic": "ledger"}), ("transactions", {})):
            producer = rdkafka.Producer(self.kafka | {"transactional.id": f"{page}<img id=planted>", "transaction.timeout.ms": 300_000})
            producer.init_transactions(SOON)
            producer.begin_transaction()
            producer.produce("ledger", "open")
            self.assertEqual(producer.flush(SOON), 0)
            on.send("ledger", [page])
            wait_for(lambda page=page: f"{page}<img" in on.admin("topics why ledger audit")["because"], lambda: on.admin("topics why ledger audit"))
            self.open(page, **parameters)
            self.picture(f"abort-on-{page}", f"{page}<img")
            self.submit("Abort", notice="The transaction was aborted.")
            message = consumer.receive(SOON * 1000)
            consumer.acknowledge(message)
            self.assertEqual(message.data().decode(), page)

    def test_a_backup_is_made_and_a_failed_verification_is_no_success(self):
        self.on.admin("topics create-subscription saved -s s")
        self.on.send("saved", "abc")
        self.open("backups")
        self.submit("Back up now", notice="The backup was made.")
        self.picture("backups", "last complete backup of the cluster began")
        self.submit("Verify", notice="The backup was verified.")
        for file in (self.on.folder / "store").rglob("*"):
            if file.is_file() and "manifest" not in str(file):
                file.unlink()
        self.submit("Verify", notice=re.compile(r"^(?!Sending|The backup was verified).+"))

    def test_the_registry_replication_and_the_mirror_have_pages(self):
        schema = {"schema": json.dumps({"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"}]})}
        self.on.text(f"/schema-registry/public/default/subjects/{urllib.parse.quote(MARKUP, safe='')}/versions", schema)
        self.open("schemas")
        self.follow(MARKUP, "Schemas")
        self.picture("schemas", r'Version 1[\s\S]*"name": "Order"')
        self.open("replication")
        self.picture("replication", "No matching topic is replicated")
        self.open("mirror")
        self.picture("mirror", "mirrors no Kafka cluster")

    def test_an_upgrade_is_finalised(self):
        self.on = on = self.enterContext(Stage())
        etcd = on.etcd()
        on.bookie(etcd, "b")
        on.broker(f"broker {etcd} --ensemble 1 --write-quorum 1 --ack-quorum 1")
        on.put_in_etcd("/magnetar/format-version", b"4")
        self.open("cluster")
        self.picture("upgrade", "The upgrade is not finalised")
        self.submit("Finalise the upgrade", notice="The upgrade was finalised.")
        expect(self.main).to_contain_text("No upgrade waits")
