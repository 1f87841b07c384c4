"""Moves a namespace from one standalone to another with `magnetar migrate`."""

import random
import unittest

import pulsar
from replication import moving
from replication.moving import TOPIC, numbered, texts
from stage import Stage, receive, wait_for


class Migration(unittest.TestCase):
    def test_consumers_resume_at_their_positions_also_in_topics_that_were_created_meanwhile(self):
        source, on = (self.enterContext(Stage()).broker(f"standalone --cluster {name}") for name in ("old", "new"))
        moving.prepare(source, "old")
        flags = moving.start(self, source, on)
        late = source.client.subscribe("shop/eu/late", "s")
        producer = source.client.create_producer("shop/eu/late")
        producer.send(b"done")
        late.acknowledge(late.receive())
        late.close()
        wait_for(lambda: on.attempt("client browse shop/eu/late").stdout)
        on.send("shop/eu/late", ["local"])
        producer.send(b"open")
        self.assertIn("still has producers", on.attempt(f"migrate finish {flags} --timeout 1s").stderr)
        producer.close()
        self.assertIn("redirects no client", on.attempt(f"migrate finish {flags} --redirect").stderr)
        own = "/admin/v2/persistent/shop/eu/late/retention"
        source.text(own, {"retentionTimeInMinutes": 7, "retentionSizeInMB": -1})
        self.assertIn("clients can move", on.run(f"migrate finish {flags}"))
        self.assertEqual(on.text(own), source.text(own))
        self.assertEqual(texts(receive(on.client.subscribe(TOPIC, "lagging"), 70)), numbered(range(30, 100)))
        self.assertEqual(texts(receive(on.client.subscribe("shop/eu/late", "s"), 2)), ["local", "open"])
        moving.check_definitions_and_backlog(self, on)

    def test_a_subscription_that_is_rewound_in_the_source_before_the_end_skips_nothing(self):
        source, on = (self.enterContext(Stage()).broker(f"standalone --cluster {name}") for name in ("old", "new"))
        moving.prepare(source, "old")
        flags = moving.start(self, source, on)
        on.run(f"migrate start {flags}")
        producer = source.client.create_producer(TOPIC)
        self.assertIn("still has producers", on.attempt(f"migrate finish {flags} --timeout 1s").stderr)
        producer.close()
        source.text(f"/admin/v2/persistent/{TOPIC}/subscription/lagging/resetcursor", {"ledgerId": -1, "entryId": -1})
        on.run(f"migrate finish {flags}")
        self.assertEqual(texts(receive(on.client.subscribe(TOPIC, "lagging"), 1)), ["m0"])

    def test_a_topic_keeps_its_exception_from_the_ttl_of_its_namespace(self):
        source, on = (self.enterContext(Stage()).broker(f"standalone --cluster {name}") for name in ("old", "new"))
        moving.prepare(source, "old")
        flags = moving.start(self, source, on)
        ttl = f"/admin/v2/persistent/{TOPIC}/messageTTL"
        source.text(ttl, 0)
        source.text("/admin/v2/namespaces/shop/eu/messageTTL", 1)
        on.run(f"migrate finish {flags}")
        self.assertEqual(on.text(f"{ttl}?applied=true"), "0")
        self.assertEqual(texts(receive(on.client.subscribe(TOPIC, "lagging"), 70)), numbered(range(30, 100)))

    def test_a_migration_does_not_start_while_the_source_would_skip_retained_messages(self):
        source, on = (self.enterContext(Stage()).broker(f"standalone --cluster {name}") for name in ("old", "new"))
        moving.prepare(source, "old")
        start = f"migrate start --from {source.http} --namespace shop/eu"
        namespace = "/admin/v2/namespaces/shop/eu"
        source.text(f"{namespace}/messageTTL", 3600)
        self.assertIn("its message TTL would", on.attempt(start).stderr)
        source.text(f"{namespace}/messageTTL", 4 * 3600)
        source.text(f"{namespace}/backlogQuota", {"limitSize": 1 << 20, "policy": "consumer_backlog_eviction"})
        self.assertIn("its backlog quota would", on.attempt(start).stderr)
        source.text(f"{namespace}/backlogQuota", {"limitSize": 1 << 20, "policy": "producer_exception"})
        moving.start(self, source, on)

    def test_a_migration_does_not_start_while_the_target_would_drop_copies(self):
        source, on = (self.enterContext(Stage()).broker(f"standalone --cluster {name}") for name in ("old", "new"))
        source.admin("topics create-subscription t -s s")
        start = f"migrate start --from {source.http}"
        namespace = "/admin/v2/namespaces/public/default"
        on.text(f"{namespace}/messageTTL", 3600)
        self.assertIn("the message TTL of", on.attempt(start).stderr)
        on.text(f"{namespace}/messageTTL", 0)
        on.text(f"{namespace}/backlogQuota", {"limitSize": 1 << 20, "policy": "consumer_backlog_eviction"})
        self.assertIn("the backlog quota of", on.attempt(start).stderr)
        on.text(f"{namespace}/backlogQuota", {"limitSize": 1 << 20, "policy": "producer_exception"})
        on.run(start)

    def test_a_message_that_expires_before_it_is_copied_keeps_the_migration_from_finishing(self):
        source, on = (self.enterContext(Stage()).broker(f"standalone --cluster {name}") for name in ("old", "new"))
        moving.prepare(source, "old")
        flags = moving.start(self, source, on)
        ttl = f"/admin/v2/persistent/{TOPIC}/messageTTL"
        source.admin("tenants update shop --allowed-clusters old")
        source.text(ttl, 1)
        source.send(TOPIC, ["skipped"])
        wait_for(lambda: source.backlog(TOPIC, "pulsar.repl.new") == 0)
        source.text(ttl, 0)
        source.admin("tenants update shop --allowed-clusters old,new")
        source.send(TOPIC, ["last"])
        wait_for(lambda: on.payloads(TOPIC)[-2:] == ["m99", "last"])
        self.assertIn("has skipped message", on.attempt(f"migrate finish {flags}").stderr)
        self.assertIn("clients can move", on.run(f"migrate finish {flags} --skip-comparison"))

    def test_a_compressed_message_in_chunks_is_migrated(self):
        source, on = (self.enterContext(Stage()).broker(f"standalone --cluster {name}") for name in ("old", "new"))
        value = random.randbytes(6 << 20)
        source.admin("topics create-subscription t -s s")
        source.send("t", [value], chunking_enabled=True, compression_type=pulsar.CompressionType.LZ4)
        for verb in ("start", "finish"):
            on.run(f"migrate {verb} --from {source.http} --namespace public/default")
        self.assertTrue(receive(on.client.subscribe("t", "s"), 1)[0].data() == value)

    def test_a_topic_that_is_left_out_for_its_name_is_reported(self):
        source, on = (self.enterContext(Stage()).broker(f"standalone --cluster {name}") for name in ("old", "new"))
        moving.prepare(source, "old")
        source.send("shop/eu/__audit", ["kept there"])
        flags = moving.start(self, source, on)
        for verb in ("plan", "finish"):
            self.assertIn("shop/eu/__audit is not copied", on.run(f"migrate {verb} {flags}"))

    def test_a_namespace_keeps_the_default_retention_of_its_source(self):
        source, on = (self.enterContext(Stage()).broker(f"standalone --cluster {name}") for name in ("old", "new"))
        moving.prepare(source, "old")
        source.admin("namespaces remove-retention shop/eu")
        for setting in ("defaultRetentionTimeInMinutes/180", "defaultRetentionSizeInMB/1024"):
            source.text(f"/admin/v2/brokers/configuration/{setting}", {})
        on.run(f"migrate finish {moving.start(self, source, on)}")
        moving.check_definitions_and_backlog(self, on)

    def test_a_finished_migration_starts_again_only_after_its_replication_has_ended(self):
        source, on = (self.enterContext(Stage()).broker(f"standalone --cluster {name}") for name in ("old", "new"))
        source.admin("namespaces set-retention public/default --time 3h --size 1G")
        on.admin("namespaces set-retention public/default --time 1h --size 5G")
        start, finish = (f"migrate {verb} --from {source.http}" for verb in ("start", "finish"))
        minutes = lambda: on.admin("namespaces get-retention public/default")["retentionTimeInMinutes"]
        for _ in range(2):
            on.run(start)
        on.run(finish)
        self.assertEqual(on.admin("namespaces get-retention public/default")["retentionSizeInMB"], 5120, "the namespace keeps what it kept")
        refusal = on.attempt(start).stderr
        self.assertEqual(minutes(), 180)
        self.assertIn("has finished", refusal)
        on.run(finish)
        source.admin("namespaces set-clusters public/default --clusters old")
        for _ in range(2):
            on.run(start)
        self.assertEqual(minutes(), -1)

    def test_a_message_that_was_not_replicated_keeps_the_migration_from_finishing(self):
        source, on = (self.enterContext(Stage()).broker(f"standalone --cluster {name}") for name in ("old", "new"))
        self.assertIn("both clusters are named", on.attempt(f"migrate plan --from {on.http}").stderr)
        moving.prepare(source, "old")
        flags = moving.start(self, source, on)
        source.send(TOPIC, ["only there"], lambda _: {"disable_replication": True})
        wait_for(lambda: "the last message of" in on.attempt(f"migrate finish {flags} --timeout 1s").stderr)
        self.assertIn("clients can move", on.run(f"migrate finish {flags} --skip-comparison"))

    def test_messages_of_a_third_cluster_are_noticed_between_those_of_the_source(self):
        first, source, on = (self.enterContext(Stage()).broker(f"standalone --cluster {name}") for name in ("first", "old", "new"))
        moving.prepare(source, "old")
        moving.prepare(first, "first")
        for verb in ("start", "finish"):
            source.run(f"migrate {verb} --from {first.http} --namespace shop/eu")
        first.process.kill()
        source.admin("namespaces unload shop/eu")
        for topic in (TOPIC, *(f"{moving.SPREAD}-partition-{number}" for number in range(3))):
            source.send(topic, ["local"])
        flags = f"--from {source.http} --namespace shop/eu"
        self.assertNotIn("received from cluster", on.run(f"migrate start {flags}"))
        self.assertIn("received from cluster first", on.attempt(f"migrate finish {flags}").stderr)

    def test_messages_that_the_source_has_received_from_a_third_cluster_keep_the_migration_from_finishing(self):
        first, source, on = (self.enterContext(Stage()).broker(f"standalone --cluster {name}") for name in ("first", "old", "new"))
        moving.prepare(first, "first")
        source.run(f"migrate finish {moving.start(self, first, source)}")
        first.process.kill()
        source.send(TOPIC, ["local"])
        flags = f"--from {source.http} --namespace shop/eu"
        self.assertIn("received from cluster first", on.run(f"migrate start {flags}"))
        self.assertIn("received from cluster first", on.attempt(f"migrate finish {flags}").stderr)
