"""Runs Helm on the chart, and defines the sets of values that the suites share."""

import json
import os
import pathlib
import re
import subprocess
import tempfile
from typing import Any

import yaml

ROOT = pathlib.Path(__file__).resolve().parents[3]
CHART = str(ROOT / "deploy/kubernetes/helm/magnetar")
NAMESPACE = "messaging"
# Timeout in seconds for anything that should take a moment, long enough for a busy machine.
TIMEOUT = 60

Object = dict[str, Any]

SMALL_CLUSTER: Object = {
    "etcd": {"replicas": 1},
    "bookie": {"replicas": 1},
    "broker": {"settings": {"ensemble": 1, "write-quorum": 1, "ack-quorum": 1}},
}
# These values bring their own certificate and tokens in place of the generated credentials.
SECURED: Object = {
    "tls": {"enabled": True, "issuerRef": {"kind": "Issuer", "name": "magnetar-ca"}},
    "auth": {
        "enabled": True,
        "secretName": "token-keys",
        "tokenPublicKeyFile": "public.key",
        "metricsRoles": ["prometheus"],
    },
    "listeners": {"quic": True, "kafka": True},
    "serviceMonitor": {"enabled": True, "tokenSecretName": "prometheus-token"},
}
# The tests find the Service of an external host through this annotation, as a DNS controller would.
HOST_ANNOTATION = "example.com/hostname"
EXTERNAL: Object = {"enabled": True, "host": "broker-{index}.example.com", "annotations": {HOST_ANNOTATION: "{host}"}}
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
AFFINITY: Object = {
    "nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [{"key": "disks", "operator": "Exists"}]}]}},
    "podAntiAffinity": {REQUIRED: [{"topologyKey": "rack", "labelSelector": {"matchLabels": {"app": "database"}}}]},
}

VALUE_SETS: dict[str, Object] = {
    "default": {},
    "standalone": {"mode": "standalone"},
    "generated": {
        "credentials": {"clients": ["billing"]},
        "auth": {"secretName": "token-keys", "tokenPublicKeyFile": "public.key"},
        "listeners": {"quic": True, "kafka": True},
        "serviceMonitor": {"enabled": True},
        "external": EXTERNAL | {"extraListeners": ["http"]},
        "ingress": {"enabled": True, "host": "console.example.com", "tlsSecretName": "console"},
        "etcd": {"metricsFrom": [{"namespaceSelector": {"matchLabels": {"purpose": "monitoring"}}}]},
    },
    "pools": {
        "serviceMonitor": {"enabled": True},
        "etcd": {"snapshots": {"enabled": True}},
        "bookie": {"autoscaling": {"enabled": True, "diskPercent": 60}, "ledgers": {"sizeMax": "1Ti"}},
        "pools": {
            "gold": {"broker": {"replicas": 1}, "bookie": {"replicas": 3, "autoscaling": {"enabled": False}}},
            "archive": {"bookie": {"ledgers": {"size": "500Gi"}}},
        },
    },
    "no-controller": {"rollout": {"enabled": False}, "pools": {"gold": {"bookie": {"replicas": 3}}}},
    "secured-standalone": SECURED | {"mode": "standalone", "external": EXTERNAL},
    "secured": SECURED
    | {
        "external": EXTERNAL | {"extraListeners": ["http"]},
        "ingress": {"enabled": True, "host": "console.example.com", "tlsSecretName": "console", "className": "public"},
        "broker": {"autoscaling": {"enabled": True, "maxReplicas": 3}},
        "bookie": {"zonesAsRacks": True, "podsHaveZoneLabel": True},
        "etcd": {"tlsSecretName": "etcd-tls"},
    },
    "node-ports": {
        "insecure": True,
        "listeners": {"kafka": True, "amqp": True, "rocketmq": True, "openwire": True},
        "external": EXTERNAL
        | {"type": "NodePort", "host": "nodes.example.com", "allowInsecure": True}
        | {"extraListeners": ["http", "amqp", "rocketmq", "openwire"]},
    },
    "customised": {
        "insecure": True,
        "image": {"tag": "2", "pullSecrets": ["registry"]},
        "logFormat": "json",
        "logLevel": "warn,audit=info",
        "tracing": {"otlpEndpoint": "http://collector:4318"},
        "tls": {"enabled": True, "required": False, "secretName": "own-certificate"},
        "listeners": {"kafka": True, "quic": True},
        "external": EXTERNAL | {"advertiseToAll": True, "allowInsecure": True, "sourceRanges": ["192.0.2.0/24"]},
        "etcd": {"endpoints": ["a:2379", "b:2379"], "tlsSecretName": "etcd", "user": "u", "passwordSecretName": "p"},
        "serviceAccount": {"create": True, "annotations": {"example.com/role": "archive"}},
        "broker": {"tolerations": [{"key": "messaging", "operator": "Exists"}], "livenessProbe": {"enabled": False}},
        "rollout": {"image": "magnetar:3", "affinity": {"nodeAffinity": AFFINITY["nodeAffinity"]}},
        "bookie": {
            "affinity": AFFINITY,
            "livenessProbe": {"failureThreshold": 12},
            "journal": {"storageClass": "fast"},
            "nodeSelector": {"disks": "fast"},
            "tolerations": [{"key": "storage", "operator": "Exists"}],
            "podLabels": {"team": "messaging"},
            "podAnnotations": {"example.com/note": "1"},
            "extraEnv": [{"name": "SSL_CERT_FILE", "value": "/trust/ca.crt"}],
            "extraVolumes": [{"name": "trust", "configMap": {"name": "trust"}}],
            "extraVolumeMounts": [{"name": "trust", "mountPath": "/trust"}],
        },
    },
}


def helm(*words: str, values: Object | None = None, kubeconfig: str = os.devnull) -> subprocess.CompletedProcess[str]:
    """Runs Helm without the user's configuration, so that it can reach no cluster but that of `kubeconfig`."""
    with tempfile.TemporaryDirectory() as home:
        return subprocess.run(
            [os.environ["MAGNETAR_HELM"], *words, *([] if values is None else ["--values", "-"])],
            input=json.dumps(values),
            env={"HOME": home, "KUBECONFIG": kubeconfig},
            capture_output=True,
            text=True,
            timeout=3 * TIMEOUT,
            check=False,
        )


def template(values: Object, *flags: str, release: str = "magnetar") -> subprocess.CompletedProcess[str]:
    return helm("template", release, CHART, "--namespace", NAMESPACE, *flags, values=values)


def parse(text: str) -> list[Object]:
    return [document for document in yaml.load_all(text, yaml.CSafeLoader) if document]


def render(values: Object, release: str = "magnetar") -> list[Object]:
    done = template(values, "--kube-version", "1.35.0", release=release)
    assert done.returncode == 0, done.stderr
    return parse(done.stdout)


def plain_manifests() -> list[Object]:
    return [each for file in sorted((ROOT / "deploy/kubernetes").glob("*.yaml")) for each in parse(file.read_text())]


def documented_values() -> list[Object]:
    """Returns the examples of values in the manual."""
    page = (ROOT / "docs/operate/kubernetes.md").read_text()
    return [yaml.safe_load(block) for block in re.findall(r"```yaml\n(.*?)```", page, re.DOTALL)]


def of_kind(objects: list[Object], *kinds: str) -> list[Object]:
    return [each for each in objects if each["kind"] in kinds]


def find(objects: list[Object], kind: str, name: str) -> Object:
    (found,) = (each for each in of_kind(objects, kind) if each["metadata"]["name"] == name)
    return found


def matches(selector: dict[str, str], labels: dict[str, str]) -> bool:
    return selector.items() <= labels.items()


def selects(selector: Object, labels: dict[str, str]) -> bool:
    """Evaluates a label selector whose expressions all have the operator In."""
    expressions = selector.get("matchExpressions", [])
    return matches(selector["matchLabels"], labels) and all(labels.get(each["key"]) in each["values"] for each in expressions)


def annotation(objects: list[Object], stateful_set: str, name: str) -> str:
    return find(objects, "StatefulSet", stateful_set)["metadata"]["annotations"][f"magnetar.io/{name}"]
