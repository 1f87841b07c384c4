"""Sends the objects to a real API server, and installs and upgrades the chart there."""

import concurrent.futures
import json
import pathlib
import re
import shutil
import unittest

import yaml
from apiserver import ApiServer
from chart import (
    CHART,
    NAMESPACE,
    TIMEOUT,
    VALUE_SETS,
    documented_values,
    of_kind,
    parse,
    plain_manifests,
    render,
)
from host import full_run_only, wait_for
from pods import DOMAIN, Pods


def pod_of(workload):
    """Returns the pod that the workload's controller would create."""
    template = workload["spec"]["template"]
    claims = [claim["metadata"]["name"] for claim in workload["spec"].get("volumeClaimTemplates", [])]
    volumes = [{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in claims]
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": template["metadata"] | {"name": workload["metadata"]["name"] + "-0"},
        "spec": template["spec"] | {"volumes": template["spec"].get("volumes", []) + volumes},
    }


class ApiServerTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.server = cls.enterClassContext(ApiServer())
        cls.server.start()
        cls.server.restricted_namespace("trial")
        cls.rendered = {name: render(values, release=name) for name, values in VALUE_SETS.items()}
        cls.rendered |= {f"example {number}": render(values) for number, values in enumerate(documented_values())}
        cls.rendered["plain"] = plain_manifests()

    def deploy(self, namespace, values):
        return self.server.helm(
            *f"upgrade --install magnetar {CHART} --namespace {namespace} --timeout {2 * TIMEOUT}s".split(),
            values=values,
        )

    def install(self, namespace, values):
        self.server.restricted_namespace(namespace)
        done = self.deploy(namespace, values)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def release_node_ports(self):
        """Deletes the other tests' load balancers, whose random node ports may be the ones that a set of values names."""
        for service in self.server.get("/api/v1/services")["items"]:
            if service["spec"]["type"] != "ClusterIP":
                path = "/api/v1/namespaces/{namespace}/services/{name}".format(**service["metadata"])
                self.assertEqual(self.server.request("DELETE", path)[0], 200)

    def test_every_object_is_accepted_without_a_warning(self):
        self.release_node_ports()
        for name, objects in self.rendered.items():
            for each in objects:
                with self.subTest(values=name, kind=each["kind"], name=each["metadata"]["name"]):
                    status, text = self.server.try_to_create("trial", each)
                    self.assertEqual(status, 201, text)

    def test_every_pod_is_admitted_at_the_restricted_level(self):
        for name, objects in self.rendered.items():
            for workload in of_kind(objects, "StatefulSet", "Deployment", "Job"):
                with self.subTest(values=name, name=workload["metadata"]["name"]):
                    status, text = self.server.try_to_create("trial", pod_of(workload))
                    self.assertEqual(status, 201, text)

    def test_a_pod_without_the_security_context_is_refused(self):
        (workload,) = of_kind(self.rendered["standalone"], "StatefulSet")
        pod = pod_of(workload)
        del pod["spec"]["securityContext"]
        status, text = self.server.try_to_create("trial", pod)
        self.assertEqual(status, 403, text)
        self.assertIn("violates PodSecurity", text)

    @full_run_only
    def test_an_upgrade_secures_a_release_but_cannot_change_its_etcd_members(self):
        self.assertIn("pulsar://magnetar.upgraded.svc:6650", self.install("upgraded", {}))
        secured = VALUE_SETS["secured"] | {"etcd": {}}
        done = self.deploy("upgraded", secured)
        self.assertIn("pulsar+ssl://broker-2.example.com:6651", done.stdout, done.stderr)
        self.assertIn("etcd.replicas must stay 3", self.deploy("upgraded", {"etcd": {"replicas": 5}}).stderr)
        self.assertIn("cannot be added or removed", self.deploy("upgraded", VALUE_SETS["secured"]).stderr)
        self.assertIn("would delete", self.deploy("upgraded", {"etcd": {"endpoints": ["other:2379"]}}).stderr)

    @full_run_only
    def test_a_larger_volume_is_accepted_and_the_notes_grow_its_claims(self):
        self.assertNotIn("kubectl patch", self.install("grown", {}))
        claims = "/api/v1/namespaces/grown/persistentvolumeclaims"
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Ti"}}}
        already_grown = {"metadata": {"name": "ledgers-magnetar-bookie-1"}, "spec": spec}
        self.assertEqual(self.server.request("POST", claims, already_grown)[0], 201)

        done = self.deploy("grown", {"bookie": {"ledgers": {"size": "1024Gi"}}, "etcd": {"storage": {"size": "9G"}}})
        self.assertEqual(done.returncode, 0, done.stderr)
        patches = re.findall(r"kubectl patch pvc --namespace grown (\S+) --patch '(.*)'", done.stdout)
        sizes = {name: json.loads(patch)["spec"]["resources"]["requests"]["storage"] for name, patch in patches}
        expected = {f"ledgers-magnetar-bookie-{index}": "1024Gi" for index in (0, 2, 3)}
        self.assertEqual(sizes, expected | {f"data-magnetar-etcd-{index}": "9G" for index in range(3)})
        self.assertIn("cannot shrink", self.deploy("grown", {"bookie": {"journal": {"size": "10G"}}}).stderr)

    @full_run_only
    def test_a_release_whose_chart_had_no_rollout_pod_is_upgraded_with_its_values(self):
        earlier = pathlib.Path(shutil.copytree(CHART, self.server.folder / "earlier"))
        values = yaml.safe_load((earlier / "values.yaml").read_text())
        for added in ("rollout", "ingress", "serviceAccount"):
            del values[added]
        del values["external"]["extraListeners"], values["broker"]["affinity"], values["broker"]["livenessProbe"]
        (earlier / "values.yaml").write_text(json.dumps(values))
        names = earlier / "templates/_names.tpl"
        names.write_text(names.read_text().replace('dig "enabled" true', 'dig "enabled" false'))

        def strategy_after(namespace, *words):
            done = self.server.helm(*words, "--namespace", namespace)
            self.assertEqual(done.returncode, 0, done.stderr)
            bookies = self.server.get(f"/apis/apps/v1/namespaces/{namespace}/statefulsets/magnetar-bookie")
            return bookies["spec"]["updateStrategy"]["type"]

        # Helm 4 uses server-side apply by default, and Helm 3 never does.
        for namespace, flag in [("server-side", "--server-side=true"), ("client-side", "--server-side=false")]:
            self.server.restricted_namespace(namespace)
            self.assertEqual(strategy_after(namespace, "install", "magnetar", str(earlier), flag), "RollingUpdate")
            self.assertEqual(strategy_after(namespace, "upgrade", "magnetar", CHART, "--reuse-values"), "OnDelete")
            self.assertEqual(strategy_after(namespace, "rollback", "magnetar", "1"), "RollingUpdate")

    def wait_for_job(self, name, upgrade):
        def job():
            self.assertFalse(upgrade.done(), f"the upgrade ended without the Job {name}")
            return self.server.get(f"/apis/batch/v1/namespaces/{NAMESPACE}/jobs/{name}")

        return wait_for(job, lambda: f"there is no Job {name}")

    def complete(self, job):
        time = job["metadata"]["creationTimestamp"]
        conditions = [{"type": kind, "status": "True"} for kind in ("SuccessCriteriaMet", "Complete")]
        status = {"startTime": time, "completionTime": time, "succeeded": 1, "conditions": conditions}
        path = f"/apis/batch/v1/namespaces/{NAMESPACE}/jobs/{job['metadata']['name']}/status"
        code, text = self.server.request("PATCH", path, {"status": status})
        self.assertEqual(code, 200, text)

    def bookies(self):
        return self.server.get(f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/magnetar-bookie")["spec"]["replicas"]

    def test_a_bookie_is_drained_before_it_stops_and_forgotten_afterwards(self):
        # Each message has one replica, so a bookie that stopped without a drain would take messages with it.
        values = {
            "etcd": {"replicas": 1, "tlsSecretName": "etcd-tls"},
            "broker": {"replicas": 1, "settings": {"ensemble": 1, "write-quorum": 1, "ack-quorum": 1}},
            "bookie": {"replicas": 2, "settings": {"open-ledger-grace": 1}},
        }
        self.install(NAMESPACE, values)
        manifest = self.server.helm("get", "manifest", "magnetar", "--namespace", NAMESPACE).stdout
        pods = self.enterContext(Pods(parse(manifest)))
        pods.issue("etcd-tls", "etcd", ["*.magnetar-etcd"], ["serverAuth", "clientAuth"])
        # The bookie that will be removed is the only one while the message is published.
        remaining = pods.pods.pop("magnetar-bookie-0")
        pods.start()
        service = pods.local(f"--service-url pulsar://magnetar.{DOMAIN}:6650")
        admin = pods.local(f"--admin-url http://magnetar.{DOMAIN}:8080")
        pods.magnetar(f"admin topics create-subscription orders -s billing {admin}")
        pods.magnetar(f"client produce orders -m kept {service}")
        remaining.process = pods.launch(remaining, remaining.spec["containers"][0])
        wait_for(lambda: pods.is_ready(remaining), lambda: pods.log(remaining.name))

        values["bookie"]["replicas"] = 1
        upgrade = self.enterContext(concurrent.futures.ThreadPoolExecutor()).submit(self.deploy, NAMESPACE, values)
        drain = self.wait_for_job("magnetar-bookie-drain", upgrade)
        drained = pods.run_job(drain)
        self.assertEqual(drained.returncode, 0, drained.stdout)
        self.assertEqual(self.bookies(), 2)
        self.complete(drain)

        forget = self.wait_for_job("magnetar-bookie-forget", upgrade)
        self.assertEqual(self.bookies(), 1)
        self.assertNotEqual(pods.run_job(forget).returncode, 0, "a running bookie must not be forgotten")
        removed = pods.pods["magnetar-bookie-1"].process
        removed.terminate()
        removed.wait(TIMEOUT)
        self.assertIn("is forgotten", pods.run_job(forget).stdout)
        self.complete(forget)
        self.assertIn("journal-magnetar-bookie-1 ledgers-magnetar-bookie-1", upgrade.result().stdout)

        # Unloading empties the broker's cache, so the message must come from the remaining bookie.
        pods.magnetar(f"admin topics unload orders {admin}")
        self.assertIn("kept", pods.magnetar(f"client consume orders -s billing -n 1 {service}"))
