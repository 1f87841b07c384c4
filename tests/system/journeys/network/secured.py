"""A cluster of hosts that each run etcd, a bookie and a broker, as the manual sets it up. It needs a private namespace."""

import json
import os
import shutil
import ssl
import subprocess
import urllib.request

from network.hosts import Host, system
from stage import BINARY, SOON, Stage, wait_for

SMALL_BOOKIE = "--journal-segment 8MiB --journal-limit 16MiB --memory 512MiB"


class SharedHosts(Stage):
    def __init__(self) -> None:
        super().__init__()
        system("ip", "-batch", "-", text="link add hub type bridge\naddr add 10.77.0.1/24 dev hub\nlink set hub up\n")
        self.hosts = [Host(number) for number in (10, 11, 12)]
        self.metadata = "--metadata etcd://" + ",".join(f"{host}:2379" for host in self.hosts)
        # The processes in the order of their start.
        self.running: list[subprocess.Popen[str]] = []

    def copy_credentials(self, host: Host) -> None:
        shutil.copytree(self.folder / "credentials" / host.address, self.folder / host.name, dirs_exist_ok=True)

    def start_etcd(self, *, has_tls: bool) -> None:
        scheme = "https" if has_tls else "http"
        peers = ",".join(f"{host.name}={scheme}://{host}:2380" for host in self.hosts)
        for host in self.hosts:
            flags = (
                f"--name {host.name} --initial-cluster {peers} --initial-advertise-peer-urls {scheme}://{host}:2380 "
                f"--listen-peer-urls {scheme}://0.0.0.0:2380 --listen-client-urls {scheme}://0.0.0.0:2379 "
                f"--advertise-client-urls {scheme}://{host}:2379"
            )
            if has_tls:
                for prefix in ("--", "--peer-"):
                    flags += f" {prefix}cert-file {host.name}/tls.crt {prefix}key-file {host.name}/tls.key"
                    flags += f" {prefix}trusted-ca-file {host.name}/ca.crt {prefix}client-cert-auth"
                flags += f" --client-crl-file {host.name}/revoked.crl --peer-crl-file {host.name}/revoked.crl"
            self.running.append(self.spawn(host.line(os.environ["MAGNETAR_ETCD"], flags), "ip", subprocess.DEVNULL))

    def bookie_line(self, host: Host, security: str) -> str:
        places = f"--journal-dir {host.name}-journal --ledger-dir {host.name}-ledgers"
        return f"bookie {self.metadata} --wait-for-metadata {places} {SMALL_BOOKIE} {security}"

    def start_servers(self, security: str, binary: str = BINARY) -> None:
        """Starts the bookies and the brokers. `{}` in the flags stands for the host's folder of credentials."""
        for host in self.hosts:
            line = self.bookie_line(host, security.format(host.name))
            self.running.append(self.serve(host.line(binary, line), program="ip"))
        for host in self.hosts:
            line = f"broker {self.metadata} --memory 512MiB {security.format(host.name)}"
            self.running.append(self.serve(host.line(binary, line), program="ip"))

    def stop_all(self) -> None:
        """Stops the brokers, then the bookies, and then etcd."""
        while self.running:
            layer, self.running = self.running[-len(self.hosts) :], self.running[: -len(self.hosts)]
            for process in layer:
                process.terminate()
            for process in layer:
                process.wait(SOON)

    def tls(self, folder: str | None) -> ssl.SSLContext:
        """Returns the settings of a client that trusts the cluster, and has this folder's certificate."""
        context = ssl.create_default_context(cafile=self.folder / self.hosts[0].name / "ca.crt")
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        if folder:
            context.load_cert_chain(self.folder / folder / "tls.crt", self.folder / folder / "tls.key")
        return context

    def ask_etcd(self, path: str, body: object, tls: ssl.SSLContext | None = None) -> dict[str, list[dict[str, str]]] | None:
        """Returns the answer of the first member's HTTP gateway, or None if it refuses."""
        url = f"{'https' if tls else 'http'}://{self.hosts[0]}:2379/v3/{path}"
        try:
            with urllib.request.urlopen(url, json.dumps(body).encode(), SOON, context=tls) as response:
                return json.load(response)
        except OSError:
            return None

    def set_peer_schemes(self, schemes: list[str], tls: ssl.SSLContext | None = None) -> None:
        """Does what `etcdctl member update` does, for every member."""
        for member in wait_for(lambda: self.ask_etcd("cluster/member/list", {}, tls))["members"]:
            address = member["peerURLs"][0].split("://")[1]
            change = {"ID": member["ID"], "peerURLs": [f"{scheme}://{address}" for scheme in schemes]}
            wait_for(lambda change=change: self.ask_etcd("cluster/member/update", change, tls))
