"""A temporary folder with processes, ports and certificates, all of which are removed together."""

import contextlib
import os
import pathlib
import socket
import subprocess
import tempfile
import unittest

from chart import ROOT, TIMEOUT

BINARY = os.path.abspath(os.environ.get("MAGNETAR_BIN", ROOT / "target/debug/magnetar"))
NEW_KEY = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2"]

full_run_only = unittest.skipUnless(os.environ.get("MAGNETAR_TEST_FULL"), "it runs with tests/run full")


class Host(contextlib.ExitStack):
    def __init__(self) -> None:
        super().__init__()
        self.folder = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.variables = {"PATH": os.environ["PATH"], "HOME": str(self.folder)}

    def free_port(self) -> int:
        """Reserves a port that no other test receives, and that a server can still listen on."""
        held = self.enter_context(socket.socket())
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        return held.getsockname()[1]

    def spawn(self, name: str, command: list[str], variables: dict[str, str] | None = None) -> subprocess.Popen[bytes]:
        with open(self.folder / f"{name}.log", "ab") as log:
            process = subprocess.Popen(
                command,
                cwd=self.folder,
                env=self.variables | (variables or {}),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()[-4000:]

    def attempt(self, *command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            command, cwd=self.folder, env=self.variables, capture_output=True, text=True, timeout=TIMEOUT, check=False
        )

    def run(self, *command: str) -> str:
        done = self.attempt(*command)
        assert done.returncode == 0, done
        return done.stdout

    def magnetar(self, line: str) -> str:
        return self.run(BINARY, *line.split())

    def certificate(self, directory: pathlib.Path, common_name: str, names: list[str], usages: list[str]) -> None:
        """Writes tls.crt, tls.key and ca.crt. All certificates of a host have the same authority."""
        if not (self.folder / "ca.crt").exists():
            self.run("openssl", "req", "-x509", *NEW_KEY, "-subj", "/CN=Test CA", "-keyout", "ca.key", "-out", "ca.crt")
        directory.mkdir(parents=True)
        self.run(
            *["openssl", "req", "-x509", *NEW_KEY, "-subj", f"/CN={common_name}", "-CA", "ca.crt", "-CAkey", "ca.key"],
            *["-addext", "basicConstraints=critical,CA:FALSE"],
            *["-addext", f"subjectAltName={','.join(names)}"],
            *["-addext", f"extendedKeyUsage={','.join(usages)}"],
            *["-keyout", str(directory / "tls.key"), "-out", str(directory / "tls.crt")],
        )
        (directory / "ca.crt").write_bytes((self.folder / "ca.crt").read_bytes())
