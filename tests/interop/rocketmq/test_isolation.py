"""Replies and held messages reach only the clients that may see them."""

import json
import re
import struct
import unittest
from concurrent.futures import ThreadPoolExecutor

import confluent_kafka as rdkafka
import pulsar
from site_of_rocketmq import (
    NO_PERMISSION,
    SOON,
    STANDALONE,
    Client,
    Refused,
    Stage,
    wait_for,
)
from stage import password_of

HOLDING_LOGS = ("__rocketmq_delayed", "__rocketmq_half")
DELIVER_REPLY = 326


class Isolation(unittest.TestCase):
    def secured(self, *roles):
        """Starts a standalone on which each role has an access key. All but `stranger` may produce in shop/eu."""
        self.on = on = self.enterContext(Stage())
        self.write_keys(*roles)
        on.secured("--rocketmq-port 0 --rocketmq-keys keys")
        for role in set(roles) - {"stranger"}:
            on.admin(f"namespaces grant-permission shop/eu --role {role} --actions produce")
        return on

    def write_keys(self, *roles):
        (self.on.folder / "new-keys").write_text("".join(f"key-{role} secret-{role} {role} shop/eu\n" for role in roles))
        (self.on.folder / "new-keys").replace(self.on.folder / "keys")

    def client(self, role):
        return self.enterContext(Client(self.on.process, f"secret-{role}", AccessKey=f"key-{role}"))

    def refusal(self, act):
        with self.assertRaises(Refused) as caught:
            act()
        return caught.exception

    def test_a_role_without_permissions_is_refused_whatever_it_requests(self):
        self.secured("stranger")
        stranger = self.client("stranger")
        for code in (*range(1_000), *range(200_050, 200_060)):
            self.assertEqual(self.refusal(lambda code=code: stranger.request(code, {})).code, NO_PERMISSION, code)

    def test_a_reply_goes_only_to_the_role_that_has_announced_the_requesters_id(self):
        on = self.secured("requester", "responder", "rival", "stranger")
        requester, responder, rival, stranger = map(self.client, ("requester", "responder", "rival", "stranger"))

        def reply():
            responder.request(324, b"answer", producerGroup="p", topic="replies", properties="REPLY_TO_CLIENT\x01id\x02")

        requester.join(producers=["p"], name="id")
        self.assertEqual(self.refusal(lambda: stranger.join(producers=["a"], name="id")).code, NO_PERMISSION)
        rival.join(producers=["a"], name="id")
        self.assertIn("not connected", self.refusal(reply).remark)
        on.admin("namespaces revoke-permission shop/eu --role rival")
        with ThreadPoolExecutor() as pool:
            replied = pool.submit(reply)
            length, header_length = struct.unpack(">II", requester.stream.read(8))
            header = json.loads(requester.stream.read(header_length))
            self.assertEqual((header["code"], requester.stream.read(length - 4 - header_length)), (DELIVER_REPLY, b"answer"))
            response = json.dumps({"code": 0, "flag": 1, "opaque": header["opaque"]}).encode()
            requester.socket.sendall(struct.pack(">II", 4 + len(response), len(response)) + response)
            replied.result()
        self.refusal(rival.join)
        self.assertEqual(rival.asked + stranger.asked, [])

    def test_a_removed_access_key_ends_the_connections_that_have_used_it(self):
        self.secured("kept", "removed")
        kept, removed, switched = self.client("kept"), self.client("removed"), self.client("removed")
        for client in (kept, removed, switched):
            client.join(producers=["p"])
        switched.secret, switched.credentials = kept.secret, kept.credentials
        switched.join()
        self.write_keys("kept")
        self.assertEqual(removed.stream.read(), b"")
        self.assertEqual(switched.stream.read(), b"")
        kept.send("t", "x")

    def test_held_messages_are_out_of_reach_of_every_protocol(self):
        on = self.enterContext(Stage()).broker(f"{STANDALONE} --kafka-port 0")
        client = self.enterContext(Client(on.process))
        on.admin("namespaces set-max-topics-per-namespace public/default --max 1")
        client.send("t", "plain")
        client.send("t", "delayed", TIMER_DELAY_SEC=3_600)
        half = client.send_half("t", "half")

        self.assertNotIn("__rocketmq", on.run("admin topics list public/default"))
        everything = on.client.subscribe(re.compile("persistent://public/default/.*"), "all", initial_position=pulsar.InitialPosition.Earliest)
        self.assertEqual(everything.receive(SOON * 1000).data(), b"plain")
        kafka = rdkafka.Producer({"bootstrap.servers": on.process.told["kafka"], "log_level": 0})
        self.assertEqual(list(kafka.list_topics(timeout=SOON).topics), ["t"])
        for log in HOLDING_LOGS:
            self.assertRaises(pulsar.AuthorizationError, on.client.subscribe, log, "s")
            self.assertRaises(pulsar.AuthorizationError, on.client.create_producer, log)
            for line in (f"client browse {log}", f"admin topics clear-backlog {log} -s rocketmq"):
                self.assertIn("internal to the brokers", on.attempt(line).stderr)
            self.assertIn("internal to the brokers", on.attempt(f"admin topics terminate {log}").stderr)
            self.assertIn("delayed", on.run(f"admin topics why {log} rocketmq"))
            self.assertEqual(on.admin(f"topics subscriptions {log}"), ["rocketmq"])
        for line in ("clear-backlog public/default", "clear-backlog public/default -s rocketmq", "unsubscribe public/default -s rocketmq"):
            on.admin(f"namespaces {line}")
        for log in HOLDING_LOGS:
            subscriptions = on.admin(f"topics stats {log}")["subscriptions"]
            self.assertEqual({name: stats["msgBacklog"] for name, stats in subscriptions.items()}, {"rocketmq": 1})
        client.decide(half, True)
        wait_for(lambda: "half" in client.bodies("t"))

        everything.close()
        on.admin("topics delete-partitioned-topic t --force")
        on.admin("namespaces delete public/default")


class Parking(unittest.TestCase):
    def test_a_deleted_users_delayed_message_is_kept_for_an_administrator_and_holds_up_no_other(self):
        on = self.enterContext(Stage()).with_users("--rocketmq-port 0")
        parked = "shop/eu/%DLQ%PARKED_MESSAGES"

        def log_in(user):
            return self.enterContext(Client(on.process, AccessKey=user, SecurityToken=password_of(user)))

        owner = log_in("owner")
        owner.create("t")
        for user, action in (("leaver", "produce"), ("reader", "consume")):
            on.add_user(user)
            on.admin(f"namespaces grant-permission shop/eu --role {user} --actions {action}")
        leaver = log_in("leaver")
        leaver.send("t", "of the leaver", TIMER_DELAY_SEC=3, REAL_TOPIC="persistent://shop/eu/forged")
        self.assertEqual(on.call("admin", "DELETE", "/admin/v2/users/leaver")[0], 204)
        owner.send("t", "of the owner", TIMER_DELAY_SEC=3)
        self.assertEqual(wait_for(lambda: owner.bodies("t")), ["of the owner"])
        (letter,) = wait_for(lambda: owner.messages("%DLQ%PARKED_MESSAGES"))
        self.assertEqual(letter.properties["DEAD_LETTER_REASON"], 'the user "leaver" was deleted')
        self.assertNotIn("rocketmq.sender", str(on.browse(parked) + on.browse("shop/eu/t")))
        path = "/admin/v2/persistent/shop/eu/%25DLQ%25PARKED_MESSAGES"
        self.assertEqual(on.call("reader", "DELETE", f"{path}/subscription/dead-letters")[0], 403)
        self.assertEqual(on.call("reader", "POST", "/admin/v2/namespaces/shop/eu/clearBacklog/dead-letters")[0], 204)
        on.admin("namespaces set-message-ttl shop/eu --messageTTL 3600")
        self.assertEqual(on.call("admin", "GET", f"{path}/messageTTL?applied=true")[1], 0)
        on.admin(f"topics replay-dead-letters {parked} -s dead-letters")
        self.assertEqual(owner.bodies("t"), ["of the owner", "of the leaver"])


class Retries(unittest.TestCase):
    def test_the_permission_for_a_group_covers_only_the_retries_of_topics_that_the_role_may_read(self):
        on, retries = self.enterContext(Stage()).with_users("--rocketmq-port 0 --rocketmq-delay-levels 1,1,1"), "%RETRY%g"
        clients = {}
        for user, topic in (("payer", "payroll"), ("analyst", "clicks")):
            on.add_user(user)
            on.admin(f"rules add shop/eu --role {user} --operation all --resource topic --name {topic}")
            on.admin(f"rules add shop/eu --role {user} --operation read --resource group --name '*'")
            clients[user] = self.enterContext(Client(on.process, AccessKey=user, SecurityToken=password_of(user)))
        payer, analyst = clients.values()
        # A producer cannot choose the topic under whose permissions its message is retried.
        payer.send("payroll", "salary", RETRY_TOPIC="clicks")
        payer.request(36, group="g", offset=payer.messages("payroll")[0].physical, delayLevel=1, originTopic="payroll")
        (retried,) = wait_for(lambda: payer.messages(retries))
        for name, attempt in {
            "pull": lambda: analyst.pull(retries),
            "pop": lambda: analyst.pop(retries),
            "skip": lambda: analyst.commit(retries, 1),
            "acknowledge": lambda: analyst.acknowledge(retries, 0),
            "send back": lambda: analyst.request(36, group="g", offset=retried.physical, delayLevel=-1),
            "forge": lambda: analyst.send(retries, "raise", RETRY_TOPIC="payroll"),
            "send without a topic": lambda: analyst.send(retries, "raise"),
        }.items():
            with self.subTest(name), self.assertRaisesRegex(Refused, "may not consume"):
                attempt()
        payer.send(retries, "again", RETRY_TOPIC="payroll")
        payer.commit(retries, 2)
        self.assertEqual((payer.bodies(retries), payer.offset(retries)), (["salary", "again"], 2))
        on.admin("rules add shop/eu --role payer --operation write --resource topic --name payroll --deny")
        with self.assertRaisesRegex(Refused, "may not"):
            payer.send(retries, "raise", RETRY_TOPIC="payroll")
