"""Prebuilds the frames that the client sends for every topic. The `%` operator fills in the fields that the comments name."""

import time

from pulsar_frames import Command, protobuf, pulsar_frame, sized, varint
from topics import Topics

SUBSCRIPTION = b"reader"
# Ids from this one on take four bytes, so all frames of one kind have the same length.
FIRST_ID = 1 << 21
ID = (1 << 28) - 2
NAME = b"N" * len(Topics(1, 1).name(0))
SHARED = 1
EARLIEST = 1


def template(frame: bytes) -> bytes:
    return frame.replace(b"%", b"%%").replace(NAME, b"%b").replace(varint(ID), b"%b").replace(b"D" * 8, b"%08d")


def encoded_id(number: int) -> bytes:
    return bytes((number & 127 | 128, number >> 7 & 127 | 128, number >> 14 & 127 | 128, number >> 21))


def send(message: int) -> bytes:
    """Returns the template of a topic's message with this number. Its fields are the producer's id and the topic's name."""
    metadata = protobuf({1: b"scale", 2: message, 3: time.time_ns() // 1_000_000})
    return template(pulsar_frame(Command.SEND, {1: ID, 2: message}, sized(metadata) + NAME + b"#%d" % message))


# The topic's name, and twice the id.
CREATE_SUBSCRIPTION = template(pulsar_frame(Command.SUBSCRIBE, {1: NAME, 2: SUBSCRIPTION, 3: SHARED, 4: ID, 5: ID, 13: EARLIEST}))
# The same. It creates no topic, and would begin a missing subscription at the end, so that the loss of either is noticed.
JOIN_SUBSCRIPTION = template(pulsar_frame(Command.SUBSCRIBE, {1: NAME, 2: SUBSCRIPTION, 3: SHARED, 4: ID, 5: ID, 15: 0}))
# The topic's name, twice the id, and a number that makes the producer's name unique.
PRODUCER = template(pulsar_frame(Command.PRODUCER, {1: NAME, 2: ID, 3: ID, 4: b"scale-" + b"D" * 8}))
# The consumer's id.
FLOW = template(pulsar_frame(Command.FLOW, {1: ID, 2: 100}))
