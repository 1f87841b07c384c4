"""Runs the pods that the real StatefulSet controller creates as local processes, and reports their state."""

import dataclasses

from apiserver import ApiServer
from chart import NAMESPACE, TIMEOUT, Object
from pods import Pods

PODS = f"/api/v1/namespaces/{NAMESPACE}/pods"
# Each pod seems to have had its state for long, so that no test waits for minReadySeconds.
LONG_AGO = "2020-01-01T00:00:00Z"
# An etcd member does not respond until the others have started, so its probe must not hold up their start.
PROBE_TIMEOUT = 1


@dataclasses.dataclass
class Stop:
    """The replacement of a pod that was ready, with the other pods that were not ready at that moment."""

    pod: str
    others_down: list[str]


class Kubelet:
    def __init__(self, server: ApiServer, pods: Pods) -> None:
        self.server = server
        self.pods = pods
        self.uids: dict[str, str] = {}
        self.statuses: dict[str, Object] = {}
        self.ready: set[str] = set()
        self.stops: list[Stop] = []
        # These pods are not started, as if their node had failed.
        self.down: set[str] = set()
        # These pods keep their last status, as they do until Kubernetes notices that their node has failed.
        self.unnoticed: set[str] = set()

    def sync(self) -> None:
        """Replaces the process of each pod that is new, and then reports the state of all pods."""
        found = {pod["metadata"]["name"]: pod for pod in self.server.get(PODS)["items"]}
        found = {name: pod for name, pod in found.items() if name in self.pods.pods}
        gone = [name for name, uid in self.uids.items() if name not in found or found[name]["metadata"]["uid"] != uid]
        for name in gone:
            if name in self.ready:
                self.ready.remove(name)
                others = (other for other in self.pods.pods if other not in self.ready or other in gone)
                self.stops.append(Stop(name, [other for other in others if other != name]))
            self.stop(name)
            del self.uids[name]
            self.statuses.pop(name, None)
        for name, created in found.items():
            pod = self.pods.pods[name]
            self.uids[name] = created["metadata"]["uid"]
            if pod.process is None and name not in self.down:
                pod.spec = created["spec"]
                pod.process = self.pods.launch(pod, pod.spec["containers"][0])
            if name not in self.unnoticed:
                self.report(name)

    def stop(self, name: str) -> None:
        pod = self.pods.pods[name]
        if pod.process:
            pod.process.terminate()
            pod.process.wait(TIMEOUT)
            pod.process = None

    def take_down(self, name: str) -> None:
        self.down.add(name)
        self.stop(name)

    def report(self, name: str) -> None:
        pod = self.pods.pods[name]
        is_running = pod.process is not None and pod.process.poll() is None
        # A real probe has to fail several times, so a pod stays ready during an election of etcd.
        is_ready = is_running and (name in self.ready or self.pods.passes(pod, "readinessProbe", PROBE_TIMEOUT))
        state = {"running": {}, "waiting": None} if is_running else {"running": None, "waiting": {}}
        container = {"name": pod.spec["containers"][0]["name"], "image": "", "imageID": "", "restartCount": 0}
        status = {
            "phase": "Running",
            "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": LONG_AGO}],
            "containerStatuses": [container | {"ready": is_ready, "state": state}],
        }
        if status == self.statuses.get(name):
            return
        patch = {"metadata": {"uid": self.uids[name]}, "status": status}
        code, text = self.server.request("PATCH", f"{PODS}/{name}/status", patch)
        # The pod may have been replaced since it was listed.
        assert code in (200, 404, 409) or "metadata.uid" in text, text
        if code == 200:
            self.statuses[name] = status
            self.ready = self.ready | {name} if is_ready else self.ready - {name}
