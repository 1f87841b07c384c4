"""Checks what Helm renders, which values it rejects, and that the plain manifests agree with the chart."""

import json
import re
import unittest

from chart import (
    AFFINITY,
    CHART,
    EXTERNAL,
    NAMESPACE,
    REQUIRED,
    ROOT,
    SECURED,
    VALUE_SETS,
    annotation,
    find,
    helm,
    matches,
    of_kind,
    plain_manifests,
    render,
    selects,
    template,
)

TLS = {"tls": SECURED["tls"]}
INSECURE = {"insecure": True}
NO_CONTROLLER = {"rollout": {"enabled": False}}
OPEN = EXTERNAL | {"allowInsecure": True}
# Each mistake, with words that its error must contain.
MISTAKES = [
    ({"mode": "single"}, "'cluster', 'standalone'"),
    ({"broker": {"replica": 3}}, "replica"),
    ({"bookie": {"replicas": "four"}}, "bookie.replicas"),
    ({"bookie": {"ledgers": {"size": "100GB"}}}, "bookie.ledgers.size"),
    ({"broker": {"settings": {"--lease": 5}}}, "--lease"),
    ({"etcd": {"replicas": 2}}, "etcd.replicas"),
    ({"etcd": {"endpoints": ["http://etcd:2379"]}}, "etcd.endpoints"),
    ({"fullnameOverride": "m" * 42}, "at most 41"),
    ({"bookie": {"replicas": 2}}, "at least the ensemble size, which is 3"),
    ({"bookie": {"zonesAsRacks": True}}, "requires Kubernetes 1.35"),
    ({"bookie": {"settings": {"journal-dir": "/tmp"}}}, "the chart sets --journal-dir"),
    ({"broker": {"autoscaling": {"enabled": True, "minReplicas": 7}}}, "greater than maxReplicas"),
    ({"broker": {"autoscaling": {"enabled": True}, "resources": {"requests": None}}}, "requests.cpu"),
    ({"broker": {"replicas": 0}}, "broker.replicas must be at least 1"),
    ({"bookie": {"autoscaling": {"enabled": True, "minReplicas": 2}}}, "minReplicas must be at least the ensemble size"),
    ({"bookie": {"ledgers": {"sizeMax": "50Gi"}}}, "must not be less than its size"),
    (NO_CONTROLLER | {"broker": {"autoscaling": {"enabled": True}}}, "broker.autoscaling requires the controller"),
    (NO_CONTROLLER | {"bookie": {"previousReplicas": 5}}, "would stop magnetar-bookie-4"),
    (NO_CONTROLLER | {"bookie": {"drained": ["magnetar-bookie-3"]}}, "remove it from the list"),
    ({"pools": {"default": {}}}, "default"),
    ({"pools": {"gold": {"bookie": {"replica": 3}}}}, "replica"),
    ({"pools": {"gold": {"bookie": {"replicas": 2}}}}, "pools.gold.bookie.replicas must be at least the ensemble size"),
    ({"pools": {"g" * 40: {"broker": {}}}}, "at most 52"),
    ({"pools": {"gold": {"broker": {}}}, "external": EXTERNAL}, "cannot be combined with external.enabled"),
    ({"pools": {"gold": {"broker": {}}}, "mode": "standalone"}, "pools requires mode cluster"),
    ({"etcd": {"snapshots": {"enabled": True}}, "mode": "standalone"}, "only to the chart's own etcd"),
    ({"tls": {"enabled": True}}, "exactly one of tls.secretName and tls.issuerRef"),
    ({"tls": {"secretName": "certificate"}}, "no effect without tls.enabled"),
    (INSECURE | {"listeners": {"quic": True}}, "listeners.quic requires tls.enabled"),
    ({"auth": {"enabled": True}}, "auth.enabled requires tls.enabled"),
    (INSECURE | {"auth": {"secretName": "keys"}}, "no effect without auth.enabled"),
    (TLS, "tls.enabled without auth.enabled gives every client full access"),
    (SECURED | {"credentials": {"clients": ["billing"]}}, "have no effect with insecure"),
    ({"credentials": {"clients": ["billing"], "revoked": ["billing"]}}, "would get a new certificate"),
    ({"credentials": {"clients": ["authority"]}}, "credentials.clients"),
    ({"etcd": {"endpoints": ["etcd:2379"]}}, "requires etcd.tlsSecretName or etcd.user"),
    ({"mode": "standalone", "auth": {"enabled": True}}, "requires a method"),
    (TLS | {"auth": {"enabled": True, "passwordsFile": "users"}}, "auth.secretName must be set"),
    (TLS | {"auth": {"enabled": True, "tokenIssuer": "https://login.example.com"}}, "requires auth.tokenAudience"),
    (SECURED | {"serviceMonitor": {"enabled": True}}, "Prometheus needs"),
    ({"external": {"enabled": True}}, "requires external.host"),
    (INSECURE | {"external": EXTERNAL}, "external.allowInsecure"),
    ({"external": OPEN | {"host": "example.com"}}, "must contain {index}"),
    ({"external": OPEN | {"type": "NodePort"}, "mode": "standalone"}, "require external.type LoadBalancer"),
    ({"external": OPEN, "broker": {"settings": {"listeners": "a=pulsar://a:1"}}}, "sets it from external.host"),
    ({"etcd": {"endpoints": ["etcd:2379"], "user": "magnetar"}}, "must be set together"),
    ({"external": OPEN | {"extraListeners": ["amqp"]}}, "requires listeners.amqp"),
    ({"ingress": {"enabled": True}}, "requires ingress.host"),
    (INSECURE | {"ingress": {"enabled": True, "host": "example.com", "tlsSecretName": "a"}}, "ingress.allowInsecure"),
    ({"serviceAccount": {"annotations": {"a": "b"}}}, "no effect without serviceAccount.create"),
]


def pod_template(objects, name):
    return find(objects, "StatefulSet", name)["spec"]["template"]


def arguments(objects, name):
    return pod_template(objects, name)["spec"]["containers"][0]["args"]


def comparable(objects):
    """Removes the intended differences between the chart and the manifests: Helm's labels and hooks, and two names."""

    def clean(value):
        if isinstance(value, list):
            return [clean(item) for item in value]
        if not isinstance(value, dict):
            return value
        # The manifests have no pools.
        if "matchExpressions" in value:
            value = {"matchLabels": value["matchLabels"] | {"app.kubernetes.io/name": "magnetar"}}
            return clean(value)
        if value.get("clusterIP"):
            value["selector"].setdefault("app.kubernetes.io/name", "magnetar")
        if value.get("app.kubernetes.io/component") == "etcd":
            value = value | {"app.kubernetes.io/name": "etcd"}
            del value["app.kubernetes.io/component"]
        ignored = {"namespace", "magnetar.io/replicas-omitted"}
        ignored |= {"app.kubernetes.io/instance", "app.kubernetes.io/managed-by", "helm.sh/chart"}
        if "helm.sh/hook" in value.get("annotations", {}):
            ignored.add("annotations")
        # Only the manifests need a variable for the name of their namespace.
        if "env" in value:
            value["env"] = [each for each in value["env"] if each["name"] != "POD_NAMESPACE"]
        return {key: clean(item) for key, item in value.items() if key not in ignored and item != []}

    text = re.sub("magnetar-etcd(?!-credentials)", "etcd", json.dumps(objects)).replace("$(POD_NAMESPACE)", NAMESPACE)
    objects = clean(json.loads(text.replace("{namespace}", NAMESPACE)))
    for stateful_set in of_kind(objects, "StatefulSet"):
        (container,) = stateful_set["spec"]["template"]["spec"]["containers"]
        container.get("args", container.get("command")).sort()
    return {(each["kind"], each["metadata"]["name"]): each for each in objects}


class ChartTest(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.rendered = {name: render(values) for name, values in VALUE_SETS.items()}

    def test_helm_lint_finds_nothing(self):
        for name, values in VALUE_SETS.items():
            with self.subTest(values=name):
                done = helm("lint", "--strict", CHART, values=values)
                self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def test_the_error_for_a_mistake_names_the_value_and_the_rule(self):
        for values, words in MISTAKES:
            with self.subTest(values=values):
                done = template(values, "--kube-version", "1.34.0")
                self.assertNotEqual(done.returncode, 0)
                # Helm's versions separate the path of a value by slashes or by dots.
                self.assertIn(words, done.stderr.replace("/", "."))

    def test_the_plain_manifests_agree_with_the_default_values(self):
        objects = [each for each in self.rendered["default"] if each["metadata"]["name"] != "magnetar-take-over"]
        chart = comparable([each for each in objects if each["kind"] != "Pod"])
        plain = comparable(plain_manifests())
        # The manifests' etcd has a label of its own, which the policy must admit as well.
        peers = chart["NetworkPolicy", "etcd"]["spec"]["ingress"][0]["from"]
        peers.append({"podSelector": {"matchLabels": {"app.kubernetes.io/name": "etcd"}}})
        self.assertCountEqual(plain, chart)
        for key, expected in chart.items():
            with self.subTest(key):
                self.assertEqual(plain[key], expected)

    def test_rendering_generates_nothing_and_always_gives_the_same_objects(self):
        self.assertEqual(render({}), self.rendered["default"])
        self.assertEqual(of_kind(self.rendered["default"], "Secret"), [])

    def test_more_brokers_and_bookies_need_no_new_certificate(self):
        larger = render({"broker": {"replicas": 20}, "bookie": {"replicas": 30}})
        self.assertEqual(of_kind(larger, "Job"), of_kind(self.rendered["default"], "Job"))

    def test_no_pod_mounts_the_key_of_the_authority(self):
        for name, objects in self.rendered.items():
            workloads = of_kind(objects, "StatefulSet", "Deployment", "Job", "CronJob", "Pod")
            self.assertNotIn("authority", json.dumps(workloads), name)

    def test_one_value_turns_the_credentials_off(self):
        objects = render(INSECURE)
        self.assertNotRegex(json.dumps(objects), "(?i)credentials|https|(?<!t)tls")
        self.assertEqual([each["metadata"]["name"] for each in of_kind(objects, "NetworkPolicy")], ["magnetar-etcd"])

    def test_other_pods_reach_only_the_bookies_http_port_and_the_chosen_ones_etcds_metrics(self):
        def further_rules(values, name):
            return find(self.rendered[values], "NetworkPolicy", name)["spec"]["ingress"][1:]

        self.assertEqual(further_rules("default", "magnetar-bookie"), [{"ports": [{"port": 8000}]}])
        self.assertEqual(further_rules("default", "magnetar-etcd"), [])
        chosen = VALUE_SETS["generated"]["etcd"]["metricsFrom"]
        self.assertEqual(further_rules("generated", "magnetar-etcd"), [{"from": chosen, "ports": [{"port": 2381}]}])

    def test_a_locally_built_image_is_not_pulled(self):
        (container,) = pod_template(self.rendered["default"], "magnetar-broker")["spec"]["containers"]
        self.assertEqual((container["image"], container["imagePullPolicy"]), ("magnetar:latest", "IfNotPresent"))

    def test_settings_of_every_type_become_flags(self):
        settings = {"copy-rate": 134217728, "compaction-live-ratio": 0.5, "integrity-interval": 0, "gc-grace": "1m"}
        settings |= {"no-auto-recovery": True, "auth-tls": False, "auth-token-algorithms": ["ES256", "ES384"]}
        rendered = arguments(render({"bookie": {"settings": settings}}), "magnetar-bookie")
        self.assertCountEqual(
            set(rendered) - set(arguments(self.rendered["default"], "magnetar-bookie")),
            [
                "--copy-rate=134217728",
                "--compaction-live-ratio=0.5",
                "--integrity-interval=0",
                "--gc-grace=1m",
                "--no-auto-recovery",
                "--auth-token-algorithms=ES256,ES384",
            ],
        )

    def test_json_logs_and_tracing_are_passed_only_when_set(self):
        flags = {"--log-format=json", "--otlp-endpoint=http://collector:4318"}
        for name, expected in [("magnetar-broker", flags), ("magnetar-bookie", {"--log-format=json"})]:
            self.assertEqual(flags & set(arguments(self.rendered["customised"], name)), expected)
        self.assertNotRegex(json.dumps(self.rendered["default"]), "--log-format|--otlp-endpoint")

    def test_an_existing_etcd_replaces_the_bundled_one(self):
        objects = self.rendered["customised"]
        self.assertNotIn("magnetar-etcd", json.dumps(objects))
        (container,) = pod_template(objects, "magnetar-broker")["spec"]["containers"]
        metadata = {"name": "MAGNETAR_BROKER_METADATA", "value": "etcd:https://a:2379,https://b:2379"}
        self.assertIn(metadata, container["env"])

    def test_each_broker_that_the_controller_can_add_has_an_external_service(self):
        objects = self.rendered["secured"]
        for index in range(json.loads(annotation(objects, "magnetar-broker", "sizing"))["max"]):
            selector = find(objects, "Service", f"magnetar-external-{index}")["spec"]["selector"]
            self.assertEqual(selector["statefulset.kubernetes.io/pod-name"], f"magnetar-broker-{index}")
            self.assertIn(f"magnetar-broker-{index}.toml", find(objects, "ConfigMap", "magnetar-external")["data"])

    def test_brokers_restart_for_a_new_external_host_but_not_for_a_new_broker(self):
        def brokers(replicas, host):
            values = {"external": OPEN | {"host": host}, "broker": {"replicas": replicas}}
            return pod_template(render(values), "magnetar-broker")

        before = brokers(2, "a-{index}.example.com")
        self.assertEqual(brokers(3, "a-{index}.example.com"), before)
        self.assertNotEqual(brokers(2, "b-{index}.example.com"), before)

    def test_required_tls_leaves_no_plaintext_port_in_a_service_for_clients(self):
        for name in ("magnetar", "magnetar-external-0"):
            ports = {port["port"] for port in find(self.rendered["secured"], "Service", name)["spec"]["ports"]}
            self.assertFalse(ports & {6650, 8080, 9092}, name)

    def test_only_the_chosen_listeners_are_exposed_and_each_keeps_its_node_port(self):
        def ports(values):
            service = find(render(values), "Service", "magnetar-external-1")
            return {port["name"]: port["nodePort"] for port in service["spec"]["ports"]}

        values = VALUE_SETS["node-ports"]
        always = {"pulsar": 30652, "kafka": 30653}
        self.assertEqual(ports(values), always | {"http": 30751, "amqp": 30851, "rocketmq": 30951, "openwire": 31051})
        self.assertEqual(ports(values | {"external": values["external"] | {"extraListeners": []}}), always)

    def test_a_load_balancer_has_the_port_that_rocketmqs_old_client_dials(self):
        values = {"listeners": {"rocketmq": True}, "external": OPEN | {"host": "a-{index}.example.com", "extraListeners": ["rocketmq"]}}
        ports = {port["name"]: port["port"] for port in find(render(values), "Service", "magnetar-external-0")["spec"]["ports"]}
        self.assertEqual((ports["rocketmq-tls"], ports["vip-tls"]), (9877, 9875))

    def test_an_affinity_is_added_to_the_rule_that_spreads_the_pods(self):
        spreading = pod_template(self.rendered["default"], "magnetar-bookie")["spec"]["affinity"]["podAntiAffinity"]
        rules = AFFINITY["podAntiAffinity"][REQUIRED] + spreading[REQUIRED]
        affinity = pod_template(self.rendered["customised"], "magnetar-bookie")["spec"]["affinity"]
        self.assertEqual(affinity, AFFINITY | {"podAntiAffinity": {REQUIRED: rules}})
        standalone = render({"mode": "standalone", "standalone": {"affinity": AFFINITY}})
        self.assertEqual(pod_template(standalone, "magnetar-standalone")["spec"]["affinity"], AFFINITY)

    def test_the_controller_tolerates_the_nodes_of_the_brokers(self):
        spec = find(self.rendered["customised"], "Deployment", "magnetar-controller")["spec"]["template"]["spec"]
        self.assertEqual(spec["tolerations"], VALUE_SETS["customised"]["broker"]["tolerations"])

    def test_only_the_brokers_get_the_cloud_role(self):
        objects = self.rendered["customised"]
        self.assertIn("example.com/role", find(objects, "ServiceAccount", "magnetar")["metadata"]["annotations"])
        self.assertEqual(pod_template(objects, "magnetar-broker")["spec"]["serviceAccountName"], "magnetar")
        self.assertNotIn("serviceAccountName", pod_template(objects, "magnetar-bookie")["spec"])

    def test_a_liveness_probe_can_be_changed_or_removed(self):
        (bookie,) = pod_template(self.rendered["customised"], "magnetar-bookie")["spec"]["containers"]
        (broker,) = pod_template(self.rendered["customised"], "magnetar-broker")["spec"]["containers"]
        self.assertEqual(bookie["livenessProbe"]["failureThreshold"], 12)
        self.assertNotIn("livenessProbe", broker)

    def test_a_rollout_waits_longer_than_dns_caches_keep_an_address(self):
        def waits(objects):
            return [each["spec"]["minReadySeconds"] for each in of_kind(objects, "StatefulSet")]

        self.assertEqual(waits(self.rendered["default"]), [35] * 3)
        # `helm upgrade --reuse-values` from an older chart leaves the value unset.
        for value, seconds in ((90, 90), (None, 35)):
            self.assertEqual(waits(render({"rollout": {"minReadySeconds": value}})), [seconds] * 3)

    def test_the_values_become_the_limits_of_the_controller(self):
        def limits(values, name):
            objects = render(values)
            self.assertNotIn("replicas", find(objects, "StatefulSet", name)["spec"])
            return json.loads(annotation(objects, name, "sizing"))

        self.assertEqual(limits({"bookie": {"replicas": 5}}, "magnetar-bookie"), {"min": 5, "max": 5})
        automatic = {"min": 2, "max": 6, "growAfterSeconds": 60, "shrinkAfterSeconds": 600}
        for cpu, targets, load in [("1", {}, 35), ("500m", {"cpuPercent": 50}, 12.5), (4, {}, 140), ("1", {"load": 20}, 20)]:
            broker = {"autoscaling": {"enabled": True} | targets, "resources": {"requests": {"cpu": cpu}}}
            self.assertEqual(limits({"broker": broker}, "magnetar-broker"), automatic | {"load": load})

    def test_without_the_controller_the_sizes_are_rendered(self):
        objects = self.rendered["no-controller"]
        self.assertEqual(of_kind(objects, "Deployment"), [])
        sizes = {each["metadata"]["name"]: each["spec"]["replicas"] for each in of_kind(objects, "StatefulSet")}
        self.assertEqual(sizes, {"magnetar-etcd": 3, "magnetar-bookie": 4, "magnetar-bookie-gold": 3, "magnetar-broker": 2})

    def test_a_volume_grows_without_a_change_of_the_claim_template(self):
        objects = render({"bookie": {"ledgers": {"size": "200Gi", "initialSize": "100Gi"}}})
        self.assertEqual(json.loads(annotation(objects, "magnetar-bookie", "volumes"))["ledgers"], "200Gi")
        before = find(self.rendered["default"], "StatefulSet", "magnetar-bookie")
        self.assertEqual(find(objects, "StatefulSet", "magnetar-bookie")["spec"], before["spec"])

    def test_a_pool_overrides_the_values_of_the_default_pool(self):
        objects = self.rendered["pools"]
        self.assertEqual(json.loads(annotation(objects, "magnetar-bookie-gold", "sizing")), {"min": 3, "max": 3})
        self.assertEqual(json.loads(annotation(objects, "magnetar-bookie-archive", "sizing"))["diskPercent"], 60)
        for name, size in [("magnetar-bookie", "100Gi"), ("magnetar-bookie-archive", "500Gi"), ("magnetar-bookie-gold", "100Gi")]:
            self.assertEqual(json.loads(annotation(objects, name, "volumes"))["ledgers"], size)
        for name in ("magnetar-broker", "magnetar-bookie"):
            self.assertCountEqual(arguments(objects, f"{name}-gold"), [*arguments(objects, name), "--pool=gold"])

    def test_a_new_pool_restarts_no_other_pod(self):
        for values in ({}, INSECURE):
            before = render(values)
            after = render(values | {"pools": VALUE_SETS["pools"]["pools"]})
            for each in of_kind(before, "StatefulSet"):
                self.assertEqual(find(after, "StatefulSet", each["metadata"]["name"]), each)

    def test_each_pod_has_one_owner_one_budget_and_a_name(self):
        objects = self.rendered["pools"]
        for stateful_set in of_kind(objects, "StatefulSet"):
            name = stateful_set["metadata"]["name"]
            labels = stateful_set["spec"]["template"]["metadata"]["labels"]
            for kind in ("StatefulSet", "PodDisruptionBudget"):
                found = [each["metadata"]["name"] for each in of_kind(objects, kind) if selects(each["spec"]["selector"], labels)]
                self.assertEqual(found, [name])
            services = {each["metadata"]["name"] for each in of_kind(objects, "Service") if matches(each["spec"]["selector"], labels)}
            clients = {"magnetar-broker": {"magnetar"}, "magnetar-broker-gold": {"magnetar-broker-gold"}}.get(name, set())
            self.assertEqual(services, {stateful_set["spec"]["serviceName"]} | clients)
            if "bookie" in name:
                self.assertTrue(selects(find(objects, "NetworkPolicy", "magnetar-bookie")["spec"]["podSelector"], labels))

    def test_a_tool_that_prunes_keeps_the_bookies_of_a_dropped_pool_reachable(self):
        bookies = find(self.rendered["pools"], "StatefulSet", "magnetar-bookie-gold")
        self.assertEqual(bookies["metadata"]["annotations"]["argocd.argoproj.io/sync-options"], "Prune=false")
        service = find(self.rendered["default"], "Service", bookies["spec"]["serviceName"])
        self.assertTrue(matches(service["spec"]["selector"], bookies["spec"]["template"]["metadata"]["labels"]))

    def test_each_schedule_of_snapshots_has_one_file(self):
        jobs = [each for each in of_kind(self.rendered["pools"], "CronJob") if "snapshot" in each["metadata"]["name"]]
        commands = [job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"][0]["command"] for job in jobs]
        self.assertEqual([command[3] for command in commands], [f"/snapshots/snapshot-{index}.db" for index in range(3)])

    def test_every_pod_of_the_release_passes_the_network_policies(self):
        objects = self.rendered["pools"]
        for name in ("magnetar-etcd", "magnetar-bookie"):
            (peer,) = find(objects, "NetworkPolicy", name)["spec"]["ingress"][0]["from"]
            for workload in of_kind(objects, "StatefulSet", "Deployment", "Job", "CronJob"):
                labels = workload["spec"].get("jobTemplate", workload)["spec"]["template"]["metadata"]["labels"]
                self.assertTrue(selects(peer["podSelector"], labels), labels)

    def test_the_alerts_match_the_job_names_of_the_service_monitors(self):
        pattern = re.search(r'up\{job=~"(.*?)"', (ROOT / "deploy/monitoring/alerts.yaml").read_text())[1]
        monitors = of_kind(render(SECURED, release="shop"), "ServiceMonitor")
        jobs = [monitor["spec"]["endpoints"][0]["relabelings"][0]["replacement"] for monitor in monitors]
        self.assertEqual(len([job for job in jobs if re.fullmatch(pattern, job)]), 2, jobs)
