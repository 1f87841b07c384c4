"""Installs NATS, Valkey and their clients below target/, and starts each side so that it syncs before it acknowledges."""

import dataclasses
import json
import os
import pathlib
import shutil
import socket
import subprocess
import sys
import urllib.request

from stage import ROOT, SOON, Stage, wait_for

FOLDER = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve() / "bench-natives"
NATS_VERSION = "2.15.3"
VALKEY_VERSION = "9.1.0"
CLIENTS = ["nats-py==2.17.0", "redis==8.2.1"]


@dataclasses.dataclass(frozen=True)
class Side:
    name: str
    protocol: str
    # The `host:port` of each server that clients can use, by the server's name.
    addresses: dict[str, str]
    pids: list[int]


def install(folder: pathlib.Path, command: list[str], **variables: str) -> pathlib.Path:
    """Runs the command that fills the folder, unless it has already succeeded."""
    marker = folder / "fetched"
    if not marker.exists() or marker.read_text() != " ".join(command):
        shutil.rmtree(folder, ignore_errors=True)
        print(f"Installing {folder}", file=sys.stderr, flush=True)
        subprocess.run(command, env=os.environ | variables, stdout=sys.stderr, check=True)
        marker.write_text(" ".join(command))
    return folder


def python_clients() -> pathlib.Path:
    folder = FOLDER / "python"
    return install(folder, [sys.executable, "-m", "pip", "install", "-q", "--disable-pip-version-check", "--target", str(folder), *CLIENTS])


def nats_server() -> pathlib.Path:
    folder = FOLDER / "nats"
    go = shutil.which("go") or "/usr/local/go/bin/go"
    return install(folder, [go, "install", f"github.com/nats-io/nats-server/v2@v{NATS_VERSION}"], GOBIN=str(folder)) / "nats-server"


def valkey_server() -> pathlib.Path:
    folder = FOLDER / "valkey"
    places = ["-r", str(folder / "root"), "-p", str(folder / "prefix")]
    command = ["micromamba", "create", "-qy", "--override-channels", "-c", "conda-forge", *places, f"valkey-server={VALKEY_VERSION}"]
    return install(folder, command, CONDA_PKGS_DIRS=str(folder / "download")) / "prefix/bin/valkey-server"


def start_magnetar(stage: Stage, replicas: int) -> Side:
    """Starts a standalone, or else etcd, one bookie for each replica and a broker, whose defaults are 3/3/2."""
    ports = "--bind 127.0.0.1 --broker-port 0 --http-port 0"
    if replicas == 1:
        processes = [stage.serve(f"standalone --bookies 1 {ports}")]
    else:
        etcd = stage.etcd()
        bookies = [stage.bookie(etcd, f"bookie-{number}") for number in range(replicas)]
        processes = [stage.etcd_process, *bookies, stage.serve(f"broker {etcd} {ports}")]
    address = processes[-1].told["broker"].removeprefix("pulsar://")
    return Side("Magnetar", "pulsar", {"broker": address}, [process.pid for process in processes])


def start_nats(stage: Stage, replicas: int) -> Side:
    def new_address() -> str:
        return f"127.0.0.1:{stage.closed_port()}"

    addresses = {f"nats-{number}": new_address() for number in range(replicas)}
    routes = [new_address() for _ in addresses]
    monitors = [new_address() for _ in addresses]
    pids = []
    for (name, address), route, monitor in zip(addresses.items(), routes, monitors, strict=True):
        settings = {"server_name": name, "listen": address, "http": monitor, "jetstream": {"store_dir": name, "sync_interval": "always"}}
        if replicas > 1:
            settings["cluster"] = {"name": "bench", "listen": route, "routes": [f"nats-route://{other}" for other in routes if other != route]}
        (stage.folder / f"{name}.conf").write_text(json.dumps(settings))
        pids.append(stage.spawn(f"-c {name}.conf -l {name}.log", nats_server()).pid)

    def is_ready(monitor: str) -> bool:
        try:
            urllib.request.urlopen(f"http://{monitor}/healthz", timeout=SOON).close()
            with urllib.request.urlopen(f"http://{monitor}/jsz", timeout=SOON) as response:
                assert json.load(response)["config"]["sync_always"], "NATS does not sync each write"
        except OSError:
            return False
        return True

    wait_for(lambda: all(map(is_ready, monitors)), lambda: "NATS is ready")
    return Side(f"NATS {NATS_VERSION}", "nats", addresses, pids)


def start_valkey(stage: Stage) -> Side:
    port = stage.closed_port()
    durability = "--appendonly yes --appendfsync always --save '' --auto-aof-rewrite-percentage 0"
    process = stage.spawn(f"--bind 127.0.0.1 --port {port} --logfile valkey.log {durability}", valkey_server())

    def is_ready() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    wait_for(is_ready, lambda: "Valkey is ready")
    return Side(f"Valkey {VALKEY_VERSION}", "valkey", {"valkey": f"127.0.0.1:{port}"}, [process.pid])
