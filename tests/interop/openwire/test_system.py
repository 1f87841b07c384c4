"""OpenWire shares its queues, topics, users and limits with the other protocols."""

import json
import re
import unittest
from urllib.request import Request, urlopen

import pika
from jwcrypto import jwk, jwt
from jwcrypto.common import base64url_encode
from site_of_openwire import (
    STANDALONE,
    Program,
    Stage,
    password_of,
    receive,
    url_of,
    wait_for,
)

SCHEDULER = "topic://ActiveMQ.Scheduler.Management"


class OtherProtocols(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.on = cls.enterClassContext(Stage()).broker(f"{STANDALONE} --amqp-port 0")
        cls.jms = Program(cls.on)
        cls.jms.do(f"connect s {url_of(cls.on.process)}")

    def test_a_queue_is_the_queue_of_that_name_for_amqp(self):
        self.jms.do("send s orders bicycle region eu amount 700")
        address = self.on.process.told["amqp"]
        channel = self.enterContext(pika.BlockingConnection(pika.URLParameters(f"amqp://{address}"))).channel()
        channel.queue_declare("orders", durable=True)
        _, properties, body = channel.basic_get("orders", auto_ack=True)
        self.assertEqual((body, properties.headers["region"], properties.headers["amount"]), (b"bicycle", "eu", "700"))
        text = pika.BasicProperties(content_type="text/plain", correlation_id="c", headers={"region": "us", "amount": 2})
        channel.basic_publish("", "orders", "pencil", text)
        channel.basic_publish("", "orders", "raw")
        self.jms.do("consume s orders")
        self.assertEqual(self.jms.ask("receive s"), "text pencil {JMSCorrelationID=c, amount=2, region=us}")
        self.assertEqual(self.jms.ask("receive s"), "bytes raw {}")

    def test_a_poisoned_message_of_a_queue_that_amqp_has_declared_is_kept(self):
        address = self.on.process.told["amqp"]
        channel = self.enterContext(pika.BlockingConnection(pika.URLParameters(f"amqp://{address}"))).channel()
        url = f"{url_of(self.on.process)}?jms.redeliveryPolicy.maximumRedeliveries=0"
        self.jms.do(f"connect d {url_of(self.on.process)}", f"transact p {url}", "consume d ActiveMQ.DLQ")
        for queue in ("durable", "transient"):
            channel.queue_declare(queue, durable=queue == "durable")
            self.jms.do(f"send s {queue} {queue}", f"consume p {queue}")
            self.assertEqual(self.jms.ask("receive p"), f"text {queue} {{}}")
            self.jms.do("rollback p")
            self.assertRegex(self.jms.ask("receive d"), f"^text {queue} .*dlqDeliveryFailureCause=rejected")

    def test_a_partitioned_topic_is_the_topic_of_that_name_for_pulsar(self):
        self.on.admin("topics create-partitioned-topic events --partitions 3")
        consumer = self.on.client.subscribe("events", "pulsar")
        self.jms.do("consume s topic://events", "send s topic://events hello region eu")
        (message,) = receive(consumer, 1)
        self.assertEqual((message.data(), message.properties()["region"]), (b"hello", "eu"))
        self.assertEqual(self.jms.ask("receive s"), "text hello {region=eu}")
        self.on.send("events", list("abcdef"), lambda _: {"properties": {"from": "pulsar"}}, batch=2)
        self.assertEqual(sorted(self.jms.ask("receive s") for _ in range(6)), [f"bytes {text} {{from=pulsar}}" for text in "abcdef"])

    def test_an_offline_pattern_gets_the_first_message_of_a_topic_that_pulsar_creates(self):
        pattern = "Consumer.early.VirtualTopic.fresh.>"
        self.jms.do(f"connect w {url_of(self.on.process)}", f"consume w {pattern}", "close w")
        self.on.send("VirtualTopic.fresh.news", ["first"])
        # A consumer without a pattern would create the queue behind the message.
        self.jms.do(f"connect w {url_of(self.on.process)}", "consume w Consumer.early.VirtualTopic.fresh.news")
        self.assertEqual(self.jms.ask("receive w"), "bytes first {}")

    def test_copies_that_another_protocol_makes_with_the_same_properties_are_new_messages(self):
        consumer = self.on.client.subscribe("whole", "splitter")
        self.jms.do(f"connect f failover:({url_of(self.on.process)})", "consume f topic://parts", "send s topic://whole a,b step one")
        (message,) = receive(consumer, 1)
        self.on.send("parts", ["a", "b"], lambda _: {"properties": message.properties() | {"step": "two"}})
        self.assertEqual([self.jms.ask("receive f") for _ in range(2)], ["text a {step=two}", "text b {step=two}"])

    def test_a_policy_forwards_a_topics_messages_to_queues(self):
        definition = {"jms-forward-to": "queue://sales,queue://audit"}
        body = json.dumps({"pattern": "^sales$", "apply-to": "topics", "definition": definition}).encode()
        urlopen(Request(f"{self.on.process.told['http']}/api/policies/%2F/sales", body, method="PUT")).close()
        self.jms.do("send s topic://sales bicycle")
        for queue in ("sales", "audit"):
            self.jms.do(f"consume s {queue}")
            self.assertEqual(self.jms.ask("receive s"), "text bicycle {}")

    def test_what_is_not_supported_is_refused_with_the_reason(self):
        for line, expected in [
            ("send s topic://ActiveMQ.Scheduler.Management x", "MessageFormatException: AMQ_SCHEDULER_ACTION must be BROWSE"),
            (f"connect large {url_of(self.on.process)}", "ok"),
            ("send large jobs 17M", "the limit is 16777216"),
            (f"connect other {self.on.service.replace('pulsar', 'tcp')}", "JMSException"),
        ]:
            self.assertIn(expected, self.jms.ask(line))
        wait_for(lambda: "--openwire-port" in (self.on.folder / "log").read_text())
        self.jms.do("send s jobs 15M")


class Users(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.on = cls.enterClassContext(Stage())
        cls.on.run("token keys . --algorithm HS256")
        cls.on.with_users("--openwire-port 0 --auth-token-secret secret.key --auth-token-groups-claim groups")
        cls.jms = Program(cls.on)

    def setUp(self):
        self.jms.do(self.connect("owner", password_of("owner")))
        self.addCleanup(self.jms.do, f"send owner {SCHEDULER} x AMQ_SCHEDULER_ACTION REMOVEALL")

    def connect(self, session, password, user=None):
        return f"connect {session} {url_of(self.on.process)}?jms.userName={user or session}&jms.password={password}"

    def log_in_new_user(self, name, actions="produce"):
        self.on.add_user(name)
        self.on.admin(f"namespaces grant-permission shop/eu --role {name} --actions {actions}")
        self.jms.do(self.connect(name, password_of(name)))

    def repeat(self, session, queue):
        """Has a session send its own name every 50 ms."""
        self.jms.do(f"send {session} {queue} {session} AMQ_SCHEDULED_PERIOD 50 AMQ_SCHEDULED_REPEAT 100000")

    def received_before(self, session, queue):
        """Sends a marker to the queue that the session consumes, and returns the messages before it."""
        self.jms.do(f"send {session} {queue} marker")
        return list(iter(lambda: self.jms.ask(f"receive {session}"), "text marker {}"))

    def listing(self, session):
        """Returns the scheduled messages that the session sees, by their texts."""
        replies = self.jms.ask(f"temporary {session}")
        self.jms.do(f"send {session} {SCHEDULER} x AMQ_SCHEDULER_ACTION BROWSE JMSReplyTo {replies}")
        return {message.split()[1]: message for message in self.received_before(session, replies)}

    def senders_to(self, queue):
        """Returns the sessions whose repeating messages arrive while the owner's own one arrives five times."""
        self.received_before("reader", queue)
        senders = []
        while senders.count("owner") < 5:
            senders.append(self.jms.ask("receive reader").split()[1])
        return set(senders)

    def start_reading(self, queue):
        self.jms.do(self.connect("reader", password_of("owner"), "owner"), f"consume reader {queue}")
        self.repeat("owner", queue)

    def test_a_user_with_a_reserved_name_works_in_its_home(self):
        self.log_in_new_user("shop~till", "produce,consume")
        self.jms.do("send shop~till receipts paid")
        self.assertEqual(len(self.on.browse("shop/eu/receipts")), 1)

    def test_a_deleted_users_scheduled_messages_are_parked_for_an_administrator_and_not_for_a_namesake(self):
        self.start_reading("ticks")
        self.log_in_new_user("leaver")
        self.repeat("leaver", "ticks")
        self.jms.do("send leaver ticks later AMQ_SCHEDULED_DELAY 600000")
        wait_for(lambda: "leaver" in self.senders_to("ticks"))
        self.on.admin("users delete leaver")
        self.log_in_new_user("leaver", "produce,consume")
        self.assertEqual(self.senders_to("ticks"), {"owner"})
        self.assertEqual(self.listing("leaver"), {})
        self.jms.do(f"send leaver {SCHEDULER} x AMQ_SCHEDULER_ACTION REMOVEALL")
        self.assertIn("JMSSecurityException", self.jms.ask(f"send leaver {SCHEDULER} x AMQ_SCHEDULER_ACTION RESUMEALL"))

        listed = self.listing("owner")
        self.assertNotIn("MagnetarParked", listed["owner"])
        for text in ("leaver", "later"):
            self.assertIn('MagnetarParked=the user "leaver" was deleted, MagnetarSender=leaver', listed[text])
        job = re.search(r"scheduledJobId=([^,}]+)", listed["leaver"])[1]
        self.jms.do(f"send owner {SCHEDULER} x AMQ_SCHEDULER_ACTION RESUME scheduledJobId {job}")
        wait_for(lambda: "leaver" in self.senders_to("ticks"))
        listed = self.listing("owner")
        self.assertIn("MagnetarSender=owner", listed["leaver"])
        self.assertIn("MagnetarParked", listed["later"])

    def test_a_token_schedules_with_its_groups_until_their_grant_is_revoked(self):
        token = jwt.JWT({"alg": "HS256"}, {"sub": "member", "groups": ["team"]})
        token.make_signed_token(jwk.JWK(kty="oct", k=base64url_encode((self.on.folder / "secret.key").read_bytes())))
        grant = "namespaces grant-permission shop/eu --role team --actions produce"
        self.on.admin(grant)
        self.start_reading("tocks")
        self.jms.do(self.connect("member", f"token:{token.serialize()}", "shop/eu"))
        self.repeat("member", "tocks")
        wait_for(lambda: "member" in self.senders_to("tocks"))
        self.on.admin("namespaces revoke-permission shop/eu --role team")
        wait_for(lambda: self.senders_to("tocks") == {"owner"})
        self.on.admin(grant)
        self.assertEqual(self.senders_to("tocks"), {"owner"})
        self.jms.do(f"send owner {SCHEDULER} x AMQ_SCHEDULER_ACTION RESUMEALL")
        wait_for(lambda: "member" in self.senders_to("tocks"))
        self.assertIn("MagnetarSender=member", self.listing("owner")["member"])

    def test_the_grant_to_consume_deletes_only_the_roles_own_queues(self):
        self.log_in_new_user("cleaner", "produce,consume")
        self.jms.do("send owner theirs x", "send cleaner mine x", "delete cleaner mine")
        self.assertIn("JMSSecurityException", self.jms.ask("delete cleaner theirs"))
        self.assertEqual(self.on.backlog("shop/eu/theirs", "amqp"), 1)

    def test_a_user_works_in_its_home_and_only_as_its_rules_allow(self):
        on, jms, connect = self.on, self.jms, self.connect
        on.add_user("clerk")
        on.run("admin namespaces grant-permission shop/eu --role clerk --actions produce")
        self.assertIn("JMSSecurityException", jms.ask(connect("clerk", "wrong")))
        jms.do(connect("clerk", password_of("clerk")), "send clerk orders bicycle", "send clerk topic://events hello")
        for destination in ("orders", "topic://events", "Consumer.a.VirtualTopic.b"):
            self.assertIn("JMSSecurityException", jms.ask(f"consume clerk {destination}"))
        self.assertEqual(on.backlog("shop/eu/orders", "amqp"), 1)
        jms.do("consume owner orders")
        self.assertEqual(jms.ask("receive owner"), "text bicycle {}")

        # The clerk cancels only its own scheduled message.
        jms.do("send clerk orders cancelled AMQ_SCHEDULED_DELAY 600000", "send owner orders kept AMQ_SCHEDULED_PERIOD 50 AMQ_SCHEDULED_REPEAT 100000")
        jms.do("send clerk topic://ActiveMQ.Scheduler.Management x AMQ_SCHEDULER_ACTION REMOVEALL", "send clerk orders marker")
        wait_for(lambda: jms.ask("receive owner") == "text marker {}")
        self.assertIn("text kept", jms.ask("receive owner"))
