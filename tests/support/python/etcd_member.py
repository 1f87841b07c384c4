"""Runs members of etcd, and calls their JSON gateway. They run etcd 3.6 if MAGNETAR_ETCD_3_6 names it, as in a full run."""

import base64
import json
import os
import subprocess
import urllib.request

from stage import SOON, wait_for

PROGRAM = os.environ.get("MAGNETAR_ETCD_3_6") or os.environ["MAGNETAR_ETCD"]


def encoded(text):
    return base64.b64encode(text.encode()).decode()


class Member:
    def __init__(self, on, name):
        self.on, self.name = on, name
        self.url = f"http://127.0.0.1:{on.closed_port()}"
        self.peer_url = f"http://127.0.0.1:{on.closed_port()}"
        self.process, self.token = None, None

    def start(self, members, flags=""):
        cluster = ",".join(f"{member.name}={member.peer_url}" for member in members)
        clients = f"--listen-client-urls {self.url} --advertise-client-urls {self.url}"
        peers = f"--listen-peer-urls {self.peer_url} --initial-advertise-peer-urls {self.peer_url}"
        line = f"--name {self.name} {clients} {peers} --initial-cluster {cluster} {flags}"
        self.process = self.on.spawn(line, PROGRAM, subprocess.DEVNULL)

    def start_as_proxy_of(self, member):
        """Forwards this member's address to another member."""
        line = f"gateway start --endpoints {member.url.removeprefix('http://')} --listen-addr {self.url.removeprefix('http://')}"
        self.process = self.on.spawn(line, PROGRAM, subprocess.DEVNULL)
        self.call_until_accepted("maintenance/status")

    def version(self):
        return self.on.run("--version", program=PROGRAM).split()[2]

    def call(self, path, **body):
        headers = {"authorization": self.token} if self.token else {}
        request = urllib.request.Request(f"{self.url}/v3/{path}", json.dumps(body).encode(), headers)
        with urllib.request.urlopen(request, timeout=SOON) as response:
            return json.load(response)

    def call_until_accepted(self, path, **body):
        def attempt():
            try:
                return self.call(path, **body)
            except OSError:
                return None

        return wait_for(attempt, lambda: f"{self.name} accepts {path}")
