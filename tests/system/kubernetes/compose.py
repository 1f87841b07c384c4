"""Runs the services of the Compose file in a private network, in place of Docker."""

import shlex
import subprocess

import yaml
from chart import ROOT, TIMEOUT, Object
from network import Mount, Network
from waiting import wait_for


class Compose(Network):
    def __init__(self) -> None:
        super().__init__()
        self.services = yaml.safe_load((ROOT / "deploy/packages/docker/compose.yaml").read_text())["services"]

    def mount(self, volume: str | Object) -> Mount:
        if isinstance(volume, str):
            source, target = volume.split(":")
            return Mount(self.volume(source), target)
        source = self.volume(volume["source"]) / volume["volume"]["subpath"]
        assert source.is_dir(), f"Docker cannot mount {source}, because it does not exist"
        return Mount(source, volume["target"], volume["read_only"])

    def start_service(self, name: str, machine: str) -> subprocess.Popen[bytes]:
        service = self.services[name]
        command = (["magnetar"] if service["image"] == "magnetar" else []) + shlex.split(service["command"])
        for published in service.get("ports", []):
            host, outside, inside = published.split(":")
            self.forward((host, int(outside)), (machine, int(inside)))
        mounts = [self.mount(volume) for volume in service["volumes"]]
        return self.start_container(name, machine, command, service.get("environment", {}), mounts)

    def meets(self, name: str, condition: str) -> bool:
        process = self.containers[name][1]
        if condition == "service_completed_successfully":
            assert process.wait(TIMEOUT) == 0, self.log(name)
            return True
        assert process.poll() is None, self.log(name)
        # The log stands for etcd's health check, because the tests have no etcdctl.
        return any(words in (self.folder / f"{name}.log").read_text() for words in ("ready to serve client", " ready "))

    def up(self) -> None:
        machines = {name: self.add_machine() for name in self.services}
        for name, machine in machines.items():
            self.add_names(machine, name)
        for name, service in self.services.items():
            for other, needed in service.get("depends_on", {}).items():
                wait_for(lambda o=other, n=needed: self.meets(o, n["condition"]), lambda o=other: self.log(o))
            self.start_service(name, machines[name])
        for name, service in self.services.items():
            if "restart" in service:
                wait_for(lambda name=name: self.meets(name, "service_healthy"), lambda name=name: self.log(name))
