"""The console's actions in Chromium. Each is tried by a role without the permission, and then by the tenant's administrator."""

import json
import os
import re
import unittest
import urllib.parse

import pulsar
from playwright.sync_api import expect, sync_playwright
from stage import ROOT, SOON, Stage, receive, wait_for

MARKUP = '"><img id=planted src=x onerror=alert(1)>{force}'
STORE = "token => sessionStorage.setItem('magnetar-authorization', `Bearer ${token}`)"

expect.set_options(timeout=SOON * 1000)


class Actions(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.on = on = cls.enterClassContext(Stage()).secured()
        cls.allowed, cls.forbidden = on.token_of("shop"), on.token_of("other")
        on.admin("namespaces set-retention shop/eu --time -1 --size -1")
        cls.browser = cls.enterClassContext(sync_playwright()).chromium.launch(executable_path=os.environ["MAGNETAR_CHROMIUM"])

    def setUp(self):
        self.page = self.enterContext(self.browser.new_context(base_url=self.on.http)).new_page()
        self.errors, self.questions, self.is_confirmed = [], [], True
        self.page.on("pageerror", lambda error: self.errors.append(error.message))
        self.page.on("dialog", self.answer)
        self.notice, self.main = self.page.locator("#notice"), self.page.locator("main")
        self.page.goto("/console/")
        self.page.evaluate(STORE, self.allowed)

    def tearDown(self):
        self.assertEqual((self.errors, self.page.locator("#planted").count()), ([], 0))

    def answer(self, dialog):
        self.questions.append(dialog.message)
        if self.is_confirmed:
            dialog.accept()
        else:
            dialog.dismiss()

    def open(self, page, **parameters):
        self.page.goto(f"/console/{page}?{urllib.parse.urlencode(parameters)}")
        expect(self.page.get_by_role("button", name="Sign out")).to_be_visible()

    def changes(self):
        return len(re.findall(r"audit.*\bshop\b", (self.on.folder / "log").read_text()))

    def fill(self, title, fields, within):
        form = (within or self.main).locator(f"details:has(form[aria-label='{title}'])").first
        form.locator("summary").click()
        form = form.get_by_role("form", name=title, exact=True)
        for label, value in fields.items():
            field = form.get_by_label(re.compile(f"^{re.escape(label)}(?![a-z])"))
            if isinstance(value, bool):
                field.set_checked(value)
            elif isinstance(value, list):
                form.get_by_role("combobox", name=label).select_option(*value)
            else:
                field.fill(value)
        return form.get_by_role("button")

    def decline(self, button):
        """Presses a button and declines its question, which appears once the broker has planned the change."""
        self.is_confirmed = False
        with self.page.expect_event("dialog"):
            button.click()
        expect(self.notice).to_be_empty()
        self.is_confirmed = True

    def act(self, title, fields=None, within=None, destroys=False):
        """Performs an action, after it was declined and after a forbidden role has tried it."""
        button, before = self.fill(title, fields or {}, within), self.changes()
        self.questions = []
        if destroys:
            self.decline(button)
        self.page.evaluate(STORE, self.forbidden)
        button.click()
        expect(self.notice).to_contain_text('"other"')
        self.page.evaluate(STORE, self.allowed)
        self.assertEqual(self.changes(), before)
        button.click()
        expect(self.notice).to_have_text(re.compile(r"^The \w+ (was|were) \w+\.$"))
        self.assertEqual(len(self.questions), 3 if destroys else 0)
        wait_for(lambda: self.changes() > before)

    def test_a_topic_is_created_published_to_purged_and_deleted(self):
        on = self.on
        for name, partitions in (("plain", "0"), ("wide", "3")):
            self.open("topics", **{"in": "shop/eu"})
            self.act("Create a topic", {"Name": name, "Partitions": partitions})
            expect(self.page.get_by_role("heading", level=1)).to_have_text(f"shop/eu/{name}")
            self.act("Publish", {"Key": "k", "Properties": "a=b=c", "Payload": MARKUP})
            (message,) = on.browse(f"shop/eu/{name}")
            self.assertEqual((message["payload"], message["key"], message["properties"]), (MARKUP, "k", {"a": "b=c"}))
            self.act("Purge", destroys=True)
            self.assertEqual(on.browse(f"shop/eu/{name}"), [])
            self.act("Delete", destroys=True)
            self.assertNotIn(name, on.run("admin topics list shop/eu"))

    def test_a_refresh_does_not_replace_the_outcome_of_an_action(self):
        self.on.admin("topics create shop/eu/refreshed")
        self.page.clock.install()
        self.open("topic", topic="shop/eu/refreshed")
        self.page.evaluate(STORE, self.forbidden)
        expect(self.notice).to_contain_text("out of date")
        self.page.get_by_label("Refresh").uncheck()
        self.page.evaluate(STORE, self.allowed)
        held = []
        self.page.route(re.compile(r"/console/topics?\?"), lambda route: held.append(route))
        with self.page.expect_request(re.compile(r"/console/topics\?")):
            self.fill("Delete", {}, None).click()
        # A refresh of the deleted topic is due while the next page loads, and would get its response after that page.
        self.page.get_by_label("Refresh").check()
        self.page.clock.run_for(3000)
        held.pop(0).continue_()
        expect(self.notice).to_have_text("The topic was deleted.")
        self.page.unroute_all()
        self.on.admin("topics create shop/eu/after-the-deletion")
        expect(self.main).to_contain_text("after-the-deletion")
        self.assertEqual(self.notice.inner_text(), "The topic was deleted.")

    def test_a_user_gets_a_rule_and_a_key_and_is_disconnected_and_deleted(self):
        on, name = self.on, MARKUP.replace("{force}", "")
        self.open("users")
        self.act("Create a user", {"Name": name, "Home namespace": "shop/eu", "Password": "first"})
        self.fill(f"Set the password: {name}", {"New password": "second"}, None).click()
        expect(self.notice).to_have_text("The user was changed.")
        self.fill(f"Add an access key: {name}", {"RocketMQ access key": "key", "Secret": "long enough"}, None).click()
        expect(self.notice).to_have_text("The access key was saved.")
        self.assertEqual([(user["name"], user["accessKeys"]) for user in on.admin("users list")], [(name, ["key"])])

        self.open("rules", namespace="shop/eu")
        self.act("Add a rule", {"Role": name, "Operation": ["write"], "Name": "ruled"})
        logger = pulsar.FileLogger(pulsar.LoggerLevel.Warn, str(on.folder / "client.log"))
        client = pulsar.Client(on.service, pulsar.AuthenticationBasic(name, "second"), logger=logger)
        self.addCleanup(client.shutdown)
        client.create_producer("shop/eu/ruled").send(b"a")
        self.assertRaises(pulsar.AuthorizationError, client.create_producer, "shop/eu/other")
        self.open("refusals", user=name)
        expect(self.main).to_contain_text("no grant or rule allows it")
        self.open("permissions", user=name, namespace="shop/eu", operation="write", resource="topic", name="ruled")
        expect(self.page.locator("#decision")).to_contain_text("The role may produce to persistent://shop/eu/ruled, because rule")

        for page, button, notice in (("connections", "Close", "The connection was closed."), ("rules", "Remove", "The rule was removed.")):
            self.open(page, user=name, namespace="shop/eu")
            self.main.get_by_role("button", name=button, exact=True).first.click()
            expect(self.notice).to_have_text(notice)
        self.open("users")
        self.fill(f"Delete: {name}", {}, None).click()
        expect(self.notice).to_have_text("The user was deleted.")
        self.assertEqual((on.admin("users list"), on.admin("rules list shop/eu")), ([], []))

    def test_a_subscription_is_created_moved_skipped_purged_and_deleted(self):
        on, topic = self.on, "shop/eu/moved"
        on.send(topic, "abcde")
        self.open("topic", topic=topic)
        self.act("Add a subscription", {"Name": MARKUP, "Start at": ["earliest"]})
        card = self.page.get_by_role("region", name="Subscription ")
        for title, fields, backlog in (
            ("Skip", {"Number of entries": "2"}, 3),
            ("Reset the position", {"Move to": ["latest"]}, 0),
            ("Reset the position", {"Move to": ["time"], "Time (UTC)": "2020-01-01T00:00"}, 5),
            ("Purge the backlog", {}, 0),
            ("Reset the position", {"Move to": ["earliest"]}, 5),
        ):
            self.act(title, fields, card, destroys=True)
            self.assertEqual(on.backlog(topic, MARKUP), backlog, title)
        self.act("Delete", within=card, destroys=True)
        self.assertEqual(on.admin(f"topics subscriptions {topic}"), [])

    def test_a_name_of_dots_cannot_reach_another_path(self):
        self.on.admin("topics create shop/eu/dots")
        self.open("topic", topic="shop/eu/dots")
        self.fill("Add a subscription", {"Name": ".."}, None).click()
        expect(self.notice).to_contain_text("consists of dots")

    def test_policies_and_grants_are_edited_on_a_topic_and_on_a_namespace(self):
        on = self.on
        on.admin("namespaces create shop/us")
        on.admin("topics create shop/us/t")
        for subject, path in (({"topic": "shop/us/t"}, "persistent/shop/us/t"), ({"namespace": "shop/us"}, "namespaces/shop/us")):

            def stored(rest, path=path):
                return json.loads(on.text(f"/admin/v2/{path}/{rest}") or "null")

            self.open("settings", **subject)
            self.act("Retention of acknowledged messages", {"Time": "36", "Unit of Time": ["hours"]}, destroys=True)
            self.assertEqual(stored("retention"), {"retentionTimeInMinutes": 36 * 60, "retentionSizeInMB": -1})
            expect(self.main).to_contain_text("time: 36 hours, size per partition: unlimited")
            self.act("Retention of acknowledged messages", {"Size per partition": "2"}, destroys=True)
            self.assertEqual(stored("retention"), {"retentionTimeInMinutes": 36 * 60, "retentionSizeInMB": 2048})
            self.act("Remove: Retention of acknowledged messages", destroys=True)
            self.assertEqual(stored("retention"), None)
            self.act("Message TTL", {"Expire after": "1", "Unit of Expire": ["minutes"]}, destroys=True)
            self.act("Deduplication", {"On": True})
            self.act("Publish rate", {"Messages per second": "5"})
            self.act("Backlog quota", {"Size": "1000", "Unit of Size": ["KiB"]}, destroys=True)
            self.act("Any other policy", {"Policy": ["maxSubscriptionsPerTopic"], "Value as JSON": "7"}, destroys=True)
            self.assertEqual([stored("messageTTL"), stored("maxSubscriptionsPerTopic")], [60, 7])
            self.assertEqual(stored("backlogQuotaMap")["destination_storage"]["limitSize"], 1000 << 10)
            self.act("Grant permissions", {"Role": "app", "consume": True})
            self.assertEqual(stored("permissions"), {"app": ["consume"]})
            self.act("Grant permissions", {"Role": "app", "produce": True})
            self.assertCountEqual(stored("permissions")["app"], ["consume", "produce"])
            self.page.screenshot(path=ROOT / "target/console/settings.png", full_page=True)
            self.act("Revoke: app")
            self.assertEqual(stored("permissions"), {})

    def test_a_form_saves_nothing_that_was_not_edited_or_has_changed_meanwhile(self):
        on = self.on
        on.admin("namespaces create shop/forms")
        policies = on.admin("namespaces policies shop/forms")
        for title in ("Retention of acknowledged messages", "Deduplication", "Backlog quota"):
            self.open("settings", namespace="shop/forms")
            self.fill(title, {}, None).click()
            expect(self.notice).to_contain_text("Nothing was edited")
        self.assertEqual(on.admin("namespaces policies shop/forms"), policies)
        button = self.fill("Retention of acknowledged messages", {"Time": "3"}, None)
        on.admin("namespaces set-retention shop/forms --time 1h --size 1G")
        button.click()
        expect(self.notice).to_contain_text("has changed meanwhile")
        self.assertEqual(on.admin("namespaces get-retention shop/forms"), {"retentionTimeInMinutes": 60, "retentionSizeInMB": 1024})

    def test_a_form_whose_values_are_as_shown_saves_nothing(self):
        self.on.admin("namespaces create shop/erased")
        self.open("settings", namespace="shop/erased")
        button = self.fill("Retention of acknowledged messages", {"Time": "1", "Unit of Time": ["hours"]}, None)
        self.main.locator("[name='.retentionTimeInMinutes']").fill("")
        button.click()
        expect(self.notice).to_have_text("Nothing was edited, so nothing was saved.")

    def test_a_form_keeps_the_fields_that_it_does_not_show(self):
        path = "/admin/v2/namespaces/shop/hidden/dispatchRate"
        rate = {"dispatchThrottlingRateInMsg": 10, "dispatchThrottlingRateInByte": -1, "ratePeriodInSecond": 1, "relativeToPublishRate": True}
        self.on.admin("namespaces create shop/hidden")
        self.on.text(path, rate)
        self.open("settings", namespace="shop/hidden")
        self.fill("Dispatch rate", {"Messages": "20"}, None).click()
        expect(self.notice).to_have_text("The policy was saved.")
        self.assertEqual(json.loads(self.on.text(path)), rate | {"dispatchThrottlingRateInMsg": 20})

    def test_a_form_keeps_what_is_inherited_from_the_brokers(self):
        on = self.on
        on.admin("namespaces create shop/heir")
        on.admin("topics create shop/heir/t")
        for name, value in (("defaultRetentionTimeInMinutes", 43200), ("defaultRetentionSizeInMB", 5120)):
            on.admin(f"brokers update-dynamic-config -c {name} -v {value}")
            self.addCleanup(on.admin, f"brokers delete-dynamic-config -c {name}")
        for subject, path in (({"topic": "shop/heir/t"}, "persistent/shop/heir/t"), ({"namespace": "shop/heir"}, "namespaces/shop/heir")):
            self.open("settings", **subject)
            self.fill("Retention of acknowledged messages", {"Size per partition": "10"}, None).click()
            expect(self.notice).to_have_text("The policy was saved.")
            self.assertEqual(json.loads(on.text(f"/admin/v2/{path}/retention")), {"retentionTimeInMinutes": 43200, "retentionSizeInMB": 10240})

    def test_a_grant_on_a_topic_does_not_copy_those_of_the_namespace(self):
        on = self.on
        on.admin("namespaces create shop/granted")
        on.admin("topics create shop/granted/t")
        on.text("/admin/v2/namespaces/shop/granted/permissions/app", ["consume"])
        self.open("settings", topic="shop/granted/t")
        self.fill("Grant permissions", {"Role": "app", "produce": True}, None).click()
        expect(self.notice).to_have_text("The permissions were granted.")
        on.admin("namespaces revoke-permission shop/granted --role app")
        self.assertEqual(json.loads(on.text("/admin/v2/persistent/shop/granted/t/permissions")), {"app": ["produce"]})

    def test_a_harmful_setting_shows_its_plan_and_declining_changes_nothing(self):
        on, topic = self.on, "shop/eu/planned"
        on.admin(f"topics create-subscription {topic} -s billing")
        on.send(topic, "abc")
        self.open("settings", topic=topic)
        expect(self.main).to_contain_text("size per partition: unlimited (inherited)")
        button = self.fill("Message TTL", {"Expire after": "5", "Unit of Expire": ["minutes"]}, None)
        self.decline(button)
        (question,) = self.questions
        self.assertIn("changes from none to 5 minutes", question)
        self.assertIn('deletes 3 unread messages: 3 of the subscription "billing"', question)
        self.assertEqual((json.loads(on.text(f"/admin/v2/persistent/{topic}/messageTTL") or "null"), on.backlog(topic, "billing")), (None, 3))
        button.click()
        expect(self.main).to_contain_text("expire after: 5 minutes")

    def test_a_tenant_and_its_namespace_are_created_edited_and_deleted(self):
        on = self.on
        self.allowed = on.token
        self.page.evaluate(STORE, self.allowed)

        def submit(title, fields, notice):
            self.fill(title, fields, None).click()
            expect(self.notice).to_contain_text(notice)

        self.open("tenants")
        submit("Create a tenant", {"Name": "bank", "Administrators": f"ops\n{MARKUP}\n"}, "The tenant was created.")
        self.assertEqual(on.admin("tenants get bank"), {"adminRoles": ["ops", MARKUP], "allowedClusters": ["standalone"]})
        record = on.admin("tenants get bank") | {"owner": "treasury"}
        on.text("/admin/v2/tenants/bank", record)
        self.open("tenant", name="bank")
        submit("Edit", {"standalone": False}, "Select at least one cluster.")
        self.open("tenant", name="bank")
        submit("Edit", {"Administrators": "audit"}, "The tenant was changed.")
        self.assertEqual(on.admin("tenants get bank"), record | {"adminRoles": ["audit"]})
        submit("Create a namespace", {"Name": "loans"}, "The namespace was created.")
        submit("Delete", {}, "bank")

        on.admin("topics create-partitioned-topic bank/loans/rates -p 2")
        self.open("settings", topic="bank/loans/rates")
        submit("Add partitions", {"New number": "5"}, "The partitions were added.")
        self.open("topics", **{"in": "bank"})
        expect(self.page.locator("tbody th")).to_have_text(["bank/loans/rates 5 partitions never used"])
        on.admin("topics delete-partitioned-topic bank/loans/rates")
        self.open("settings", namespace="bank/loans")
        submit("Delete", {}, "The namespace was deleted.")
        submit("Delete", {}, "The tenant was deleted.")
        self.assertNotIn("bank", on.admin("tenants list"))

    def test_a_page_of_another_site_can_change_nothing(self):
        for headers in ({"origin": "http://other.invalid"}, {"sec-fetch-site": "cross-site"}):
            headers |= {"authorization": f"Bearer {self.allowed}"}
            response = self.page.request.put("/admin/v2/persistent/shop/eu/forged", headers=headers)
            self.assertEqual((response.status, "cross-site" in response.text()), (403, True))

    def test_a_partitioned_topic_is_one_row_and_one_page_with_graphs_and_each_consumer_once(self):
        on, topic = self.on, "shop/eu/clicks"
        on.admin(f"topics create-partitioned-topic {topic} -p 4")
        schema = pulsar.schema.StringSchema()
        consumer = on.client.subscribe(topic, "s", consumer_name="counter-1", schema=schema)
        producer = on.client.create_producer(topic, schema=schema, batching_enabled=False)
        for number in range(20):
            producer.send(json.dumps({"number": number, "page": "/a/rather/long/path/to/a/page"}), partition_key=str(number))
        receive(consumer, 20)
        self.open("topics", **{"in": "shop", "match": "clicks"})
        expect(self.page.locator("tbody tr")).to_have_text([re.compile(r"shop/eu/clicks 4 partitions20")])
        expect(self.page.locator("tbody td").last).to_have_text("1")
        self.page.get_by_role("link", name=topic).click()
        expect(self.main.get_by_text("counter-1 at")).to_have_count(1)
        expect(self.page.locator("figure", has_text="Backlog")).to_contain_text("entries 20")
        self.page.get_by_role("link", name="Messages", exact=True).click()
        expect(self.page.locator(".messages pre")).to_have_count(20)
        self.page.locator(".messages summary").first.click()
        self.assertEqual(self.page.locator(".messages pre").first.inner_text().count("\n"), 3)
        self.page.get_by_role("link", name="Schema", exact=True).click()
        expect(self.main).to_contain_text("Version 0STRING")
