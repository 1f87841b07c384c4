"""Encodes and decodes Pulsar's frames, for the benchmarks in which an official client would be too slow."""

import struct


class Command:
    """The types of Pulsar's commands. Each is also the number of the command's field in `BaseCommand`."""

    CONNECT = 2
    CONNECTED = 3
    SUBSCRIBE = 4
    PRODUCER = 5
    SEND = 6
    SEND_RECEIPT = 7
    SEND_ERROR = 8
    MESSAGE = 9
    FLOW = 11
    SUCCESS = 13
    ERROR = 14
    CLOSE_PRODUCER = 15
    CLOSE_CONSUMER = 16
    PRODUCER_SUCCESS = 17
    PING = 18
    PONG = 19
    LOOKUP = 23
    LOOKUP_RESPONSE = 24


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def protobuf(fields: dict[int, int | bytes]) -> bytes:
    return b"".join(
        varint(tag << 3) + varint(value) if isinstance(value, int) else varint(tag << 3 | 2) + varint(len(value)) + value
        for tag, value in fields.items()
    )


def sized(content: bytes) -> bytes:
    return struct.pack(">I", len(content)) + content


def pulsar_frame(kind: int, fields: dict[int, int | bytes], rest: bytes = b"") -> bytes:
    return sized(sized(protobuf({1: kind, kind: protobuf(fields)})) + rest)


def read_varint(data: bytes, position: int) -> tuple[int, int]:
    """Returns the number at a position, and the position after it."""
    number = shift = 0
    while True:
        byte = data[position]
        position += 1
        number |= (byte & 127) << shift
        if byte < 128:
            return number, position
        shift += 7


def fields_of(message: bytes) -> dict:
    """Decodes a protobuf message whose fields are all numbers or bytes."""
    fields = {}
    position = 0
    while position < len(message):
        key, position = read_varint(message, position)
        value, position = read_varint(message, position)
        if key & 7 == 2:
            fields[key >> 3] = message[position : position + value]
            position += value
        else:
            fields[key >> 3] = value
    return fields


def command_of(frame: bytes) -> dict:
    """Returns the fields of a frame's command."""
    base = fields_of(frame[8 : 8 + int.from_bytes(frame[4:8])])
    return fields_of(base.get(base[1], b""))


def payload_of(frame: bytes) -> bytes:
    """Returns the payload of an unbatched MESSAGE."""
    position = 8 + int.from_bytes(frame[4:8])
    if frame[position : position + 2] == b"\x0e\x01":
        # These two bytes announce a checksum of four.
        position += 6
    return frame[position + 4 + int.from_bytes(frame[position : position + 4]) :]
