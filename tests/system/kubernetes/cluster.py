"""Installs the chart on a real control plane, and runs its pods and its controller."""

import contextlib
from collections.abc import Callable

from apiserver import ApiServer
from chart import NAMESPACE, TIMEOUT, Object, find, render
from decisions import decisions_in
from kubelet import Kubelet
from pods import Pod, Pods, pod_spec
from release import deploy, installed_objects
from waiting import wait_for

# A disruption budget counts an evicted pod as down for this long if the pod is replaced before its controller notices.
STALE_BUDGET_SECONDS = 120


class Cluster(contextlib.ExitStack):
    """Pods start and stop only while a test waits with `until`, or calls `kubelet.sync`."""

    def __init__(self, interval: str) -> None:
        super().__init__()
        self.flags = [f"--interval={interval}"]

    def install(self, values: Object) -> None:
        self.server = self.enter_context(ApiServer())
        self.server.start()
        self.server.start_controllers()
        self.server.add_storage_classes()
        self.server.restricted_namespace(NAMESPACE)
        self.helm(values)
        objects = installed_objects(self.server)
        self.pods = self.enter_context(Pods(objects, self.server))
        self.kubelet = Kubelet(self.server, self.pods)
        self.test_spec = pod_spec(find(render(values), "Pod", "magnetar-test-rollout"))
        spec = pod_spec(find(objects, "Deployment", "magnetar-controller"))
        self.controller = Pod("controller", self.pods.add_machine(), {}, spec)
        self.start_controller()
        self.until_complete()

    def helm(self, values: Object) -> None:
        done = deploy(self.server, values)
        assert done.returncode == 0, done.stderr

    def start_controller(self) -> None:
        self.controller.process = self.pods.launch(self.controller, self.controller.spec["containers"][0], self.flags)

    def kill_controller(self) -> None:
        self.controller.process.kill()
        self.controller.process.wait(TIMEOUT)

    def controller_log(self) -> str:
        return (self.pods.folder / "controller.log").read_text()

    def decisions(self) -> list[str]:
        return decisions_in(self.controller_log())

    def until(self, condition: Callable[[], object]) -> None:
        wait_for(lambda: self.kubelet.sync() or condition(), lambda: self.pods.log("controller"), TIMEOUT + STALE_BUDGET_SECONDS)

    def until_complete(self) -> None:
        """Waits for the pod with which `helm test` waits."""
        process = self.pods.run_in_background("test", self.test_spec, self.flags)
        self.until(lambda: process.poll() is not None)
        assert process.returncode == 0, self.pods.log("test")
