"""Access ends with a role's last user, and removing it opens nothing to anybody else."""

import concurrent.futures
import json
import unittest

import pulsar
from access.test_users import EVERYTHING, Cluster
from confluent_kafka.admin import (
    AdminClient,
    ScramMechanism,
    UserScramCredentialDeletion,
)
from stage import SOON, Stage, password_of, wait_for

READ = {"resource": "topic", "name": "t", "operation": "read"}


class Site(unittest.TestCase):
    maxDiff = None

    def rest(self, method, path, body=None, user="admin"):
        status, answer = self.on.call(user, method, path if path.startswith("/") else f"/admin/v2/{path}", body)
        self.assertLess(status, 300, (path, answer))
        return answer

    def create(self, name, home="shop/eu", user="admin", **fields):
        self.rest("PUT", f"users/{name}", {"home": home, "password": password_of(name)} | fields, user)

    def reads(self, user, topic="shop/eu/t"):
        return self.on.call(user, "GET", f"/admin/v2/persistent/{topic}/stats")[0] == 200

    def set_admin_roles(self, tenant, roles):
        self.rest("POST", f"tenants/{tenant}", {"adminRoles": roles, "allowedClusters": ["standalone"]})

    def subscribes(self, user, subscription):
        logger = pulsar.FileLogger(pulsar.LoggerLevel.Warn, str(self.on.folder / "client.log"))
        client = pulsar.Client(self.on.service, pulsar.AuthenticationBasic(user, password_of(user)), logger=logger)
        try:
            client.subscribe("shop/eu/t", subscription, pulsar.ConsumerType.Shared)
        except pulsar.AuthorizationError:
            return False
        finally:
            client.close()
        return True


class Standalone(Site):
    def setUp(self):
        self.store = f"--object-store {self.enterContext(Stage()).folder}"
        self.on = self.enterContext(Stage()).with_users(f"--kafka-port 0 --amqp-port 0 {self.store}")
        for namespace in ("shop/eu", "public/default"):
            self.rest("PUT", f"persistent/{namespace}/t")


class DeletedUsers(Standalone):
    def grant_everything(self, role, user):
        for namespace in ("shop/eu", "public/default"):
            self.rest("POST", f"namespaces/{namespace}/permissions/{role}", ["consume"])
            self.rest("POST", f"persistent/{namespace}/t/permissions/{role}", ["produce"])
            self.rest("POST", f"namespaces/{namespace}/permissions/subscription/s", [role])
            self.rest("POST", f"namespaces/{namespace}/rules", READ | {"principal": role})
        self.rest("PUT", f"/api/permissions/%2F/{user}", EVERYTHING)
        self.set_admin_roles("public", [role, "other"])

    def delete_with_kafka(self):
        login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "sasl.username": "admin", "sasl.password": password_of("admin")}
        client = AdminClient({"bootstrap.servers": self.on.process.told["kafka"]} | login)
        mechanisms = (ScramMechanism.SCRAM_SHA_256, ScramMechanism.SCRAM_SHA_512)
        client.alter_user_scram_credentials([UserScramCredentialDeletion("ann", mechanism) for mechanism in mechanisms])["ann"].result(SOON)

    def test_no_way_to_delete_a_user_leaves_access_to_a_namesake(self):
        self.rest("PUT", "tenants/branch", {"allowedClusters": ["standalone"]})
        for way, home, delete in (
            ("command", "shop/eu", lambda: self.on.admin("users delete ann")),
            ("RabbitMQ", "shop/eu", lambda: self.rest("DELETE", "/api/users/ann")),
            ("Kafka", "public/default", self.delete_with_kafka),
            ("namespace", "branch/a", lambda: self.rest("DELETE", "namespaces/branch/a?force=true")),
            ("tenant", "branch/b", lambda: self.rest("DELETE", "tenants/branch?force=true")),
        ):
            with self.subTest(way):
                if home.startswith("branch"):
                    self.rest("PUT", f"namespaces/{home}")
                self.create("ann", home)
                self.grant_everything("ann", "ann")
                self.assertTrue(self.reads("ann"))
                delete()
                self.create("ann")
                left = self.rest("GET", "access?user=ann")
                self.rest("DELETE", "users/ann")
                self.assertEqual(left, [])
                self.assertEqual(self.rest("GET", "tenants/public")["adminRoles"], ["other"])

    def test_a_namesake_inherits_nothing_from_a_user_whose_role_was_changed_before_its_deletion(self):
        self.create("ann")
        self.grant_everything("ann", "ann")
        self.rest("POST", "users/ann", {"role": "leavers"})
        self.rest("DELETE", "users/ann")
        self.create("ann")
        self.assertEqual(self.rest("GET", "access?user=ann"), [])
        self.assertEqual(self.rest("GET", "tenants/public")["adminRoles"], ["other"])

    def test_a_role_keeps_its_access_from_before_its_first_user_until_its_last_one_goes(self):
        self.rest("POST", "namespaces/shop/eu/permissions/till", ["consume"])
        names = [f"till-{number}" for number in range(5)]
        for name in names:
            self.create(name, role="till")
        self.rest("DELETE", f"users/{names.pop()}")
        self.assertTrue(self.reads(names[0]))
        with concurrent.futures.ThreadPoolExecutor(len(names)) as pool:
            list(pool.map(lambda name: self.rest("DELETE", f"users/{name}"), names))
        self.assertEqual(self.rest("GET", "namespaces/shop/eu/permissions"), {})

    def test_the_name_of_a_tenants_user_never_passes_to_another_role(self):
        self.create("clerk", user="owner")
        self.create("deputy", user="owner", role="tenant:shop/clerk")
        self.create("namesake", "public/default", role="clerk")
        for namespace in ("shop/eu", "public/default"):
            self.rest("POST", f"namespaces/{namespace}/permissions/clerk", ["consume"])
        self.rest("POST", "namespaces/shop/eu/rules", READ | {"principal": "clerk"})
        self.rest("POST", "namespaces/public/default/permissions/tenant:shop%2Fclerk", ["consume"])
        self.rest("DELETE", "users/clerk", user="owner")
        self.assertEqual([self.reads(user) for user in ("deputy", "namesake")], [True, False])
        self.rest("DELETE", "users/deputy", user="owner")
        self.assertEqual([self.reads("namesake", topic) for topic in ("shop/eu/t", "public/default/t")], [False, True])
        self.create("clerk", user="owner")
        self.assertEqual(self.rest("GET", "access?user=clerk"), [])

        self.rest("POST", "namespaces/shop/eu/permissions/clerk", ["consume"])
        self.rest("DELETE", "users/namesake")
        self.assertTrue(self.reads("clerk"))

        self.set_admin_roles("shop", ["clerk"])
        for path in ("users/clerk", "namespaces/shop/eu?force=true"):
            self.assertEqual(self.on.call("owner", "DELETE", f"/admin/v2/{path}")[0], 403)
        self.rest("DELETE", "users/clerk")
        self.assertEqual(self.rest("GET", "tenants/shop")["adminRoles"], [])

    def test_a_deletion_lifts_no_denial_and_no_restriction(self):
        self.create("ann")
        self.create("bob")
        self.rest("POST", "namespaces/shop/eu/permissions/bob", ["produce", "consume"])
        self.rest("POST", "namespaces/shop/eu/permissions/subscription/billing", ["ann"])
        for rule in (
            READ | {"principal": "*"},
            READ | {"principal": "ann", "effect": "deny"},
            {"principal": "ann", "resource": "transactional-id", "name": "pay", "operation": "write"},
        ):
            self.rest("POST", "namespaces/shop/eu/rules", rule)
        self.rest("DELETE", "users/ann")

        def may(line):
            return json.loads(self.on.attempt(f"admin access check shop/eu {line} --output json").stdout)["allowed"]

        self.assertFalse(may("--role ann --operation read --resource topic --name t"))
        writing = "--role bob --operation write --resource transactional-id --name"
        self.assertEqual([may(f"{writing} {name}") for name in ("pay", "other")], [False, True])
        self.assertEqual([self.subscribes("bob", name) for name in ("billing", "other")], [False, True])


class InterruptedDeletion(Site):
    def test_the_user_is_locked_out_and_keeps_its_name_until_another_broker_has_finished(self):
        on = self.on = self.enterContext(Cluster()).start(brokers=2)
        on.add_user("ann", home="public/default")
        on.admin("namespaces grant-permission public/default --role ann --actions consume")
        grants = {"auth_policies": {"namespace_auth": {"ann": ["consume"]}}}
        on.put_record("/admin/policies/public/broken", grants | {"bundles": "damaged"})
        on.put_record("/admin/policies/public/unrelated", {"bundles": "damaged"})
        self.assertIn("/admin/policies/public/broken", on.attempt("admin users delete ann").stderr)
        self.assertEqual(on.call("ann", "GET", "/api/whoami")[0], 401)
        self.assertIn("is being deleted", str(on.call("root", "POST", "/admin/v2/users/ann", {"password": "another"})))

        on.brokers[1].terminate()
        on.brokers[1].wait()
        on.connect(on.brokers[0])
        on.put_record("/admin/policies/public/broken", grants)
        wait_for(lambda: on.call("root", "GET", "/admin/v2/users/ann")[0] == 404)
        for namespace in ("public/default", "public/broken"):
            self.assertEqual(on.admin(f"namespaces permissions {namespace}"), {})


class ClosedSubscriptions(Standalone):
    def test_a_subscription_without_roles_stays_closed_until_it_is_opened(self):
        on = self.on
        self.create("bob")
        self.create("pretender", role="magnetar:nobody")
        for role in ("bob", "magnetar:nobody"):
            self.rest("POST", f"namespaces/shop/eu/permissions/{role}", ["consume"])
        on.admin("namespaces grant-subscription-permission shop/eu -s billing --roles ann")
        on.admin("namespaces revoke-subscription-permission shop/eu -s billing --role ann")
        self.rest("POST", "namespaces/shop/eu/permissions/subscription/audit", [])
        self.assertEqual(on.admin("namespaces subscription-permission shop/eu"), {"audit": [], "billing": []})
        self.assertEqual([self.subscribes("bob", name) for name in ("audit", "billing", "other")], [False, False, True])
        self.assertFalse(self.subscribes("pretender", "billing"))
        self.rest("PUT", "namespaces/shop/us", {"auth_policies": {"subscription_auth_roles": {"audit": []}}})
        self.assertEqual(on.admin("namespaces subscription-permission shop/us"), {"audit": []})

        exported = on.run("apply --export shop/eu")
        self.assertIn("billing = []", exported)
        (on.folder / "shop.toml").write_text(exported)
        on.run("backup create")
        for closing in ("apply -f shop.toml", "backup restore latest --namespace shop/eu"):
            on.admin("namespaces open-subscription shop/eu -s billing")
            self.assertTrue(self.subscribes("bob", "billing"))
            if closing.startswith("backup"):
                on.admin("namespaces delete shop/eu --force")
            on.run(closing)
            self.assertFalse(self.subscribes("bob", "billing"), closing)

        (on.folder / "shop.toml").write_text(exported.replace("audit = [], ", ""))
        pruned = on.attempt("apply -f shop.toml --prune --yes")
        self.assertIn("Every consumer may then use", pruned.stdout + pruned.stderr)
        self.assertEqual([self.subscribes("bob", name) for name in ("audit", "billing")], [True, False])
