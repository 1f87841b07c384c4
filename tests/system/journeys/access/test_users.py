"""Stored users and rules from the command line: the first start, tenants, a cluster, backups, and secrets."""

import base64
import concurrent.futures
import json
import signal
import sys
import tarfile
import unittest
import urllib.request

import channels
import confluent_kafka as rdkafka
import pika
import pulsar
from stage import ROOT, SOON, Stage, password_of, wait_for

sys.path.append(str(ROOT / "tests/interop/rocketmq"))
from site_of_rocketmq import Client as RocketMq
from site_of_rocketmq import Refused

PORTS = "--kafka-port 0 --amqp-port 0 --rocketmq-port 0"
KEY_SECRET = "the-secret-of-a-key"
EVERYTHING = {"configure": ".*", "write": ".*", "read": ".*"}


def amqp(process, user, password=None):
    return pika.BlockingConnection(pika.URLParameters(f"amqp://{user}:{password or password_of(user)}@{process.told['amqp']}"))


def set_key(on, user):
    (on.folder / "key.txt").write_text(KEY_SECRET)
    on.admin(f"users set-access-key {user} {user}-key --secret-file key.txt")


class Cluster(Stage):
    """Brokers with etcd. The superuser `root` has a token and a password."""

    def start(self, brokers=1):
        self.metadata = self.etcd()
        self.bookie(self.metadata, "b")
        self.run("token keys . --algorithm HS256")
        self.token, self.variables["MAGNETAR_TOKEN_FILE"] = self.token_of("root"), "root.jwt"
        security = "--auth-token-secret secret.key --superusers root --auth-own-token root.jwt"
        line = f"broker {self.metadata} --ensemble 1 --write-quorum 1 --ack-quorum 1 --lease 60 --amqp-port 0 {security}"
        self.brokers = [self.broker(line).process for _ in range(brokers)]
        wait_for(lambda: len(self.admin("brokers list standalone")) == brokers)
        self.add_user("root", "--role root", home="public/default")
        return self

    def put_record(self, key, value):
        body = {name: base64.b64encode(text.encode()).decode() for name, text in (("key", key), ("value", json.dumps(value)))}
        urllib.request.urlopen(self.metadata.split("etcd:")[1] + "/v3/kv/put", json.dumps(body).encode(), SOON).close()


class Users(unittest.TestCase):
    maxDiff = None

    def publish_everywhere(self, on, user, password, topic="all"):
        logger = pulsar.FileLogger(pulsar.LoggerLevel.Warn, str(on.folder / "client.log"))
        client = pulsar.Client(on.service, pulsar.AuthenticationBasic(user, password), logger=logger)
        self.addCleanup(client.shutdown)
        channel = amqp(on.process, user, password).channel()
        self.channel = channel
        channel.confirm_delivery()
        channel.queue_declare("all", durable=True)
        channel.basic_publish("", "all", "amqp")
        client.create_producer(topic).send(b"pulsar")
        for mechanism in ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"):
            login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": mechanism, "sasl.username": user, "sasl.password": password}
            producer = rdkafka.Producer({"bootstrap.servers": on.process.told["kafka"]} | login)
            producer.produce("all", mechanism)
            self.assertEqual(producer.flush(SOON), 0)
        self.enterContext(RocketMq(on.process, AccessKey=user, SecurityToken=password)).send("all", "rocketmq")
        self.assertEqual(on.payloads(topic), ["amqp", "pulsar", "PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "rocketmq"])

    def test_one_flag_starts_a_secured_system_whose_first_user_works_with_every_protocol(self):
        on = self.enterContext(Stage()).broker(f"standalone --auth-admin-password new.txt {PORTS}")
        printed = [on.process.stdout.readline() for _ in range(7)]
        self.assertEqual([line.split()[0] for line in printed], ["The", "Commands", "Console", "Pulsar", "Kafka", "AMQP", "RocketMQ"])
        password = (on.folder / "new.txt").read_text().strip()
        self.assertEqual((on.folder / "new.txt").stat().st_mode & 0o777, 0o600)
        self.assertNotIn(password, "".join(printed))
        self.assertEqual(on.open("/admin/v2/tenants").status, 401)
        self.assertIn("admin", on.run(printed[1].split("magnetar ", 1)[1]))
        on.variables |= {"MAGNETAR_USER": "admin", "MAGNETAR_PASSWORD_FILE": "new.txt"}
        self.publish_everywhere(on, "admin", password)
        listed = on.admin("connections list --of-user admin")["items"]
        self.assertLessEqual({"pulsar", "amqp", "rocketmq"}, {connection["protocol"] for connection in listed})

        (on.folder / "next.txt").write_bytes("pass:wörd\r\n".encode("utf-16"))
        on.admin("users update admin --new-password-file next.txt")
        on.process.kill()
        on.process.wait()
        on.broker("standalone --auth-admin-password new.txt")
        self.assertEqual([on.call("admin", "GET", "/admin/v2/tenants", password=tried)[0] for tried in (password, "pass:wörd")], [401, 200])

    def test_the_administrator_of_a_tenant_gives_no_role_that_it_does_not_control(self):
        on = self.enterContext(Stage()).with_users()
        owner = "--user owner --password-file owner.txt"
        on.admin("namespaces grant-permission public/default --role clerk --actions consume")
        on.admin("topics create elsewhere")
        on.add_user("clerk", owner)
        self.assertEqual(on.admin("users get clerk")["role"], "tenant:shop/clerk")
        self.assertEqual(on.call("clerk", "GET", "/admin/v2/persistent/public/default/elsewhere/stats")[0], 403)
        for line, reason in (
            ("create thief --home shop/eu --role admin", "only a superuser may"),
            ("create thief --home public/default", "may not administer tenant public"),
            ("update clerk --role clerk", "only a superuser may"),
            ("update admin --new-password-file owner.txt", "does not exist"),
            ("create admin --home shop/eu", "in another tenant"),
            ("create clerk --home shop/eu", "exists"),
            ("delete admin", "does not exist"),
        ):
            self.assertIn(reason, on.attempt(f"admin users {line} {owner}").stderr, line)
        self.assertEqual([user["name"] for user in on.admin(f"users list {owner}")], ["clerk", "owner"])

        self.assertIn("is the home of users", on.attempt("admin namespaces delete shop/eu").stderr)
        on.admin("tenants delete shop --force")
        wait_for(lambda: on.call("clerk", "GET", "/admin/v2/clusters")[0] == 401)

    def with_two_tills(self, flags=""):
        """The administrators of `shop` and `bank` each create a user `till` under their tenant's name."""
        on = self.enterContext(Stage()).with_users(flags)
        on.admin("tenants create bank --allowed-clusters standalone")
        on.admin("namespaces create bank/eu")
        banker = on.add_user("banker", "--administrator", home="bank/eu")
        on.add_user("shop~till", "--user owner --password-file owner.txt")
        on.add_user("bank~till", banker, home="bank/eu")
        return on

    def test_two_tenants_each_have_a_user_till_that_works_with_every_protocol(self):
        on = self.with_two_tills(PORTS)
        for tenant, other in (("shop", "bank"), ("bank", "shop")):
            user = f"{tenant}~till"
            on.admin(f"namespaces grant-permission {tenant}/eu --role {user} --actions produce,consume")
            on.admin(f"rules add {tenant}/eu --role {user} --operation all --resource topic --name all")
            self.publish_everywhere(on, user, password_of(user), f"{tenant}/eu/all")
            self.assertEqual(on.call(f"{other}~till", "GET", f"/admin/v2/persistent/{tenant}/eu/all/stats")[0], 403)
            self.assertEqual(on.call(user, "GET", "/admin/v2/clusters", password=password_of(f"{other}~till"))[0], 401)

        self.assertEqual(on.call("owner", "POST", "/admin/v2/users/shop~till", {"administrator": True})[0], 204)
        self.assertEqual([on.call(user, "GET", "/admin/v2/namespaces/shop")[0] for user in ("shop~till", "bank~till")], [200, 403])
        self.assertEqual(on.call("owner", "DELETE", "/admin/v2/users/shop~till")[0], 204)
        self.assertEqual(on.call("owner", "GET", "/admin/v2/namespaces/shop/eu/permissions")[1], {})
        self.assertEqual(on.call("bank~till", "GET", "/admin/v2/persistent/bank/eu/all/stats")[0], 200)

    def test_a_tenant_can_neither_take_nor_probe_the_reserved_names_of_another(self):
        on = self.with_two_tills("--amqp-port 0")
        secret = {"secret": KEY_SECRET}
        self.assertEqual(on.call("banker", "PUT", "/admin/v2/users/bank~till/access-keys/bank~till", secret)[0], 204)

        def refusals(tenant, local):
            name = f"{tenant}~{local}"
            (on.folder / "users.toml").write_text(f'[users."shop/eu/{name}"]\n')
            responses = [
                on.call("owner", "PUT", f"/admin/v2/users/{name}", {"home": "shop/eu"}),
                on.call("owner", "PUT", f"/admin/v2/users/shop~till/access-keys/{name}", secret),
                on.call("owner", "PUT", f"/api/users/{name}", {"tags": ""}),
                on.call("owner", "POST", "/api/definitions", {"users": [{"name": name, "tags": ""}]}),
                on.attempt("apply -f users.toml --user owner --password-file owner.txt").stderr,
            ]
            return [str(response).replace(name, "NAME").replace(tenant, "TENANT") for response in responses]

        existing = refusals("bank", "till")
        for refusal in existing:
            self.assertIn("reserved for the tenant TENANT", refusal)
        self.assertEqual(refusals("bank", "absent"), existing)
        self.assertEqual(refusals("future", "till"), existing)
        self.assertIn("reserved for the tenant", on.attempt("admin users create bank~clerk --home shop/eu").stderr)
        self.assertIn("shop~banker", on.call("owner", "PUT", "/admin/v2/users/banker", {"home": "shop/eu"})[1]["reason"])
        self.assertEqual(on.call("owner", "PUT", "/admin/v2/users/ann@bank", {"home": "shop/eu"})[0], 204)

    def test_a_stored_user_keeps_a_name_that_is_reserved_for_another_tenant(self):
        on = self.enterContext(Stage()).with_users()
        on.add_user("former")
        export = on.run("backup export").replace("users/former", "users/bank%7Etill")
        (on.folder / "old.json").write_text(export.replace("former", "bank~till"))
        on.run("backup import old.json")
        self.assertEqual(on.call("admin", "POST", "/admin/v2/users/bank~till", {"password": password_of("bank~till")})[0], 204)
        self.assertEqual(on.call("bank~till", "GET", "/admin/v2/clusters")[0], 200)

    def test_a_grant_or_a_rule_for_all_reaches_no_user_of_another_tenant(self):
        on = self.enterContext(Stage()).with_users()
        on.admin("tenants create bank --allowed-clusters standalone")
        on.admin("namespaces create bank/x")
        on.admin("topics create shop/eu/t")
        on.add_user("billing", "--role tenant:shop/billing")
        on.add_user("namesake", "--role billing", home="bank/x")
        on.add_user("teller", "--role tenant:bank/teller", home="bank/x")

        def readers():
            return [user for user in ("billing", "namesake", "teller") if on.call(user, "GET", "/admin/v2/persistent/shop/eu/t/stats")[0] == 200]

        on.admin("namespaces grant-permission shop/eu --role billing --actions consume")
        self.assertEqual(readers(), ["billing"])
        on.admin("rules add shop/eu --role '*' --operation read --resource topic --name t")
        self.assertEqual(readers(), ["billing", "namesake"])
        on.admin("rules add shop/eu --role billing --operation all --resource topic --name t --deny")
        self.assertEqual(readers(), [])

    def test_a_revocation_that_succeeds_ends_the_access(self):
        on = self.enterContext(Stage()).with_users()
        on.admin("topics create-partitioned-topic shop/eu/t -p 2")
        on.add_user("clerk", "--role tenant:shop/clerk")
        for granted, revoked in (
            ("namespaces grant-permission shop/eu --role clerk", "namespaces revoke-permission shop/eu --role tenant:shop/clerk"),
            ("namespaces grant-permission shop/eu --role tenant:shop/clerk", "namespaces revoke-permission shop/eu --role clerk"),
            ("topics grant-permission shop/eu/t-partition-0 --role clerk", "topics revoke-permission shop/eu/t --role clerk"),
        ):
            on.admin(f"{granted} --actions consume")
            on.admin(revoked)
            self.assertEqual(on.call("clerk", "GET", "/admin/v2/persistent/shop/eu/t-partition-0/stats")[0], 403, revoked)
        on.admin("namespaces grant-permission shop/eu --role clerk --actions consume")
        self.assertIn("revoke it there", on.attempt("admin topics revoke-permission shop/eu/t --role clerk").stderr)

    def test_a_role_and_a_subscription_may_be_named_subscription(self):
        on = self.enterContext(Stage()).with_users()
        path = "/admin/v2/namespaces/shop/eu/permissions"
        on.admin("namespaces grant-permission shop/eu --role subscription --actions consume")
        self.assertEqual(on.call("owner", "GET", path)[1], {"subscription": ["consume"]})
        on.admin("namespaces revoke-permission shop/eu --role subscription")
        self.assertEqual(on.call("owner", "GET", path)[1], {})
        on.call("owner", "POST", f"{path}/subscription/subscription", ["ann", "bob"])
        on.call("owner", "DELETE", f"{path}/subscription/ann")
        self.assertEqual(on.call("owner", "GET", f"{path}/subscription")[1], {"subscription": ["bob"]})

    def test_a_partition_lists_the_grants_of_its_topic(self):
        on = self.enterContext(Stage()).with_users()
        on.admin("topics create-partitioned-topic shop/eu/t -p 2")
        on.admin("topics grant-permission shop/eu/t --role clerk --actions consume")
        for topic in ("t", "t-partition-1"):
            self.assertEqual(on.call("owner", "GET", f"/admin/v2/persistent/shop/eu/{topic}/permissions")[1], {"clerk": ["consume"]})

    def test_a_rule_that_denies_holds_for_a_deletion_and_for_an_escaped_name(self):
        on = self.enterContext(Stage()).with_users(PORTS)
        on.add_user("clerk")
        on.admin("namespaces grant-permission shop/eu --role clerk --actions consume,produce")
        amqp(on.process, "owner").channel().queue_declare("orders", durable=True)
        on.admin("rules add shop/eu --role clerk --operation read --resource topic --name orders --deny")
        with self.assertRaisesRegex(pika.exceptions.ChannelClosedByBroker, "403"):
            amqp(on.process, "clerk").channel().queue_delete("orders")
        on.admin("rules add shop/eu --role clerk --operation all --resource topic --prefix pay-partition- --deny")
        self.assertFalse(on.admin("access check shop/eu --of-user clerk --operation write --resource topic --name pay-partition=1")["allowed"])

    def test_dead_letters_are_denied_with_the_topic_that_they_can_come_from(self):
        on = self.enterContext(Stage()).with_users()
        on.admin("rules add shop/eu --role clerk --operation all --resource topic --name '*'")
        on.admin("rules add shop/eu --role clerk --operation all --resource topic --name orders --deny")
        question = "access check shop/eu --role clerk --operation read --resource topic --name"
        names = ("orders-eu-billing-DLQ", "orders-eu-partition-1-billing-RETRY", "orders-eu-DLQ")
        for step, expected in (
            ("topics create shop/eu/orders", [False, False, False]),
            ("topics create-partitioned-topic shop/eu/orders-eu -p 2", [True, True, False]),
            ("topics create-subscription shop/eu/orders -s eu-billing", [False, True, False]),
        ):
            on.admin(step)
            self.assertEqual([on.admin(f"{question} {name}")["allowed"] for name in names], expected, step)

    def test_the_same_password_again_closes_no_connection(self):
        on = self.enterContext(Stage()).with_users(PORTS)
        channel = amqp(on.process, "owner").channel()
        on.admin("users update owner --new-password-file owner.txt")
        self.assertEqual(len(on.admin("connections list --protocol amqp")["items"]), 1)
        channel.queue_declare("still-open")

    def test_of_two_users_with_one_name_at_most_one_is_created(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        line = f"broker {etcd} --bind 127.0.0.1 --broker-port 0 --http-port 0"
        brokers = [self.enterContext(Stage()).connect(on.serve(line)) for _ in range(2)]
        brokers[0].admin("namespaces create public/other")
        with concurrent.futures.ThreadPoolExecutor() as threads:
            for number in range(100):
                calls = [threads.submit(broker.call, "any", "PUT", f"/admin/v2/users/u{number}", {"home": home})
                         for broker, home in zip(brokers, ("public/default", "public/other"))]
                self.assertIn(sorted(call.result()[0] for call in calls), ([204, 409], [409, 409]))

    def test_parallel_grants_in_one_namespace_all_succeed(self):
        on = self.enterContext(Stage()).with_users()
        roles = [f"role{number}" for number in range(100)]
        path = "/admin/v2/namespaces/shop/eu/permissions"
        with concurrent.futures.ThreadPoolExecutor(20) as pool:
            statuses = set(pool.map(lambda role: on.call("admin", "POST", f"{path}/{role}", ["produce"])[0], roles))
        self.assertEqual(statuses, {204})
        self.assertCountEqual(on.call("admin", "GET", path)[1], roles)

    def broker_with_clerk(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        on.bookie(etcd, "b")
        on.run("token keys . --algorithm HS256")
        on.token, on.variables["MAGNETAR_TOKEN_FILE"] = on.token_of("root"), "root.jwt"
        security = "--auth-token-secret secret.key --superusers root --auth-own-token root.jwt --auth-admin-password admin.txt"
        on.broker(f"broker {etcd} --ensemble 1 --write-quorum 1 --ack-quorum 1 --lease 20 {PORTS} {security}")
        on.add_user("clerk", home="public/default")
        on.admin("namespaces grant-permission public/default --role clerk --actions consume,produce")
        on.admin("namespaces create public/other")
        on.admin("topics create t")
        login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "sasl.username": "clerk", "sasl.password": password_of("clerk")}
        return on, {"bootstrap.servers": on.process.told["kafka"], "log_level": 0} | login

    def test_an_outage_brings_back_no_access_that_an_idle_client_has_lost(self):
        on, _ = self.broker_with_clerk()
        rocket = self.enterContext(RocketMq(on.process, AccessKey="clerk", SecurityToken=password_of("clerk")))
        rocket.send("t", "allowed")
        on.admin("namespaces revoke-permission public/default --role clerk")
        # A message that expires in another namespace lets the time pass in which sessions check their permissions.
        channel = self.enterContext(pika.BlockingConnection(pika.URLParameters(
            f"amqp://admin:{(on.folder / 'admin.txt').read_text().strip()}@{on.process.told['amqp']}/other"))).channel()
        channel.queue_declare("timer", arguments={"x-message-ttl": 4_000})
        channel.basic_publish("", "timer", "tick")
        wait_for(lambda: channel.queue_declare("timer", passive=True).method.message_count == 0)
        on.etcd_process.send_signal(signal.SIGSTOP)
        self.assertRaisesRegex(Refused, "may not", rocket.send, "t", "revoked")

    def test_clients_at_work_go_on_when_etcd_hangs_after_a_change_of_policies(self):
        on, settings = self.broker_with_clerk()
        producer = rdkafka.Producer(settings)
        rocket = self.enterContext(RocketMq(on.process, AccessKey="clerk", SecurityToken=password_of("clerk")))
        consumer = self.enterContext(rdkafka.Consumer(settings | {"group.id": "g", "auto.offset.reset": "earliest", "enable.auto.commit": False}))
        consumer.subscribe(["t"])

        def works():
            producer.produce("t", "kafka")
            self.assertEqual(producer.flush(SOON), 0)
            rocket.send("t", "rocketmq")
            self.assertEqual([record.value() for record in consumer.consume(2, SOON)], [b"kafka", b"rocketmq"])
            consumer.commit(asynchronous=False)

        works()
        on.admin("namespaces grant-permission public/other --role anyone --actions consume")
        on.etcd_process.send_signal(signal.SIGSTOP)
        works()

    def test_a_user_keeps_its_permissions_until_the_deletion_of_its_home_succeeds(self):
        on = self.enterContext(Cluster()).start()
        on.admin("tenants create branch --allowed-clusters standalone")
        on.admin("namespaces create branch/home")
        on.add_user("ann", home="branch/home")
        permission = "/api/permissions/%2F/ann"
        self.assertEqual(on.call("root", "PUT", permission, EVERYTHING)[0], 201)
        on.put_record("/magnetar/deletions/branch", {"version": 99, "mode": "forced"})
        self.assertIn("cannot read a deletion mark", on.attempt("admin tenants delete branch --force").stderr)
        self.assertEqual(on.call("root", "GET", permission)[0], 200)
        # A broker that dies at the start of a deletion leaves this mark, and the leader resumes from it.
        on.put_record("/magnetar/deletions/branch", {"version": 1, "mode": "forced"})
        wait_for(lambda: "branch" not in on.admin("tenants list") and on.call("root", "GET", "/api/users/ann")[0] == 404)
        on.add_user("ann", home="public/default")
        self.assertEqual(on.call("root", "GET", permission)[0], 404)

    def test_a_user_with_a_damaged_record_can_be_deleted(self):
        on = self.enterContext(Cluster()).start()
        for kind in ("pattern-grants", "users"):
            on.add_user("ann", home="public/default")
            self.assertEqual(on.call("root", "PUT", "/api/permissions/%2F/ann", EVERYTHING)[0], 201)
            on.put_record(f"/magnetar/routing/public/default/{kind}/ann", "damaged")
            on.admin("users delete ann")
            self.assertEqual(on.call("ann", "GET", "/api/whoami")[0], 401)

    def test_a_user_can_be_deleted_while_the_deletion_of_another_namespace_waits(self):
        on = self.enterContext(Cluster()).start(brokers=2)
        on.admin("namespaces create public/old")
        on.admin("topics create-partitioned-topic public/old/wide -p 16")
        on.admin("topics create-subscription public/old/wide -s s")
        on.add_user("ann", home="public/default")
        self.assertEqual(on.call("root", "PUT", "/api/permissions/old/ann", EVERYTHING)[0], 201)
        on.brokers[0].send_signal(signal.SIGSTOP)
        on.put_record("/magnetar/deletions/public%2Fold", {"version": 1, "mode": "forced"})
        on.admin("users delete ann")
        self.assertEqual(on.call("ann", "GET", "/api/whoami")[0], 401)

    def test_a_client_with_an_http_url_and_a_token_reaches_unassigned_topics(self):
        on = self.enterContext(Cluster()).start(brokers=2)
        on.admin("namespaces grant-permission public/default --role clerk --actions produce")
        on.admin("topics create-partitioned-topic wide -p 16")
        logger = pulsar.FileLogger(pulsar.LoggerLevel.Warn, str(on.folder / "client.log"))
        client = pulsar.Client(on.http, pulsar.AuthenticationToken(on.token_of("clerk")), logger=logger)
        self.addCleanup(client.shutdown)
        client.create_producer("wide").send(b"a")
        self.assertEqual(on.payloads("wide"), ["a"])

    def test_no_change_but_its_deletion_takes_the_superuser_away(self):
        on = self.enterContext(Stage()).with_users("--amqp-port 0")
        clerk = on.add_user("clerk", "--administrator", home="public/default")
        for line, reason in (
            (f"namespaces delete public/default --force {clerk}", "only a superuser may"),
            ("namespaces delete public/default --force", "home of the superuser"),
            ("tenants delete public --force", "home of the superuser"),
            ("users update admin --role ops", "cannot give up its own role"),
        ):
            self.assertIn(reason, on.attempt(f"admin {line}").stderr, line)
        self.assertEqual(on.call("admin", "PUT", "/api/users/admin", on.call("admin", "GET", "/api/users/admin")[1])[0], 204)
        self.assertEqual(on.call("admin", "GET", "/admin/v2/tenants")[0], 200)

        on.admin("users delete admin")
        on.admin("users create admin --home shop/eu --user owner --password-file owner.txt")
        on.process.kill()
        on.process.wait()
        on.broker("standalone --auth-admin-password admin.txt")
        self.assertEqual(on.call("owner", "GET", "/admin/v2/namespaces/shop")[0], 200)

    def test_a_refusal_is_explained_and_a_rule_ends_it(self):
        on = self.enterContext(Stage()).with_users()
        clerk = on.add_user("clerk")
        on.admin("topics create shop/eu/orders")
        question = "access check shop/eu --of-user clerk --operation write --resource topic --name orders"
        self.assertIn("may not", on.attempt(f"client produce shop/eu/orders -m a {clerk}").stderr)
        self.assertRegex(on.run("admin access refusals --of-user clerk"), r"clerk +127.0.0.1 +\w+ .*shop/eu/orders +no grant or rule allows it")
        self.assertFalse(on.admin(question)["allowed"])
        allowing = on.admin("rules add shop/eu --role clerk --operation write --resource topic --prefix ord")
        on.run(f"client produce shop/eu/orders -m a {clerk}")
        denying = on.admin("rules add shop/eu --role '*' --operation all --resource topic --name orders --deny --host 127.0.0.1")
        self.assertEqual([(one["allowed"], one["reason"].split()[1]) for one in (on.admin(question), on.admin(f"{question} --host 127.0.0.1"))], [(True, allowing["id"]), (False, denying["id"])])
        self.assertNotEqual(on.attempt(f"client produce shop/eu/orders -m b {clerk}").returncode, 0)
        on.admin("topics grant-permission shop/eu/other --role clerk --actions consume")
        self.assertEqual([row["source"] for row in on.admin("access show --of-user clerk")], ["grant", "rule", "rule"])
        on.admin(f"rules remove shop/eu {denying['id']}")
        self.assertEqual(on.admin("rules list shop/eu"), [allowing])
        misspelt = allowing | {"efect": "deny"}
        self.assertEqual(on.call("owner", "POST", "/admin/v2/namespaces/shop/eu/rules", misspelt)[0], 400)

    def test_a_rule_protects_a_schema(self):
        on = self.enterContext(Stage()).with_users()
        on.add_user("clerk")
        on.admin("namespaces grant-permission shop/eu --role clerk --actions produce")
        on.admin("rules add shop/eu --role clerk --operation write --resource schema --name '*' --deny")
        path, schema = "/admin/v2/schemas/shop/eu/typed/schema", {"type": "STRING"}
        message = {"valueSchema": json.dumps(schema), "messages": [{"payload": "a"}]}
        attempts = lambda: [on.call("clerk", "POST", path, schema)[0], on.call("clerk", "POST", "/topics/persistent/shop/eu/typed", message)[0]]
        self.assertEqual(attempts(), [403, 403])
        on.call("owner", "POST", path, schema)
        self.assertEqual(attempts(), [403, 200])

    def test_every_broker_of_a_cluster_follows_a_change(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        on.bookie(etcd, "b")
        on.run("token keys . --algorithm HS256")
        on.token, on.variables["MAGNETAR_TOKEN_FILE"] = on.token_of("root"), "root.jwt"
        security = "--auth-token-secret secret.key --superusers root --auth-own-token root.jwt --auth-admin-password admin.txt"
        line = f"broker {etcd} --ensemble 1 --write-quorum 1 --ack-quorum 1 --lease 20 --amqp-port 0 {security}"
        other = on.serve(f"{line} --bind 127.0.0.1 --broker-port 0 --http-port 0")
        on.broker(line)
        wait_for(lambda: len(on.admin("brokers list standalone")) == 2)
        clerk = on.add_user("clerk", home="public/default")
        rule = on.admin("rules add public/default --role clerk --operation all --resource topic --name '*'")
        on.admin("topics create-partitioned-topic wide -p 16")
        del on.variables["MAGNETAR_TOKEN_FILE"]
        wait_for(lambda: on.attempt(f"admin topics partitioned-stats wide {clerk}").returncode == 0)
        on.variables["MAGNETAR_TOKEN_FILE"] = "root.jwt"

        connection = amqp(other, "clerk")
        (listed,) = on.admin("connections list --protocol amqp")["items"]
        self.assertEqual((listed["user"], listed["broker"]), ("clerk", other.told["http"]))
        on.admin(f"connections close {listed['id']}")
        wait_for(lambda: channels.is_closed(connection))
        for change in ("users update clerk --role clerk --administrator", "users update clerk --no-administrator", f"rules remove public/default {rule['id']}"):
            connection = amqp(other, "clerk")
            on.admin(change)
            wait_for(lambda connection=connection: channels.is_closed(connection), lambda change=change: change)
        with self.assertRaises(pika.exceptions.AMQPConnectionError):
            amqp(other, "clerk")
        self.assertIn("clerk", on.run("admin access refusals"))
        other.kill()
        partial = on.attempt("admin connections list")
        self.assertIn("does not respond", partial.stdout)
        self.assertEqual(partial.returncode, 3)

    def test_a_backup_has_the_users_and_the_rules_and_nothing_else_shows_a_secret(self):
        shared = self.enterContext(Stage()).folder
        (shared / "secrets.key").write_text("k" * 32)
        store = f"--object-store {shared}/store --secrets-key {shared}/secrets.key"
        old = self.enterContext(Stage())
        old.variables["RUST_LOG"] = "debug"
        old.with_users(f"{store} {PORTS}")
        old.add_user("clerk")
        set_key(old, "clerk")
        old.admin("rules add shop/eu --role clerk --operation write --resource topic --name orders")
        old.admin("topics create shop/eu/orders")
        shown = [old.call("clerk", "GET", "/admin/v2/clusters", password="a-wrong-password")]
        for body in ({"password": ["a-misplaced-password"]}, {"administrator": "a-misplaced-password"}, {"password": "token:a-misplaced-password"}):
            shown += [old.call("admin", "POST", "/admin/v2/users/clerk", body), old.call("admin", "PUT", "/api/users/other", body)]
        old.run("backup create")
        shown += [old.run("backup export")]
        paths = ["users", "users/clerk", "access?user=clerk", "connections", "refusals", "definitions", "namespaces/shop/eu", "brokers/configuration/runtime"]
        paths = [f"/admin/v2/{path}" for path in paths] + ["/api/users", "/api/definitions", "/console/users", "/metrics/"]
        answers = [old.call("admin", "GET", path) for path in paths]
        self.assertEqual([status for status, _ in answers], [200] * len(paths))
        old.run("bundle")
        with tarfile.open(old.folder / "magnetar-bundle.tar.gz") as bundle:
            shown += [bundle.extractfile(member).read() for member in bundle]
        wait_for(lambda: "PUT /admin/v2/users/clerk/access-keys/clerk-key" in (old.folder / "log").read_text())
        everything = str([shown, answers, (old.folder / "log").read_text()])
        self.assertRegex(everything, "audit.*PUT /admin/v2/users/clerk/access-keys/clerk-key")
        self.assertNotRegex(everything, rf"the-password-of|{KEY_SECRET}|a-wrong-password|a-misplaced|[\w+/]{{43}}=")

        new = self.enterContext(Stage())
        new.variables |= {"MAGNETAR_USER": "admin", "MAGNETAR_PASSWORD_FILE": "admin.txt"}
        new.broker(f"standalone --auth-admin-password admin.txt {store} {PORTS}")
        new.run("backup restore latest")
        self.assertEqual(new.admin("rules list shop/eu"), old.admin("rules list shop/eu"))
        self.assertEqual(new.call("clerk", "POST", "/topics/persistent/shop/eu/orders", {"messages": [{"payload": "a"}]})[0], 200)
        self.enterContext(RocketMq(new.process, KEY_SECRET, AccessKey="clerk-key")).send("orders", "b")
        self.assertEqual(new.payloads("shop/eu/orders"), ["a", "b"])
