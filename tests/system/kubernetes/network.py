"""Runs processes as containers would: each on a machine with its own network namespace, and with only its volumes.

The test's own process moves into a private network and gets a private hosts file. Names, ports and paths are therefore
those of a real deployment, and nothing can reach the network of the machine that runs the tests.
"""

import contextlib
import ctypes
import functools
import ipaddress
import os
import pathlib
import select
import shutil
import socket
import socketserver
import subprocess
import tempfile
import threading
import unittest
from collections.abc import Sequence
from dataclasses import dataclass

from chart import TIMEOUT
from host import BINARY, Host

NEW_MOUNTS, NEW_USERS, NEW_NETWORK = 0x00020000, 0x10000000, 0x40000000
ADDRESSES = ipaddress.ip_network("10.77.0.0/16").hosts()
# The address of the test's own process.
OWN_ADDRESS = str(next(ADDRESSES))
HOSTS = pathlib.Path("/run/hosts")
SYSTEM_FOLDERS = ["/usr", "/lib", "/lib64", "/dev", "/proc", "/sys"]
SEARCH_PATH = f"{os.environ['PATH']}:/usr/sbin:/sbin"


def shell(script: str) -> None:
    subprocess.run(["sh", "-ec", script], env={"PATH": SEARCH_PATH}, check=True, timeout=TIMEOUT)


@functools.cache
def isolate() -> None:
    """Moves this thread, and the threads and processes that it starts later, into the private network."""
    user, group = os.geteuid(), os.getegid()
    if not shutil.which("ip", path=SEARCH_PATH):
        raise unittest.SkipTest("the program ip is not installed")
    if ctypes.CDLL(None, use_errno=True).unshare(NEW_MOUNTS | NEW_NETWORK | (NEW_USERS if user else 0)):
        raise unittest.SkipTest(f"this machine cannot create namespaces: {os.strerror(ctypes.get_errno())}")
    if user:
        for file, text in [("setgroups", "deny"), ("uid_map", f"0 {user} 1"), ("gid_map", f"0 {group} 1")]:
            pathlib.Path("/proc/self", file).write_text(text)
    shell(f"""
        mount --make-rprivate /
        mount -t tmpfs tmpfs /run
        echo 127.0.0.1 localhost > {HOSTS}
        mount --bind {HOSTS} /etc/hosts
        ip link set lo up
        ip link add name switch address 02:00:00:00:00:01 up type bridge
        ip address add {OWN_ADDRESS}/16 dev switch
    """)


@dataclass
class Mount:
    source: pathlib.Path
    target: str
    is_read_only: bool = False


class Forwarder(socketserver.ThreadingTCPServer):
    """Forwards the connections to one port, as a Service or a published port does."""

    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, address: tuple[str, int], target: tuple[str, int]) -> None:
        super().__init__(address, socketserver.BaseRequestHandler)
        self.target = target
        self.connections = 0
        threading.Thread(target=self.serve_forever, args=[0.02], daemon=True).start()

    def finish_request(self, request: socket.socket, client_address: object) -> None:
        self.connections += 1
        with contextlib.suppress(OSError), socket.create_connection(self.target) as upstream:
            while True:
                for source in select.select([request, upstream], [], [])[0]:
                    if not (data := source.recv(65536)):
                        return
                    (upstream if source is request else request).sendall(data)


class Network(Host):
    """Machines, names and containers that are removed together. A network must end before one that began earlier."""

    def __init__(self) -> None:
        isolate()
        super().__init__()
        self.callback(os.truncate, HOSTS, HOSTS.stat().st_size)
        # Maps a container's name to its machine's address and its latest process.
        self.containers: dict[str, tuple[str, subprocess.Popen[bytes]]] = {}

    def add_names(self, address: str, *names: str) -> None:
        with HOSTS.open("a") as hosts:
            print(address, *names, file=hosts)

    def add_address(self) -> str:
        """Returns a new address on which the test's own process can listen."""
        address = str(next(ADDRESSES))
        shell(f"ip address add {address}/16 dev switch")
        return address

    def add_machine(self) -> str:
        """Returns the address of a new network namespace, which is also its name."""
        address = str(next(ADDRESSES))
        shell(f"""
            ip netns add {address}
            ip link add name to{address} master switch up type veth peer name eth0 netns {address}
            printf 'link set lo up\\nlink set eth0 up\\naddress add {address}/16 dev eth0\\n' |
                nsenter --net=/run/netns/{address} ip -batch -
        """)
        self.callback(shell, f"ip netns delete {address}")
        return address

    def forward(self, address: tuple[str, int], target: tuple[str, int]) -> Forwarder:
        forwarder = self.enter_context(Forwarder(address, target))
        self.callback(forwarder.shutdown)
        return forwarder

    def volume(self, *path: str) -> pathlib.Path:
        directory = self.folder.joinpath("volumes", *path)
        directory.mkdir(parents=True, exist_ok=True)
        return directory

    def start_container(
        self, name: str, machine: str, command: Sequence[str], variables: dict[str, str], mounts: Sequence[Mount]
    ) -> subprocess.Popen[bytes]:
        """Starts `magnetar` or `etcd` with a read-only root that has the system's libraries and the given mounts."""
        root = pathlib.Path(tempfile.mkdtemp(dir=self.folder))
        program = BINARY if command[0] == "magnetar" else shutil.which(os.environ["MAGNETAR_ETCD"])
        files = {"/program": program, "/etc/hosts": HOSTS} | {each: each for each in SYSTEM_FOLDERS}
        table = [f"{root} {root} none bind,ro"]
        for mount in [*(Mount(pathlib.Path(source), target) for target, source in files.items()), *mounts]:
            if mount.target in SYSTEM_FOLDERS and not mount.source.exists():
                continue
            target = root / mount.target.lstrip("/")
            target.parent.mkdir(parents=True, exist_ok=True)
            if mount.source.is_file():
                target.touch()
            else:
                target.mkdir(exist_ok=True)
            table.append(f"{mount.source} {target} none {'bind,ro' if mount.is_read_only else 'rbind'}")
        (root / "etc/nsswitch.conf").write_text("hosts: files\n")
        (root / "etc/fstab").write_text("\n".join(table) + "\n")
        script = 'mount --all --fstab "$0/etc/fstab" && exec unshare --root="$0" /program "$@"'
        enter = ["nsenter", f"--net=/run/netns/{machine}", "unshare", "--mount", "sh", "-c", script, str(root)]
        process = self.spawn(name, [*enter, *command[1:]], variables)
        self.containers[name] = (machine, process)
        return process
