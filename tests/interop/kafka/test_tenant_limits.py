"""Schemas and policies without a topic count against a tenant's limit of topics, and limits need a tenant or cluster that exists."""

import unittest

import pulsar
from site_of_kafka import Site

STRING = {"type": "STRING", "schema": ""}


class TenantLimits(unittest.TestCase):
    def setUp(self):
        self.on = self.enterContext(Site()).broker()

    def upload(self, topic):
        return self.on.open(f"/admin/v2/schemas/public/default/{topic}/schema", STRING).status

    def test_a_schema_without_a_topic_takes_the_place_of_one_topic(self):
        on = self.on
        on.admin("tenants set-limits public --max-topics 2")
        self.assertEqual([self.upload(topic) for topic in "abca"], [200, 200, 412, 200])
        self.assertIn("2 names with only schemas or policies", on.attempt("admin topics create c").stderr)
        with self.assertRaises(pulsar.PulsarException):
            on.client.create_producer("non-persistent://public/default/c", schema=pulsar.schema.StringSchema())
        on.admin("topics create a")
        on.admin("schemas delete b")
        self.assertEqual(self.upload("c"), 412)
        on.admin("schemas delete b --force")
        on.admin("topics create c")
        self.assertEqual(self.upload("c"), 200)

    def test_policies_without_a_topic_take_the_place_of_one_topic(self):
        on = self.on
        on.admin("tenants set-limits public --max-topics 2")
        statuses = [on.open(f"/admin/v2/persistent/public/default/{topic}/maxConsumers", 3).status for topic in "abca"]
        self.assertEqual((statuses, self.upload("a"), self.upload("c")), ([204, 204, 412, 204], 200, 412))
        on.admin("topics create b")

    def test_limits_for_a_mistyped_tenant_or_cluster_are_refused(self):
        on = self.on
        tenant = on.attempt("admin tenants set-limits pubilc --max-topics 2").stderr
        self.assertRegex(tenant, "tenant pubilc does not exist.*did you mean 'public'")
        cluster = on.attempt("admin clusters set-limits standalnoe --max-topics 2").stderr
        self.assertRegex(cluster, "cluster standalnoe does not exist.*did you mean 'standalone'")
        self.assertEqual(on.admin("resourcegroups list"), [])
