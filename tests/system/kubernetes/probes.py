"""Finds the ports that a machine listens on, and sends a request without credentials to a port in every protocol.

Each probe returns the requests that were served. It returns none if the server refused in the probe's protocol, and
raises an exception if the server does not speak that protocol.
"""

import concurrent.futures
import contextlib
import http.client
import json
import pathlib
import secrets
import socket
import ssl
import struct
from collections.abc import Callable
from dataclasses import dataclass

from chart import TIMEOUT

Connect = Callable[[], socket.socket]
Probe = Callable[[Connect], list[str]]

# Seconds after which a silent server probably waits for the rest of a request in another protocol.
SHORT_TIMEOUT = 2
# The state in /proc/net of a socket that accepts any peer.
LISTENING = {"tcp": "0A", "tcp6": "0A", "udp": "07", "udp6": "07"}
# At least one request for each HTTP API of a broker, a bookie and etcd.
HTTP_REQUESTS = [
    *["GET /", "GET /status.html", "GET /admin/v2/brokers/ready", "GET /admin/v2/sign-on", "GET /console/"],
    *["GET /metrics", "GET /metrics/", "GET /metrics/summary", "GET /admin/v2/tenants", "GET /admin/v2/brokers/version"],
    *["GET /admin/clusters", "GET /admin/v3/transactions/coordinators"],
    *["GET /lookup/v2/topic/persistent/public/default/probe", "PUT /admin/v2/persistent/public/default/probe"],
    *["GET /ws/v2/producer/persistent/public/default/probe", "GET /subjects", "GET /api/overview"],
    *["GET /heartbeat", "GET /api/v1/bookie/is_ready", "GET /api/v1/bookie/info", "GET /api/v1/bookie/state"],
    *["GET /health", "GET /version", "GET /members", "GET /debug/vars", "GET /v2/keys", "POST /v3/cluster/member/list"],
]
WEBSOCKET = {"connection": "upgrade", "upgrade": "websocket", "sec-websocket-version": "13", "sec-websocket-key": "A" * 22 + "=="}
GRPC_METHODS = [
    "/etcdserverpb.Cluster/MemberList",
    "/apache.rocketmq.v2.MessagingService/QueryRoute",
    "/grpc.health.v1.Health/Check",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
]
# RocketMQ refuses a call with an ordinary reply, whose status has the code 40100.
ROCKETMQ_UNAUTHORIZED = b"\x08\xa4\xb9\x02"


@dataclass(frozen=True)
class Port:
    transport: str
    number: int


def listening_ports(pid: int) -> set[Port]:
    """Returns the ports of all processes in the network namespace of a process."""
    ports = set()
    for table, state in LISTENING.items():
        file = pathlib.Path(f"/proc/{pid}/net/{table}")
        for line in file.read_text().splitlines()[1:] if file.exists() else []:
            _, local, _, found, *_ = line.split()
            if found == state:
                ports.add(Port(table[:3], int(local.rpartition(":")[2], 16)))
    return ports


def expect(condition: object) -> None:
    if not condition:
        raise ConnectionError("the server speaks another protocol")


def read(connection: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        part = connection.recv(min(count - len(data), 65536))
        expect(part)
        data += part
    return data


def framed(body: bytes) -> bytes:
    return struct.pack(">I", len(body)) + body


def read_frame(connection: socket.socket) -> bytes:
    size = int.from_bytes(read(connection, 4), "big")
    expect(size < 1 << 20)
    return read(connection, size)


def exchange(connection: socket.socket, body: bytes) -> bytes:
    connection.sendall(framed(body))
    return read_frame(connection)


def http_1(connect: Connect) -> list[str]:
    served = []
    for request in HTTP_REQUESTS:
        method, path = request.split()
        with connect() as connection, contextlib.closing(http.client.HTTPConnection(*connection.getpeername())) as client:
            client.sock = connection
            try:
                if request != HTTP_REQUESTS[0]:
                    connection.settimeout(TIMEOUT)
                client.request(method, path, headers=WEBSOCKET if path.startswith("/ws/") else {})
                if client.getresponse().status < 300:
                    served.append(request)
            except ConnectionError:
                # Once the server has spoken HTTP, closing a connection is a way to refuse that one request.
                if request == HTTP_REQUESTS[0]:
                    raise
    return served


def grpc(connect: Connect) -> list[str]:
    def frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
        return struct.pack(">I", len(body))[1:] + struct.pack(">BBI", kind, flags, stream) + body

    def has_reply(method: str) -> bool:
        headers = [":method", "POST", ":scheme", "http", ":authority", "localhost", ":path", method]
        headers += ["content-type", "application/grpc", "te", "trailers"]
        literals = [bytes([len(text)]) + text.encode() for text in headers]
        block = b"".join(b"\0" + name + value for name, value in zip(literals[::2], literals[1::2], strict=True))
        # Reflection is asked for its list of services. The other methods ignore that field.
        message = b"\0" + framed(b"\x3a\x00")
        with connect() as connection:
            connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0, b""))
            head = read(connection, 9)
            expect(head[3] == 4)
            read(connection, int.from_bytes(head[:3], "big"))
            connection.sendall(frame(4, 1, 0, b"") + frame(1, 4, 1, block) + frame(0, 1, 1, message))
            while True:
                head = read(connection, 9)
                body = read(connection, int.from_bytes(head[:3], "big"))
                if head[3] == 0 and body.startswith(b"\0"):
                    return ROCKETMQ_UNAUTHORIZED not in body
                if head[3] in (3, 7) or (head[3] in (0, 1) and head[4] & 1):
                    return False

    return [method for method in GRPC_METHODS if has_reply(method)]


def pulsar(connect: Connect) -> list[str]:
    connected, error = b"\x08\x03", b"\x08\x0e"
    with connect() as connection:
        kind = exchange(connection, framed(b"\x08\x02\x12\x09\x0a\x05probe\x20\x13"))[4:6]
    expect(kind in (connected, error))
    return ["Pulsar CONNECT"] if kind == connected else []


def bookkeeper(connect: Connect, starts_tls: bool = False) -> list[str]:
    def header(operation: int) -> bytes:
        return bytes([0x0A, 6, 0x08, 3, 0x10, operation, 0x18, 1])

    unauthorized = b"\x10\xf6\x03"
    with connect() as plain:
        if starts_tls:
            expect(exchange(plain, header(9) + b"\xd2\x06\x00").startswith(header(9) + b"\x10\x00"))
        try:
            with with_tls(plain) if starts_tls else plain as connection:
                reply = exchange(connection, header(1) + b"\xa2\x06\x04\x08\x01\x10\x00")
        except (ConnectionError, ssl.SSLError):
            # A bookie that has agreed to TLS closes the connection of a client without a certificate.
            if starts_tls:
                return []
            raise
    expect(reply.startswith(header(1)))
    return [] if reply.startswith(header(1) + unauthorized) else ["BookKeeper V3 read"]


def bookkeeper_with_start_tls(connect: Connect) -> list[str]:
    return bookkeeper(connect, starts_tls=True)


def bookkeeper_v2(connect: Connect) -> list[str]:
    header = b"\x02\x02\x00\x00"
    with connect() as connection:
        reply = exchange(connection, header + struct.pack(">qq", 1, 0))
    expect(reply.startswith(header))
    return [] if reply[4:8] == struct.pack(">i", 102) else ["BookKeeper V2 read"]


def kafka(connect: Connect) -> list[str]:
    with connect() as connection:
        # A client asks for ApiVersions before it logs in, so every Kafka port answers that.
        expect(exchange(connection, struct.pack(">hhih", 18, 0, 7, -1))[:4] == struct.pack(">i", 7))
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            exchange(connection, struct.pack(">hhihi", 3, 1, 8, -1, -1))
            return ["Kafka Metadata"]
    return []


def amqp(connect: Connect) -> list[str]:
    def read_method(connection: socket.socket) -> bytes:
        expect(read(connection, 3) == b"\x01\x00\x00")
        return (read_frame(connection) + read(connection, 1))[:4]

    start, tune = b"\x00\x0a\x00\x0a", b"\x00\x0a\x00\x1e"
    with connect() as connection:
        connection.sendall(b"AMQP\x00\x00\x09\x01")
        expect(read_method(connection) == start)
        # RabbitMQ's clients send this login if they are given none.
        start_ok = b"\x00\x0a\x00\x0b" + framed(b"") + b"\x05PLAIN" + framed(b"\0guest\0guest") + b"\x05en_US"
        connection.sendall(b"\x01\x00\x00" + framed(start_ok) + b"\xce")
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            return ["AMQP login"] if read_method(connection) == tune else []
    return []


def rocketmq(connect: Connect) -> list[str]:
    def code(request: int, fields: dict[str, str]) -> int:
        header = {"code": request, "language": "JAVA", "version": 0, "opaque": 1, "flag": 0, "extFields": fields}
        with connect() as connection:
            reply = exchange(connection, framed(json.dumps(header).encode()))
        expect(reply[4:5] == b"{")
        return json.loads(reply[4 : 4 + int.from_bytes(reply[1:4], "big")])["code"]

    requests = {"RocketMQ cluster": (106, {}), "RocketMQ topics": (206, {})}
    requests["RocketMQ offset"] = (30, {"topic": "probe", "queueId": "0"})
    return [name for name, request in requests.items() if code(*request) == 0]


def openwire(connect: Connect) -> list[str]:
    response = 30
    with connect() as connection:
        expect(exchange(connection, b"\x01ActiveMQ" + struct.pack(">i?", 12, False)).startswith(b"\x01ActiveMQ"))
        text = b"\x01\x00\x10" + secrets.token_hex(8).encode()
        connection.sendall(framed(struct.pack(">Bi?", 3, 1, True) + b"\x01\x78" + text + text + bytes(9)))
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            while read_frame(connection)[0] != response:
                pass
            return ["OpenWire login"]
    return []


PROBES = [http_1, grpc, pulsar, bookkeeper, bookkeeper_with_start_tls, bookkeeper_v2, kafka, amqp, rocketmq, openwire]


def with_tls(connection: socket.socket, protocol: str | None = None) -> socket.socket:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if protocol:
        context.set_alpn_protocols([protocol])
    return context.wrap_socket(connection)


def demands_certificate(address: tuple[str, int], timeout: float) -> bool:
    try:
        with socket.create_connection(address, timeout) as plain, with_tls(plain) as connection:
            connection.recv(1)
    except ConnectionRefusedError:
        raise
    except OSError as error:
        return any(alert in str(error) for alert in ("CERTIFICATE_REQUIRED", "BAD_CERTIFICATE"))
    return False


def served_on(address: tuple[str, int]) -> set[str]:
    """Returns the requests that a TCP port serves, in plain text or over TLS. Fails if no probe understands the port."""

    def attempt(probe: Probe, uses_tls: bool, timeout: float) -> list[str] | Exception:
        def connect() -> socket.socket:
            connection = socket.create_connection(address, timeout)
            return with_tls(connection, "h2" if probe is grpc else None) if uses_tls else connection

        try:
            return probe(connect)
        except (OSError, http.client.HTTPException) as error:
            return error

    def attempt_all(cases: list[tuple[Probe, bool]], timeout: float) -> None:
        futures = {case: pool.submit(attempt, *case, timeout) for case in cases}
        outcomes.update({case: future.result() for case, future in futures.items()})

    def understood() -> set[Probe]:
        return {probe for (probe, _), outcome in outcomes.items() if isinstance(outcome, list)}

    try:
        needs_certificate = demands_certificate(address, SHORT_TIMEOUT)
    except ConnectionRefusedError:
        # The port listens only on loopback.
        return set()
    outcomes = {}
    with concurrent.futures.ThreadPoolExecutor(2 * len(PROBES)) as pool:
        attempt_all([(probe, uses_tls) for probe in PROBES for uses_tls in (False, True)], SHORT_TIMEOUT)
        # Silence means another protocol or a busy machine. The protocols that this port may speak get more time.
        is_known = needs_certificate or understood()
        late = [case for case, outcome in outcomes.items() if isinstance(outcome, TimeoutError)]
        attempt_all([case for case in late if case[0] in understood() or not is_known], TIMEOUT)
    is_known = needs_certificate or understood() or demands_certificate(address, TIMEOUT)
    assert is_known, f"no probe understands the TCP port {address[1]}; add its protocol to probes.py"
    return {request for outcome in outcomes.values() if isinstance(outcome, list) for request in outcome}
