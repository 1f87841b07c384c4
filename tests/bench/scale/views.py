"""Times the metrics, the lists, the diagnostic commands and the console's pages."""

import functools
import time
from collections.abc import Callable

from cluster import Cluster, request
from frames import SUBSCRIPTION
from report import Report

TIMEOUT_SECONDS = 30


def run_command(cluster: Cluster, line: str, timeout: float) -> bytes:
    process = cluster.stage.spawn(f"{line} --admin-url {cluster.admin_url()}")
    try:
        printed, errors = process.communicate(timeout=timeout)
    finally:
        process.kill()
    if process.returncode != 0:
        raise RuntimeError(f"exit code {process.returncode}: {(printed + errors).strip()[-1500:]}")
    return printed.encode()


def time_views(cluster: Cluster, report: Report, topic: str) -> None:
    """Requests each view twice, because the second request may find a cache."""
    tenant, namespace = topic.split("/")[2:4]
    paths = [
        "/metrics/",
        "/metrics/summary",
        *(f"/console/{page}" for page in ("", "cluster", "tenants", f"tenant?name={tenant}", "topics", "topics?sort=size", "readers")),
        f"/console/topic?topic={topic}",
    ]
    lines = [
        "admin tenants list",
        f"admin topics list {tenant}/{namespace}",
        "admin topics list --sort size",
        "admin top --once",
        f"admin topics why {topic} {SUBSCRIPTION.decode()}",
        f"doctor --data-dir . --ports {cluster.stage.closed_port()}",
    ]

    def get(path: str) -> bytes:
        return request("GET", cluster.admin_url() + path, timeout=TIMEOUT_SECONDS)[1]

    views: dict[str, Callable[[], bytes]] = {f"GET {path}": functools.partial(get, path) for path in paths}
    views |= {f"magnetar {line}": functools.partial(run_command, cluster, line, TIMEOUT_SECONDS) for line in lines}
    for title, view in views.items():
        with report.guard(title):
            times = []
            for _ in range(2):
                began = time.monotonic()
                size = len(view())
                times.append(time.monotonic() - began)
            report.print(f"  {title}: {times[0]:.3f} s, then {times[1]:.3f} s, {size:,} bytes")
