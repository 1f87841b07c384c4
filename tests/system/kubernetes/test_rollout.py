"""Upgrades a running cluster with Helm, the real StatefulSet controller and the chart's rollout pod."""

import json
import unittest

from apiserver import ApiServer
from chart import NAMESPACE, find, render
from host import TIMEOUT, full_run_only
from kubelet import PODS, Kubelet
from pods import DOMAIN, Pods
from release import deploy, installed_objects
from waiting import wait_for

ETCD = [f"magnetar-etcd-{index}" for index in range(3)]
BOOKIES = [f"magnetar-bookie-{index}" for index in range(4)]
BROKERS = [f"magnetar-broker-{index}" for index in range(2)]
# A disruption budget counts an evicted pod as down for this long if the pod is replaced before its controller notices.
STALE_BUDGET_SECONDS = 120


class RolloutTest(unittest.TestCase):
    """The tests share one cluster, and each leaves it whole and up to date."""

    @classmethod
    def setUpClass(cls):
        cls.server = cls.enterClassContext(ApiServer())
        cls.server.start()
        cls.server.start_controllers()
        cls.server.restricted_namespace(NAMESPACE)
        cls.values = {component: {} for component in ("etcd", "bookie", "broker")}
        cls.helm()
        cls.objects = installed_objects(cls.server)
        cls.pods = cls.enterClassContext(Pods(cls.objects, cls.server))
        cls.kubelet = Kubelet(cls.server, cls.pods)
        cls.flags = ["--interval=100ms"]
        deployment = find(cls.objects, "Deployment", "magnetar-rollout")
        cls.pods.run_in_background("rollout", deployment["spec"]["template"]["spec"], cls.flags)
        cls.until_complete()
        cls.magnetar("admin topics create-subscription orders -s billing")
        cls.magnetar("client produce orders -m kept")

    def setUp(self):
        self.kubelet.stops.clear()

    @classmethod
    def helm(cls):
        done = deploy(cls.server, cls.values)
        assert done.returncode == 0, done.stderr

    @classmethod
    def magnetar(cls, line):
        return cls.pods.magnetar(f"{line} --credentials {cls.pods.secret('magnetar-admin-credentials')}")

    @classmethod
    def until(cls, condition):
        wait_for(lambda: cls.kubelet.sync() or condition(), lambda: cls.pods.log("rollout"), TIMEOUT + STALE_BUDGET_SECONDS)

    @classmethod
    def until_logged(cls, words):
        """Waits until the rollout's present state has these words."""
        cls.until(lambda: words in cls.pods.log("rollout").strip().rpartition("\n")[2])

    @classmethod
    def until_complete(cls):
        """Waits for the pod with which `helm test` waits."""
        test = find(render({}), "Pod", "magnetar-test-rollout")
        process = cls.pods.run_in_background("test", test["spec"], cls.flags)
        cls.until(lambda: process.poll() is not None)
        assert process.returncode == 0, cls.pods.log("test")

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

    @full_run_only
    def test_no_pod_is_stopped_while_another_is_down_and_then_one_at_a_time(self):
        down = [ETCD[0], BOOKIES[0]]
        for name in down:
            self.kubelet.take_down(name)
        self.until_logged("is not ready")
        before = dict(self.kubelet.uids)
        self.upgrade("etcd", "bookie", "broker")
        self.until(lambda: all(self.kubelet.uids.get(name, before[name]) != before[name] for name in down))
        self.until_logged(f"pod {ETCD[0]} is not ready")
        self.assertEqual(self.stopped(), [])

        self.kubelet.down.remove(ETCD[0])
        self.until_logged(f"pod {BOOKIES[0]} is not ready")
        self.assertEqual(self.stopped(), [])

        self.kubelet.down.clear()
        self.until_complete()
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
        self.until_complete()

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
        self.until(lambda: logged in self.pods.log(BROKERS[1]))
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
        self.until_complete()
        self.assertEqual(self.stopped(), [BROKERS[1]])

    @full_run_only
    def test_an_upgrade_repairs_an_etcd_whose_members_are_all_broken(self):
        self.values["etcd"]["settings"] = {"no-such-flag": True}
        self.helm()
        self.until_logged(f"pod {ETCD[2]} is not ready")
        for name in ETCD[:2]:
            self.assertEqual(self.server.request("DELETE", f"{PODS}/{name}")[0], 200)
        self.until(lambda: all("no-such-flag" in self.pods.log(name) for name in ETCD))
        self.values["etcd"]["settings"] = {"snapshot-count": 20000}
        self.helm()
        self.until_complete()

    @full_run_only
    def test_no_bookie_is_stopped_while_it_is_needed_to_accept_writes(self):
        url = f"https://{BOOKIES[0]}.magnetar-bookie.{DOMAIN}:8000/api/v1/bookie/state/readonly"
        admin = self.pods.secret("magnetar-admin-credentials")
        login = ["--cacert", f"{admin}/ca.crt", "--cert", f"{admin}/tls.crt", "--key", f"{admin}/tls.key"]
        for is_read_only in (True, False):
            self.pods.run("curl", "-sSf", "-XPUT", *login, "-d", json.dumps({"readOnly": is_read_only}), url)
            words = "only 3 bookies accept writes" if is_read_only else "it is safe"
            self.until(lambda words=words: words in self.safe_to_stop()[1])
