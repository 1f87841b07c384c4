"""`magnetar apply` makes a cluster match a file, and deletes only what it is asked to."""

import json
import os
import pathlib
import pty
import subprocess
import textwrap
import unittest

import pika
from stage import BINARY, SOON, Stage, wait_for

EVERYTHING = pathlib.Path(__file__).with_name("everything.toml").read_text(encoding="utf-8").split("\n\n", 1)[1]
OWNER = '[users."shop/eu/owner"]\nrole = "owner"\nadministrator = true\n'
UNCHANGED = "The cluster has everything that the file defines, so nothing was changed.\n"


class Applying(unittest.TestCase):
    maxDiff = None

    def apply(self, text, flags="", encoding="utf-8"):
        (self.on.folder / "file.toml").write_text(textwrap.dedent(text), encoding=encoding)
        return self.on.attempt(f"apply -f file.toml {flags}")

    def applied(self, text, flags="", encoding="utf-8"):
        done = self.apply(text, flags, encoding)
        self.assertEqual(done.returncode, 0, done)
        return done.stdout

    def export(self, scope=""):
        return self.on.run(f"apply --export {scope}")


class RoundTrip(Applying):
    def test_an_export_gives_an_empty_cluster_the_same_export_and_prune_takes_it_back(self):
        on = self.on = self.enterContext(Stage())
        (on.folder / "cold").mkdir()
        on.broker(f"standalone --amqp-port 0 --object-store file://{on.folder}/cold")
        empty = self.export()
        self.assertIn("This was a dry run", self.applied(EVERYTHING, "--dry-run"))
        self.assertEqual(self.export(), empty)

        printed = self.applied(EVERYTHING.replace("\n", "\r\n"), encoding="utf-16")
        self.assertLess(printed.index('effect = "deny"'), min(printed.index('host = "10.0.0.1"'), printed.index("CN=till")))
        exported = on.attempt("apply --export")
        self.assertEqual((exported.stdout, exported.stderr), (EVERYTHING, ""))
        self.assertEqual(self.applied(EVERYTHING, "--prune"), UNCHANGED)
        self.assertEqual(on.admin("namespaces get-retention shop/orders"), {"retentionSizeInMB": 10240, "retentionTimeInMinutes": 10080})

        bare = '[resource-groups.cheap]\n\n[tenants.shop]\n\n[namespaces."shop/orders"]\n\n[topics."shop/orders/placed"]\npartitions = 2\n'
        bare += '\n[exchanges."shop/orders/rest"]\ntype = "headers"\ninternal = true\n'
        bare += '\n[queues."shop/orders/in/voices"]\ntype = "quorum"\narguments = { x-max-length = 1000 }\n'
        self.assertEqual(self.applied(bare), UNCHANGED)
        printed = self.applied(bare, "--prune --yes")
        self.assertGreater(printed.index('effect = "deny"'), max(printed.index('host = "10.0.0.1"'), printed.index("CN=till")))
        self.assertEqual(self.applied(bare, "--prune"), UNCHANGED)
        expected = bare.split("\n\n", 1)[1].replace("= 2\n", '= 2\nsubscriptions = ["a/b c", "billing"]\n')
        expected = expected.replace('\n[topics', '\n[topics."shop/orders/in%2Fvoices"]\nmax-message-size = "1KiB"\n\n[topics')
        self.assertEqual(self.export("shop"), expected)
        self.applied("[tenants.shop]", "--prune --yes")
        self.assertEqual(on.admin("namespaces list shop"), [])
        self.assertEqual(on.admin("namespaces list public"), ["public/default"])


class Changes(Applying):
    @classmethod
    def setUpClass(cls):
        cls.on = cls.enterClassContext(Stage()).broker("standalone --amqp-port 0")

    def backlog(self, topic):
        self.on.admin(f"topics create-subscription {topic} -s billing")
        self.on.send(topic, ["a", "b", "c"])

    def channel(self, virtual_host):
        host, port = self.on.process.told["amqp"].rsplit("/", 1)[-1].split(":")
        return self.enterContext(pika.BlockingConnection(pika.ConnectionParameters(host, int(port), virtual_host))).channel()

    def test_a_mistake_in_the_file_is_named_with_its_line(self):
        rule = 'role = "a", operation = "read", resource = "topic", name = "t"'
        for text, expected in {
            '[topics.t]\n\nretenton = 1': "file.toml, line 3: topics.t.retenton: unknown key 'retenton'; did you mean 'retention'?",
            "\n[topic.t]": "line 2: topic: unknown table 'topic'; did you mean 'topics'?",
            f"[namespaces.'a/b']\nrules = [\n{{ {rule} }},\n{{ {rule}, efect = 'deny' }}]": "line 4: namespaces.\"a/b\".rules.1.efect",
            "[topics.t]\nretention = { time = 7, size = '1G' }": "line 2: topics.t.retention.time: a number with a unit",
            "[topics.t]\nretention = { time = '7d' }": "the key 'size' is missing",
            "[topics.t]\nretention = { time = '7d', size = 0 }": "both be 0, or neither",
            "[topics.t]\n[topics.'public/default/t']": "is defined twice",
            "[topics.shop/eu/t]": "line 1",
            "[topics]\npartitions = 2": "needs a header",
            "[topics.t]\nsubscriptions = ['billing\u200b']": "line 2: the line contains an invisible character (U+200B)",
            "# nothing": "defines nothing",
        }.items():
            done = self.apply(text)
            self.assertEqual(done.returncode, 1, text)
            self.assertIn(expected, done.stderr)

    def test_a_change_that_cannot_work_is_refused_before_anything_is_touched(self):
        self.applied("[topics.four]\npartitions = 4\n[topics.plain]\n[queues.kept]")
        before = self.export()
        five = "persistence = { ensemble = 5, write-quorum = 5, ack-quorum = 3 }"
        for text, expected in {
            "[topics.four]\npartitions = 2": "has 4 partitions, and cannot have fewer",
            "[topics.plain]\npartitions = 2": "exists without partitions",
            "[topics.huge]\npartitions = 5000": "at most 1024 partitions",
            "[topics.'public/defualt/t']": "did you mean 'public/default'?",
            "[queues.kept]\ntype = 'quorum'": 'cannot change its type from "classic" to "quorum"',
            "[queues.new]\nbindings = [{ exchange = 'none' }]": "the exchange public/default/none does not exist",
            f"[topics.plain]\n{five}": "needs 5 bookies",
            f"[namespaces.'first/new']\n{five}": "needs 5 bookies",
            "[namespaces.'first/new']\nclusters = ['standalone', 'east']": "east is not registered",
        }.items():
            done = self.apply(f"[tenants.first]\n{text}")
            self.assertEqual(done.returncode, 1, text)
            self.assertRegex(done.stderr, "^magnetar: nothing was changed: ")
            self.assertIn(expected, done.stderr)
        self.assertEqual(self.export(), before)

    def test_a_failure_halfway_lists_what_was_applied_and_a_second_run_finishes(self):
        on = self.on
        on.admin("namespaces create public/half")
        on.admin("namespaces set-max-topics-per-namespace public/half --max 1")
        text = "[topics.'public/half/a']\n[topics.'public/half/b']\nmessage-ttl = '1d'"
        done = self.apply(text)
        self.assertEqual((done.returncode, done.stdout), (1, "The topic public/half/a is created.\n"))
        self.assertIn("applied 1 of 3 changes", done.stderr)
        on.admin("namespaces remove-max-topics-per-namespace public/half")
        self.assertIn("Applied 2 changes.", self.applied(text))
        self.assertEqual(self.applied(text), UNCHANGED)

    def test_prune_stays_inside_the_file_and_a_terminal_is_asked_once(self):
        on = self.on
        text = "[namespaces.'public/mine']\n[topics.'public/mine/listed']\n[topics.'public/theirs/listed']\n"
        on.admin("namespaces create public/theirs")
        self.applied(f"{text}[topics.'public/mine/stray']\n[topics.'public/theirs/stray']\n")
        for topic in ("mine/listed", "mine/stray", "theirs/stray"):
            self.backlog(f"public/{topic}")
        on.admin("scalable-topics create public/mine/scalable")
        self.assertIn("leaves out scalable topics: public/mine/scalable", on.attempt("apply --export public/mine").stderr)
        done = self.apply(text)
        self.assertEqual(done.stdout, UNCHANGED)
        self.assertIn("--prune would remove that in 1 change", done.stderr)

        plan = self.applied(text.replace("listed']", "listed']\nmessage-ttl = '1m'", 1), "--prune --dry-run")
        for topic in ("listed", "stray"):
            self.assertRegex(plan, f"Warning: .* 3 unread messages.*public/mine/{topic}")
        for answer, code, topics in (("n", 1, 2), ("y", 0, 1)):
            ours, theirs = pty.openpty()
            self.addCleanup(os.close, ours)
            self.addCleanup(os.close, theirs)
            os.write(ours, f"{answer}\n".encode())
            line = [BINARY, "apply", "-f", on.folder / "file.toml", "--prune"]
            done = subprocess.run(line, env=on.variables, stdin=theirs, stdout=theirs, stderr=theirs, timeout=SOON, check=False)
            self.assertEqual((done.returncode, self.export("public/mine").count("[topics")), (code, topics))
        self.assertEqual(on.backlog("public/theirs/stray", "billing"), 3)
        self.assertEqual(len(on.admin("scalable-topics list public/mine")), 1)

    def test_prune_spares_what_clients_and_policies_have_created(self):
        on = self.on
        text = "[namespaces.'public/shared']\n[topics.'public/shared/orders']\n[exchanges.'public/shared/events']\ntype = 'fanout'\n"
        self.applied(f"{text}[topics.'public/shared/reused']\n")
        on.admin("topics delete public/shared/reused")
        self.backlog("public/shared/reused")
        on.dead_letters("public/shared/orders", "ab").close()
        host, port = on.process.told["amqp"].rsplit("/", 1)[-1].split(":")
        with pika.BlockingConnection(pika.ConnectionParameters(host, int(port), "shared")) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.queue_declare("tasks", durable=True)
            channel.queue_bind("tasks", "events")
            self.applied(text, "--prune --yes")
            self.assertIn("its binding to", self.apply(text.split("[exchanges")[0], "--prune --yes").stderr)
            channel.basic_publish("events", "", "task", mandatory=True)
        self.assertEqual((on.backlog("public/shared/reused", "billing"), on.payloads("public/shared/orders-s-DLQ")), (3, ["a", "b"]))

    def test_prune_needs_consent_to_remove_a_setting_or_messages_that_were_read(self):
        on = self.on
        text = "[namespaces.'public/guarded']\n"
        self.applied(f"{text}[topics.'public/guarded/empty']")
        self.applied(text, "--prune")
        for setting in (
            "namespaces set-retention public/guarded --time -1 --size -1",
            "namespaces grant-permission public/guarded --role app --actions produce",
            "rules add public/guarded --role bob --operation read --resource topic --name t --deny",
        ):
            on.admin(setting)
            self.assertRegex(self.apply(text, "--prune").stderr, "(?s)someone else may have set.*add --yes")
            self.applied(text, "--prune --yes")
        self.applied(f"{text}[topics.'public/guarded/read']\nsubscriptions = ['s']\nretention = {{ time = -1, size = -1 }}")
        on.run("client produce public/guarded/read -m a -m b")
        on.run("client consume public/guarded/read -s s -n 2")
        self.assertRegex(self.apply(text, "--prune").stderr, "(?s)2 stored messages.*add --yes")

    def test_prune_needs_consent_to_delete_the_target_of_a_clients_dead_letters(self):
        text = "[namespaces.'public/letters']\n"
        self.applied(f"{text}[exchanges.'public/letters/dlx']\n[queues.'public/letters/dead']")
        channel = self.channel("letters")
        channel.queue_declare("work", arguments={"x-dead-letter-exchange": "dlx"})
        channel.queue_declare("jobs", durable=True, arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"})
        refusal = self.apply(text, "--prune").stderr
        self.assertIn("public/letters/work passes messages on to the exchange public/letters/dlx", refusal)
        self.assertIn("public/letters/jobs passes messages on to the queue public/letters/dead", refusal)
        self.assertIn("add --yes", refusal)

    def test_prune_spares_a_namespace_with_something_that_a_file_cannot_have(self):
        on = self.on
        policy = {"pattern": "x", "definition": {"max-length": 5}}
        schema = {"type": "STRING", "schema": "", "properties": {}}
        for tenant, add, part in (
            ("one", lambda: self.channel("one/n").queue_declare("mine", exclusive=True), "exclusive queue"),
            ("two", lambda: on.call("admin", "PUT", "/api/operator-policies/two%2Fn/p", policy), "operator policies"),
            ("three", lambda: on.call("admin", "POST", "/admin/v2/schemas/three/n/later/schema", schema), "schema for later"),
            ("four", lambda: on.admin("topics create non-persistent://four/n/t --partitions 2"), "topic non-persistent"),
        ):
            self.applied(f"[tenants.{tenant}]\n[namespaces.'{tenant}/n']")
            add()
            self.assertIn(f"never deletes its {part}", self.apply(f"[tenants.{tenant}]", "--prune --yes").stderr)

    def test_a_queue_policy_with_a_ttl_needs_no_consent_for_the_files_own_queues(self):
        text = "[namespaces.'public/ttl']\n[queues.'public/ttl/q']\n"
        self.applied(text)
        self.applied(f"{text}[queue-policies.'public/ttl/p']\npattern = 'q'\ndefinition = {{ message-ttl = 60000 }}")

    def test_prune_spares_the_imported_copies_of_its_objects(self):
        objects = "[exchanges.'public/source/x']\n[queues.'public/source/q']\nbindings = [{ exchange = 'x' }]\n"
        objects += "[queue-policies.'public/source/p']\npattern = 'z'\ndefinition = { ha-mode = 'all' }\n"
        self.applied(f"[namespaces.'public/source']\n[namespaces.'public/copy']\n{objects}")
        exported = json.loads(self.on.text("/api/definitions/source"))
        self.assertEqual(self.on.call("admin", "POST", "/api/definitions/copy", exported)[0], 200)
        self.assertEqual(self.applied("[namespaces.'public/copy']", "--prune"), UNCHANGED)

    def test_a_change_that_takes_a_policys_dead_letter_exchange_from_a_queue_needs_consent(self):
        start = "[namespaces.'public/routed']\n[queues.'public/routed/q']\n"
        letters = "[queue-policies.'public/routed/dlx']\ndefinition = { dead-letter-exchange = 'amq.fanout' }\npattern = "
        lazy = "[queue-policies.'public/routed/lazy']\npattern = '.*'\ndefinition = { queue-mode = 'lazy' }\npriority = "
        self.applied(f"{start}{letters}'^q'")
        for text in ("", f"{letters}'^other'", f"{letters}'^q'\n{lazy}5"):
            self.assertRegex(self.apply(start + text, "--prune").stderr, "(?s)routed/q loses its dead-letter exchange.*add --yes")
        self.applied(f"{start}{letters}'^q'\n{lazy}0")

    def test_a_dry_run_has_json_and_an_exit_code_and_says_that_keys_move(self):
        text = "[topics.'public/default/growing']\npartitions = 2\n"
        self.applied(text)
        flags = "--dry-run --detailed-exit-code --output json"
        self.assertEqual(self.apply(text, flags).returncode, 0)
        done = self.apply(text.replace("2", "3"), flags)
        self.assertEqual((done.returncode, json.loads(done.stdout)["needsConsent"]), (5, False))
        self.assertIn("keys move", json.loads(done.stdout)["effects"][0])

    def test_prune_counts_a_queues_messages_and_spares_its_consumers_and_a_streams_retention(self):
        on = self.on
        kept = "[namespaces.'public/amqp']\n[queues.'public/amqp/log']\ntype = 'stream'\n[topics.'public/amqp/log']\n"
        self.applied(f"{kept}[queues.'public/amqp/old']\ntype = 'quorum'")
        host, port = on.process.told["amqp"].rsplit("/", 1)[-1].split(":")
        with pika.BlockingConnection(pika.ConnectionParameters(host, int(port), "amqp")) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.basic_publish("", "old", "invoice")
            self.assertEqual(self.applied(kept, "--prune --dry-run").count("1 unread message"), 1)
            channel.basic_consume("old", print)
            self.assertIn("add --yes", self.apply(kept, "--prune").stderr)
            self.assertIn("applied 0 of", self.apply(kept, "--prune --yes").stderr)
        wait_for(lambda: self.apply(kept, "--prune --yes").returncode == 0)
        self.assertEqual(on.admin("topics list public/amqp"), ["persistent://public/amqp/log"])
        self.assertEqual(on.admin("topics get-retention public/amqp/log")["retentionTimeInMinutes"], -1)

    def test_a_change_that_puts_held_messages_under_another_limit_is_harmful(self):
        start = "[namespaces.'public/limits']\n[queues.'public/limits/orders']\n[topics.'public/limits/log']\n"
        start += "[queue-policies.'public/limits/all']\npattern = '.*'\ndefinition = { max-length = 10 }\n"
        shield = "[queue-policies.'public/limits/vip']\npriority = 5\ndefinition = { consumer-timeout = 60000 }\npattern = "
        self.applied(f"{start}{shield}'^orders'")
        for text, limit in {
            f"{shield}'^other'": "max-length of the queue policy public/limits/all",
            "": "max-length of the queue policy public/limits/all",
            f"{shield}'^orders'\n[queues.'public/limits/log']\ntype = 'stream'\narguments = {{ x-max-age = '1m' }}": "x-max-age",
        }.items():
            self.assertIn(f"Warning: The {limit}", self.applied(start + text, "--prune --dry-run"))

    def test_a_topic_gets_its_own_retention_before_its_namespace_gets_a_shorter_one(self):
        self.applied("[namespaces.'public/short']\n[topics.'public/short/long']")
        printed = self.applied("""
            [namespaces."public/short"]
            retention = { time = "90s", size = "1M" }
            [topics."public/short/long"]
            retention = { time = "1y", size = -1 }
        """)
        self.assertRegex(printed, r'(?s)^The topic .*time = "365d".*The namespace .*time = "2m"')


class Secured(Applying):
    def test_an_export_has_no_secret_and_prune_deletes_no_user(self):
        on = self.on = self.enterContext(Stage()).with_users()
        exported = on.attempt("apply --export shop")
        self.assertEqual(exported.stdout, '[tenants.shop]\n\n[namespaces."shop/eu"]\n\n' + OWNER)
        self.assertIn("leaves out the first administrator", on.attempt("apply --export").stderr)
        self.applied("[namespaces.'shop/us']")
        on.add_user("clerk", home="shop/us")
        self.assertIn("the home of users", self.apply("[tenants.shop]", "--prune").stderr)
        self.assertIn("no AMQP listener", self.apply("[queues.q]").stderr)


class AsTenant(Applying):
    owner = "--user owner --password-file owner.txt"

    @classmethod
    def setUpClass(cls):
        on = cls.on = cls.enterClassContext(Stage()).with_users("--amqp-port 0")
        (on.folder / "setup.toml").write_text(textwrap.dedent("""
            [resource-groups.shared]
            [tenants.shop]
            limits = { max-topics = 50 }
            [namespaces."shop/eu"]
            resource-group = "shared"
            storage-quota = "1GiB"
            [tenants.rival]
            limits = { max-topics = 7 }
            [namespaces."rival/eu"]
            [users."rival/eu/rival-clerk"]
            [queues."rival/eu/plans"]
        """))
        on.run("apply -f setup.toml")

    def test_an_export_has_only_the_own_tenant_and_applies_cleanly(self):
        self.applied("[namespaces.'shop/us']\n[queues.'shop/us/jobs']\n[topics.'shop/us/t']\nsubscriptions = ['s']", self.owner)
        exported = self.export(self.owner)
        self.assertEqual(exported, self.export("shop"))
        self.assertIn("max-topics = 50", exported)
        self.assertEqual(self.applied(exported, f"--prune {self.owner}"), UNCHANGED)
        self.assertNotRegex(json.dumps(self.on.call("owner", "GET", "/admin/v2/tenants/shop/definitions")), "rival|public|credentials")
        self.assertIn("you administer no", self.on.attempt(f"apply --export rival {self.owner}").stderr)

    def test_a_change_that_needs_a_superuser_is_refused_before_anything_is_applied(self):
        before = self.export()
        for text, expected in {
            "[tenants.shop]\nlimits = { max-topics = 51 }": "needs a superuser",
            "[tenants.shop]\nadmin-roles = ['friend']": "needs a superuser",
            "[namespaces.'shop/eu']\nresource-group = 'other'": "needs a superuser",
            "[users.'shop/eu/mole']\nrole = 'admin'": "needs a superuser",
            "[users.'shop/eu/owner']\nadministrator = false": "needs a superuser",
            "[resource-groups.shared]": "outside the tenants",
            "[topics.'rival/eu/t']": "outside the tenants",
            "[topics.'nobody/eu/t']": "outside the tenants",
        }.items():
            done = self.apply(f"[namespaces.'shop/first']\n{text}", self.owner)
            self.assertRegex(done.stderr, f"^magnetar: nothing was changed: .*{expected}", text)
        self.assertEqual(self.export(), before)

    def test_a_new_user_has_no_password_and_a_change_keeps_the_one_that_it_gets(self):
        on = self.on
        self.assertIn("has no password", self.applied("[users.'shop/eu/till']", self.owner))
        self.assertEqual(on.call("till", "GET", "/admin/v2/administration")[0], 401)
        self.assertEqual(on.call("owner", "POST", "/admin/v2/users/till", {"password": "a new one"})[0], 204)
        self.assertEqual(on.call("till", "GET", "/admin/v2/administration", password="a new one")[1]["tenants"], [])
        self.applied("[users.'shop/eu/till']\nadministrator = true", f"--prune {self.owner}")
        self.assertEqual(on.call("till", "GET", "/admin/v2/administration", password="a new one")[1]["tenants"], ["shop"])

    def test_an_administrator_changes_its_own_password_and_nothing_else_of_a_foreign_role(self):
        on = self.on
        on.add_user("deputy", "--administrator")
        for user, change in (("owner", {"password": "x"}), ("deputy", {"role": "admin"}), ("deputy", {"role": "tenant:shop/d"})):
            self.assertEqual(on.call("deputy", "POST", f"/admin/v2/users/{user}", change)[0], 403, change)
        self.assertEqual(on.call("deputy", "POST", "/admin/v2/users/deputy", {"password": "a new one"})[0], 204)
        self.assertEqual(on.call("deputy", "GET", "/admin/v2/tenants/shop", password="a new one")[0], 200)

    def test_only_a_superuser_deletes_a_namespace_that_names_a_pool(self):
        on = self.on
        for number, path in enumerate(("/admin/v2/namespaces/shop/pinned", "/api/vhosts/shop%2Fpinned")):
            with self.subTest(path):
                on.admin(f"namespaces create shop/pinned{number}")
                on.admin(f"namespaces set-bookie-pool shop/pinned{number} --pool default")
                self.assertIn("only a superuser may delete it", str(on.call("owner", "DELETE", f"{path}{number}")))
                self.assertEqual(on.admin(f"namespaces get-pools shop/pinned{number}")["own"]["bookies"], "default")
                self.assertEqual(on.call("admin", "DELETE", f"{path}{number}")[0], 204)

    def test_limits_and_metrics_are_those_of_the_own_tenant(self):
        on = self.on
        self.assertEqual(on.admin(f"tenants get-limits shop {self.owner}")["maxTopicsPerNamespace"], 50)
        for path in ("resourcegroups/tenant:rival", "resourcegroups/shared", "tenants/rival/metrics", "tenants/rival/definitions"):
            self.assertEqual(on.call("owner", "GET", f"/admin/v2/{path}")[0], 403, path)
        self.assertEqual(on.call("owner", "PUT", "/admin/v2/resourcegroups/tenant:shop", {})[0], 403)
        for tenant in ("shop", "rival"):
            on.run(f"client produce {tenant}/eu/measured -m a")
        metrics = on.call("owner", "GET", "/admin/v2/tenants/shop/metrics")[1]
        self.assertRegex(metrics, r'pulsar_in_messages_total\{.*shop/eu/measured"\} 1\n')
        self.assertRegex(metrics, r'magnetar_usage_in_messages_total\{.*namespace="shop/eu"\} [1-9]')
        self.assertIn('magnetar_metrics_omitted{kind="bundles"}', metrics)
        self.assertNotRegex(metrics, "rival|public|pulsar_broker_|process_")

    def test_kafkas_settings_derive_the_policies_that_the_file_lacks(self):
        header = '[topics."shop/eu/table"]\n'
        text = header + 'kafka = { "cleanup.policy" = "compact" }\n'
        self.assertRegex(self.apply(text.replace("compact", "tidy"), self.owner).stderr, "nothing was changed.*cleanup.policy must be")
        self.applied(text, self.owner)
        self.assertIn(text, self.export("shop/eu"))
        self.assertEqual(self.on.admin("topics get-retention shop/eu/table")["retentionTimeInMinutes"], 1440)
        self.assertEqual(self.applied(text, f"--prune {self.owner}"), UNCHANGED)
        both = header + 'retention = { size = "unlimited", time = "unlimited" }\nkafka = { "retention.ms" = "60000" }\n'
        self.applied(both, f"--yes {self.owner}")
        self.assertIn(both, self.export("shop/eu"))
