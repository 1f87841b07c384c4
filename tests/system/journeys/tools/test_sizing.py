"""The controller of `magnetar local` sizes a cluster under load."""

import os
import re
import select
import signal
import unittest

from sizing import LIMITS, SETTINGS, Scenario
from stage import SOON, Stage, full_run_only
from tools.test_local import PORTS, reserve_ports

FLAGS = {
    "min": "--min {}",
    "max": "--max {}",
    "load": "--load {}",
    "diskPercent": "--disk-percent {}",
    "latencyMs": "--latency {}ms",
    "forecastSeconds": "--forecast {}s",
    "growAfterSeconds": "--grow-after {}s",
    "shrinkAfterSeconds": "--shrink-after {}s",
}


class Local(Stage):
    def start(self):
        self.variables["MAGNETAR_ETCD"] = os.environ["MAGNETAR_ETCD"]
        for role, settings in SETTINGS.items():
            self.variables |= {f"MAGNETAR_{role}_{flag}".upper().replace("-", "_"): value for flag, value in settings.items()}
        base = reserve_ports(self, 2 * PORTS)
        ready = self.run(f"local start --port-base {base}").splitlines()[-1]
        self.addresses = dict(word.split("=") for word in ready.split() if "=" in word)
        self.variables["MAGNETAR_ADMIN_URL"] = self.addresses["http"]
        for role, limits in LIMITS.items():
            self.run(f"local autoscale {role} {' '.join(FLAGS[name].format(value) for name, value in limits.items())}")

    def sizes(self):
        status = self.attempt("local status").stdout
        return {role: len(re.findall(rf"^{role}-\d+ ", status, re.MULTILINE)) for role in LIMITS}

    def controller_log(self):
        return (self.folder / "cluster/controller.log").read_text()

    def restart_controller(self):
        controller = os.pidfd_open(int((self.folder / "cluster/controller.pid").read_text()))
        signal.pidfd_send_signal(controller, signal.SIGKILL)
        assert select.select([controller], [], [], SOON)[0], "the controller has not ended"
        os.close(controller)
        self.run("local start")


class Sizing(unittest.TestCase):
    @full_run_only
    def test_both_layers_grow_and_shrink_under_load_while_the_controller_is_killed(self):
        cluster = self.enterContext(Local())
        self.addCleanup(cluster.attempt, "local stop")
        cluster.start()
        Scenario(cluster).run()
