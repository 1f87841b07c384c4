"""A real kube-apiserver with its own etcd in the private network. It has no nodes, and controllers only on request."""

import contextlib
import http.client
import json
import os
import pathlib
import secrets
import ssl
import subprocess
import tempfile

from chart import TIMEOUT, Object, helm
from network import OWN_ADDRESS, Network
from waiting import wait_for

# The API server checks only the metadata of these kinds, because the real definitions belong to other projects.
CUSTOM_KINDS = {"Certificate": "cert-manager.io", "ServiceMonitor": "monitoring.coreos.com"}
NAME = "kubernetes.default.svc"


def plural(kind: str) -> str:
    return kind.lower().replace("policy", "policie").replace("ingress", "ingresse") + "s"


class ApiServer(Network):
    def start(self) -> None:
        clients = f"http://127.0.0.1:{self.free_port()}"
        peers = f"http://127.0.0.1:{self.free_port()}"
        urls = [f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}", f"--listen-peer-urls={peers}"]
        self.spawn("etcd", [os.environ["MAGNETAR_ETCD"], *urls])

        self.add_names(OWN_ADDRESS, NAME)
        self.token = secrets.token_hex()
        (self.folder / "tokens.csv").write_text(f"{self.token},admin,1,system:masters\n")
        self.certificate(self.folder / "tls", "apiserver", [f"DNS:{NAME}"], ["serverAuth"])
        self.context = ssl.create_default_context(cafile=self.folder / "ca.crt")
        flags = {
            "etcd-servers": clients,
            "bind-address": OWN_ADDRESS,
            "advertise-address": OWN_ADDRESS,
            "endpoint-reconciler-type": "none",
            "secure-port": 443,
            "tls-cert-file": "tls/tls.crt",
            "tls-private-key-file": "tls/tls.key",
            "token-auth-file": "tokens.csv",
            "authorization-mode": "RBAC",
            "service-account-issuer": "test",
            "service-account-key-file": "tls/tls.crt",
            "service-account-signing-key-file": "tls/tls.key",
            "service-cluster-ip-range": "10.96.0.0/16",
            # No controller creates the default service accounts.
            "disable-admission-plugins": "ServiceAccount",
            # Old versions of etcd lack the progress notifications that the cache relies on.
            "watch-cache": "false",
        }
        command = [os.environ["MAGNETAR_KUBE_APISERVER"], *(f"--{name}={value}" for name, value in flags.items())]
        self.process = self.spawn("apiserver", command)
        wait_for(self.is_ready, lambda: self.log("apiserver"))
        self.write_kubeconfig()
        for kind, group in CUSTOM_KINDS.items():
            self.define(kind, group)

    def start_controllers(self) -> None:
        """Starts the controllers of StatefulSets and of disruption budgets."""
        flags = ["--kubeconfig=kubeconfig", "--controllers=statefulset,disruption", "--leader-elect=false"]
        self.spawn("controllers", [os.environ["MAGNETAR_KUBE_CONTROLLER_MANAGER"], *flags, "--secure-port=0"])

    def add_storage_classes(self) -> None:
        """Adds the default class `growing`, and the class `fixed`, which forbids expansion."""
        for name, grows in [("growing", True), ("fixed", False)]:
            metadata = {"name": name, "annotations": {"storageclass.kubernetes.io/is-default-class": json.dumps(grows)}}
            storage_class = {"metadata": metadata, "provisioner": "example.com/folders", "allowVolumeExpansion": grows}
            status, text = self.request("POST", "/apis/storage.k8s.io/v1/storageclasses", storage_class)
            assert status == 201, text

    def service_account(self, namespace: str, name: str) -> pathlib.Path:
        """Returns a directory with the files that a pod of this service account would have."""
        path = f"/api/v1/namespaces/{namespace}/serviceaccounts/{name}/token"
        status, text = self.request("POST", path, {"spec": {}})
        assert status == 201, text
        directory = pathlib.Path(tempfile.mkdtemp(dir=self.folder))
        (directory / "token").write_text(json.loads(text)["status"]["token"])
        (directory / "namespace").write_text(namespace)
        (directory / "ca.crt").write_bytes((self.folder / "ca.crt").read_bytes())
        return directory

    def is_ready(self) -> bool:
        assert self.process.poll() is None, self.log("apiserver")
        with contextlib.suppress(OSError):
            return self.request("GET", "/readyz")[0] == 200
        return False

    def write_kubeconfig(self) -> None:
        cluster = {"server": f"https://{NAME}", "certificate-authority": str(self.folder / "ca.crt")}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (self.folder / "kubeconfig").touch(mode=0o600)
        (self.folder / "kubeconfig").write_text(json.dumps(config))

    def define(self, kind: str, group: str) -> None:
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        spec = {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural(kind)},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        }
        definition = {"metadata": {"name": f"{plural(kind)}.{group}"}, "spec": spec}
        status, text = self.request("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        assert status == 201, text
        wait_for(lambda: self.request("GET", f"/apis/{group}/v1/{plural(kind)}")[0] == 200, lambda: kind)

    def request(self, method: str, path: str, body: Object | None = None, token: str = "") -> tuple[int, str]:
        """Returns the status and the body. Fails if the server sends a warning, such as for a deprecated field."""
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"authorization": f"Bearer {token or self.token}", "content-type": content_type}
        connection = http.client.HTTPSConnection(NAME, timeout=TIMEOUT, context=self.context)
        with contextlib.closing(connection):
            connection.request(method, path, body and json.dumps(body), headers)
            response = connection.getresponse()
            assert not response.getheader("warning"), f"{path}: {response.getheader('warning')}"
            return response.status, response.read().decode()

    def get(self, path: str) -> Object | None:
        status, text = self.request("GET", path)
        assert status in (200, 404), text
        return json.loads(text) if status == 200 else None

    def restricted_namespace(self, name: str) -> None:
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        status, text = self.request("POST", "/api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})
        assert status == 201, text

    def try_to_create(self, namespace: str, resource: Object) -> tuple[int, str]:
        """Validates and admits an object without storing it. An unknown field is an error."""
        version = resource["apiVersion"]
        path = f"/{'apis' if '/' in version else 'api'}/{version}/namespaces/{namespace}/{plural(resource['kind'])}"
        resource = resource | {"metadata": resource["metadata"] | {"namespace": namespace}}
        return self.request("POST", f"{path}?fieldValidation=Strict&dryRun=All", resource)

    def helm(self, *words: str, values: Object | None = None) -> subprocess.CompletedProcess[str]:
        return helm(*words, values=values, kubeconfig=str(self.folder / "kubeconfig"))
