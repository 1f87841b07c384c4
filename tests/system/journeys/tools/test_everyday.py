"""The commands that people type first work without the cluster's name, and for topics with partitions."""

import re
import signal
import unittest

from stage import Case, Stage


class Everyday(Case):
    def test_a_topic_is_created_configured_and_deleted_with_the_same_commands_whatever_its_partitions(self):
        on = self.on
        for topic, flag, partitions in (("plain", "", 0), ("split", "--partitions 3", 3)):
            on.admin(f"topics create {topic} {flag}")
            self.assertEqual(on.admin(f"topics get-partitioned-topic-metadata {topic}")["partitions"], partitions)
            on.admin(f"topics set-retention {topic} --time 1h30m --size 2GiB")
            self.assertEqual(on.admin(f"topics get-retention {topic}"), {"retentionSizeInMB": 2048, "retentionTimeInMinutes": 90})
            on.admin(f"topics remove-retention {topic}")
            self.assertIsNone(on.admin(f"topics get-retention {topic}"))
            self.assertEqual(on.admin(f"topics get-retention {topic} --applied")["retentionSizeInMB"], -1)
            on.admin(f"topics create-subscription {topic} -s billing")
            on.send(topic, ["a", "b", "c"])
            self.assertEqual(on.admin(f"topics delete {topic} --dry-run")["unreadMessages"]["messages"], 3)
            on.admin(f"topics delete {topic}")
            self.assertIn("does not exist", on.attempt(f"admin topics stats {topic}").stderr)

    def test_each_policy_of_a_topic_is_stored_and_removed(self):
        on = self.on
        on.admin("topics create tuned -p 1")
        limits = "producers-per-topic consumers-per-topic consumers-per-subscription subscriptions-per-topic"
        limits += " unacked-messages-per-consumer unacked-messages-per-subscription"
        for policy, flags in {
            "message-ttl": "--messageTTL 1d",
            "persistence": "-e 1 -w 1 -a 1",
            "clusters": "-c standalone",
            "deduplication": "--enable",
            "schema-compatibility-strategy": "-c full",
            "compaction-threshold": "-t 1M",
            "inactive-topic-policies": "-d",
            "subscription-expiration-time": "-t 1w",
            "publish-rate": "--byte-publish-rate 1M",
            "dispatch-rate": "--msg-dispatch-rate 5",
            "subscription-dispatch-rate": "--msg-dispatch-rate 5",
            "max-message-size": "-m 1K",
            **{f"max-{limit}": "--max 5" for limit in limits.split()},
        }.items():
            on.admin(f"topics set-{policy} tuned {flags}")
            self.assertTrue(on.admin(f"topics get-{policy} tuned"), policy)
        on.admin("topics set-backlog-quota tuned --limit 1G --policy producer_exception")
        self.assertEqual(on.admin("topics get-backlog-quotas tuned")["destination_storage"]["limitSize"], 1 << 30)
        on.admin("topics remove-backlog-quota tuned")
        self.assertEqual(on.admin("topics get-backlog-quotas tuned"), {})

    def test_a_policy_for_a_misspelt_topic_gets_a_warning(self):
        self.assertIn("ordres does not exist", self.on.attempt("admin topics set-message-ttl ordres --messageTTL 1d").stderr)

    def test_the_name_of_the_cluster_is_needed_only_among_several(self):
        on = self.on
        on.admin("tenants create shop")
        self.assertEqual(on.admin("tenants get shop")["allowedClusters"], ["standalone"])
        on.admin("clusters set-limits --byte-publish-rate 1G")
        self.assertEqual(on.admin("clusters get-limits standalone")["publishRateInBytes"], 1 << 30)
        on.admin(f"clusters create east --url {on.http} --broker-url {on.service}")
        self.addCleanup(on.admin, "clusters delete east")
        self.assertIn("east, standalone; name one with --allowed-clusters", on.attempt("admin tenants create other").stderr)
        self.assertEqual(on.run("admin brokers list"), on.run("admin brokers list standalone"))


class Members(unittest.TestCase):
    def test_brokers_and_bookies_are_listed_with_their_state_and_zone(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        on.bookie(etcd, "b0", "--rack /eu/a")
        lost = on.bookie(etcd, "b1", "--rack /eu/a")
        flags = f"broker {etcd} --lease 1m --ensemble 1 --write-quorum 1 --ack-quorum 1"
        on.broker(f"{flags} --rack eu/a")
        on.admin("bookies set-bookie-rack -b b1 -g default -r /eu/b")
        other = on.serve(f"{flags} --rack eu/b --bind 127.0.0.1 --broker-port 0 --http-port 0")
        self.assertEqual(sorted(re.findall(r"running +(\S+)", on.run("admin brokers status"))), ["eu/a", "eu/b"])
        self.assertRegex(on.run("admin bookies list"), r"b0 +writable +eu/a +\d+ %.*\nb1 +writable +eu/b")

        other.send_signal(signal.SIGSTOP)
        lost.kill()
        lost.wait()
        done = on.attempt("admin brokers status")
        self.assertEqual(done.returncode, 3)
        self.assertRegex(done.stdout, other.told["http"].removeprefix("http://") + " +is not responding")
        self.assertRegex(on.run("admin bookies status"), r"b1 +not responding +eu/b +-")
