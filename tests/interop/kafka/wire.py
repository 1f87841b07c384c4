"""Requests that are spelled out by hand."""

import socket
import struct

from site_of_kafka import SOON


def frame(key, version, body):
    return struct.pack(">ihhih", 10 + len(body), key, version, 1, -1) + body


def produce(topic, records):
    return frame(0, 3, struct.pack(f">hhiih{len(topic)}siii", -1, -1, 30_000, 1, len(topic), topic.encode(), 1, 0, len(records)) + records)


class Peer:
    def __init__(self, on):
        host, port = on.bootstrap.split(":")
        self.socket = on.enter_context(socket.create_connection((host, int(port)), SOON))
        self.answers = on.enter_context(self.socket.makefile("rb"))

    def answer(self):
        """None when the broker has closed the connection."""
        try:
            length = self.answers.read(4)
        except ConnectionResetError:
            return None
        return self.answers.read(int.from_bytes(length)) if length else None

    def ask(self, request):
        self.socket.sendall(request)
        return self.answer()

    def produce(self, topic, *batches):
        """All are in flight together. Gives the offset of each, or its error as a negative number."""
        self.socket.sendall(b"".join(produce(topic, one) for one in batches))
        answers = [struct.unpack(">hq", self.answer()[-22:-12]) for _ in batches]
        return [-error or offset for error, offset in answers]
