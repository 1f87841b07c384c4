"""Upgrades a running cluster with Helm, the real StatefulSet controller and the chart's controller."""

import contextlib
import json
import unittest

from cluster import Cluster
from host import full_run_only
from kubelet import CLAIMS, PODS, STATEFUL_SETS
from pods import DOMAIN

ETCD = [f"magnetar-etcd-{index}" for index in range(3)]
BOOKIES = [f"magnetar-bookie-{index}" for index in range(4)]
BROKERS = [f"magnetar-broker-{index}" for index in range(2)]


class UpgradeTest(unittest.TestCase):
    """The tests share one cluster, and each leaves it whole and up to date."""

    @classmethod
    def setUpClass(cls):
        cls.values = {
            "etcd": {},
            # Without a capacity, a full disk of this machine would leave no room for a drained bookie's data.
            "bookie": {"settings": {"capacity": "1GiB", "open-ledger-grace": 2}, "journal": {"storageClass": "fixed"}},
            "broker": {},
        }
        cls.cluster = cls.enterClassContext(Cluster(interval="300ms"))
        cls.cluster.install(cls.values)
        cls.server = cls.cluster.server
        cls.pods = cls.cluster.pods
        cls.kubelet = cls.cluster.kubelet
        cls.magnetar("admin topics create-subscription orders -s billing")
        cls.magnetar("client produce orders -m kept")

    def setUp(self):
        self.kubelet.stops.clear()
        self.earlier_decisions = len(self.cluster.decisions())

    @classmethod
    def magnetar(cls, line):
        return cls.pods.magnetar(f"{line} --credentials {cls.pods.secret('magnetar-admin-credentials')}")

    def helm(self):
        self.cluster.helm(self.values)

    def until_logged(self, words):
        """Waits until the rollout's present state has these words."""
        self.cluster.until(lambda: words in self.cluster.controller_log().rpartition(" rollout: ")[2].partition("\n")[0])

    def upgrade(self, *components):
        for component in components:
            self.values[component]["podAnnotations"] = {"example.com/change": self.id()}
        self.helm()

    def stopped(self):
        self.kubelet.sync()
        self.assertEqual([stop for stop in self.kubelet.stops if stop.others_down], [])
        return [stop.pod for stop in self.kubelet.stops]

    def safe_to_stop(self):
        done = self.pods.execute(self.pods.pods[BOOKIES[3]], "bookie safe-to-stop")
        return done.returncode, done.stdout

    def new_decisions(self):
        return self.cluster.decisions()[self.earlier_decisions :]

    def claim_uids(self):
        return {name: claim["metadata"]["uid"] for name, claim in self.kubelet.by_name(CLAIMS).items()}

    @contextlib.contextmanager
    def keeping_messages(self, topic):
        """Stores messages in enough ledgers to use every bookie, and reads them from the bookies afterwards."""
        self.magnetar(f"admin topics create-partitioned-topic {topic} -p 8")
        self.magnetar(f"admin topics create-subscription {topic} -s billing")
        messages = [f"message-{number}" for number in range(16)]
        self.magnetar(f"client produce {topic} {' '.join(f'-m {message}' for message in messages)}")
        yield
        self.magnetar("admin namespaces unload public/default")
        self.assertCountEqual(self.magnetar(f"client consume {topic} -s billing -n {len(messages)}").split(), messages)

    def test_a_removed_bookie_is_drained_and_forgotten_before_its_volumes_are_deleted(self):
        last = BOOKIES[3]
        kept = {name: uid for name, uid in self.claim_uids().items() if not name.endswith(last)}
        with self.keeping_messages("drained"):
            self.values["bookie"]["replicas"] = 3
            self.helm()
            self.cluster.until_complete()
            self.cluster.until(lambda: self.claim_uids().keys() <= kept.keys())
        steps = ["draining", "stopping", "forgetting", "deleting the data of"]
        self.assertEqual(self.new_decisions(), [f"{step} {last}" for step in steps])
        self.assertEqual(self.claim_uids(), kept)
        self.assertEqual(self.stopped(), [last])

        # Only a forgotten bookie can start again with empty volumes.
        del self.values["bookie"]["replicas"]
        self.helm()
        self.cluster.until_complete()

    def test_bookies_that_kubectl_scale_has_stopped_come_back_with_their_data(self):
        claims = self.claim_uids()
        with self.keeping_messages("scaled"):
            # A running controller could undo the change before any pod has stopped.
            self.cluster.kill_controller()
            self.kubelet.patch(f"{STATEFUL_SETS}/magnetar-bookie/scale", {"spec": {"replicas": 2}})
            self.cluster.until(lambda: self.kubelet.uids.keys().isdisjoint(BOOKIES[2:]))
            self.cluster.start_controller()
            self.cluster.until_complete()
        self.assertEqual(self.new_decisions(), ["restarting 2 bookies"])
        self.assertEqual(self.claim_uids(), claims)

    @full_run_only
    def test_a_raised_size_grows_the_claims_and_one_that_cannot_grow_is_logged_once(self):
        def sizes(template):
            claims = self.kubelet.by_name(CLAIMS)
            return [claims[f"{template}-{name}"]["spec"]["resources"]["requests"]["storage"] for name in BOOKIES]

        self.values["bookie"]["journal"]["size"] = "20Gi"
        for size in ("150Gi", "200Gi"):
            self.values["bookie"]["ledgers"] = {"size": size}
            self.helm()
            self.cluster.until(lambda size=size: sizes("ledgers") == [size] * len(BOOKIES))
        self.cluster.until_complete()
        self.assertEqual(sizes("journal"), ["10Gi"] * len(BOOKIES))
        self.assertEqual(self.cluster.controller_log().count(f"cannot grow claim journal-{BOOKIES[0]} "), 1)
        self.assertEqual(self.stopped(), [])

        del self.values["bookie"]["journal"]["size"]
        self.helm()

    @full_run_only
    def test_no_pod_is_stopped_while_another_is_down_and_then_one_at_a_time(self):
        down = [ETCD[0], BOOKIES[0]]
        for name in down:
            self.kubelet.take_down(name)
        self.until_logged("is not ready")
        before = dict(self.kubelet.uids)
        self.upgrade("etcd", "bookie", "broker")
        self.cluster.until(lambda: all(self.kubelet.uids.get(name, before[name]) != before[name] for name in down))
        self.until_logged(f"pod {ETCD[0]} is not ready")
        self.assertEqual(self.stopped(), [])

        self.kubelet.down.remove(ETCD[0])
        self.until_logged(f"pod {BOOKIES[0]} is not ready")
        self.assertEqual(self.stopped(), [])

        self.kubelet.down.clear()
        self.cluster.until_complete()
        self.assertEqual(self.stopped(), ETCD[:0:-1] + BOOKIES[:0:-1] + BROKERS[::-1])
        self.assertIn("kept", self.magnetar("client consume orders -s billing -n 1"))

    def test_no_bookie_is_stopped_while_a_ledger_lacks_a_replica(self):
        self.assertEqual(self.safe_to_stop(), (0, "it is safe to stop one bookie\n"))
        # Each ledger has three of the four bookies, so two bookies certainly take a replica with them.
        self.kubelet.unnoticed.update(BOOKIES[:2])
        for name in BOOKIES[:2]:
            self.kubelet.take_down(name)
        code, output = self.safe_to_stop()
        self.assertEqual(code, 1)
        self.assertRegex(output, "ledgers are under-replicated; bookies that are not running: magnetar-bookie-")
        self.upgrade("bookie")
        self.until_logged("it is not safe to stop a bookie")
        self.assertEqual(self.stopped(), [])

        self.kubelet.down.clear()
        self.kubelet.unnoticed.clear()
        self.cluster.until_complete()

    @full_run_only
    def test_an_upgrade_that_breaks_a_pod_stops_there_and_the_next_one_replaces_it(self):
        self.break_and_fix_the_brokers({"no-such-flag": True}, "no-such-flag")

    @full_run_only
    def test_an_upgrade_also_stops_at_a_pod_that_runs_but_never_becomes_ready(self):
        nowhere = "127.0.0.1:1"
        self.break_and_fix_the_brokers({"metadata": f"etcd://{nowhere}"}, nowhere)

    def break_and_fix_the_brokers(self, settings, logged):
        self.values["broker"]["settings"] = settings
        self.helm()
        self.cluster.until(lambda: logged in self.pods.log(BROKERS[1]))
        self.until_logged(f"pod {BROKERS[1]} is not ready")
        self.assertEqual(self.stopped(), [BROKERS[1]])

        # The other broker is not given the same fault when it fails too.
        uid = self.kubelet.uids[BROKERS[0]]
        self.kubelet.take_down(BROKERS[0])
        self.until_logged(f"pod {BROKERS[0]} is not ready")
        self.kubelet.down.clear()
        self.until_logged(f"pod {BROKERS[1]} is not ready")
        self.assertEqual(self.kubelet.uids[BROKERS[0]], uid)

        del self.values["broker"]["settings"]
        self.helm()
        self.cluster.until_complete()
        self.assertEqual(self.stopped(), [BROKERS[1]])

    @full_run_only
    def test_an_upgrade_repairs_an_etcd_whose_members_are_all_broken(self):
        self.values["etcd"]["settings"] = {"no-such-flag": True}
        self.helm()
        self.until_logged(f"pod {ETCD[2]} is not ready")
        for name in ETCD[:2]:
            self.assertEqual(self.server.request("DELETE", f"{PODS}/{name}")[0], 200)
        self.cluster.until(lambda: all("no-such-flag" in self.pods.log(name) for name in ETCD))
        self.values["etcd"]["settings"] = {"snapshot-count": 20000}
        self.helm()
        self.cluster.until_complete()

    @full_run_only
    def test_no_bookie_is_stopped_while_it_is_needed_to_accept_writes(self):
        url = f"https://{BOOKIES[0]}.magnetar-bookie.{DOMAIN}:8000/api/v1/bookie/state/readonly"
        admin = self.pods.secret("magnetar-admin-credentials")
        login = ["--cacert", f"{admin}/ca.crt", "--cert", f"{admin}/tls.crt", "--key", f"{admin}/tls.key"]
        for is_read_only in (True, False):
            self.pods.run("curl", "-sSf", "-XPUT", *login, "-d", json.dumps({"readOnly": is_read_only}), url)
            words = "only 3 bookies accept writes" if is_read_only else "it is safe"
            self.cluster.until(lambda words=words: words in self.safe_to_stop()[1])
