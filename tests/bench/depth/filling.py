"""Fills a backlog with prebuilt frames, because the official Python clients would take minutes. Nothing here is measured."""

import itertools
import socket
from collections.abc import Iterable, Iterator
from typing import Any

import pika.frame
from measuring import BODY, TIMEOUT_SECONDS
from pika import spec
from pulsar_frames import Command, protobuf, pulsar_frame, sized

# Number of messages in one write, and the number that may be unconfirmed after it.
BLOCK = 1_000
WINDOW = 4_000


def blocks(messages: Iterable[bytes]) -> Iterator[list[bytes]]:
    remaining = iter(messages)
    while block := list(itertools.islice(remaining, BLOCK)):
        yield block


def amqp_message(queue: str, **properties: Any) -> bytes:
    publish = pika.frame.Method(1, spec.Basic.Publish(routing_key=queue))
    header = pika.frame.Header(1, len(BODY), spec.BasicProperties(delivery_mode=2, **properties))
    return publish.marshal() + header.marshal() + pika.frame.Body(1, BODY).marshal()


def fill_amqp(address: tuple[str, int], messages: Iterable[bytes]) -> None:
    with socket.create_connection(address, TIMEOUT_SECONDS) as connection, connection.makefile("rb") as responses:

        def read(expected: type) -> Any:
            head = responses.read(7)
            _, frame = pika.frame.decode_frame(head + responses.read(int.from_bytes(head[3:]) + 1))
            assert isinstance(frame, pika.frame.Method) and isinstance(frame.method, expected), frame
            return frame.method

        def send(channel: int, method: Any) -> None:
            connection.sendall(pika.frame.Method(channel, method).marshal())

        connection.sendall(pika.frame.ProtocolHeader().marshal())
        read(spec.Connection.Start)
        send(0, spec.Connection.StartOk({}, response="\0guest\0guest"))
        send(0, spec.Connection.TuneOk(1, read(spec.Connection.Tune).frame_max, 0))
        send(0, spec.Connection.Open())
        read(spec.Connection.OpenOk)
        send(1, spec.Channel.Open())
        read(spec.Channel.OpenOk)
        send(1, spec.Confirm.Select())
        read(spec.Confirm.SelectOk)
        sent = confirmed = 0
        for block in blocks(messages):
            connection.sendall(b"".join(block))
            sent += len(block)
            while sent - confirmed > WINDOW:
                confirmed = read(spec.Basic.Ack).delivery_tag
        while confirmed < sent:
            confirmed = read(spec.Basic.Ack).delivery_tag


def pulsar_message(key: str, publish_ms: int, due_ms: int | None = None) -> bytes:
    """Returns an unbatched message without a checksum. Its sequence id is 0, so the topic must not deduplicate."""
    metadata: dict[int, int | bytes] = {1: b"filler", 2: 0, 3: publish_ms, 6: key.encode()}
    if due_ms is not None:
        metadata[19] = due_ms
    return pulsar_frame(Command.SEND, {1: 0, 2: 0}, sized(protobuf(metadata)) + BODY)


def fill_pulsar(address: tuple[str, int], topic: str, messages: Iterable[bytes]) -> None:
    with socket.create_connection(address, TIMEOUT_SECONDS) as connection, connection.makefile("rb") as responses:

        def read(expected: int) -> None:
            # The command's type follows its size and one tag.
            while (frame := responses.read(int.from_bytes(responses.read(4))))[5] == Command.PING:
                connection.sendall(pulsar_frame(Command.PONG, {}))
            assert frame[5] == expected, frame

        connection.sendall(pulsar_frame(Command.CONNECT, {1: b"bench", 4: 15}))
        read(Command.CONNECTED)
        connection.sendall(pulsar_frame(Command.PRODUCER, {1: topic.encode(), 2: 0, 3: 0, 4: b"filler"}))
        read(Command.PRODUCER_SUCCESS)
        unconfirmed = 0
        for block in blocks(messages):
            connection.sendall(b"".join(block))
            unconfirmed += len(block)
            while unconfirmed > WINDOW:
                read(Command.SEND_RECEIPT)
                unconfirmed -= 1
        for _ in range(unconfirmed):
            read(Command.SEND_RECEIPT)
