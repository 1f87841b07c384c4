"""Installs and upgrades the chart on an API server, and runs the hooks' Jobs in place of their controller."""

import concurrent.futures
import subprocess

from apiserver import ApiServer
from chart import CHART, NAMESPACE, TIMEOUT, Object, parse
from pods import Pods
from waiting import wait_for


def finish(server: ApiServer, job: Object, has_succeeded: bool) -> None:
    time = job["metadata"]["creationTimestamp"]
    if has_succeeded:
        kinds = ("SuccessCriteriaMet", "Complete")
        status = {"completionTime": time, "succeeded": 1}
    else:
        kinds = ("FailureTarget", "Failed")
        status = {"failed": 1}
    status |= {"startTime": time, "conditions": [{"type": kind, "status": "True"} for kind in kinds]}
    path = "/apis/batch/v1/namespaces/{namespace}/jobs/{name}/status".format(**job["metadata"])
    code, text = server.request("PATCH", path, {"status": status})
    assert code == 200, text


def run_helm(server: ApiServer, words: list[str], values: Object | None, namespace: str) -> subprocess.CompletedProcess[str]:
    """Runs Helm and its Jobs. The output of a Job that fails is added to Helm's errors."""
    failures = []
    with concurrent.futures.ThreadPoolExecutor() as pool:
        helm = pool.submit(server.helm, *words, f"--namespace={namespace}", f"--timeout={2 * TIMEOUT}s", values=values)

        def pending() -> list[Object]:
            jobs = server.get(f"/apis/batch/v1/namespaces/{namespace}/jobs")["items"]
            return [job for job in jobs if not job["status"]]

        while not helm.done():
            wait_for(lambda: helm.done() or pending(), lambda: "Helm has not finished", 3 * TIMEOUT)
            for job in pending():
                with Pods([], server) as pods:
                    done = pods.run_job(job)
                if done.returncode:
                    failures.append(done.stdout)
                finish(server, job, has_succeeded=not done.returncode)
        result = helm.result()
    result.stderr += "".join(failures)
    return result


def deploy(
    server: ApiServer, values: Object | None, *flags: str, namespace: str = NAMESPACE, chart: str = CHART
) -> subprocess.CompletedProcess[str]:
    return run_helm(server, ["upgrade", "--install", "magnetar", chart, *flags], values, namespace)


def installed_objects(server: ApiServer) -> list[Object]:
    return parse(server.helm("get", "manifest", "magnetar", "--namespace", NAMESPACE).stdout)
