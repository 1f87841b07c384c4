"""Gives Apache Kafka's standard authorizer and Magnetar the same random ACLs and requests, and compares their decisions.

Usage: compare_acls.py [FIRST_SEED [SEEDS]]. MAGNETAR_BIN and MAGNETAR_KAFKA_SERVER name the two.
"""

import contextlib
import random
import socket
import sys
from collections.abc import Iterator
from typing import Any

from apache import PLAIN_USERS, Apache
from kafka.protocol import admin, consumer, metadata, producer, sasl
from site_of_kafka import SOON, Site, password_of, wait_for

OWNER, *USERS = PLAIN_USERS
# The first topics exist. The names are prefixes of each other.
TOPICS = ["a", "ab", "b", "abc", "c"]
EXISTING = TOPICS[:3]
NAMES = ["*", "a", "ab", "b", "abc"]

TOPIC, GROUP, CLUSTER, TRANSACTIONAL_ID = 2, 3, 4, 5
ANY, LITERAL, PREFIXED, DENY, ALLOW = 1, 3, 4, 2, 3
ALL, READ, WRITE, IDEMPOTENT_WRITE = 2, 3, 4, 12
REFUSALS = {29: "topic", 30: "group", 31: "cluster", 53: "transactional id"}
# The errors of a coordinator that is still starting.
RETRIABLE = {14, 15, 16}

Acl = tuple[int, str, int, str, str, int, int]
Request = Any


class Connection:
    def __init__(self, stack: contextlib.ExitStack, address: str, user: str) -> None:
        host, port = address.split(":")
        self.socket = stack.enter_context(socket.create_connection((host, int(port)), SOON))
        self.responses = stack.enter_context(self.socket.makefile("rb"))
        self.ask(sasl.SaslHandshakeRequest[1](mechanism="PLAIN"))
        login = self.ask(sasl.SaslAuthenticateRequest[1](auth_bytes=f"\0{user}\0{password_of(user)}".encode()))
        assert login["error_code"] == 0, login

    def ask(self, request: Request) -> dict[str, Any]:
        request.with_header()
        self.socket.sendall(request.encode(header=True, framed=True))
        frame = self.responses.read(int.from_bytes(self.responses.read(4)))
        response = getattr(sys.modules[type(request).__module__], request.name.replace("Request", "Response"))
        return response.decode(frame, version=request.API_VERSION, header=True).to_dict()


def random_acls(dice: random.Random) -> set[Acl]:
    acls = set()
    for _ in range(dice.randrange(1, 40)):
        resource = dice.choice([TOPIC] * 4 + [GROUP] * 2 + [TRANSACTIONAL_ID] * 2 + [CLUSTER])
        name, pattern = ("kafka-cluster", LITERAL) if resource == CLUSTER else (dice.choice(NAMES), dice.choice([LITERAL, LITERAL, PREFIXED]))
        host = dice.choice(["*"] * 4 + ["127.0.0.1", "192.0.2.1"])
        operation = dice.choice([ALL, ALL, READ, WRITE, *range(READ, IDEMPOTENT_WRITE + 1)])
        acls.add((resource, name, pattern, f"User:{dice.choice([*USERS, '*'])}", host, operation, dice.choice([ALLOW] * 3 + [DENY])))
    return acls


def requests() -> Iterator[Request]:
    """Yields requests that change nothing even if they are allowed."""
    yield metadata.MetadataRequest[8](topics=None, allow_auto_topic_creation=False)
    yield admin.DescribeClusterRequest[0](include_cluster_authorized_operations=True)
    yield admin.DescribeAclsRequest[1](TOPIC, "none", LITERAL, None, None, ANY, ANY)
    yield admin.DeleteAclsRequest[1]([(TOPIC, "none", LITERAL, None, None, ANY, ANY)])
    yield admin.DescribeClientQuotasRequest[0]([], False)
    yield admin.AlterClientQuotasRequest[0]([([("user", "none")], [("producer_byte_rate", 1000.0, False)])], True)
    for topic in TOPICS:
        yield from topic_requests(topic)
    for name in NAMES[1:]:
        yield from group_requests(name)
        yield from transaction_requests(name)


def topic_requests(topic: str) -> Iterator[Request]:
    yield metadata.MetadataRequest[8](topics=[(topic,)], allow_auto_topic_creation=False, include_topic_authorized_operations=True)
    yield producer.ProduceRequest[3](None, -1, 1000, [(topic, [(0, b"")])])
    yield consumer.FetchRequest[4](replica_id=-1, max_wait_ms=0, min_bytes=0, max_bytes=1000, isolation_level=0, topics=[(topic, [(0, 0, 1000)])])
    yield consumer.ListOffsetsRequest[1](replica_id=-1, topics=[(topic, [(0, -1)])])
    yield admin.CreateTopicsRequest[2]([(topic, 1, 1, [], [])], 10_000, True)
    yield admin.CreatePartitionsRequest[0]([(topic, 2, None)], 10_000, True)
    yield admin.DeleteRecordsRequest[0]([(topic, [(0, 0)])], 10_000)
    yield admin.DescribeConfigsRequest[1]([(TOPIC, topic, ["retention.ms"])], False)
    yield admin.IncrementalAlterConfigsRequest[0]([(TOPIC, topic, [("retention.ms", 0, "3600000")])], True)
    yield admin.DescribeProducersRequest[0]([(topic, [0])])
    if topic not in EXISTING:
        yield admin.DeleteTopicsRequest[1](topic_names=[topic], timeout_ms=10_000)


def group_requests(group: str) -> Iterator[Request]:
    yield metadata.FindCoordinatorRequest[1](key=group, key_type=0)
    yield consumer.HeartbeatRequest[0](group, 1, "nobody")
    yield consumer.JoinGroupRequest[0](group_id=group, session_timeout_ms=1, member_id="", protocol_type="consumer", protocols=[("range", b"")])
    yield admin.DescribeGroupsRequest[3]([group], True)
    yield admin.DeleteGroupsRequest[0]([group])
    for topic in EXISTING[:2]:
        yield consumer.OffsetFetchRequest[2](group_id=group, topics=[(topic, [0])])
        yield consumer.OffsetCommitRequest[5](group_id=group, generation_id_or_member_epoch=1, member_id="nobody", topics=[(topic, [(0, 0, "")])])
    yield consumer.OffsetDeleteRequest[0](group, [])


def transaction_requests(name: str) -> Iterator[Request]:
    unknown = (1 << 40, 0)
    yield metadata.FindCoordinatorRequest[1](key=name, key_type=1)
    yield producer.InitProducerIdRequest[1](name, -1)
    yield producer.EndTxnRequest[0](name, *unknown, False)
    yield admin.DescribeTransactionsRequest[0]([name])
    for other in EXISTING[:2]:
        fields = {"v3_and_below_transactional_id": name, "v3_and_below_producer_id": unknown[0], "v3_and_below_producer_epoch": 0}
        yield producer.AddPartitionsToTxnRequest[0](**fields, v3_and_below_topics=[(other, [0])])
        yield producer.AddOffsetsToTxnRequest[0](name, *unknown, other)
        yield producer.TxnOffsetCommitRequest[0](name, other, *unknown, topics=[])


def fields(value: object) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict):
        for name, inner in value.items():
            yield name, inner
            yield from fields(inner)
    elif isinstance(value, list):
        for inner in value:
            yield from fields(inner)


def decision(connection: Connection, request: Request) -> object:
    """Returns the refusals in the response, the operations that it reports as authorized, and the topics that it lists."""

    def settled() -> dict[str, Any] | None:
        response = connection.ask(request)
        return None if any(name.endswith("error_code") and code in RETRIABLE for name, code in fields(response)) else response

    response = wait_for(settled, lambda: request)
    refusals = {REFUSALS[code] for name, code in fields(response) if name.endswith("error_code") and code in REFUSALS}
    operations = [sorted(bits) for name, bits in fields(response) if name.endswith("authorized_operations") and bits is not None]
    is_list = request.name == "MetadataRequest" and request.topics is None
    return refusals, operations, is_list and sorted(topic["name"] for topic in response["topics"] if not topic["is_internal"])


def stored_acls(owner: Connection) -> set[Acl]:
    listed = owner.ask(admin.DescribeAclsRequest[1](ANY, None, ANY, None, None, ANY, ANY))
    return {(one["resource_type"], one["resource_name"], one["pattern_type"], *acl.values()) for one in listed["resources"] for acl in one["acls"]}


def replace_acls(owner: Connection, acls: set[Acl]) -> None:
    owner.ask(admin.DeleteAclsRequest[1]([(ANY, None, ANY, None, None, ANY, ANY)]))
    wait_for(lambda: not stored_acls(owner))
    created = owner.ask(admin.CreateAclsRequest[1](sorted(acls)))
    assert not any(result["error_code"] for result in created["results"]), created
    wait_for(lambda: stored_acls(owner) == acls, lambda: stored_acls(owner) ^ acls)


def compare(seeds: range) -> tuple[list[str], int, int]:
    """Returns the differences, the number of compared decisions, and the number of those that were refusals."""
    with contextlib.ExitStack() as stack:
        settings = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\nsuper.users=User:ANONYMOUS;User:owner"
        apache = stack.enter_context(Apache()).start(settings)
        magnetar = stack.enter_context(Site()).with_users()
        for user in USERS:
            magnetar.add_user(user)
        sides = [{user: Connection(stack, address, user) for user in PLAIN_USERS} for address in (apache.plain_only, magnetar.bootstrap)]
        for side in sides:
            side[OWNER].ask(admin.CreateTopicsRequest[2]([(topic, 1, 1, [], []) for topic in EXISTING], 10_000, False))
            for request in requests():
                decision(side[OWNER], request)
        differences, compared, refused = [], 0, 0
        for seed in seeds:
            acls = random_acls(random.Random(seed))
            for side in sides:
                replace_acls(side[OWNER], acls)
            for user in USERS:
                for request in requests():
                    expected, found = (decision(side[user], request) for side in sides)
                    compared += 1
                    refused += bool(expected[0])
                    if expected != found:
                        differences.append(f"seed {seed}, {user}: {request}\n  Kafka: {expected}\n  Magnetar: {found}")
        return differences, compared, refused


def main() -> None:
    first_seed, seeds = (int(number) for number in [*sys.argv[1:], *["0", "20"][len(sys.argv) - 1 :]])
    differences, compared, refused = compare(range(first_seed, first_seed + seeds))
    print(*differences, f"{len(differences)} of {compared} decisions differ; Kafka has refused {refused}", sep="\n")
    sys.exit(bool(differences))


if __name__ == "__main__":
    main()
