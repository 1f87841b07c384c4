"""Publishes to and reads from many topics at once, with pipelined frames on a few connections.

A visit of a topic has one open request at a time. Each attempt has a new id, which is that of its request, its producer
and its consumer, so a late response to an abandoned attempt finds no visit.
"""

import collections
import contextlib
import dataclasses
import itertools
import re
import select
import threading
import time
import zlib
from collections.abc import Callable, Iterable, Iterator

import frames
from connection import Connection
from pulsar_frames import Command, command_of, payload_of, pulsar_frame, read_varint
from topics import Topics

CONNECTIONS_PER_BROKER = 4
# This is the initial backoff of the official clients.
RETRY_DELAY_SECONDS = 0.1
ATTEMPT_TIMEOUT_SECONDS = 30
VISIT_TIMEOUT_SECONDS = 90
REDIRECTS_MAX = 20
# A step gives up when all topics in flight have failed this many times over.
FAILED_WINDOWS_MAX = 3
# Responses gather for this time before each read, which saves the client most of its wake-ups.
GATHER_SECONDS = 0.01
LOOKUP_REDIRECT = 0
LOOKUP_CONNECT = 1
# In these frequent responses, the id is the first field. The values are its offsets in the frame.
ID_OFFSETS = {Command.SUCCESS: 13, Command.PRODUCER_SUCCESS: 14, Command.SEND_RECEIPT: 13, Command.MESSAGE: 13}
# A visit with this value in `awaited` waits for another visit's lookup of the same bundle.
OWNER = -1


@dataclasses.dataclass(slots=True, eq=False)
class Visit:
    topic: int
    name: bytes
    # The tenant, and the number of the bundle if the namespace still has its first four.
    bundle: tuple[int, int]
    began: float
    attempts: int = 0
    attempt_began: float = 0
    id: bytes = b""
    connection: Connection | None = None
    # The type of the response that the attempt waits for, or `None` between attempts.
    awaited: int | None = None
    redirects: int = 0
    # Bit N is set once the attempt has received the topic's message N.
    received: int = 0


@dataclasses.dataclass
class Tally:
    """The results of the visits of one step."""

    done: int = 0
    failed: int = 0
    duplicates: int = 0
    retries: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    first_failures: list[str] = dataclasses.field(default_factory=list)

    def add_failure(self, name: bytes, reason: str) -> None:
        self.failed += 1
        if len(self.first_failures) < 5:
            self.first_failures.append(f"{name.decode()}: {reason}")


class Client:
    """Its producers and consumers stay attached until `disconnect`."""

    def __init__(self, topics: Topics, brokers: Callable[[], list[str]], in_flight: int, on_second: Callable[[], None]) -> None:
        self.topics = topics
        self.brokers = brokers
        self.in_flight = in_flight
        self.on_second = on_second
        self.ids = itertools.count(frames.FIRST_ID)
        self.connections: dict[tuple[str, int], Connection] = {}
        # The owners are only hints. A visit whose attempt has failed looks up its own topic.
        self.owners: dict[tuple[int, int], str] = {}
        self.awaiting_owner: dict[tuple[int, int], list[Visit]] = {}
        self.unfinished: set[Visit] = set()
        # The visits by the id of their attempt. A finished visit stays here while its producer or consumer is attached.
        self.by_id: dict[bytes, Visit] = {}
        self.producers: dict[int, Visit] = {}
        self.delayed: collections.deque[tuple[float, Visit]] = collections.deque()
        self.now = self.next_second = time.monotonic()
        self.tally = Tally()
        # The number of the message that the visits publish, or `None` if they read.
        self.message: int | None = None
        self.send_template = b""

    def publish(self, topics: Iterable[int], message: int, tally: Tally) -> None:
        """Publishes one message to each topic. Before message 0, it creates the topic's subscription."""
        self.message = message
        self.send_template = frames.send(message)
        self.visit_all(topics, tally)

    def read(self, topics: Iterable[int], tally: Tally) -> None:
        """Reads and compares all acknowledged messages of each topic. It leaves them in the subscription's backlog."""
        self.message = None
        self.visit_all(topics, tally)

    def attached_to(self, address: str) -> list[int]:
        """Returns the topics that have a producer at this broker."""
        return sorted(topic for topic, visit in self.producers.items() if visit.connection.address == address)

    def disconnect(self) -> None:
        for connection in self.connections.values():
            connection.socket.close()
        for table in (self.connections, self.owners, self.awaiting_owner, self.unfinished, self.by_id, self.producers, self.delayed):
            table.clear()

    @contextlib.contextmanager
    def staying_connected(self) -> Iterator[None]:
        """Answers the brokers' pings while the caller does other work."""
        stop = threading.Event()

        def answer() -> None:
            while not stop.wait(0.2):
                self.exchange()

        thread = threading.Thread(target=answer)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    def visit_all(self, topics: Iterable[int], tally: Tally) -> None:
        self.tally = tally
        self.now = time.monotonic()
        remaining = iter(topics)
        try:
            while True:
                for topic in itertools.islice(remaining, self.in_flight - len(self.unfinished)):
                    self.begin(topic)
                if not self.unfinished:
                    return
                self.exchange()
                self.run_timers()
                if tally.failed >= FAILED_WINDOWS_MAX * self.in_flight:
                    raise RuntimeError("too many topics have failed")
        except BaseException:
            self.disconnect()
            raise

    def exchange(self) -> None:
        """Writes the queued frames, and handles those that arrive within a moment."""
        for connection in list(self.connections.values()):
            if connection.unsent:
                try:
                    connection.flush()
                except OSError as error:
                    self.on_lost(connection, error)
        time.sleep(GATHER_SECONDS)
        by_socket = {connection.socket: connection for connection in self.connections.values()}
        readable, _, _ = select.select(list(by_socket), [], [], 0)
        self.now = time.monotonic()
        for connection in map(by_socket.get, readable):
            try:
                received = connection.receive()
            except OSError as error:
                self.on_lost(connection, error)
                continue
            for frame in received:
                self.on_frame(connection, frame)

    def run_timers(self) -> None:
        while self.delayed and self.delayed[0][0] <= self.now:
            self.look_up(self.delayed.popleft()[1])
        if self.now >= self.next_second:
            self.next_second = self.now + 1
            for visit in list(self.unfinished):
                if visit.awaited is not None and self.now > visit.attempt_began + ATTEMPT_TIMEOUT_SECONDS:
                    self.retry(visit, "a message is missing" if visit.awaited == Command.MESSAGE else "no response")
            self.on_second()

    def begin(self, topic: int) -> None:
        name = self.topics.name(topic)
        visit = Visit(topic, name, (topic // self.topics.per_tenant, zlib.crc32(name) >> 30), self.now, attempt_began=self.now)
        self.unfinished.add(visit)
        if earlier := self.producers.pop(topic, None):
            visit.id = earlier.id
            visit.connection = earlier.connection
            self.by_id[visit.id] = visit
            self.send_message(visit)
        elif owner := self.owners.get(visit.bundle):
            self.attach(visit, owner)
        elif visit.bundle in self.awaiting_owner:
            visit.awaited = OWNER
            self.awaiting_owner[visit.bundle].append(visit)
        else:
            self.awaiting_owner[visit.bundle] = []
            self.look_up(visit)

    def start_request(self, visit: Visit, address: str, awaited: int) -> int | None:
        """Gives the visit a new id and a connection, and returns the id. Schedules a retry if the broker is unreachable."""
        self.by_id.pop(visit.id, None)
        key = address, visit.topic % CONNECTIONS_PER_BROKER
        if key not in self.connections:
            try:
                self.connections[key] = Connection(address)
            except OSError as error:
                self.retry(visit, f"could not connect: {error}")
                return None
        number = next(self.ids)
        visit.id = frames.encoded_id(number)
        visit.connection = self.connections[key]
        visit.awaited = awaited
        visit.attempt_began = self.now
        self.by_id[visit.id] = visit
        return number

    def look_up(self, visit: Visit, address: str | None = None, is_authoritative: int = 0) -> None:
        if address is None:
            brokers = self.brokers()
            address = brokers[(visit.topic + visit.attempts) % len(brokers)]
            visit.redirects = 0
        if number := self.start_request(visit, address, Command.LOOKUP_RESPONSE):
            visit.connection.unsent += pulsar_frame(Command.LOOKUP, {1: visit.name, 2: number, 3: is_authoritative})

    def attach(self, visit: Visit, owner: str) -> bool:
        """Requests the visit's consumer or producer. Returns false if the owner is unreachable."""
        number = self.start_request(visit, owner, Command.PRODUCER_SUCCESS if self.message else Command.SUCCESS)
        if number is None:
            return False
        if self.message:
            visit.connection.unsent += frames.PRODUCER % (visit.name, visit.id, visit.id, number)
        else:
            template = frames.JOIN_SUBSCRIPTION if self.message is None else frames.CREATE_SUBSCRIPTION
            visit.connection.unsent += template % (visit.name, visit.id, visit.id)
        return True

    def send_message(self, visit: Visit) -> None:
        visit.awaited = Command.SEND_RECEIPT
        visit.connection.unsent += self.send_template % (visit.id, visit.name)

    def on_frame(self, connection: Connection, frame: bytes) -> None:
        kind = frame[9]
        offset = ID_OFFSETS.get(kind)
        if offset is None:
            self.on_rare_frame(connection, kind, command_of(frame))
            return
        visit = self.by_id.get(frame[offset : offset + 4])
        if visit is None:
            return
        if kind == Command.MESSAGE:
            self.on_message(visit, payload_of(frame))
        elif kind != visit.awaited:
            return
        elif kind == Command.SEND_RECEIPT:
            self.topics.acknowledged[visit.topic] |= 1 << self.message
            self.producers[visit.topic] = visit
            self.finish(visit)
        elif kind == Command.PRODUCER_SUCCESS:
            self.send_message(visit)
        elif self.message is None:
            visit.awaited = Command.MESSAGE
            connection.unsent += frames.FLOW % visit.id
        else:
            visit.awaited = Command.PRODUCER_SUCCESS
            connection.unsent += frames.PRODUCER % (visit.name, visit.id, visit.id, next(self.ids))

    def on_rare_frame(self, connection: Connection, kind: int, fields: dict) -> None:
        if kind == Command.PING:
            connection.unsent += pulsar_frame(Command.PONG, {})
            return
        if kind not in (Command.LOOKUP_RESPONSE, Command.ERROR, Command.SEND_ERROR, Command.CLOSE_PRODUCER, Command.CLOSE_CONSUMER):
            return
        number = fields[4 if kind == Command.LOOKUP_RESPONSE else 1]
        visit = self.by_id.get(frames.encoded_id(number)) if number <= frames.ID else None
        if visit is None:
            return
        if kind == Command.LOOKUP_RESPONSE:
            self.on_lookup(visit, fields)
        elif kind == Command.ERROR:
            self.on_detached(visit, f"error {fields[2]}: {fields[3].decode()}")
        elif kind == Command.SEND_ERROR:
            self.on_detached(visit, f"error {fields[3]} for a message: {fields[4].decode()}")
        else:
            self.on_detached(visit, "the broker closed the producer or consumer")

    def on_lookup(self, visit: Visit, fields: dict) -> None:
        outcome = fields.get(3, LOOKUP_REDIRECT)
        address = fields.get(1, b"").decode().removeprefix("pulsar://")
        if outcome == LOOKUP_CONNECT:
            # Until its lease ends, a killed broker is still the owner. Only this visit polls for the next one.
            if self.attach(visit, address):
                self.owners[visit.bundle] = address
                for waiting in self.awaiting_owner.pop(visit.bundle, []):
                    if waiting.awaited == OWNER:
                        self.attach(waiting, address)
        elif outcome != LOOKUP_REDIRECT:
            self.retry(visit, f"error {fields.get(6)} for a lookup: {fields.get(7, b'').decode()}")
        elif visit.redirects == REDIRECTS_MAX:
            self.retry(visit, "too many redirects")
        else:
            visit.redirects += 1
            self.look_up(visit, address, fields.get(5, 0))

    def on_message(self, visit: Visit, payload: bytes) -> None:
        name, _, number = payload.rpartition(b"#")
        expected = self.topics.acknowledged[visit.topic]
        if name != visit.name or len(number) != 1 or not number.isdigit():
            self.fail(visit, f"it delivered the foreign message {payload!r}")
            return
        bit = 1 << int(number)
        if expected & ~visit.received & (bit - 1):
            self.fail(visit, f"it delivered message {int(number)} without all earlier ones")
        elif visit.received & bit:
            self.tally.duplicates += 1
        else:
            visit.received |= bit
            if visit.awaited is not None and not expected & ~visit.received:
                self.finish(visit)

    def on_lost(self, connection: Connection, error: OSError) -> None:
        connection.socket.close()
        self.connections = {key: other for key, other in self.connections.items() if other is not connection}
        self.owners = {bundle: owner for bundle, owner in self.owners.items() if owner != connection.address}
        for visit in [visit for visit in self.by_id.values() if visit.connection is connection]:
            self.on_detached(visit, f"the connection was lost: {error}")

    def on_detached(self, visit: Visit, reason: str) -> None:
        if visit in self.unfinished:
            self.retry(visit, reason)
        else:
            self.owners.pop(visit.bundle, None)
            self.producers.pop(visit.topic, None)
            del self.by_id[visit.id]

    def retry(self, visit: Visit, reason: str) -> None:
        if self.now > visit.began + VISIT_TIMEOUT_SECONDS:
            self.fail(visit, reason)
            return
        self.abandon_attempt(visit)
        visit.attempts += 1
        self.tally.retries[re.sub(r"\b\d{3,}\b|0x\w+", "N", reason)[:160]] += 1
        self.delayed.append((self.now + RETRY_DELAY_SECONDS, visit))

    def abandon_attempt(self, visit: Visit) -> None:
        if self.by_id.pop(visit.id, None) and visit.awaited != Command.LOOKUP_RESPONSE:
            # A consumer that was left behind would take the next attempt's messages.
            closed = {1: read_varint(visit.id, 0)[0], 2: next(self.ids)}
            if self.message is not None:
                visit.connection.unsent += pulsar_frame(Command.CLOSE_PRODUCER, closed)
            if not self.message:
                visit.connection.unsent += pulsar_frame(Command.CLOSE_CONSUMER, closed)
        self.owners.pop(visit.bundle, None)
        visit.awaited = None
        visit.received = 0

    def finish(self, visit: Visit) -> None:
        visit.awaited = None
        self.unfinished.remove(visit)
        self.tally.done += 1

    def fail(self, visit: Visit, reason: str) -> None:
        self.abandon_attempt(visit)
        self.unfinished.discard(visit)
        self.tally.add_failure(visit.name, reason)
