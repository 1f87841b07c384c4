"""RabbitMQ's users, permissions and policies, with its own tool and against RabbitMQ itself."""

import collections
import itertools
import json
import os
import re
import unittest

import compare_access
import pika
from rabbit import Rabbit, rabbitmqadmin
from site_of_amqp import Case, Inbox, Stage, password_of, url_of, wait_for

SEEDS = 100 if os.environ.get("MAGNETAR_TEST_FULL") else 3


class Administration(Case):
    def setUp(self):
        self.on = self.enterContext(Stage()).with_users("--amqp-port 0")
        self.url = self.url_for("owner")

    def url_for(self, user, host="%2F"):
        return url_of(self.on.process, host, f"{user}:{password_of(user)}")

    def tool(self, line):
        return rabbitmqadmin(self.on, "owner", line)

    def listed(self, kind, *fields):
        return [tuple(row[field] for field in fields) for row in json.loads(self.tool(f"list {kind}"))]

    def policy(self, pattern, definition, kind="policies", **more):
        status, answer = self.on.call("owner", "PUT", f"/api/{kind}/%2F/p", {"pattern": pattern, "definition": definition} | more)
        self.assertLess(status, 300, answer)

    def test_rabbitmqadmin_creates_lists_and_deletes_every_kind_of_setting(self):
        objects = [
            ("vhost name=sales", "", "vhosts", ("name",), ("sales",)),
            ("user name=ann", f"password={password_of('ann')} tags=monitoring", "users", ("name", "tags"), ("ann", ["monitoring"])),
            ("permission vhost=sales user=ann", "configure=^a write=.* read=^a", "permissions", ("vhost", "user", "read"), ("sales", "ann", "^a")),
            ("policy -V sales name=p", """pattern=^a definition='{"max-length":2}'""", "policies", ("name", "definition"), ("p", {"max-length": 2})),
            ("operator_policy -V sales name=o", """pattern=^a definition='{"max-length":1}'""", "operator_policies", ("name", "vhost"), ("o", "sales")),
            ("vhost_limit vhost=sales name=max-queues", "value=1", "vhost_limits", ("vhost", "value"), ("sales", {"max-queues": 1})),
        ]
        for name, settings, kind, fields, row in objects:
            self.tool(f"declare {name} {settings}")
            self.assertIn(row, self.listed(kind, *fields))

        channel = self.channel(self.url_for("ann", "sales"))
        channel.queue_declare("a", durable=True)
        self.send(channel, "a", "123")
        self.assertEqual(self.drain(channel, "a"), ["3"])
        for queue, code in (("b", 403), ("a2", 406)):
            with self.refused(code):
                channel.connection.channel().queue_declare(queue, durable=True)
        self.close(channel.connection)
        channel = self.channel(self.url_for("ann", "sales"))
        ((name, user),) = wait_for(lambda: len(found := self.listed("connections", "name", "user")) == 1 and found)
        self.assertEqual(user, "ann")
        self.tool(f"close connection 'name={name}'")
        with self.refused(320):
            wait_for(lambda: channel.connection.process_data_events(0.1))

        for name, _, kind, fields, row in reversed(objects):
            self.tool(f"delete {name}")
            self.assertNotIn(row, self.listed(kind, *fields))
        log = self.on.folder / "log"
        for change in ("PUT users ann", "DELETE permissions sales ann", "PUT policies sales p", "DELETE connections"):
            wait_for(lambda change=change: re.search(f"audit.*owner.*{change}", log.read_text()), log.read_text)

    def test_a_message_from_the_console_is_audited_unlike_one_from_an_application(self):
        on = self.on
        message = {"routing_key": self.queue(self.channel()), "payload": "confidential"}
        self.assertEqual(on.call("owner", "POST", "/api/exchanges/%2F/amq.direct/publish", message)[0], 200)
        path = "/api/exchanges/%2F/amq.default/publish"
        response = on.open(path, message, headers=on.login_of("owner") | {"x-requested-with": "console"})
        self.assertEqual(json.load(response), {"routed": True})
        log = on.folder / "log"
        wait_for(lambda: path in log.read_text())
        self.assertRegex(log.read_text(), f"audit.*owner.*POST {path}.*outcome=200")
        self.assertNotRegex(log.read_text(), "amq.direct/publish|confidential")

    def test_a_user_that_is_deleted_with_its_home_leaves_no_permission_to_a_namesake(self):
        on = self.on
        on.admin("tenants create branch --allowed-clusters standalone")
        for deletion in ("namespaces delete branch/home", "tenants delete branch"):
            on.admin("namespaces create branch/home")
            on.add_user("ann", home="branch/home")
            status, answer = on.call("admin", "PUT", "/api/permissions/%2F/ann", {"configure": ".*", "write": ".*", "read": ".*"})
            self.assertLess(status, 300, answer)
            on.admin(f"{deletion} --force")
            on.add_user("ann")
            self.assertEqual(on.call("admin", "GET", "/api/permissions/%2F/ann")[0], 404)
            on.admin("users delete ann")

    def test_a_user_that_was_handed_to_its_tenant_loses_its_earlier_permissions_too(self):
        on = self.on
        on.admin("topics create shop/eu/t")
        for user, method, body in (("ann", "PUT", {"configure": "", "write": "", "read": ""}), ("bob", "DELETE", None)):
            on.add_user(user)
            self.tool(f"declare permission vhost=/ user={user} configure=.* write=.* read=.*")
            on.admin(f"users update {user} --role tenant:shop/{user}")
            self.assertLess(on.call("owner", method, f"/api/permissions/%2F/{user}", body)[0], 300)
            self.assertEqual(on.call(user, "GET", "/admin/v2/persistent/shop/eu/t/stats")[0], 403)

    def test_an_empty_hash_locks_a_user_out_but_writing_it_back_does_not(self):
        on = self.on
        on.add_user("ann")
        for method, path in (("PUT", "/api/users/ann"), ("POST", "/api/definitions")):
            self.assertLess(on.call("admin", method, path, on.call("admin", "GET", path)[1])[0], 300)
            self.assertEqual(on.call("ann", "GET", "/api/whoami")[0], 200)
        rabbitmqadmin(on, "admin", "declare user name=ann password_hash= tags=")
        self.assertEqual(on.call("ann", "GET", "/api/whoami")[0], 401)

    def test_a_tenant_at_its_metadata_limit_can_still_withdraw_access(self):
        on = self.on
        self.tool("declare user name=ann password= tags=")
        self.tool("declare permission vhost=/ user=ann configure=.* write=.* read=.*")
        on.admin("tenants set-limits shop --max-metadata-bytes 100")
        rule = "rules add shop/eu --role ann --operation read --resource topic --name"
        numbers = itertools.count()
        wait_for(lambda: "maxMetadataBytesPerTenant" in on.attempt(f"admin {rule} t{next(numbers)}").stderr)
        self.tool("declare permission vhost=/ user=ann configure=^orders write=^orders read=^orders")
        self.tool("declare user name=ann password=another tags=")
        on.admin(f"{rule} orders --deny")
        self.assertEqual(on.call("owner", "PUT", "/api/users/bob", {"password": "new"})[0], 400)

    def test_deny_rules_exceed_the_metadata_limit_by_at_most_256_kib(self):
        on, path, numbers = self.on, "/admin/v2/namespaces/shop/eu/rules", itertools.count()
        on.admin("tenants set-limits shop --max-metadata-bytes 100")

        def is_refused(effect):
            rule = {"principal": "ann", "resource": "topic", "name": f"{next(numbers):0900}", "operation": "read", "effect": effect}
            status, answer = on.call("owner", "POST", path, rule)
            if status >= 300:
                self.assertIn("maxMetadataBytesPerTenant", answer["reason"])
            return status >= 300

        wait_for(lambda: is_refused("allow"))
        self.assertTrue(any(is_refused("deny") for _ in range(300)))
        # Each rule takes a little more than 1 KiB with its key.
        rules = on.call("owner", "GET", path)[1]
        self.assertIn(len(rules), range(220, 257))
        on.admin(f"rules remove shop/eu {rules[-1]['id']}")
        self.assertEqual([is_refused(effect) for effect in ("allow", "deny", "deny")], [True, False, True])

    def test_a_policy_changes_the_ttl_of_new_messages_only(self):
        channel = self.channel()
        queue, letters = self.queue(channel), channel.queue_declare("letters", durable=True).method.queue
        self.send(channel, queue, "ab")
        self.policy(f"^{queue}$", {"message-ttl": 1, "dead-letter-exchange": "", "dead-letter-routing-key": letters})
        self.send(channel, queue, "xy")
        self.assertEqual([channel.basic_get(queue, auto_ack=True)[2] for _ in "ab"], [b"a", b"b"])
        self.assertEqual(Inbox(channel, letters).bodies(2), ["x", "y"])
        self.assertEqual(self.on.call("owner", "GET", f"/api/queues/%2F/{queue}")[1]["policy"], "p")
        self.on.call("owner", "DELETE", "/api/policies/%2F/p")
        self.send(channel, queue, "c")
        self.on.admin(f"topics unload shop/eu/{queue}")
        self.assertEqual(Inbox(channel, queue).bodies(1), ["c"])

    def test_a_policy_applies_after_a_restart_to_a_queue_that_no_client_has_touched(self):
        channel = self.channel()
        queue, letters = self.queue(channel), channel.queue_declare("letters", durable=True).method.queue
        self.send(channel, queue, "ab")
        self.on.process.kill()
        self.on.process.wait()
        self.on.broker("standalone --auth-admin-password admin.txt --amqp-port 0")
        self.policy(f"^{queue}$", {"max-length": 1, "message-ttl": 1, "dead-letter-exchange": "", "dead-letter-routing-key": letters})
        channel = self.channel(self.url_for("owner"))
        self.assertEqual([Inbox(channel, name).bodies(1) for name in (letters, queue)], [["a"], ["b"]])

    def test_a_policy_gives_an_exchange_an_alternate(self):
        channel = self.channel()
        queue = self.queue(channel)
        channel.queue_bind(queue, "amq.fanout")
        channel.exchange_declare("x")
        self.policy("^x$", {"alternate-exchange": "amq.fanout"}, **{"apply-to": "exchanges"})
        self.send(channel, "unbound", "a", exchange="x")
        self.assertEqual(self.drain(channel, queue), ["a"])

    def test_a_consistent_hash_follows_the_weights_and_moves_keys_only_to_a_new_queue(self):
        channel, keys = self.channel(), [str(number) for number in range(400)]
        channel.exchange_declare("hash", "x-consistent-hash", durable=True)

        def places(queues):
            for key in keys:
                self.send(channel, key, [key], exchange="hash")
            found = [(key, queue) for queue in queues for key in self.drain(channel, queue)]
            self.assertCountEqual([key for key, _ in found], keys)
            return dict(found)

        light, heavy, new = (self.queue(channel) for _ in range(3))
        channel.queue_bind(light, "hash", "1")
        channel.queue_bind(heavy, "hash", "3")
        before = places([light, heavy])
        self.assertIn(collections.Counter(before.values())[light], range(60, 140))
        channel.queue_bind(new, "hash", "2")
        after = places([light, heavy, new])
        self.assertEqual({after[key] for key in keys if after[key] != before[key]}, {new})
        with self.refused(406):
            channel.queue_bind(new, "hash", "no weight")

    def test_a_virtual_host_limits_its_connections(self):
        self.tool("declare vhost_limit vhost=/ name=max-connections value=1")
        first = self.connect()
        with self.assertRaisesRegex(pika.exceptions.AMQPConnectionError, "limit"):
            self.connect()
        first.close()
        self.connect()

    def test_an_administrator_reaches_no_user_and_no_virtual_host_of_another_tenant(self):
        self.assertEqual(self.listed("users", "name"), [("owner",)])
        everything = {"configure": ".*", "write": ".*", "read": ".*"}
        self.assertEqual(self.on.call("owner", "PUT", "/api/permissions/public%2Fdefault/owner", everything)[0], 403)
        for method, body in (("PUT", {"password": "taken", "tags": ""}), ("DELETE", None)):
            self.assertGreaterEqual(self.on.call("owner", method, "/api/users/admin", body)[0], 400)
        self.assertEqual(self.on.call("admin", "GET", "/api/whoami")[1]["name"], "admin")

    def add_clerk(self):
        self.tool(f"declare user name=clerk password={password_of('clerk')} tags=")
        self.tool("declare permission vhost=/ user=clerk configure=^w write=.* read=^w")

    def test_a_denied_queue_is_reached_neither_by_its_name_nor_by_dead_letters(self):
        self.add_clerk()
        self.channel().queue_declare("w%secret", durable=True)
        self.on.admin("rules add shop/eu --deny --role clerk --operation all --resource topic --name w%secret")
        with self.refused(403):
            self.channel(self.url_for("clerk")).basic_get("w%secret")
        with self.refused(403):
            self.channel(self.url_for("clerk")).queue_declare("way", arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "w%secret"})

    def test_a_user_with_permissions_for_some_queues_lists_its_virtual_host(self):
        self.add_clerk()
        self.channel().queue_declare("work", durable=True)
        self.assertEqual([queue["name"] for queue in self.on.call("clerk", "GET", "/api/queues")[1]], ["work"])

    def test_an_imported_policy_that_only_tunes_still_shields_its_queues(self):
        policies = [
            {"vhost": "/", "name": "short", "pattern": ".*", "priority": 0, "definition": {"max-length": 1}},
            {"vhost": "/", "name": "lazy", "pattern": "^keep", "priority": 1, "definition": {"queue-mode": "lazy"}},
        ]
        self.assertEqual(self.on.call("owner", "POST", "/api/definitions", {"policies": policies})[0], 200)
        channel = self.channel()
        channel.queue_declare("keep", durable=True)
        self.send(channel, "keep", "123")
        self.assertEqual(self.drain(channel, "keep"), ["1", "2", "3"])

    def test_an_import_with_a_user_of_another_tenant_changes_nothing(self):
        users = [{"name": name, "password": "long enough", "tags": ""} for name in ("first", "admin")]
        self.assertEqual(self.on.call("owner", "POST", "/api/definitions", {"users": users})[0], 400)
        self.assertEqual(self.listed("users", "name"), [("owner",)])

    def test_an_import_that_fails_at_its_last_object_changes_nothing(self):
        self.channel().queue_declare("taken", durable=True)
        self.on.admin("topics create-partitioned-topic shop/eu/spread -p 2")
        self.on.admin("scalable-topics create shop/eu/elastic")
        first = {"name": "first", "vhost": "/"}
        binding = {"vhost": "/", "source": "first", "destination": "first", "destination_type": "queue"}
        good = {"vhosts": [{"name": "new"}], "exchanges": [{**first, "type": "headers"}], "queues": [first], "bindings": [binding]}
        for section, last in (
            ("queues", {"name": "taken", "vhost": "/", "arguments": {"x-max-length": 1}}),
            ("queues", {**first, "auto_delete": True}),
            ("queues", {"name": "spread", "vhost": "/"}),
            ("queues", {"name": "elastic", "vhost": "/"}),
            ("bindings", {**binding, "destination": "absent"}),
            ("bindings", {**binding, "vhost": "new"}),
            ("bindings", {**binding, "arguments": {"x-match": "some"}}),
        ):
            body = {**good, section: [*good[section], last]}
            self.assertIn(self.on.call("owner", "POST", "/api/definitions", body)[0], (400, 404), last)
            for path in ("vhosts/new", "exchanges/%2F/first", "queues/%2F/first"):
                self.assertEqual(self.on.call("owner", "GET", f"/api/{path}")[0], 404, last)
        self.assertEqual(self.on.call("owner", "POST", "/api/definitions", good)[0], 200)

    def test_an_import_refuses_a_file_without_definitions(self):
        for body, status in ((None, 400), ({}, 400), ({"name": "a package", "version": "1"}, 400), ({"queues": []}, 200)):
            self.assertEqual(self.on.call("owner", "POST", "/api/definitions", body)[0], status, body)

    def test_an_import_refuses_an_incomplete_or_misdirected_file(self):
        binding = {"source": "amq.direct", "destination": "q", "destination_type": "qeueu"}
        quorum = {"metadata": {"default_queue_type": "quorum"}}
        for path, body, reason in (
            ("", {"users": [{"name": "ada", "email": "a@b"}]}, "lacks the field 'tags'"),
            ("", {"queues": [{"name": "q"}, {"queue": "a"}]}, "entry 2 of the list queues lacks the field 'name'"),
            ("", {"bindings": [{"name": "req"}]}, "lacks the field 'source'"),
            ("", {"policies": [{"PolicyName": "x"}]}, "lacks the field 'name'"),
            ("", {"queues": [{"name": "q"}], "bindings": [binding]}, "queue or exchange"),
            ("", {"queues": [{"name": "q", "vhost": "typo"}]}, "does not exist"),
            ("", {"rabbitmq_definition_format": "single_virtual_host", "queues": [{"name": "q"}]}, "/api/definitions/VHOST"),
            ("", {"vhosts": [{"name": "sales"} | quorum]}, "default_queue_type"),
            ("/sales", {"queues": [{"name": "q"}]} | quorum, "default_queue_type"),
        ):
            status, answer = self.on.call("owner", "POST", f"/api/definitions{path}", body)
            self.assertEqual(status, 400, body)
            self.assertIn(reason, answer["reason"])
        self.assertEqual((self.listed("vhosts", "name"), self.listed("queues", "name")), ([("/",)], []))

    def test_an_import_that_exceeds_a_limit_changes_nothing(self):
        self.on.admin("namespaces set-max-topics-per-namespace shop/eu --max 1")
        policies = [{"name": f"p{number}", "pattern": "^z", "definition": {"max-length": 1}} for number in range(257)]
        for body in ({"policies": policies}, {"queues": [{"name": "a"}, {"name": "b"}]}):
            self.assertEqual(self.on.call("owner", "POST", "/api/definitions", body)[0], 400)
        self.assertEqual((self.listed("policies", "name"), self.listed("queues", "name")), ([], []))

    def test_an_import_refuses_a_user_with_limits(self):
        for query, maximum, status, stored in (("", 0, 400, 404), ("?skip-users=true", 0, 200, 404), ("", -1, 200, 200)):
            users = [{"name": "ann", "password": "long enough", "tags": "", "limits": {"max-connections": maximum}}]
            self.assertEqual(self.on.call("owner", "POST", f"/api/definitions{query}", {"users": users})[0], status)
            self.assertEqual(self.on.call("owner", "GET", "/api/users/ann")[0], stored)

    def test_the_definitions_of_a_rabbitmq_bring_its_users_with_their_passwords(self):
        rabbit = self.enterContext(Rabbit()).start()
        for line in (
            "vhost name=sales",
            f"user name=ann password={password_of('ann')} tags=",
            "permission vhost=sales user=ann configure=^a write=.* read=^a",
            """policy -V sales name=p pattern=^a definition='{"max-length":1}'""",
            "vhost_limit vhost=sales name=max-queues value=7",
        ):
            rabbitmqadmin(rabbit, "admin", f"declare {line}")
        rabbitmqadmin(rabbit, "admin", f"export {self.on.folder}/definitions.json")
        rabbitmqadmin(self.on, "admin", "import definitions.json")
        channel = self.channel(self.url_for("ann", "sales"))
        channel.queue_declare("a", durable=True)
        self.send(channel, "a", "12")
        self.assertEqual(self.drain(channel, "a"), ["2"])
        with self.refused(403):
            channel.queue_declare("b", durable=True)
        exported = self.on.call("admin", "GET", "/api/definitions")[1]
        self.assertEqual({user["password_hash"] for user in exported["users"]}, {""})
        self.assertEqual([parameter["value"] for parameter in exported["parameters"]], [{"max-queues": 7}])


class AgainstRabbitMq(unittest.TestCase):
    def test_random_permissions_and_policies_have_the_same_effect(self):
        differences, results = compare_access.compare(range(SEEDS))
        self.assertEqual(differences, [])
        self.assertTrue(403 in results and "done" in results)
