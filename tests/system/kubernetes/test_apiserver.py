"""Sends the objects to a real API server, and installs and upgrades the chart there."""

import json
import pathlib
import re
import secrets
import shutil
import unittest

import yaml
from apiserver import ApiServer
from chart import (
    CHART,
    EXTERNAL,
    NAMESPACE,
    SECURED,
    SMALL_CLUSTER,
    TIMEOUT,
    VALUE_SETS,
    documented_values,
    find,
    of_kind,
    parse,
    plain_manifests,
    render,
    template,
)
from host import BINARY, full_run_only
from pods import DOMAIN, Pods, pod_spec
from release import deploy, installed_objects, run_helm
from waiting import wait_for

RBAC = "apis/rbac.authorization.k8s.io/v1"
SERVER: ApiServer


def pod_of(workload):
    """Returns the pod that the workload's controller would create."""
    template = workload["spec"].get("jobTemplate", workload)["spec"]["template"]
    claims = [claim["metadata"]["name"] for claim in workload["spec"].get("volumeClaimTemplates", [])]
    volumes = [{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in claims]
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": template["metadata"] | {"name": workload["metadata"]["name"] + "-0"},
        "spec": template["spec"] | {"volumes": template["spec"].get("volumes", []) + volumes},
    }


def setUpModule():
    global SERVER
    SERVER = unittest.enterModuleContext(ApiServer())
    SERVER.start()


class ApiServerTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.server = SERVER
        cls.server.restricted_namespace("trial")
        cls.rendered = {name: render(values, release=name) for name, values in VALUE_SETS.items()}
        cls.rendered |= {f"example {number}": render(values) for number, values in enumerate(documented_values())}
        cls.rendered["plain"] = plain_manifests()

    def deploy(self, namespace, values, *flags):
        return deploy(self.server, values, *flags, namespace=namespace)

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
            for workload in of_kind(objects, "StatefulSet", "Deployment", "Job", "CronJob"):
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

    def test_an_upgrade_changes_nothing_if_it_would_lock_out_clients_or_split_etcd(self):
        for namespace, values, words in [
            ("open-standalone", {"mode": "standalone"}, "would lock out its clients"),
            ("open-etcd", SECURED, "etcd runs without TLS"),
        ]:
            self.install(namespace, values | {"insecure": True})
            error = self.deploy(namespace, values).stderr
            self.assertIn(words, error)
            self.assertIn("set insecure=true to keep the release as it is", error)
            self.assertIsNone(self.server.get(f"/api/v1/namespaces/{namespace}/secrets/magnetar-authority-credentials"))

    @full_run_only
    def test_an_upgrade_brings_a_certificate_but_cannot_change_the_members_of_etcd(self):
        self.assertIn("pulsar+ssl://magnetar.upgraded.svc:6651", self.install("upgraded", {}))
        secured = VALUE_SETS["secured"] | {"etcd": {}}
        done = self.deploy("upgraded", secured)
        self.assertIn("pulsar+ssl://broker-2.example.com:6651", done.stdout, done.stderr)
        for values, words in [
            (secured | {"etcd": {"replicas": 5}}, "etcd.replicas must stay 3"),
            (secured | {"insecure": True}, "cannot be turned off"),
            (secured | {"etcd": {"endpoints": ["other:2379"], "tlsSecretName": "other"}}, "would delete"),
        ]:
            self.assertIn(words, self.deploy("upgraded", values).stderr)

    @full_run_only
    def test_a_larger_volume_is_accepted_and_the_notes_grow_its_claims_if_no_controller_does(self):
        manual = {"rollout": {"enabled": False}}
        self.assertNotIn("kubectl patch", self.install("grown", manual))
        claims = "/api/v1/namespaces/grown/persistentvolumeclaims"
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Ti"}}}
        already_grown = {"metadata": {"name": "ledgers-magnetar-bookie-1"}, "spec": spec}
        self.assertEqual(self.server.request("POST", claims, already_grown)[0], 201)

        larger = {"bookie": {"ledgers": {"size": "1024Gi"}}, "etcd": {"storage": {"size": "9G"}}}
        done = self.deploy("grown", manual | larger)
        self.assertEqual(done.returncode, 0, done.stderr)
        patches = re.findall(r"kubectl patch pvc --namespace grown (\S+) --patch '(.*)'", done.stdout)
        sizes = {name: json.loads(patch)["spec"]["resources"]["requests"]["storage"] for name, patch in patches}
        expected = {f"ledgers-magnetar-bookie-{index}": "1024Gi" for index in (0, 2, 3)}
        self.assertEqual(sizes, expected | {f"data-magnetar-etcd-{index}": "9G" for index in range(3)})

        done = self.deploy("grown", larger)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertNotIn("kubectl patch", done.stdout)
        self.assertIn("cannot shrink", self.deploy("grown", {"bookie": {"journal": {"size": "10G"}}}).stderr)

    @full_run_only
    def test_a_release_whose_chart_had_no_rollout_pod_is_upgraded_with_its_values(self):
        earlier = pathlib.Path(shutil.copytree(CHART, self.server.folder / "earlier"))
        values = yaml.safe_load((earlier / "values.yaml").read_text())
        for added in ("rollout", "ingress", "serviceAccount", "credentials", "pools"):
            del values[added]
        values["insecure"] = True
        del values["external"]["extraListeners"], values["broker"]["affinity"], values["broker"]["livenessProbe"]
        del values["bookie"]["autoscaling"], values["bookie"]["drained"], values["etcd"]["snapshots"]
        values["bookie"]["previousReplicas"] = 0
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
            self.assertEqual(strategy_after(namespace, "upgrade", "magnetar", CHART, "--reuse-values", "--set=insecure=true"), "OnDelete")
            self.assertEqual(strategy_after(namespace, "rollback", "magnetar", "1"), "RollingUpdate")


class ReleaseTest(unittest.TestCase):
    """Each test installs a release of its own, and runs its pods."""

    @classmethod
    def setUpClass(cls):
        SERVER.restricted_namespace(NAMESPACE)

    def setUp(self):
        self.addCleanup(SERVER.request, "DELETE", f"/api/v1/namespaces/{NAMESPACE}/secrets")
        self.addCleanup(SERVER.helm, "uninstall", "magnetar", "--namespace", NAMESPACE)

    def deploy(self, values, *flags, **options):
        done = deploy(SERVER, values, *flags, **options)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def secrets(self):
        """Returns the generated Secrets by the names of their folders."""
        found = SERVER.get(f"/api/v1/namespaces/{NAMESPACE}/secrets")["items"]
        names = (re.fullmatch("magnetar-(.*)-credentials", each["metadata"]["name"]) for each in found)
        return {name[1]: each for name, each in zip(names, found, strict=True) if name}

    def delete_secret(self, folder):
        path = f"/api/v1/namespaces/{NAMESPACE}/secrets/magnetar-{folder}-credentials"
        self.assertEqual(SERVER.request("DELETE", path)[0], 200)

    def apply_account(self):
        """Creates the account of the manifests' Job, and returns that Job."""
        objects = plain_manifests()
        for kind, group in [("ServiceAccount", "api/v1"), ("Role", RBAC), ("RoleBinding", RBAC)]:
            path = f"/{group}/namespaces/{NAMESPACE}/{kind.lower()}s"
            self.assertEqual(SERVER.request("POST", path, find(objects, kind, "magnetar-credentials"))[0], 201)
            self.addCleanup(SERVER.request, "DELETE", f"{path}/magnetar-credentials")
        return find(objects, "Job", "magnetar-credentials")

    def test_jobs_that_run_at_once_or_after_an_interruption_agree_on_one_authority(self):
        job = self.apply_account()
        pods = self.enterContext(Pods([], SERVER))
        processes = {f"job-{index}": pods.run_in_background(f"job-{index}", pod_spec(job)) for index in range(4)}
        for name, process in processes.items():
            self.assertEqual(process.wait(TIMEOUT), 0, pods.log(name))
        first = self.secrets()
        self.assertCountEqual(first, ["authority", "admin", "broker", "bookie", "etcd"])
        self.assertEqual(len({each["data"]["ca.crt"] for name, each in first.items() if name != "authority"}), 1)
        self.assertEqual(first["admin"]["data"]["tls.key"], first["authority"]["data"]["admin_tls.key"])

        # A run that is interrupted leaves the authority's Secret without some of the others.
        self.delete_secret("bookie")
        self.assertEqual(pods.run_job(job).returncode, 0)
        second = self.secrets()
        self.assertEqual(second.pop("bookie")["data"], first.pop("bookie")["data"])
        self.assertEqual(second, first)

        self.delete_secret("authority")
        self.assertIn("restore it from your copy", pods.run_job(job).stdout)
        self.assertNotIn("authority", self.secrets())

    def test_the_job_can_create_no_other_secret_and_overwrites_no_foreign_one(self):
        job = self.apply_account()
        pods = self.enterContext(Pods([], SERVER))
        account = SERVER.service_account(NAMESPACE, "magnetar-credentials")
        path = f"/api/v1/namespaces/{NAMESPACE}/secrets"
        token = (account / "token").read_text()
        self.assertEqual(SERVER.request("POST", path, {"metadata": {"name": "other"}}, token)[0], 403)
        self.assertEqual(SERVER.request("GET", path, None, token)[0], 403)

        self.assertEqual(SERVER.request("POST", path, {"metadata": {"name": "magnetar-etcd-credentials"}})[0], 201)
        self.assertIn("was not written by `magnetar credentials`", pods.run_job(job).stdout)
        self.assertCountEqual(self.secrets(), ["etcd"])

    def test_an_upgrade_keeps_the_credentials_and_can_renew_and_revoke_them(self):
        values = {"mode": "standalone", "credentials": {"clients": ["billing"]}}
        self.deploy(values)
        first = self.secrets()
        self.deploy(values)
        self.assertEqual(self.secrets(), first)

        pods = self.enterContext(Pods(installed_objects(SERVER), SERVER))
        pods.start()
        billing = shutil.copytree(pods.secret("magnetar-billing-credentials"), pods.folder / "billing")
        admin = f"--credentials {pods.secret('magnetar-admin-credentials')}"
        pods.magnetar(f"admin namespaces grant-permission public/default --role billing --actions produce {admin}")
        produce = [BINARY, *f"client produce bills -m hello --credentials {billing}".split()]
        pods.run(*produce)

        self.deploy({"mode": "standalone"})
        done = pods.run_job(find(installed_objects(SERVER), "CronJob", "magnetar-renew"))
        self.assertEqual(done.returncode, 0, done.stdout)
        renewed = [name for name, each in self.secrets().items() if each["data"] != first[name]["data"]]
        self.assertCountEqual(renewed, ["authority", "admin", "standalone"])

        self.deploy({"mode": "standalone", "credentials": {"revoked": ["billing"]}})
        pods.secret("magnetar-standalone-credentials")
        wait_for(lambda: pods.attempt(*produce).returncode != 0, lambda: "the revoked certificate is accepted")
        pods.magnetar(f"admin tenants list {admin}")

    def set_peer_urls(self, pods, keeps_http):
        """Does what the manual does with etcdctl."""
        url = f"{'http' if keeps_http else 'https'}://magnetar-etcd-0.magnetar-etcd.{DOMAIN}:2379/v3/cluster/member"
        tls = pods.secret("magnetar-etcd-credentials")
        login = [] if keeps_http else ["--cacert", f"{tls}/ca.crt", "--cert", f"{tls}/tls.crt", "--key", f"{tls}/tls.key"]
        for member in json.loads(pods.run("curl", "-sSf", *login, "-d", "{}", f"{url}/list"))["members"]:
            urls = [f"https://{member['name']}.magnetar-etcd.{DOMAIN}:2380", *(member["peerURLs"] if keeps_http else [])]
            pods.run("curl", "-sSf", *login, "-d", json.dumps({"ID": member["ID"], "peerURLs": urls}), f"{url}/update")

    def restart_all(self, pods):
        for pod in pods.pods.values():
            pod.process.terminate()
        objects = installed_objects(SERVER)
        for pod in pods.pods.values():
            pod.process.wait(TIMEOUT)
            pod.spec = pod_spec(find(objects, "StatefulSet", pod.name.rpartition("-")[0]))
        pods.start()

    @full_run_only
    def test_an_open_release_is_secured_and_keeps_its_messages(self):
        values = SMALL_CLUSTER | {"etcd": {}}
        self.deploy(values | {"insecure": True})
        pods = self.enterContext(Pods(installed_objects(SERVER), SERVER))
        pods.start()
        pods.magnetar("admin topics create-subscription orders -s billing --admin-url http://magnetar:8080")
        pods.magnetar("client produce orders -m kept --service-url pulsar://magnetar:6650")

        self.set_peer_urls(pods, keeps_http=True)
        self.deploy(None, "--reuse-values", "--set=insecure=false,credentials.secureOpenRelease=true")
        self.restart_all(pods)
        self.set_peer_urls(pods, keeps_http=False)
        admin = f"--credentials {pods.secret('magnetar-admin-credentials')}"
        # etcd has stopped together with the open broker, which therefore owns the topic until its lease expires.
        consume = [BINARY, *f"client consume orders -s billing -n 1 {admin}".split()]
        wait_for(lambda: "kept" in pods.attempt(*consume).stdout, lambda: pods.attempt(*consume).stderr)

    @full_run_only
    def test_a_tenant_uses_the_servers_of_its_pool_with_the_generated_credentials(self):
        values = SMALL_CLUSTER | {"broker": SMALL_CLUSTER["broker"] | {"replicas": 1}}
        self.deploy(values)
        self.deploy(values | {"pools": {"gold": {"broker": {}, "bookie": {}}}})
        self.addCleanup(SERVER.request, "DELETE", f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/magnetar-bookie-gold")
        pods = self.enterContext(Pods(installed_objects(SERVER), SERVER))
        pods.start()
        admin = f"--credentials {pods.secret('magnetar-admin-credentials')}"
        for layer in ("broker", "bookie"):
            pods.magnetar(f"admin tenants set-{layer}-pool public --pool gold {admin}")
        pods.magnetar(f"admin topics create-subscription orders -s billing {admin}")
        pods.magnetar(f"client produce orders -m kept --service-url pulsar+ssl://magnetar-broker-gold:6651 {admin}")
        self.assertIn("kept", pods.magnetar(f"client consume orders -s billing -n 1 {admin}"))


class SizeTest(unittest.TestCase):
    """Checks that only the controller lowers the number of bookies. The tests change that number in its place."""

    def setUp(self):
        self.namespace = f"sizes-{secrets.token_hex(4)}"
        self.sets = f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets"
        SERVER.restricted_namespace(self.namespace)

    def attempt(self, values, *flags):
        return deploy(SERVER, {"insecure": True} | values, *flags, namespace=self.namespace)

    def deploy(self, values, *flags):
        done = self.attempt(values, *flags)
        self.assertEqual(done.returncode, 0, done.stderr)

    def install_with_rendered_sizes(self, flag):
        """Installs five bookies with spec.replicas in the manifest, as the chart of 0.3.0 does."""
        self.deploy({"bookie": {"replicas": 5}, "rollout": {"enabled": False}}, flag)

    def run_job(self, job):
        with Pods([], SERVER) as pods:
            return pods.run_job(job)

    def roll_back(self, revision):
        return run_helm(SERVER, ["rollback", "magnetar", str(revision)], None, self.namespace)

    def bookies(self, name="magnetar-bookie"):
        return SERVER.get(f"{self.sets}/{name}")["spec"]["replicas"]

    def scale(self, count, name="magnetar-bookie"):
        path = f"{self.sets}/{name}/scale?fieldManager=magnetar-controller"
        status, text = SERVER.request("PATCH", path, {"spec": {"replicas": count}})
        self.assertEqual(status, 200, text)

    def test_neither_an_upgrade_nor_a_rollback_changes_the_size(self):
        self.deploy({"bookie": {"replicas": 6}}, "--server-side=false")
        self.scale(6)
        self.deploy({"bookie": {"replicas": 3}})
        self.assertEqual(self.bookies(), 6)
        self.scale(7)
        self.assertEqual(self.roll_back(1).returncode, 0)
        self.assertEqual(self.bookies(), 7)

    @full_run_only
    def test_server_side_apply_hands_the_size_over_to_the_controller(self):
        self.install_with_rendered_sizes("--server-side=true")
        for _ in range(2):
            self.deploy({"bookie": {"replicas": 3}})
            self.assertEqual(self.bookies(), 5)
        self.scale(6)
        self.deploy({"bookie": {"replicas": 3}})
        self.deploy({"bookie": {"replicas": 4}})
        self.assertEqual(self.bookies(), 6)
        self.scale(7)
        self.assertEqual(self.roll_back(4).returncode, 0)
        for revision in (1, 2):
            self.assertIn("conflict", self.roll_back(revision).stderr)
        self.deploy({})
        self.assertEqual(self.bookies(), 7)

    @full_run_only
    def test_a_client_side_merge_keeps_the_live_size_and_refuses_a_rollback_to_a_smaller_one(self):
        self.install_with_rendered_sizes("--server-side=false")
        self.deploy({"bookie": {"replicas": 3}})
        self.assertEqual(self.bookies(), 5)
        self.scale(6)
        for _ in range(2):
            self.deploy({"bookie": {"replicas": 3}})
            self.assertEqual(self.bookies(), 6)
        self.assertEqual(self.roll_back(3).returncode, 0)
        self.assertIn("magnetar-take-over", self.roll_back(2).stderr)
        pending = f"/api/v1/namespaces/{self.namespace}/secrets?labelSelector=status=pending-rollback"
        self.assertEqual(SERVER.request("DELETE", pending)[0], 200)
        self.deploy({"bookie": {"replicas": 3}})
        self.assertEqual(self.bookies(), 6)

    @full_run_only
    def test_a_tool_that_uses_helm_template_hands_the_size_over_in_a_hook(self):
        earlier = find(render({"rollout": {"enabled": False}}), "StatefulSet", "magnetar-bookie")
        last_applied = "kubectl.kubernetes.io/last-applied-configuration"
        earlier["metadata"] |= {"namespace": self.namespace, "annotations": {last_applied: json.dumps(earlier)}}
        self.assertEqual(SERVER.request("POST", self.sets, earlier)[0], 201)
        hooks = parse(template({}, "--show-only=templates/take-over.yaml", f"--namespace={self.namespace}").stdout)
        for kind, group in [("ServiceAccount", "api/v1"), ("Role", RBAC), ("RoleBinding", RBAC)]:
            path = f"/{group}/namespaces/{self.namespace}/{kind.lower()}s"
            self.assertEqual(SERVER.request("POST", path, find(hooks, kind, "magnetar-take-over"))[0], 201)
        for _ in range(2):
            done = self.run_job(find(hooks, "Job", "magnetar-take-over"))
            self.assertEqual(done.returncode, 0, done.stdout)
        metadata = SERVER.get(f"{self.sets}/magnetar-bookie")["metadata"]
        self.assertNotIn("replicas", json.loads(metadata["annotations"][last_applied])["spec"])
        self.assertIn("magnetar-controller", [each["manager"] for each in metadata["managedFields"]])
        self.assertEqual(self.bookies(), 4)

    @full_run_only
    def test_a_pool_keeps_its_bookies_until_it_is_empty(self):
        self.deploy({})
        self.deploy({"pools": {"gold": {"bookie": {"replicas": 3}}}})
        self.scale(3, "magnetar-bookie-gold")
        self.assertIn("the pool gold still has bookies", self.attempt({}).stderr)
        self.assertEqual(self.roll_back(1).returncode, 0)
        self.deploy({"pools": {"gold": {"bookie": {"replicas": 0}}}})
        self.assertEqual(self.bookies("magnetar-bookie-gold"), 3)
        self.scale(0, "magnetar-bookie-gold")
        self.deploy({})
        for values in ({"mode": "standalone"}, {"fullnameOverride": "other"}):
            self.assertIn("would stop all bookies", self.attempt(values).stderr)

    @full_run_only
    def test_a_broker_keeps_its_external_service_until_the_controller_has_removed_it(self):
        values = {"external": EXTERNAL | {"allowInsecure": True}}
        service = f"/api/v1/namespaces/{self.namespace}/services/magnetar-external-2"
        self.deploy(values | {"broker": {"replicas": 3}})
        for running in (3, 2):
            self.scale(running, "magnetar-broker")
            self.deploy(values | {"broker": {"replicas": 2}})
            self.assertEqual(SERVER.get(service) is not None, running == 3)

    @full_run_only
    def test_without_the_controller_only_bookies_that_are_confirmed_as_drained_are_removed(self):
        values = {"rollout": {"enabled": False}}
        self.deploy(values | {"bookie": {"replicas": 5}})
        values["bookie"] = {"replicas": 3, "drained": ["magnetar-bookie-4"]}
        self.assertIn("would stop magnetar-bookie-3", self.attempt(values).stderr)
        values["bookie"]["drained"].append("magnetar-bookie-3")
        self.deploy(values)
        self.assertEqual(self.bookies(), 3)
