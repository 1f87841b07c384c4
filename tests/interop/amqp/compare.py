"""Sends the same seeded random methods to two brokers, and prints the first difference of each seed.

Usage: compare.py URL URL [FIRST_SEED [SEEDS]]. One URL is usually that of a RabbitMQ.
"""

import contextlib
import random
import sys
import uuid
from collections.abc import Callable, Iterator

import pika
from pika.adapters.blocking_connection import BlockingChannel

STEPS: int = 120
KEYS: list[str] = ["", "a", "a.b", "b.a.b", "*.b", "#", "a.#"]
ARGUMENTS: list[dict[str, object]] = [
    {}, {}, {}, {"x-max-length": 2}, {"x-max-length": 1, "x-overflow": "reject-publish"}, {"x-max-priority": 3}, {"x-max-length": -1},
]

Step = tuple[str, Callable[[BlockingChannel], object]]


def steps(seed: int, prefix: str, deliveries: list[object]) -> Iterator[Step]:
    dice = random.Random(seed)

    def flag(chance: float = 0.15) -> bool:
        return dice.random() < chance

    def step(method: str, *values: object, **options: object) -> Step:
        return f"{method}{values}{options}", lambda channel: getattr(channel, method)(*values, **options)

    def collect(_channel: BlockingChannel, method: pika.spec.Basic.Deliver, _properties: object, body: bytes) -> None:
        deliveries.append((method.consumer_tag, method.redelivered, body))

    usual = {f"{prefix}q{number}": (flag(0.5), dice.choice(ARGUMENTS)) for number in range(3)}
    for number in range(STEPS):
        queue, key, tag = dice.choice(list(usual)), dice.choice(KEYS), dice.choice([0, 1, 1, 2, 3])
        exchange, other = (prefix + dice.choice(["direct", "fanout", "topic"]) for _ in range(2))
        durable, arguments = (flag(0.5), dice.choice(ARGUMENTS)) if flag(0.1) else usual[queue]
        properties = pika.BasicProperties(priority=dice.choice([None, 1, 5]))
        yield dice.choice([
            *[step("queue_declare", queue, flag(), durable, arguments=arguments)] * 4,
            *[step("exchange_declare", exchange, "direct" if flag(0.1) else exchange.removeprefix(prefix), flag(0.1))] * 2,
            *[step("queue_bind", queue, exchange, key)] * 3,
            *[step("basic_publish", exchange, key, str(number), properties, flag(0.5))] * 4,
            *[step("basic_publish", "", queue, str(number), properties, flag(0.5))] * 5,
            *[step("basic_get", queue, flag(0.3))] * 4,
            step("queue_unbind", queue, exchange, key),
            step(dice.choice(["exchange_bind", "exchange_unbind"]), exchange, other, key),
            step("exchange_delete", exchange, flag(0.7)) if flag(0.3) else step("queue_purge", queue),
            step("queue_delete", queue, flag(0.5), flag(0.5)) if flag(0.3) else step("basic_recover", True),
            step("basic_consume", queue, collect, flag(0.3), flag(), f"c{number}") if flag(0.5) else step("basic_qos", 0, dice.randrange(3)),
            step("basic_ack", tag, flag(0.5)),
            step("basic_nack", tag, flag(0.5), flag(0.7)),
        ])


def describe(result: object) -> object:
    if isinstance(result, tuple):
        return result[0] and (result[0].redelivered, result[0].message_count, result[0].routing_key, result[2])
    return vars(result.method) if isinstance(result, pika.frame.Method) else result


def run(url: str, seed: int, prefix: str) -> Iterator[tuple[str, object]]:
    """Yields each step with its result and the deliveries that it caused."""
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:
        channel, deliveries = None, []
        for text, act in steps(seed, prefix, deliveries):
            if not channel or channel.is_closed:
                channel = connection.channel()
                channel.confirm_delivery()
            try:
                result = describe(act(channel))
                # This reports the error of a method that has no reply.
                channel.exchange_declare("amq.direct", passive=True)
            except pika.exceptions.ChannelClosedByBroker as error:
                result = error.reply_code
            except (pika.exceptions.UnroutableError, pika.exceptions.NackError) as error:
                result = type(error).__name__
            # Pika raises a channel's error a second time.
            with contextlib.suppress(pika.exceptions.ChannelClosedByBroker):
                connection.process_data_events()
            # No reply says that a broker has finished its deliveries.
            connection.sleep(0.02 if channel.is_closed or channel.consumer_tags else 0)
            yield text, (result, sorted(deliveries, key=lambda delivery: delivery[0]))
            deliveries.clear()


def main() -> None:
    first_seed, seeds = (int(number) for number in [*sys.argv[3:], *["0", "20"][len(sys.argv) - 3 :]])
    different = 0
    for seed in range(first_seed, first_seed + seeds):
        prefix = uuid.uuid4().hex[:8]
        for number, ((text, one), (_, other)) in enumerate(zip(*(run(url, seed, prefix) for url in sys.argv[1:3]))):
            if one != other:
                print(f"seed {seed}, step {number}: {text}\n  {one}\n  {other}", flush=True)
                different += 1
                break
    print(f"{different} of {seeds} seeds differ")
    sys.exit(different > 0)


if __name__ == "__main__":
    main()
