"""Gives RabbitMQ and Magnetar the same random permissions and policies, and compares what clients then experience.

Usage: compare_access.py [FIRST_SEED [SEEDS]]. MAGNETAR_BIN and MAGNETAR_RABBITMQ name the two.
"""

import contextlib
import functools
import random
import re
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pika
from pika.adapters.blocking_connection import BlockingChannel
from rabbit import Rabbit
from site_of_amqp import Stage, password_of, url_of, wait_for

QUEUES = ["a", "ab", "b.a", "x/y"]
EXCHANGES = ["a", "xa", "xb"]
PATTERNS = [".*", ".*", "", "^$", "^a", "a$", "^a$", "b", "^x", r"^(amq\.default|a.*)$", r"^amq\.gen", "^(a|xa|x/y)$", "/"]
STEPS = 60
MESSAGES = 5

Outcome = tuple[str, object]


def api(side: Stage, method: str, path: str, body: object = None) -> Any:
    status, response = side.call("admin", method, f"/api/{path}", body)
    assert status < 300, (method, path, body, response)
    return response


def connect(side: Stage, host: str, user: str) -> pika.BlockingConnection:
    return pika.BlockingConnection(pika.URLParameters(url_of(side.process, host, f"{user}:{password_of(user)}")))


def permit(side: Stage, host: str, user: str, patterns: list[str]) -> None:
    api(side, "PUT", f"permissions/{host}/{user}", dict(zip(("configure", "write", "read"), patterns, strict=True)))


def random_method(dice: random.Random, patterns: list[str]) -> tuple[str, tuple[object, ...], dict[str, object]]:
    queue, exchange, other = dice.choice(QUEUES), dice.choice(EXCHANGES), dice.choice(EXCHANGES)
    # RabbitMQ 4.2.5 checks no permission for a passive declaration. Its later releases need any one, as Magnetar does.
    is_permitted = {name: any(pattern and re.search(pattern, name) for pattern in patterns) for name in (queue, exchange)}
    # A pattern that does not start at the beginning could match a generated name by chance.
    generated = "" if patterns[0][:1] in "^." else queue
    return dice.choice([
        ("queue_declare", (queue,), {"durable": True}),
        ("queue_declare", (queue,), {"durable": True, "passive": is_permitted[queue]}),
        ("queue_declare", (queue,), {"durable": True, "arguments": {"x-dead-letter-exchange": exchange}}),
        ("queue_declare", (generated,), {"durable": True, "exclusive": not generated}),
        ("exchange_declare", (exchange,), {}),
        ("exchange_declare", (exchange,), {"passive": is_permitted[exchange]}),
        ("exchange_declare", (exchange,), {"arguments": {"alternate-exchange": other}}),
        (dice.choice(["queue_bind", "queue_bind", "queue_unbind"]), (queue, exchange, "k"), {}),
        (dice.choice(["exchange_bind", "exchange_unbind"]), (exchange, other, "k"), {}),
        ("basic_publish", (exchange, "k", "m"), {}),
        ("basic_publish", ("", queue, "m"), {}),
        ("basic_get", (queue, True), {}),
        ("basic_consume", (queue, lambda *_: None), {}),
        ("queue_purge", (queue,), {}),
        dice.choice([("queue_delete", (queue,), {}), ("exchange_delete", (exchange,), {})]),
    ])


def attempt(channel: BlockingChannel, act: Callable[[], object]) -> object:
    try:
        act()
        channel.close()
    except pika.exceptions.ChannelClosedByBroker as error:
        return error.reply_code
    return "done"


def with_permissions(side: Stage, host: str, seed: int) -> Iterator[Outcome]:
    dice = random.Random(seed)
    with connect(side, host, "admin") as connection:
        channel = connection.channel()
        for queue in dice.sample(QUEUES, 3):
            channel.queue_declare(queue, durable=True)
        for exchange in dice.sample(EXCHANGES, 2):
            channel.exchange_declare(exchange)
    patterns = [dice.choice(PATTERNS) for _ in range(3)]
    permit(side, host, "ann", patterns)
    with connect(side, host, "ann") as connection:
        for _ in range(STEPS):
            method, values, options = random_method(dice, patterns)
            channel = connection.channel()
            channel.confirm_delivery()
            act = functools.partial(getattr(channel, method), *values, **options)
            yield f"{patterns}: {method}{values[:3]}{options}", attempt(channel, act)


def random_policy(dice: random.Random, is_operators: bool) -> dict[str, object]:
    keys = {"max-length": dice.randrange(1, MESSAGES), "max-length-bytes": dice.randrange(1, MESSAGES), "message-ttl": dice.choice([600_000, 900_000])}
    if not is_operators:
        keys |= {"overflow": dice.choice(["drop-head", "reject-publish"]), "dead-letter-exchange": dice.choice(["one", "two"]), "dead-letter-routing-key": "k"}
    definition = dict(dice.sample(sorted(keys.items()), dice.randrange(1, 4)))
    return {"pattern": dice.choice(PATTERNS), "definition": definition, "apply-to": dice.choice(["all", "queues", "classic_queues", "quorum_queues", "exchanges"][is_operators:5 - is_operators])}


def definition_for(queue: str, policies: list[dict[str, Any]]) -> dict[str, object]:
    """Returns the definition of the policy that applies to a classic queue."""
    for policy in sorted(policies, key=lambda policy: policy["priority"], reverse=True):
        if policy["apply-to"] in ("all", "queues", "classic_queues") and re.search(policy["pattern"], queue):
            return dict(policy["definition"])
    return {}


def fill_and_drain(channel: BlockingChannel, queue: str, makes_dead_letters: bool) -> object:
    """Publishes a few messages, and returns the refused ones, the kept ones and the dead letters."""
    refused = []
    for number in range(MESSAGES):
        try:
            channel.basic_publish("", queue, str(number))
        except pika.exceptions.NackError:
            refused.append(number)
    found = {queue: [], "one": [], "two": []}

    def drain() -> bool:
        for name, messages in found.items():
            while (message := channel.basic_get(name, auto_ack=True))[0]:
                messages.append((message[0].routing_key, message[2]))
        return len(refused) + sum(map(len, found.values())) >= MESSAGES

    if makes_dead_letters:
        wait_for(drain, lambda: f"{queue} has refused {refused}, and the queues held only {found}")
    else:
        # An unexpected dead letter that arrives later shows in the next call.
        drain()
    return refused, found


def with_policies(side: Stage, host: str, seed: int) -> Iterator[Outcome]:
    dice = random.Random(seed)
    with connect(side, host, "admin") as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for name in ("one", "two"):
            channel.exchange_declare(name, "fanout")
            channel.queue_declare(name, durable=True)
            channel.queue_bind(name, name)
        for kind in ("policies", "operator-policies"):
            api(side, "PUT", f"{kind}/{host}/letters", {"pattern": "^(one|two)$", "priority": 99, "definition": {"max-length": 999}, "apply-to": "queues"})
        arguments = {}
        for queue in QUEUES[:3]:
            own = {"x-max-length": dice.randrange(1, MESSAGES), "x-overflow": "reject-publish", "x-dead-letter-exchange": "one"}
            arguments[queue] = {name: value for name, value in own.items() if dice.random() < 0.3}
            channel.queue_declare(queue, durable=True, arguments=arguments[queue])
        # RabbitMQ does not define which of two policies with the same priority wins.
        for priority in dice.sample(range(9), 6):
            kind, name = dice.choice(["policies", "policies", "operator-policies"]), dice.choice("pqr")
            if dice.random() < 0.2:
                side.call("admin", "DELETE", f"/api/{kind}/{host}/{name}")
            else:
                api(side, "PUT", f"{kind}/{host}/{name}", random_policy(dice, kind != "policies") | {"priority": priority})
            # Neither broker says when its queues have taken over a change.
            connection.sleep(0.05)
            policies = [api(side, "GET", f"{kind}/{host}") for kind in ("policies", "operator-policies")]
            for queue in QUEUES[:3]:
                makes_dead_letters = "x-dead-letter-exchange" in arguments[queue] or "dead-letter-exchange" in definition_for(queue, policies[0])
                yield f"{policies}: {queue}", fill_and_drain(channel, queue, makes_dead_letters)


def compare(seeds: range) -> tuple[list[str], list[object]]:
    """Returns the first difference of each seed, and all results that were compared."""
    with contextlib.ExitStack() as stack:
        sides = [stack.enter_context(Rabbit()).start(), stack.enter_context(Stage()).with_users("--amqp-port 0")]
        for side in sides:
            api(side, "PUT", "users/ann", {"password": password_of("ann"), "tags": ""})
        differences, results = [], []
        for seed in seeds:
            for run in (with_permissions, with_policies):
                host = f"{run.__name__}-{seed}"
                for side in sides:
                    api(side, "PUT", f"vhosts/{host}")
                    permit(side, host, "admin", [".*"] * 3)
                for (step, expected), (_, found) in zip(*(list(run(side, host, seed)) for side in sides), strict=True):
                    results.append(expected)
                    if expected != found:
                        differences.append(f"seed {seed}: {step}\n  RabbitMQ: {expected}\n  Magnetar: {found}")
                        break
                for side in sides:
                    wait_for(lambda side=side, host=host: side.call("admin", "DELETE", f"/api/vhosts/{host}")[0] < 500)
        return differences, results


def main() -> None:
    first_seed, seeds = (int(number) for number in [*sys.argv[1:], *["0", "20"][len(sys.argv) - 1 :]])
    differences, results = compare(range(first_seed, first_seed + seeds))
    print(*differences, f"{len(differences)} of {len(results)} results differ; RabbitMQ has refused {results.count(403)}", sep="\n")
    sys.exit(bool(differences))


if __name__ == "__main__":
    main()
