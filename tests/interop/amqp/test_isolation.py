"""A client gains nothing by way of a virtual host, a declaration or its arguments."""

import json
import urllib.error
import urllib.request

import pika
from site_of_amqp import SOON, Case, Inbox, Stage, url_of, wait_for


class Isolation(Case):
    """The tests share a standalone, and each has a namespace of its own."""

    @classmethod
    def setUpClass(cls):
        cls.on = cls.enterClassContext(Stage()).secured("--amqp-port 0")

    def setUp(self):
        self.namespace = f"shop/{self.name()}"
        self.host = self.namespace.replace("/", "%2F")
        self.on.admin(f"namespaces create {self.namespace}")

    def url_for(self, role, actions=None, host=None):
        if actions:
            self.on.admin(f"namespaces grant-permission {self.namespace} --role {role} --actions {actions}")
        return url_of(self.on.process, host or self.host, f"any:token%3A{self.on.token_of(role)}")

    def test_a_virtual_host_admits_only_roles_with_some_permission_in_it(self):
        self.channel(self.url_for("shop")).queue_declare("jobs", durable=True)
        for host in (self.host, "shop%2Fabsent"):
            with self.assertRaisesRegex(pika.exceptions.ProbableAccessDeniedError, "530.*access to vhost"):
                self.connect(self.url_for("stranger", host=host))
            answer = self.on.open(f"/api/exchanges/{host}/amq.default/publish", {"routing_key": "jobs", "payload": ""}, self.on.token_of("stranger"))
            self.assertEqual(answer.status, 403)
            self.assertNotIn("jobs", answer.read().decode())
        self.on.admin(f"topics grant-permission {self.namespace}/jobs --role stranger --actions produce")
        self.send(self.channel(self.url_for("stranger")), "jobs", "x")

    def test_a_revoked_role_gives_back_the_message_that_it_holds(self):
        owner = self.channel(self.url_for("shop"))
        queue = self.queue(owner)
        self.send(owner, queue, "x")
        self.assertEqual(self.channel(self.url_for("worker", "produce,consume")).basic_get(queue)[2], b"x")
        self.on.admin(f"namespaces grant-permission {self.namespace} --role worker --actions produce")
        self.assertEqual(Inbox(owner, queue).bodies(1), ["x"])

    def test_a_declaration_grants_nothing_that_needs_another_permission(self):
        writer, owner = self.url_for("writer", "produce"), self.url_for("shop")
        self.on.admin(f"topics create {self.namespace}/payments")
        with self.refused(403, "consume"):
            self.channel(writer).queue_declare("payments", durable=True)
        self.assertEqual(self.on.admin(f"topics stats {self.namespace}/payments")["subscriptions"], {})

        self.on.admin(f"namespaces set-retention {self.namespace} --time 1h --size 10M")
        for beyond in ({}, {"max_age": "1h"}, {"max_age": "2h", "max_length_bytes": 1}, {"max_age": "1h", "max_length_bytes": 11 << 20}):
            with self.refused(403, "retention"):
                self.queue(self.channel(writer), queue_type="stream", **beyond)
        self.queue(self.channel(writer), queue_type="stream", max_age="1h", max_length_bytes=10 << 20)
        unlimited = self.queue(self.channel(owner), queue_type="stream")
        self.channel(writer).queue_declare(unlimited, durable=True, arguments={"x-queue-type": "stream"})

        self.on.text(f"/admin/v2/namespaces/{self.namespace}/autoTopicCreation", {"allowAutoTopicCreation": False})
        with self.refused(403, "automatic creation"):
            self.queue(self.channel(writer))
        self.queue(self.channel(writer), durable=False)
        self.queue(self.channel(owner))

    def delete_by_http(self, role, path):
        headers = {"authorization": f"Bearer {self.on.token_of(role)}"}
        request = urllib.request.Request(self.on.http + path, headers=headers, method="DELETE")
        try:
            return self.enterContext(urllib.request.urlopen(request, timeout=SOON)).status
        except urllib.error.HTTPError as refusal:
            return self.enterContext(refusal).status

    def test_grants_remove_no_queue_exchange_or_binding_of_another_role(self):
        owner = self.channel(self.url_for("billing", "produce,consume"))
        worker = self.url_for("worker", "produce,consume")
        for exchange in ("orders", "inner"):
            owner.exchange_declare(exchange, durable=True)
        owner.queue_declare("jobs", durable=True)
        owner.exchange_bind("inner", "orders", "k")
        owner.queue_bind("jobs", "inner", "k")
        self.send(owner, "k", ["before"], "orders")

        # Declaring what exists already does not make a role its creator.
        channel = self.channel(worker)
        channel.exchange_declare("orders", durable=True)
        channel.queue_declare("jobs", durable=True)
        channel.queue_bind("jobs", "inner", "k")
        for removal in (
            lambda channel: channel.queue_delete("jobs"),
            lambda channel: channel.queue_unbind("jobs", "inner", "k"),
            lambda channel: channel.exchange_unbind("inner", "orders", "k"),
            lambda channel: channel.exchange_delete("orders"),
        ):
            with self.refused(403, "needs an administrator or a rule"):
                removal(self.channel(worker))
        for path in ("queues/{}/jobs", "exchanges/{}/inner", "bindings/{}/e/inner/q/jobs/k"):
            self.assertEqual(self.delete_by_http("worker", "/api/" + path.format(self.host)), 403, path)
        subscription = f"/admin/v2/persistent/{self.namespace}/jobs/subscription/amqp?force=true"
        self.assertEqual(self.delete_by_http("worker", subscription), 405)
        self.send(owner, "k", ["after"], "orders")
        self.assertEqual(self.drain(channel, "jobs"), ["before", "after"])

        channel.queue_bind("jobs", "orders", "of the worker")
        channel.queue_unbind("jobs", "orders", "of the worker")
        channel.queue_bind("jobs", "orders", "of the worker")
        owner.queue_unbind("jobs", "orders", "of the worker")
        owner.exchange_delete("orders")
        owner.queue_delete("jobs")

    def test_another_roles_queue_is_deleted_if_it_is_auto_delete_or_with_a_rule_or_by_an_administrator(self):
        owner = self.channel(self.url_for("billing", "produce"))
        worker = self.channel(self.url_for("worker", "consume"))
        owner.queue_declare("passing", durable=True, auto_delete=True)
        worker.queue_delete("passing")
        self.on.admin(f"rules add {self.namespace} --role worker --operation delete --resource topic --name named")
        owner.queue_declare("named", durable=True)
        worker.queue_delete("named")
        self.assertEqual(self.delete_by_http("shop", f"/api/queues/{self.host}/{self.queue(owner)}"), 204)
        self.assertEqual(json.loads(self.on.text(f"/api/queues/{self.host}")), [])

    def test_a_queue_has_no_more_consumers_than_the_policies_allow(self):
        url = self.url_for("shop")
        self.on.admin(f"namespaces set-max-consumers-per-topic {self.namespace} --max 2")
        for durable in (True, False):
            channel = self.channel(url)
            queue = self.queue(channel, durable)
            first, _ = Inbox(channel, queue), Inbox(channel, queue)
            with self.refused(403, "maxConsumers"):
                Inbox(self.channel(url), queue)
            channel.basic_cancel(first.tag)
            Inbox(channel, queue)

    def test_a_transient_queue_obeys_the_rates_of_its_namespace(self):
        url = self.url_for("shop")
        self.on.text(f"/admin/v2/namespaces/{self.namespace}/dispatchRate", {"dispatchThrottlingRateInMsg": 2, "ratePeriodInSecond": 3600})
        channel = self.channel(url)
        queue = self.queue(channel, durable=False)
        self.send(channel, queue, range(5))
        self.assertEqual(Inbox(channel, queue).bodies(2), ["0", "1"])
        self.assertEqual(self.count(channel, queue), 3)

        self.on.text(f"/admin/v2/namespaces/{self.namespace}/publishRate", {"publishThrottlingRateInByte": 1})
        throttled = self.queue(channel, durable=False)
        unconfirmed = self.connect(url).channel()
        self.send(unconfirmed, throttled, ["x" * 1000] * 3)
        # The broker has passed the messages to their queue when it answers a later method.
        unconfirmed.basic_qos()
        self.assertEqual(self.count(channel, throttled), 1)
        self.on.text(f"/admin/v2/namespaces/{self.namespace}/publishRate", {"publishThrottlingRateInByte": -1})
        wait_for(lambda: self.count(channel, throttled) == 3)

    def test_no_record_is_stored_that_cannot_be_read_back(self):
        channel = self.channel(self.url_for("shop"))
        channel.queue_declare("jobs", durable=True)
        for depth in range(100, 126):
            nested = {"a": json.loads("[" * depth + "]" * depth)}
            self.assertEqual(self.on.open(f"/api/bindings/{self.host}/e/amq.direct/q/jobs", {"arguments": nested}).status, 400)
            self.assertEqual(self.on.open(f"/admin/v2/namespaces/{self.namespace}/backlogQuota", nested).status, 412)
        channel.queue_bind("jobs", "amq.direct", "plain")
        self.assertIn("plain", self.on.run(f"backup export --namespace {self.namespace}"))
