"""What the table of routes cannot show: rights within an answer, and over its time."""

import base64
import json
import time
import unittest

import pulsar
from schemas import ORDERS, avro
from stage import SOON, TOPICS, Stage, wait_for


class Rights(unittest.TestCase):
    def setUp(self):
        self.on = self.enterContext(Stage()).secured()
        self.shop = self.on.token_of("shop")
        self.on.admin("topics create-subscription shop/eu/orders -s s")
        self.on.send("shop/eu/orders", "a")
        self.on.send("hidden", ORDERS, schema=avro())

    def follow(self, role):
        following = self.on.spawn(f"client browse shop/eu/orders --follow -o raw --token-file {role}.jwt")
        self.assertEqual(following.stdout.readline(), "a\n")
        return following

    def test_only_a_superuser_can_give_a_forwarded_request_its_groups(self):
        details = base64.urlsafe_b64encode(b'{"groups":["root"],"host":null}').rstrip(b"=").decode()
        headers = {"x-original-principal": "shop", "x-original-details": details}
        self.assertEqual(self.on.open(f"{TOPICS}/hidden/stats", headers=headers).status, 200)
        self.assertEqual(self.on.open(f"{TOPICS}/hidden/stats", token=self.shop, headers=headers).status, 401)

    def test_following_ends_with_the_grant(self):
        self.on.token_of("reader")
        self.on.admin("topics grant-permission shop/eu/orders --role reader --actions consume")
        following = self.follow("reader")
        self.on.admin("topics revoke-permission shop/eu/orders --role reader")
        self.assertIn("may not consume", following.communicate(timeout=SOON)[1])

    def test_following_ends_with_the_token(self):
        self.on.token_of("shop", "--expires-in 6s")
        self.assertIn("expired", self.follow("shop").communicate(timeout=2 * SOON)[1])

    def test_a_client_that_replaces_its_token_just_after_the_expiry_keeps_its_connection(self):
        first = self.on.token_of("shop", "--expires-in 5s")
        expiry = json.loads(base64.urlsafe_b64decode(first.split(".")[1] + "=="))["exp"]
        late_requests = []

        def token():
            if time.time() >= expiry:
                late_requests.append(time.time())
            return self.shop if len(late_requests) > 1 else first

        def address():
            return self.on.admin("topics stats shop/eu/orders")["publishers"][0]["address"]

        logger = pulsar.FileLogger(pulsar.LoggerLevel.Warn, str(self.on.folder / "client.log"))
        client = pulsar.Client(self.on.service, pulsar.AuthenticationToken(token), logger=logger)
        self.addCleanup(client.close)
        producer = client.create_producer("shop/eu/orders")
        before = address()
        wait_for(lambda: len(late_requests) > 1)
        producer.send(b"b")
        self.assertEqual(address(), before)

    def test_a_summary_has_the_topics_of_its_tenant_only(self):
        for path in ("/admin/v2/tenants/shop/summary", "/admin/v2/namespaces/shop/eu/summary", "/console/topics?in=shop"):
            text = self.on.text(path, token=self.shop)
            self.assertTrue("orders" in text and "public" not in text, text)
        self.assertEqual(self.on.open("/console/messages?topic=hidden", token=self.shop).status, 403)

    def test_a_forged_letter_reads_no_schema_and_writes_no_message_elsewhere(self):
        forged = {"REAL_TOPIC": "persistent://public/default/hidden", "ORIGIN_SCHEMA_VERSION": "0"}
        self.on.send("shop/eu/orders", [bytes(4)], lambda _: {"properties": forged})
        seen = [self.on.browse(f"shop/eu/orders --token-file {role}.jwt")[1] for role in ("root", "shop")]
        self.assertEqual([letter["format"] for letter in seen], ["decoded", "hex"])
        sent = self.on.attempt(f"client send shop/eu/orders --edit {seen[0]['id']} -k k --replay -s s --token-file shop.jwt")
        self.assertIn("was not replayed", sent.stderr)

    def test_names_are_suggested_only_to_who_may_list_them(self):
        self.on.token_of("reader")
        self.on.admin("topics grant-permission shop/eu/order --role reader --actions consume")
        said = [self.on.attempt(f"admin topics stats shop/eu/order --token-file {role}.jwt").stderr for role in ("shop", "reader")]
        self.assertEqual([("HTTP 404" in line, "'orders'" in line) for line in said], [(True, True), (True, False)])

    def test_one_tenant_cannot_take_all_searches(self):
        path = "/admin/v2/persistent/shop/eu/orders/messages"
        held = [self.on.open(f"{path}?follow=true") for _ in range(17)]
        self.assertEqual([answer.status for answer in held], [200] * 16 + [429])
        self.on.text(f"{TOPICS}/hidden/messages")
        held[0].close()
        wait_for(lambda: self.on.open(path).status == 200)

    def test_a_page_of_another_site_changes_nothing(self):
        answer = self.on.open(f"{TOPICS}/hidden/terminate", {}, headers={"sec-fetch-site": "cross-site"})
        self.assertEqual(answer.status, 403)
