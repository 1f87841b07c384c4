"""Measures how the number of access rules changes the time to open a producer. MAGNETAR_BIN names the binary."""

import contextlib
import statistics
import time

import pulsar
from benchmarks.turns import ratio
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)
from stage import Stage, password_of

FEW, MANY = 10, 100_000
TURNS, PRODUCERS, ACLS_PER_REQUEST = 9, 300, 2_000


def acl(number: int) -> AclBinding:
    """Returns rules of all kinds. A tenth are about the measured user, and the first one allows its topic."""
    user = "clerk" if number % 10 == 0 else f"user-{number % 997}"
    name = "orders" if number == 0 else f"orders-{'x' * (number % 40)}{number}"
    pattern = ResourcePatternType.PREFIXED if number % 3 else ResourcePatternType.LITERAL
    effect = AclPermissionType.DENY if number % 7 == 1 else AclPermissionType.ALLOW
    return AclBinding(ResourceType.TOPIC, name, pattern, f"User:{user}", "*", AclOperation.WRITE, effect)


def start(stack: contextlib.ExitStack, rules: int) -> pulsar.Client:
    on = stack.enter_context(Stage()).with_users("--kafka-port 0")
    on.add_user("clerk")
    login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "sasl.username": "owner", "sasl.password": password_of("owner")}
    admin, began = AdminClient({"bootstrap.servers": on.process.told["kafka"]} | login), time.monotonic()
    for first in range(0, rules, ACLS_PER_REQUEST):
        for created in admin.create_acls([acl(number) for number in range(first, min(first + ACLS_PER_REQUEST, rules))]).values():
            created.result()
    print(f"{len(on.admin('rules list shop/eu')):,} rules were created and listed in {time.monotonic() - began:.1f} s")
    logger = pulsar.FileLogger(pulsar.LoggerLevel.Warn, str(on.folder / "client.log"))
    client = pulsar.Client(on.service, pulsar.AuthenticationBasic("clerk", password_of("clerk")), logger=logger)
    stack.callback(client.shutdown)
    return client


def opening_ms(client: pulsar.Client) -> float:
    times = []
    for _ in range(PRODUCERS):
        began = time.perf_counter()
        producer = client.create_producer("shop/eu/orders")
        times.append(1000 * (time.perf_counter() - began))
        producer.close()
    return statistics.median(times)


def main() -> None:
    with contextlib.ExitStack() as stack:
        clients = [start(stack, rules) for rules in (MANY, FEW)]
        _warm_up, *turns = [[opening_ms(client) for client in clients] for _ in range(1 + TURNS)]
        many, few = zip(*turns, strict=True)
        print(f"opening a producer with {MANY:,} rules takes {ratio(list(many), list(few))} with {FEW}")


if __name__ == "__main__":
    main()
