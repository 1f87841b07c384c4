"""A connection to a broker, which sends all queued frames in one write."""

import socket

from pulsar_frames import Command, pulsar_frame

HANDSHAKE_TIMEOUT_SECONDS = 20


class Connection:
    def __init__(self, address: str) -> None:
        host, port = address.split(":")
        self.address = address
        self.socket = socket.create_connection((host, int(port)), HANDSHAKE_TIMEOUT_SECONDS)
        self.unsent = bytearray()
        self.partial_frame = b""
        try:
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.socket.sendall(pulsar_frame(Command.CONNECT, {1: b"bench", 4: 15}))
            while not (frames := self.receive()):
                pass
            if frames[0][9] != Command.CONNECTED:
                raise ConnectionError(f"the broker answered CONNECT with {frames[0]!r}")
        except OSError:
            self.socket.close()
            raise
        self.socket.setblocking(False)

    def flush(self) -> None:
        """Writes as much as the socket accepts."""
        try:
            del self.unsent[: self.socket.send(self.unsent)]
        except BlockingIOError:
            pass

    def receive(self) -> list[bytes]:
        """Returns the complete frames that have arrived. Byte 9 of a frame is the type of its command."""
        received = self.socket.recv(1 << 18)
        if not received:
            raise ConnectionError("the broker closed the connection")
        data = self.partial_frame + received
        frames = []
        start = 0
        while (end := start + 4 + int.from_bytes(data[start : start + 4])) <= len(data):
            frames.append(data[start:end])
            start = end
        self.partial_frame = data[start:]
        return frames
