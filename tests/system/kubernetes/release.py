"""Installs and upgrades the chart on an API server, and runs the hooks' Jobs in place of their controller."""

import concurrent.futures
import subprocess
from collections.abc import Callable

from apiserver import ApiServer
from chart import CHART, NAMESPACE, TIMEOUT, Object, parse
from pods import Pods
from waiting import wait_for


def complete(server: ApiServer, job: Object) -> None:
    time = job["metadata"]["creationTimestamp"]
    conditions = [{"type": kind, "status": "True"} for kind in ("SuccessCriteriaMet", "Complete")]
    status = {"startTime": time, "completionTime": time, "succeeded": 1, "conditions": conditions}
    path = "/apis/batch/v1/namespaces/{namespace}/jobs/{name}/status".format(**job["metadata"])
    code, text = server.request("PATCH", path, {"status": status})
    assert code == 200, text


def deploy(
    server: ApiServer,
    values: Object | None,
    *flags: str,
    namespace: str = NAMESPACE,
    chart: str = CHART,
    run_job: Callable[[Object], None] | None = None,
) -> subprocess.CompletedProcess[str]:
    """Runs `helm upgrade --install`. Each Job other than that of the credentials is passed to `run_job`."""
    words = f"upgrade --install magnetar {chart} --namespace {namespace} --timeout {2 * TIMEOUT}s".split()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        helm = pool.submit(server.helm, *words, *flags, values=values)

        def pending() -> list[Object]:
            jobs = server.get(f"/apis/batch/v1/namespaces/{namespace}/jobs")["items"]
            return [job for job in jobs if not job["status"]]

        while not helm.done():
            wait_for(lambda: helm.done() or pending(), lambda: "Helm has not finished", 3 * TIMEOUT)
            for job in pending():
                if job["metadata"]["name"] == "magnetar-credentials":
                    with Pods([], server) as pods:
                        done = pods.run_job(job)
                    assert done.returncode == 0, done.stdout
                else:
                    run_job(job)
                complete(server, job)
        return helm.result()


def installed_objects(server: ApiServer) -> list[Object]:
    return parse(server.helm("get", "manifest", "magnetar", "--namespace", NAMESPACE).stdout)
