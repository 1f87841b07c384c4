"""A real S3 server (SeaweedFS) behind a relay that can be slow, refuse requests or be down."""

import contextlib
import json
import os
import socket
import subprocess
import threading
import time
import urllib.request

from stage import SOON, wait_for

KEY, SECRET = "test-key", "test-secret-4711"


class S3:
    def __init__(self, on):
        self.on, self.failure, self.delay, self.links = on, None, 0, set()
        ports = {role: on.closed_port() for role in ("master", "volume", "filer", "s3")}
        keys = [{"accessKey": KEY, "secretKey": SECRET}]
        identity = {"name": "test", "credentials": keys, "actions": ["Admin", "Read", "Write", "List"]}
        (on.folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
        (on.folder / "keys").write_text(f"[default]\naws_access_key_id = {KEY}\naws_secret_access_key = {SECRET}\n")
        (on.folder / "s3").mkdir()
        flags = " ".join(f"-{role}.port={port} -{role}.port.grpc={on.closed_port()}" for role, port in ports.items())
        self.process = on.spawn(
            f"server -dir=s3 -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -s3 -s3.config=s3.json {flags} "
            "-s3.port.iceberg=0 -filer.localSocket=filer.sock -s3.localSocket=s3.sock -master.volumeSizeLimitMB=1024 "
            "-volume.max=64 -volume.minFreeSpace=1MiB",
            os.environ["MAGNETAR_SEAWEEDFS"], subprocess.DEVNULL)
        self.port, self.filer = ports["s3"], f"http://127.0.0.1:{ports['filer']}/buckets"
        wait_for(self.is_up)
        self.listener = on.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.endpoint = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self.accept, daemon=True).start()

    def is_up(self):
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.port)):
            return self.ask("POST", "bucket/")

    def flag(self, folder, name="default"):
        """Returns the flag that names a folder of the bucket as a store."""
        return f"--object-store {name}=s3://bucket/{folder}?credentials=file:{self.on.folder}/keys&endpoint={self.endpoint}"

    def ask(self, method, path):
        request = urllib.request.Request(f"{self.filer}/{path}", method=method, headers={"accept": "application/json"})
        with urllib.request.urlopen(request, timeout=SOON) as response:
            return response.read() or True

    def objects(self, folder):
        """Returns the names of the objects directly in a folder."""
        try:
            entries = json.loads(self.ask("GET", f"bucket/{folder}/?limit=1000000"))["Entries"] or []
        except urllib.error.HTTPError as error:
            assert error.status == 404, error
            return set()
        return {entry["FullPath"].rsplit("/", 1)[1] for entry in entries if not entry["Mode"] >> 31}

    def move(self, source, target):
        self.ask("POST", f"bucket/{target}?mv.from=/buckets/bucket/{source}")

    @contextlib.contextmanager
    def failing(self, failure="down"):
        """Closes all connections, or answers each request with the HTTP status `failure`."""
        self.failure = failure
        for link in list(self.links):
            with contextlib.suppress(OSError):
                link.shutdown(socket.SHUT_RDWR)
        try:
            yield
        finally:
            self.failure = None

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self.relay, args=self.listener.accept()[:1], daemon=True).start()

    def relay(self, client):
        with contextlib.suppress(OSError), client, socket.create_connection(("127.0.0.1", self.port)) as server:
            self.links.add(client)
            for link in (client, server):
                link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            responses = threading.Thread(target=splice, args=(server, client), daemon=True)
            responses.start()
            try:
                while (data := client.recv(1 << 20)) and not self.failure:
                    if self.delay and data.startswith((b"GET /", b"PUT /", b"POST /")):
                        time.sleep(self.delay)
                    server.sendall(data)
                if isinstance(status := self.failure, int):
                    client.sendall(b"HTTP/1.1 %d Refused\r\ncontent-length: 0\r\nconnection: close\r\n\r\n" % status)
            finally:
                self.links.discard(client)
                server.shutdown(socket.SHUT_RDWR)
                responses.join()


def splice(source, target):
    """Passes bytes on within the kernel, so that the relay does not limit a benchmark."""
    reader, writer = os.pipe()
    with contextlib.suppress(OSError):
        while left := os.splice(source.fileno(), writer, 1 << 20):
            while left:
                left -= os.splice(reader, target.fileno(), left)
        target.shutdown(socket.SHUT_RDWR)
    os.close(reader)
    os.close(writer)
