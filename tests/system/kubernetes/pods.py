"""Runs the containers of rendered objects in a private network, in place of a kubelet, DNS and cert-manager.

Nothing in the arguments, the environment or the config files is changed. A name has an address only if the objects
define it, and a Service forwards only the TCP ports that it lists. Network policies are not enforced.
"""

import base64
import contextlib
import dataclasses
import http.client
import json
import pathlib
import re
import subprocess
from collections.abc import Sequence

from apiserver import ApiServer
from chart import HOST_ANNOTATION, NAMESPACE, TIMEOUT, Object, find, matches, of_kind
from network import Forwarder, Mount, Network
from waiting import wait_for

DOMAIN = f"{NAMESPACE}.svc.cluster.local"
ZONES = ["zone-a", "zone-b", "zone-c"]
SERVICE_ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"


@dataclasses.dataclass
class Pod:
    name: str
    address: str
    labels: dict[str, str]
    spec: Object
    claims: list[str] = dataclasses.field(default_factory=list)
    namespace: str = NAMESPACE
    process: subprocess.Popen[bytes] | None = None

    def port(self, name: str) -> int:
        (port,) = (each["containerPort"] for each in self.spec["containers"][0]["ports"] if each["name"] == name)
        return port


def searchable(name: str) -> list[str]:
    """Returns the full name, and the shorter forms that a pod's DNS search path completes."""
    return [f"{name}.{DOMAIN}", f"{name}.{NAMESPACE}.svc", f"{name}.{NAMESPACE}", name]


def pod_spec(workload: Object) -> Object:
    """Returns the spec of a Pod, or of the pods of a workload such as a CronJob."""
    spec = workload["spec"]
    nested = spec.get("jobTemplate") or spec.get("template")
    return pod_spec(nested) if nested else spec


class Pods(Network):
    """With an API server, the pods get their service accounts and the generated Secrets from it."""

    def __init__(self, objects: list[Object], server: ApiServer | None = None) -> None:
        super().__init__()
        self.objects = objects
        self.server = server
        self.pods: dict[str, Pod] = {}
        # Maps the host:port of a Service to its forwarder.
        self.forwarders: dict[str, Forwarder] = {}
        self.service_addresses: dict[str, str] = {}
        for stateful_set in of_kind(objects, "StatefulSet"):
            self.add_pods(stateful_set)
        for service in of_kind(objects, "Service"):
            if service["spec"].get("clusterIP") != "None":
                self.add_service(service)

    def add_pods(self, stateful_set: Object) -> None:
        spec = stateful_set["spec"]
        service = find(self.objects, "Service", spec["serviceName"])["spec"]
        count = spec.get("replicas") or json.loads(stateful_set["metadata"]["annotations"]["magnetar.io/sizing"])["min"]
        for index in range(count):
            name = f"{stateful_set['metadata']['name']}-{index}"
            labels = spec["template"]["metadata"]["labels"] | {
                "statefulset.kubernetes.io/pod-name": name,
                "topology.kubernetes.io/zone": ZONES[index % len(ZONES)],
            }
            claims = [claim["metadata"]["name"] for claim in spec.get("volumeClaimTemplates", [])]
            pod = self.pods[name] = Pod(name, self.add_machine(), labels, spec["template"]["spec"], claims)
            if matches(service["selector"], labels) and service.get("publishNotReadyAddresses"):
                self.add_names(pod.address, *searchable(f"{name}.{spec['serviceName']}"))
                self.add_names(pod.address, *searchable(spec["serviceName"]))

    def add_service(self, service: Object) -> None:
        metadata = service["metadata"]
        external = metadata.get("annotations", {}).get(HOST_ANNOTATION)
        names = [external] if external else searchable(metadata["name"])
        if names[0] not in self.service_addresses:
            self.service_addresses[names[0]] = self.add_address()
            self.add_names(self.service_addresses[names[0]], *names)
        for pod in self.selected(service["spec"]["selector"])[:1]:
            for port in service["spec"]["ports"]:
                number = port.get("nodePort", port["port"])
                if port.get("protocol", "TCP") == "TCP" and f"{names[0]}:{number}" not in self.forwarders:
                    forwarder = self.forward((self.service_addresses[names[0]], number), (pod.address, port["port"]))
                    self.forwarders[f"{names[0]}:{number}"] = forwarder

    def selected(self, selector: dict[str, str]) -> list[Pod]:
        return [pod for pod in self.pods.values() if matches(selector, pod.labels)]

    def secret(self, name: str) -> pathlib.Path:
        """Returns the folder of a Secret, and first brings it up to date if the API server has that Secret."""
        directory = self.folder / "secrets" / name
        if stored := self.server and self.server.get(f"/api/v1/namespaces/{NAMESPACE}/secrets/{name}"):
            self.project(name, {file: base64.b64decode(text) for file, text in stored["data"].items()})
        return directory

    def project(self, secret: str, files: dict[str, bytes]) -> None:
        """Replaces each file of a Secret at once, so that a running container never reads half of it."""
        directory = self.folder / "secrets" / secret
        directory.mkdir(parents=True, exist_ok=True)
        for file, content in files.items():
            (directory / ".new").write_bytes(content)
            (directory / ".new").rename(directory / file)

    def issue(self, secret: str, common_name: str, dns_names: list[str], usages: list[str]) -> None:
        self.certificate(self.secret(secret), common_name, [f"DNS:{name}" for name in dns_names], usages)

    def issue_for_etcd(self, secret: str) -> None:
        """Creates a certificate with only the name that the manual asks for."""
        self.issue(secret, "etcd", [f"*.magnetar-etcd.{DOMAIN}"], ["serverAuth", "clientAuth"])

    def issue_requested_certificates(self) -> None:
        for certificate in of_kind(self.objects, "Certificate"):
            spec = certificate["spec"]
            usages = [usage.replace(" auth", "Auth") for usage in spec["usages"] if usage.endswith(" auth")]
            self.issue(spec["secretName"], spec["commonName"], spec["dnsNames"], usages)

    def run_credentials(self, workload: Object) -> None:
        """Runs the Job or the CronJob of the credentials without an API server, on a folder that stands for the Secrets."""
        spec = pod_spec(workload)
        pod = Pod("credentials", self.add_machine(), {}, spec)
        for container in spec.get("initContainers", []) + spec["containers"]:
            *arguments, flag = container["args"]
            code = self.launch(pod, container | {"args": arguments}).wait(TIMEOUT)
            assert code == 0, self.log(pod.name)
        prefix = flag.removeprefix("--kubernetes-secrets=") + "-"
        for folder in self.volume(pod.name, "scratch").iterdir():
            if folder.is_dir():
                files = {file.name: file.read_bytes() for file in folder.iterdir()}
                self.project(f"{prefix}{folder.name.removeprefix(prefix)}-credentials", files)

    def generate_credentials(self) -> None:
        for job in of_kind(self.objects, "Job"):
            if job["metadata"]["name"].endswith("-credentials"):
                self.run_credentials(job)

    def source(self, pod: Pod, name: str) -> pathlib.Path:
        """Returns the folder that stands for one of a pod's volumes."""
        directory = self.volume(pod.name, name)
        if name in pod.claims:
            (directory / "lost+found").mkdir(exist_ok=True)
            return directory
        (volume,) = (each for each in pod.spec["volumes"] if each["name"] == name)
        if "secret" in volume:
            secret = self.secret(volume["secret"]["secretName"])
            assert secret.exists(), f"{pod.name} needs the Secret {secret.name}"
            return secret
        if "configMap" in volume:
            for file, text in find(self.objects, "ConfigMap", volume["configMap"]["name"])["data"].items():
                (directory / file).write_text(text)
        return directory

    def launch(self, pod: Pod, container: Object, flags: Sequence[str] = (), name: str = "") -> subprocess.Popen[bytes]:
        """Starts a container. Its log has the pod's name, unless another is given."""
        mounts = [
            Mount(self.source(pod, each["name"]), each["mountPath"], each.get("readOnly", False))
            for each in container.get("volumeMounts", [])
        ]
        if self.server and pod.spec["automountServiceAccountToken"]:
            mounts.append(Mount(self.server.service_account(pod.namespace, pod.spec["serviceAccountName"]), SERVICE_ACCOUNT))
        fields = {f"metadata.labels['{key}']": value for key, value in pod.labels.items()}
        fields |= {"metadata.name": pod.name, "metadata.namespace": pod.namespace}
        variables: dict[str, str] = {}

        def expand(text: str) -> str:
            return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)

        for each in container.get("env", []):
            value = each["value"] if "value" in each else fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
            variables[each["name"]] = expand(value)
        command = [*map(expand, container.get("command") or ["magnetar", *container["args"]]), *flags]
        return self.start_container(name or pod.name, pod.address, command, variables, mounts)

    def execute(self, pod: Pod, line: str) -> subprocess.CompletedProcess[str]:
        """Runs `magnetar` with the variables and the files of a pod, as `kubectl exec` does."""
        name = f"{pod.name}-exec"
        (self.folder / f"{name}.log").unlink(missing_ok=True)
        code = self.launch(pod, pod.spec["containers"][0] | {"args": line.split()}, name=name).wait(TIMEOUT)
        return subprocess.CompletedProcess(line, code, self.log(name))

    def is_ready(self, pod: Pod) -> bool:
        assert pod.process.poll() is None, f"{pod.name} exited: {self.log(pod.name)}"
        return self.passes(pod, "readinessProbe")

    def passes(self, pod: Pod, kind: str, timeout: float = TIMEOUT) -> bool:
        """Runs one of the pod's probes once."""
        probe = pod.spec["containers"][0][kind]["httpGet"]
        connection = http.client.HTTPConnection(pod.address, pod.port(probe["port"]), timeout=timeout)
        with contextlib.closing(connection), contextlib.suppress(OSError):
            connection.request("GET", probe["path"])
            return connection.getresponse().status == 200
        return False

    def start(self) -> None:
        """Starts all pods at once, and waits for their readiness probes. Nothing is restarted here."""
        for pod in self.pods.values():
            pod.process = self.launch(pod, pod.spec["containers"][0])
        for pod in self.pods.values():
            wait_for(lambda pod=pod: self.is_ready(pod), lambda pod=pod: f"{pod.name}: {self.log(pod.name)}")

    def run_in_background(self, name: str, spec: Object, flags: Sequence[str] = ()) -> subprocess.Popen[bytes]:
        """Starts the only container of a pod that belongs to no StatefulSet."""
        (container,) = spec["containers"]
        return self.launch(Pod(name, self.add_machine(), {}, spec), container, flags)

    def run_job(self, job: Object) -> subprocess.CompletedProcess[str]:
        """Runs the containers of a Job, a CronJob or a Pod once, in order, until one fails."""
        spec = pod_spec(job)
        pod = Pod(job["metadata"]["name"], self.add_machine(), {}, spec, [], job["metadata"].get("namespace", NAMESPACE))
        for container in spec.get("initContainers", []) + spec["containers"]:
            if code := self.launch(pod, container).wait(TIMEOUT):
                break
        return subprocess.CompletedProcess(pod.name, code, self.log(pod.name))
