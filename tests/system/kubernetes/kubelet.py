"""Runs the pods that the real StatefulSet controller creates as local processes, and keeps a folder for each claim."""

import dataclasses
import shutil

from apiserver import ApiServer
from chart import NAMESPACE, TIMEOUT, Object
from pods import Pods

PODS = f"/api/v1/namespaces/{NAMESPACE}/pods"
CLAIMS = f"/api/v1/namespaces/{NAMESPACE}/persistentvolumeclaims"
STATEFUL_SETS = f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets"
# Each pod seems to have had its state for long, so that no test waits for minReadySeconds.
LONG_AGO = "2020-01-01T00:00:00Z"
# An etcd member does not respond until the others have started, so its probe must not hold up their start.
PROBE_TIMEOUT = 1


@dataclasses.dataclass
class Stop:
    """The end of a pod that was ready, with the other pods that were not ready at that moment."""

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

    def by_name(self, path: str) -> dict[str, Object]:
        return {each["metadata"]["name"]: each for each in self.server.get(path)["items"]}

    def sync(self) -> None:
        """Ends the process of each pod that is gone, starts one for each new pod, and reports the state of pods and claims."""
        found = self.by_name(PODS)
        for name in found.keys() - self.pods.pods.keys():
            owner, _, index = name.rpartition("-")
            self.pods.add_pod(self.server.get(f"{STATEFUL_SETS}/{owner}"), int(index))
        gone = [name for name, uid in self.uids.items() if name not in found or found[name]["metadata"]["uid"] != uid]
        for name in gone:
            if name in self.ready:
                self.ready.remove(name)
                others = (other for other in self.wanted_pods() if other not in self.ready or other in gone)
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
        self.sync_claims()

    def wanted_pods(self) -> list[str]:
        sets = self.by_name(STATEFUL_SETS)
        return [f"{name}-{index}" for name, each in sets.items() for index in range(each["spec"]["replicas"])]

    def sync_claims(self) -> None:
        """Does the work of a storage driver: binds and grows each claim, and deletes its folder with it."""
        claims = self.by_name(CLAIMS)
        for pod in self.pods.pods.values():
            for template in pod.claims:
                name = f"{template}-{pod.name}"
                if not (claim := claims.get(name)):
                    continue
                requested = claim["spec"]["resources"]["requests"]
                if "deletionTimestamp" in claim["metadata"]:
                    assert pod.process is None, f"the claim {name} was deleted while its pod ran"
                    shutil.rmtree(self.pods.volume(pod.name, template))
                    self.patch(f"{CLAIMS}/{name}", {"metadata": {"finalizers": None}})
                elif claim["status"].get("capacity") != requested:
                    self.patch(f"{CLAIMS}/{name}/status", {"status": {"phase": "Bound", "capacity": requested}})

    def patch(self, path: str, patch: Object) -> None:
        code, text = self.server.request("PATCH", path, patch)
        assert code == 200, text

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
