"""Runs the README's example in an unpacked image, in place of a container runtime.

test_image.py starts this script in new namespaces for mounts, processes and the network. Its arguments are the image's
root folder and the image's configuration as JSON.
"""

import fcntl
import json
import pathlib
import re
import shlex
import shutil
import socket
import struct
import subprocess
import sys

import pulsar
from chart import ROOT, TIMEOUT, Object

SET_INTERFACE_FLAGS = 0x8914
INTERFACE_UP = 1


def mount(*words: str | pathlib.Path) -> None:
    subprocess.run(["mount", *words], check=True, timeout=TIMEOUT)


def prepare(root: pathlib.Path, config: Object) -> None:
    """Makes everything but the volumes read-only, and adds what a runtime provides."""
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, SET_INTERFACE_FLAGS, struct.pack("16sH22x", b"lo", INTERFACE_UP))
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
    (root / "etc/hosts").chmod(0o644)
    mount("--bind", root, root)
    for volume in config["Volumes"]:
        mount("--bind", f"{root}{volume}", f"{root}{volume}")
    mount("-t", "proc", "proc", root / "proc")
    mount("-o", "remount,bind,ro", root)


def start(root: pathlib.Path, config: Object, arguments: list[str]) -> subprocess.Popen[str]:
    user = config["User"]
    # A user namespace that has only one user cannot switch to another, so a nested one gives that user the image's id.
    has_one_user = pathlib.Path("/proc/self/uid_map").read_text().split()[2:] == ["1"]
    identity = [f"--map-user={user}", f"--map-group={user}"] if has_one_user else ["-S", user, "-G", user]
    command = [shutil.which("unshare"), *identity, f"--root={root}", f"--wd={config['WorkingDir']}"]
    variables = dict(each.split("=", 1) for each in config["Env"])
    return subprocess.Popen(
        [*command, *config["Entrypoint"], *arguments], env=variables, stdout=subprocess.PIPE, text=True
    )


def run(root: pathlib.Path, config: Object, arguments: list[str]) -> str:
    process = start(root, config, arguments)
    output = process.communicate(timeout=TIMEOUT)[0]
    assert process.returncode == 0, arguments
    return output


def main(root: pathlib.Path, config: Object) -> Object:
    prepare(root, config)
    server = start(root, config, config["Cmd"])
    assert " ready " in server.stdout.readline()
    mounts = [line.split() for line in pathlib.Path(f"/proc/{server.pid}/mounts").read_text().splitlines()]
    readme = (ROOT / "README.md").read_text()
    login = ["--credentials", "/data/credentials"]
    commands = re.findall(r"^cargo run .* -- (client .*)", readme, re.MULTILINE)
    report = {
        "writable": [path for _, path, _, options, *_ in mounts if "rw" in options.split(",")],
        "user": re.search(r"Uid:\s+(\d+)", pathlib.Path(f"/proc/{server.pid}/status").read_text())[1],
        "outputs": [run(root, config, shlex.split(command) + login) for command in commands],
        "by name": run(root, config, ["admin", "tenants", "list", *login, "--admin-url", "https://localhost:8443"]),
    }
    # A client outside the container must reach it too.
    admin = root / "data/credentials/admin"
    client = pulsar.Client(
        "pulsar+ssl://127.0.0.1:6651",
        authentication=pulsar.AuthenticationBasic("admin", (admin / "admin-password").read_text().strip()),
        tls_trust_certs_file_path=str(admin / "ca.crt"),
        logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error),
    )
    client.create_producer("greetings").send(b"from outside")
    client.close()
    server.terminate()
    return report | {"exit code": server.wait(TIMEOUT)}


if __name__ == "__main__":
    print(json.dumps(main(pathlib.Path(sys.argv[1]), json.loads(sys.argv[2]))))
