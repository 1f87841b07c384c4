"""What an application sees while a policy is in force: a function for each effect that ../pulsar_admin/verbs.txt names.

Each line on standard input, `ID TOPIC EFFECT`, starts one beside the others. The answer is `EFFECT ID` and, if it was not to
be seen, why. A policy may take a moment, so that each effect is looked for again and again.
"""

import datetime
import itertools
import queue
import re
import sys
import threading

import pulsar
from applications import SHARED, connect, produce_records, receive, refused, send, taken
from common import TIMEOUT_MS, admin, backlog, topic as new_topic
from waiting import wait_for

# What a broker does in rounds, of a minute at most.
ROUNDS_SECONDS = 200
COUNT = 30
FEW = range(1, COUNT // 2)
TEXT = {"name": "a", "type": "string"}


def ten_messages_are_taken(client, topic):
    producer = client.create_producer(topic, batching_enabled=False)
    for n in range(10):
        producer.send(f"message-{n}".encode())


def a_second_producer_is_refused(client, topic):
    first = client.create_producer(topic)
    wait_for(lambda: refused(client.create_producer, topic), lambda: "a refusal")
    first.close()


def a_second_consumer_is_refused(client, topic):
    first = client.subscribe(topic, "s")
    wait_for(lambda: refused(client.subscribe, topic, "other"), lambda: "a refusal")
    first.close()


def a_second_consumer_of_a_subscription_is_refused(client, topic):
    first = client.subscribe(topic, "s", SHARED)
    wait_for(lambda: refused(client.subscribe, topic, "s", SHARED), lambda: "a refusal")
    client.subscribe(topic, "other", SHARED).close()
    first.close()


def a_second_subscription_is_refused(client, topic):
    client.subscribe(topic, "s").close()
    names = (f"other{n}" for n in itertools.count())
    wait_for(lambda: refused(client.subscribe, topic, next(names)), lambda: "a refusal")
    client.subscribe(topic, "s").close()


def a_second_topic_is_refused(client, topic):
    client.create_producer(topic).close()
    wait_for(lambda: refused(client.create_producer, topic + "-other"), lambda: "a refusal")


def a_consumer_that_comes_again_is_refused(client, topic):
    def subscribe():
        # The limit is on a name from an address.
        other = connect()
        try:
            return refused(other.subscribe, topic, "s", SHARED, consumer_name="c")
        finally:
            other.close()

    wait_for(subscribe, lambda: "a refusal")


def few_messages_come(client, topic, acknowledge=True):
    send(client, topic, COUNT)
    names = (f"s{n}" for n in itertools.count())
    wait_for(lambda: len(receive(client, topic, next(names), 1, acknowledge)) in FEW, lambda: "a part of them")


def few_messages_come_before_they_are_acknowledged(client, topic):
    few_messages_come(client, topic, acknowledge=False)
    # On the subscription of the first attempt or of a later one: acknowledged, all of them come.
    assert len(receive(client, topic, "acknowledging", COUNT)) == COUNT


def messages_are_taken_slowly(client, topic):
    """While as many are sent elsewhere, one after another."""

    def some_are_left():
        receipts = queue.SimpleQueue()
        other = connect()
        producer = other.create_producer(topic, batching_enabled=False)
        for _ in range(100):
            producer.send_async(b"x", lambda result, _id: receipts.put(result))
        receipts.get(timeout=TIMEOUT_MS / 1000)
        send(client, new_topic("unbound"), 100)
        left = 99 - receipts.qsize()
        # A close would wait for them.
        other.shutdown()
        return left > 0

    wait_for(some_are_left, lambda: "a message that is not taken yet")


def an_exclusive_consumer_is_refused(client, topic):
    wait_for(lambda: refused(client.subscribe, topic, "s"), lambda: "a refusal")
    client.subscribe(topic, "s", SHARED).close()


def a_producer_without_encryption_is_refused(client, topic):
    wait_for(lambda: refused(client.create_producer, topic), lambda: "a refusal")


def a_message_of_1000_bytes_is_refused(client, topic):
    wait_for(lambda: not taken(client, topic, b"x" * 1000), lambda: "a refusal")
    wait_for(lambda: taken(client, topic), lambda: "a small one is taken")


def a_topic_that_is_not_there_is_refused(client, topic):
    wait_for(lambda: refused(client.create_producer, topic), lambda: "a refusal")


def a_new_topic_has_3_partitions(client, topic):
    client.create_producer(topic).close()
    assert len(client.get_topic_partitions(topic)) == 3


def a_new_subscription_is_refused(client, topic):
    names = (f"s{n}" for n in itertools.count())
    wait_for(lambda: refused(client.subscribe, topic, next(names)), lambda: "a refusal")


def a_message_that_is_sent_again_comes_once(client, topic):
    consumer = client.subscribe(topic, "s")
    attempts = itertools.count()

    def once():
        name = str(next(attempts))
        producer = client.create_producer(topic, producer_name=name, batching_enabled=False)
        for number in (1, 2, 2, 1, 3):
            producer.send(f"{name}:{number}".encode(), sequence_id=number)
        producer.send(b"end", sequence_id=4)
        got = []
        while not got or got[-1] != "end":
            message = consumer.receive(timeout_millis=TIMEOUT_MS)
            got.append(message.data().decode())
            consumer.acknowledge(message)
        return got == [f"{name}:1", f"{name}:2", f"{name}:3", "end"]

    wait_for(once, lambda: "each message once")


def order_of_a_message_for_later(client, topic):
    consumer = client.subscribe(topic, "s", SHARED)
    send(client, topic, 1, 1, deliver_after=datetime.timedelta(seconds=3))
    send(client, topic, 1, 2)
    return [len(consumer.receive(timeout_millis=TIMEOUT_MS).data()) for _ in range(2)]


def a_message_for_later_waits(client, topic):
    assert order_of_a_message_for_later(client, topic) == [2, 1]


def a_message_for_later_comes_at_once(client, topic):
    assert order_of_a_message_for_later(client, topic) == [1, 2]


def a_message_for_later_is_refused(client, topic):
    wait_for(lambda: not taken(client, topic, deliver_after=datetime.timedelta(minutes=1)), lambda: "a refusal")
    wait_for(lambda: taken(client, topic), lambda: "one for now is taken")


def each_message_is_on_2_bookies(client, topic):
    send(client, topic, 1)
    told = str(admin("GET", topic, "/internalStats?metadata=true"))
    assert set(re.findall(r"(?i)writeQuorum(?:Size)?\W+(\d+)", told)) == {"2"}, told


def a_schema_that_does_not_fit_is_refused(client, topic):
    wait_for(lambda: refused(produce_records, client, topic, {"name": "c", "type": "int"}), lambda: "a refusal")


def a_schema_that_does_not_fit_is_taken(client, topic):
    wait_for(lambda: not refused(produce_records, client, topic, {"name": "c", "type": "int"}), lambda: "no refusal")


def a_wider_schema_is_refused(client, topic):
    wider = {"name": "b", "type": ["null", "string"], "default": None}
    wait_for(lambda: refused(produce_records, client, topic, TEXT, wider), lambda: "a refusal")
    produce_records(client, topic, TEXT).close()


def a_schema_only_for_old_readers_is_taken(client, topic):
    # Who reads with it finds no value in what was written before.
    stricter = {"name": "b", "type": "string"}
    wait_for(lambda: not refused(produce_records, client, topic, TEXT, stricter), lambda: "no refusal")


def a_producer_without_a_schema_is_refused(client, topic):
    wait_for(lambda: refused(client.create_producer, topic), lambda: "a refusal")


def acknowledge_and_begin_another_ledger(client, topic):
    send(client, topic, COUNT)
    assert len(receive(client, topic, "s", COUNT)) == COUNT
    wait_for(lambda: backlog(topic, "s") == 0, lambda: "all are acknowledged")
    admin("PUT", topic, "/unload")
    send(client, topic, 1)


def acknowledged_messages_are_dropped(client, topic):
    acknowledge_and_begin_another_ledger(client, topic)
    names = (f"later{n}" for n in itertools.count())

    def dropped():
        admin("POST", topic, "/trim")
        return len(receive(client, topic, next(names), 1)) == 1

    wait_for(dropped, lambda: "only what came later is left", ROUNDS_SECONDS)


def acknowledged_messages_are_kept(client, topic):
    acknowledge_and_begin_another_ledger(client, topic)
    # For as long as it takes to drop those of a topic whose own policy says so.
    other = topic + "-other"
    client.create_producer(other).close()
    admin("POST", other, "/retention", {"retentionTimeInMinutes": 0, "retentionSizeInMB": 0})
    acknowledged_messages_are_dropped(client, other)
    admin("POST", topic, "/trim")
    assert len(receive(client, topic, "later", COUNT + 1)) == COUNT + 1


def the_backlog_expires(client, topic):
    client.subscribe(topic, "s").close()
    send(client, topic, COUNT)
    wait_for(lambda: backlog(topic, "s") == 0, lambda: "an empty backlog", ROUNDS_SECONDS)


def old_messages_of_a_key_are_compacted_away(client, topic):
    send(client, topic, COUNT, 100, partition_key="k")

    def compacted():
        reader = client.create_reader(topic, pulsar.MessageId.earliest, is_read_compacted=True)
        count = 0
        while reader.has_message_available():
            reader.read_next(timeout_millis=TIMEOUT_MS)
            count += 1
        reader.close()
        return count < COUNT

    wait_for(compacted, lambda: "less than was written", ROUNDS_SECONDS)


def publishing_ends_at_the_quota(client, topic):
    client.subscribe(topic, "s").close()
    wait_for(lambda: not taken(client, topic, b"x" * 1000), lambda: "a refusal", ROUNDS_SECONDS)


def the_backlog_is_cut_to_the_quota(client, topic):
    client.subscribe(topic, "s").close()
    send(client, topic, COUNT, 1000)
    wait_for(lambda: 0 < backlog(topic, "s") <= 11, lambda: "a shorter backlog", ROUNDS_SECONDS)


def an_unused_topic_is_deleted(client, topic):
    send(client, topic, 1)
    namespace = topic.rpartition("/")[0]
    wait_for(lambda: topic not in admin("GET", namespace, ""), lambda: "no topic", ROUNDS_SECONDS)


def an_unused_subscription_is_deleted(client, topic):
    client.subscribe(topic, "s").close()
    # Or the topic would go as well.
    producer = client.create_producer(topic)
    wait_for(lambda: admin("GET", topic, "/subscriptions") == [], lambda: "no subscription", ROUNDS_SECONDS)
    producer.close()


def look(number, topic, effect):
    try:
        client = connect()
        globals()[effect.replace(" ", "_")](client, topic)
        # A close may complain of a producer that was refused.
        client.shutdown()
        problem = ""
    except Exception as error:
        problem = f"{type(error).__name__}: {error}"
    # In one write, and in one line.
    sys.stdout.write(f"EFFECT {number} {' '.join(problem.split())}\n")
    sys.stdout.flush()


def main():
    for line in sys.stdin:
        threading.Thread(target=look, args=line.rstrip("\n").split(" ", 2), daemon=True).start()


if __name__ == "__main__":
    main()
