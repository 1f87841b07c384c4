"""The controller sizes a cluster under load through the real API server. test_rollout.py tests sizes that the values set."""

import unittest

from chart import Object
from cluster import Cluster
from host import full_run_only
from kubelet import CLAIMS
from pods import DOMAIN
from sizing import LIMITS, SETTINGS, Scenario

FIRST_BROKER = f"magnetar-broker-0.magnetar-broker.{DOMAIN}"


def values_of(role: str) -> Object:
    names = {"min": "minReplicas", "max": "maxReplicas"}
    limits = {names.get(name, name): value for name, value in LIMITS[role].items()}
    return {"autoscaling": {"enabled": True} | limits, "settings": SETTINGS[role]}


class Kubernetes(Cluster):
    def __init__(self) -> None:
        # The scenario needs the time between two rounds to kill the controller.
        super().__init__(interval="1s")
        self.addresses = {
            "broker": f"pulsar://{FIRST_BROKER}:6650",
            "kafka": f"{FIRST_BROKER}:9092",
            "amqp": f"{FIRST_BROKER}:5672",
            "rocketmq": f"{FIRST_BROKER}:9876",
            "openwire": f"{FIRST_BROKER}:61616",
        }

    def admin(self, line: str) -> None:
        self.pods.magnetar(f"admin {line} --admin-url http://{FIRST_BROKER}:8080")

    def sizes(self) -> dict[str, int]:
        self.kubelet.sync()
        names = {*self.kubelet.uids, *(claim.partition("-")[2] for claim in self.kubelet.by_name(CLAIMS))}
        return {role: sum(name.startswith(f"magnetar-{role}-") for name in names) for role in LIMITS}

    def restart_controller(self) -> None:
        self.kill_controller()
        self.start_controller()


class SizingTest(unittest.TestCase):
    @full_run_only
    def test_both_layers_grow_and_shrink_under_load_while_the_controller_is_killed(self):
        cluster = self.enterContext(Kubernetes())
        listeners = dict.fromkeys(["kafka", "amqp", "rocketmq", "openwire"], True)
        cluster.install({"insecure": True, "listeners": listeners, "etcd": {"replicas": 1}} | {role: values_of(role) for role in LIMITS})
        Scenario(cluster).run()
