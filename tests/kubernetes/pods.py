"""Runs the containers of rendered objects as local processes, in place of a kubelet, DNS and cert-manager.

Each pod and each Service gets its own loopback address, each port a free port, and each volume a temporary folder.
Nothing else in the arguments, the environment or the config files is changed. A name has an address only if the objects
define it, and a Service forwards only the TCP ports that it lists.
"""

import contextlib
import dataclasses
import http.client
import os
import pathlib
import re
import select
import socket
import socketserver
import subprocess
import threading
from collections.abc import Sequence

from chart import HOST_ANNOTATION, NAMESPACE, TIMEOUT, Object, find, matches, of_kind
from host import BINARY, Host, wait_for

DOMAIN = f"{NAMESPACE}.svc.cluster.local"
ZONES = ["zone-a", "zone-b", "zone-c"]


@dataclasses.dataclass
class Pod:
    name: str
    address: str
    labels: dict[str, str]
    spec: Object
    claims: list[str] = dataclasses.field(default_factory=list)
    process: subprocess.Popen[bytes] | None = None

    def port(self, name: str) -> int:
        (port,) = (each["containerPort"] for each in self.spec["containers"][0]["ports"] if each["name"] == name)
        return port


class Forwarder(socketserver.ThreadingTCPServer):
    """Forwards the connections to one port of a Service."""

    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, address: tuple[str, int], target: tuple[str, int]) -> None:
        super().__init__(address, socketserver.BaseRequestHandler)
        self.target = target
        self.connections = 0
        threading.Thread(target=self.serve_forever, args=[0.02], daemon=True).start()

    def finish_request(self, request: socket.socket, client_address: object) -> None:
        self.connections += 1
        with contextlib.suppress(OSError), socket.create_connection(self.target) as upstream:
            while True:
                for source in select.select([request, upstream], [], [])[0]:
                    if not (data := source.recv(65536)):
                        return
                    (upstream if source is request else request).sendall(data)


class Pods(Host):
    def __init__(self, objects: list[Object]) -> None:
        super().__init__()
        self.objects = objects
        self.pods: dict[str, Pod] = {}
        # Maps a DNS name to its loopback address.
        self.addresses: dict[str, str] = {}
        # Maps a port in the objects to the free port that replaces it.
        self.ports: dict[int, int] = {}
        # Maps the address:port of a Service to its forwarder.
        self.forwarders: dict[str, Forwarder] = {}
        self.last_address = 1
        for stateful_set in of_kind(objects, "StatefulSet"):
            self.add_pods(stateful_set)
        for service in of_kind(objects, "Service"):
            if service["spec"].get("clusterIP") != "None":
                self.add_service(service)

    def new_address(self) -> str:
        self.last_address += 1
        return f"127.0.0.{self.last_address}"

    def port(self, rendered: int) -> int:
        if rendered not in self.ports:
            self.ports[rendered] = self.free_port()
        return self.ports[rendered]

    def add_pods(self, stateful_set: Object) -> None:
        spec = stateful_set["spec"]
        service = find(self.objects, "Service", spec["serviceName"])["spec"]
        count = spec.get("replicas") or of_kind(self.objects, "HorizontalPodAutoscaler")[0]["spec"]["minReplicas"]
        for index in range(count):
            name = f"{stateful_set['metadata']['name']}-{index}"
            labels = spec["template"]["metadata"]["labels"] | {
                "statefulset.kubernetes.io/pod-name": name,
                "topology.kubernetes.io/zone": ZONES[index % len(ZONES)],
            }
            claims = [claim["metadata"]["name"] for claim in spec.get("volumeClaimTemplates", [])]
            pod = self.pods[name] = Pod(name, self.new_address(), labels, spec["template"]["spec"], claims)
            for port in pod.spec["containers"][0]["ports"]:
                self.port(port["containerPort"])
            if matches(service["selector"], labels) and service.get("publishNotReadyAddresses"):
                self.addresses[f"{name}.{spec['serviceName']}"] = pod.address
                self.addresses[f"{name}.{spec['serviceName']}.{DOMAIN}"] = pod.address

    def add_service(self, service: Object) -> None:
        metadata = service["metadata"]
        name = metadata.get("annotations", {}).get(HOST_ANNOTATION, f"{metadata['name']}.{DOMAIN}")
        address = self.addresses.setdefault(name, self.new_address())
        self.addresses[name.removesuffix(".cluster.local")] = address
        for pod in self.selected(service["spec"]["selector"])[:1]:
            for port in service["spec"]["ports"]:
                if port.get("protocol", "TCP") == "TCP":
                    listen = (address, self.port(port.get("nodePort", port["port"])))
                    forwarder = self.enter_context(Forwarder(listen, (pod.address, self.port(port["port"]))))
                    self.callback(forwarder.shutdown)
                    self.forwarders[f"{address}:{listen[1]}"] = forwarder

    def selected(self, selector: dict[str, str]) -> list[Pod]:
        return [pod for pod in self.pods.values() if matches(selector, pod.labels)]

    def local(self, text: str) -> str:
        """Replaces the names and ports in a text. Fails if a host remains that is not on loopback."""
        text = re.sub(r"[a-z][-a-z0-9.]*", lambda found: self.addresses.get(found[0], found[0]), text)
        unknown = re.findall(r"[-\w.]+\.(?:local|com)\b|(?<![-\w.])[a-z][-\w.]*:\d+", text)
        assert not unknown, f"the objects define no address for {unknown}"
        return re.sub(r"(?<=[:=])\d{4,5}\b", lambda found: str(self.ports.get(int(found[0]), found[0])), text)

    def secret(self, name: str) -> pathlib.Path:
        return self.folder / "secrets" / name

    def issue(self, secret: str, common_name: str, dns_names: list[str], usages: list[str]) -> None:
        """Creates a TLS Secret that is valid for the DNS names, and for the addresses that replace them."""
        covered = (
            address
            for name, address in self.addresses.items()
            if name in dns_names or "*." + name.partition(".")[2] in dns_names
        )
        # etcd checks a peer's source address, which on loopback is always 127.0.0.1.
        names = [f"DNS:{name}" for name in dns_names] + [f"IP:{address}" for address in {"127.0.0.1", *covered}]
        self.certificate(self.secret(secret), common_name, names, usages)

    def issue_requested_certificates(self) -> None:
        for certificate in of_kind(self.objects, "Certificate"):
            spec = certificate["spec"]
            usages = [usage.replace(" auth", "Auth") for usage in spec["usages"] if usage.endswith(" auth")]
            self.issue(spec["secretName"], spec["commonName"], spec["dnsNames"], usages)

    def volume(self, pod: Pod, name: str) -> pathlib.Path:
        directory = self.folder / pod.name / name
        directory.mkdir(parents=True, exist_ok=True)
        if name in pod.claims:
            (directory / "lost+found").mkdir(exist_ok=True)
            return directory
        (volume,) = (each for each in pod.spec["volumes"] if each["name"] == name)
        if "secret" in volume:
            return self.secret(volume["secret"]["secretName"])
        for file, text in find(self.objects, "ConfigMap", volume["configMap"]["name"])["data"].items():
            (directory / file).write_text(self.local(text))
        return directory

    def launch(self, pod: Pod, container: Object, flags: Sequence[str] = ()) -> subprocess.Popen[bytes]:
        mounts = {each["mountPath"]: self.volume(pod, each["name"]) for each in container.get("volumeMounts", [])}
        fields = {f"metadata.labels['{key}']": value for key, value in pod.labels.items()}
        fields |= {"metadata.name": pod.name, "metadata.namespace": NAMESPACE}
        variables = {
            each["name"]: each["value"] if "value" in each else fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
            for each in container.get("env", [])
        }

        def translate(text: str) -> str:
            text = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)
            text = self.local(text).replace("0.0.0.0", pod.address)
            path = re.search(r"(?:^|=)(/.*)", text)
            if not path or text.startswith("--rack="):
                return text
            mounted = [mount for mount in mounts if path[1].startswith(mount + "/")]
            assert mounted, f"{path[1]} is on no volume of {pod.name}"
            return text.replace(mounted[0], str(mounts[mounted[0]]), 1)

        if "command" in container:
            assert container["command"][0] == "etcd"
            command = [os.environ["MAGNETAR_ETCD"], *map(translate, container["command"][1:])]
        else:
            command = [BINARY, *map(translate, container["args"]), *flags]
        return self.spawn(pod.name, command, {name: translate(value) for name, value in variables.items()})

    def is_ready(self, pod: Pod) -> bool:
        assert pod.process.poll() is None, f"{pod.name} exited: {self.log(pod.name)}"
        return self.passes(pod, "readinessProbe")

    def passes(self, pod: Pod, kind: str, timeout: float = TIMEOUT) -> bool:
        """Runs one of the pod's probes once."""
        probe = pod.spec["containers"][0][kind]["httpGet"]
        connection = http.client.HTTPConnection(pod.address, self.port(pod.port(probe["port"])), timeout=timeout)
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
        return self.launch(Pod(name, self.new_address(), {}, spec), container, flags)

    def run_job(self, job: Object) -> subprocess.CompletedProcess[str]:
        """Runs the only container of a Job or a Pod once."""
        name = job["metadata"]["name"]
        code = self.run_in_background(name, job["spec"].get("template", job)["spec"]).wait(TIMEOUT)
        return subprocess.CompletedProcess(name, code, self.log(name))
