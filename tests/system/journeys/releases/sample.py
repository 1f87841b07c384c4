"""Stores a sample of everything that users keep in a standalone, and unpacks the samples of earlier releases.

usage: python -m releases.sample RELEASE    MAGNETAR_BIN names the release's binary.

The sample is written to tests/system/journeys/releases/data/RELEASE.tar.zst. It is the standalone's folder as SIGKILL left it. The samples
of earlier releases stay as they are, so add to what `store` writes and never change it.
"""

import json
import sys
import tarfile

import channels
import confluent_kafka as rdkafka
import pika
import pulsar
import records
import zstandard
from pulsar.schema import AvroSchema, Integer, Record, String
from stage import ROOT, SOON, Stage, receive, wait_for

sys.path += [str(ROOT / "tests/interop/openwire"), str(ROOT / "tests/interop/rocketmq")]
from site_of_openwire import java, url_of
from site_of_rocketmq import Client as RocketMqClient

SAMPLES = ROOT / "tests/system/journeys/releases/data"
STANDALONE = "standalone --data-dir data --kafka-port 0 --amqp-port 0 --rocketmq-port 0"

SPACE = "acme/orders"
NUMBERS = range(200)
UNACKNOWLEDGED = [number for number in NUMBERS if number % 3 == 0]
FOREVER = {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}
TTL_SECONDS = 8_640_000
WITH_HOLES = {"consumer_type": pulsar.ConsumerType.Shared, "batch_index_ack_enabled": True}
FIRST_TIMESTAMP = 1_700_000_000_000
QUEUE_ARGUMENTS = {"x-max-priority": 5, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "failed"}
# This many messages of 64 KiB make the bookie adopt journal segments as entry logs.
BULK_MESSAGES = 3_000
REGISTRY = "/schema-registry/public/default"
FIELDS = [{"name": "id", "type": "long"}, {"name": "note", "type": "string", "default": ""}]
PASSWORD = "a sample passphrase"
STORAGE_QUOTA = 5 << 30


class User(Record):
    name = String()
    age = Integer()


def unpack(release, folder):
    """Unpacks a sample, and returns the Unix time at which it was stored."""
    with zstandard.open(SAMPLES / f"{release}.tar.zst") as stream, tarfile.open(fileobj=stream, mode="r|") as archive:
        archive.extractall(folder, filter="data")
        return max(member.mtime for member in archive.getmembers())


def amqp_channel(on):
    return channels.confirming(on.enter_context(channels.connect(on)))


def subscribe(on, topic, subscription, **options):
    return on.client.subscribe(f"{SPACE}/{topic}", subscription, initial_position=pulsar.InitialPosition.Earliest, **options)


def store_pulsar(on):
    on.admin("tenants create acme --admin-roles ann --allowed-clusters standalone")
    on.admin(f"namespaces create {SPACE}")
    on.text(f"/admin/v2/namespaces/{SPACE}/retention", FOREVER)
    on.text(f"/admin/v2/namespaces/{SPACE}/messageTTL", TTL_SECONDS)
    on.admin(f"topics create-partitioned-topic {SPACE}/parts -p 3")
    for topic, batch in (("plain", 0), ("parts", 10)):
        consumer = subscribe(on, topic, "holes", **WITH_HOLES)
        on.send(
            f"{SPACE}/{topic}", [str(number) for number in NUMBERS], batch=batch, compression_type=pulsar.CompressionType.ZSTD,
            each=lambda number: {"partition_key": f"k{number % 7}", "properties": {"stadt": "Köln"}})
        for message in receive(consumer, len(NUMBERS)):
            if int(message.data()) not in UNACKNOWLEDGED:
                consumer.acknowledge(message)
        # Closing sends the acknowledgements that the client holds back, and unloading makes them durable.
        consumer.close()
        on.admin(f"topics unload {SPACE}/{topic}")

    subscribe(on, "avro", "s").close()
    on.send(f"{SPACE}/avro", [User(name=f"n{age}", age=age) for age in range(20)], schema=AvroSchema(User))
    subscribe(on, "late", "s", consumer_type=pulsar.ConsumerType.Shared).close()
    on.send(f"{SPACE}/late", ["due"], lambda _: {"deliver_at": FIRST_TIMESTAMP})
    on.send(f"{SPACE}/keys", [str(number) for number in range(60)], lambda number: {"partition_key": f"k{number % 4}"})
    on.admin(f"topics compact {SPACE}/keys")
    wait_for(lambda: on.admin(f"topics compaction-status {SPACE}/keys")["status"] == "SUCCESS")


def store_kafka_and_scalable_topics(on):
    records.create(on, "records", 2, {"retention.ms": "-1"})
    producer = rdkafka.Producer(records.settings(on) | {"enable.idempotence": True, "compression.type": "lz4", "batch.num.messages": 7})
    for number in NUMBERS:
        producer.produce("records", str(number), f"k{number}", number % 2, headers=[("h", b"\xff\x00")], timestamp=FIRST_TIMESTAMP + number)
    assert producer.flush(SOON) == 0
    with records.consumer(on, "billing") as group:
        group.commit(offsets=[rdkafka.TopicPartition("records", 0, 42), rdkafka.TopicPartition("records", 1, 7)], asynchronous=False)
    on.admin(f"namespaces grant-permission {SPACE} --role clerk --actions consume")
    for line in ("create", "set-auto-scale-policy --disable", "split-segment --segment-id 0"):
        on.run(f"admin scalable-topics {line} {SPACE}/elastic")


def store_transactions(on):
    records.create(on, "payments", 1, {"retention.ms": "-1"})
    producer = rdkafka.Producer(records.settings(on) | {"transactional.id": "payer", "transaction.timeout.ms": 60_000})
    producer.init_transactions(SOON)
    # The last transaction stays open.
    on.callback(lambda: producer)
    for value, end in (("kept", producer.commit_transaction), ("aborted", producer.abort_transaction), ("kept too", producer.commit_transaction), ("open", producer.flush)):
        producer.begin_transaction()
        producer.produce("payments", value)
        assert producer.flush(SOON) == 0
        end(SOON)


def store_queues(on):
    channel = amqp_channel(on)
    channel.exchange_declare("shop", "topic", durable=True)
    channel.queue_declare("failed", durable=True)
    channel.queue_declare("jobs", durable=True, arguments=QUEUE_ARGUMENTS)
    channel.queue_bind("jobs", "shop", "order.#")
    for number in range(12):
        channel.basic_publish("shop", "order.new", str(number), pika.BasicProperties(delivery_mode=2, priority=number % 2 * 4, headers={"n": number}))
    channel.basic_ack(channel.basic_get("jobs")[0].delivery_tag)
    channel.basic_reject(channel.basic_get("jobs")[0].delivery_tag, requeue=False)
    wait_for(lambda: on.backlog("jobs", "amqp") == 10)
    channel.queue_declare("short", durable=True)
    assert on.call("any", "PUT", "/api/policies/%2F/short", {"pattern": "^short$", "definition": {"max-length": 2}})[0] == 201
    channel.connection.close()
    on.admin("topics unload jobs")

    with RocketMqClient(on.process) as client:
        client.create("tagged")
        on.text("/admin/v2/persistent/public/default/tagged/retention", FOREVER)
        for number in range(10):
            client.send("tagged", f"rocket-{number};", TAGS=f"t{number % 2}")
        client.commit("tagged", 4)
    on.admin("topics unload tagged")


def store_access(on):
    (on.folder / "password").write_text(f"{PASSWORD}\n")
    on.run("admin users create till --new-password-file password")
    on.run("admin rules add public/default --role till --operation read --resource topic --prefix rec")
    for count in (1, 2):
        on.text(f"{REGISTRY}/subjects/records-value/versions", {"schema": json.dumps({"type": "record", "name": "R", "fields": FIELDS[:count]})})
    on.admin("topics create-subscription resting -s s")
    on.admin("readers pause resting s")


def store_objects_and_bulk(on, bulk_messages):
    on.admin(f"topics create {SPACE}/cold")
    on.admin(f"topics set-offload-policies {SPACE}/cold --size 0 --lag 0s")
    on.send(f"{SPACE}/cold", [str(number) for number in NUMBERS])
    on.admin(f"topics unload {SPACE}/cold")
    wait_for(lambda: on.admin(f"topics stats-internal {SPACE}/cold")["ledgers"][0].get("bookkeeperDeleted"))
    on.run("backup create")
    on.send(f"{SPACE}/bulk", [str(number).ljust(64 << 10) for number in range(bulk_messages)])


def run_jms(on, action):
    """Returns the lines that JmsSample.java prints."""
    source = ROOT / "tests/system/journeys/releases/JmsSample.java"
    return on.run(java(source, f"{action} {url_of(on.process)}"), program="java").splitlines()


def store_jms_and_schedules(on):
    """Comes last, so that the scheduled messages are still held when the standalone is killed."""
    on.admin(f"tenants set-limits acme --max-storage-bytes {STORAGE_QUOTA}")
    run_jms(on, "store")
    with RocketMqClient(on.process) as client:
        client.send("tagged", "held;", TAGS="held", TIMER_DELAY_SEC=15)


def store(on, bulk_messages, with_jms=True):
    """Fills a new standalone in the stage's folder, and kills it."""
    (on.folder / "objects").mkdir()
    on.broker(f"{STANDALONE} --object-store {on.folder}/objects --openwire-port 0")
    for part in (store_pulsar, store_kafka_and_scalable_topics, store_transactions, store_queues, store_access):
        part(on)
    store_objects_and_bulk(on, bulk_messages)
    if with_jms:
        store_jms_and_schedules(on)
    on.process.kill()
    on.process.wait()


def main():
    (release,) = sys.argv[1:]
    with Stage() as on:
        store(on, BULK_MESSAGES)
        with zstandard.open(SAMPLES / f"{release}.tar.zst", "xb") as stream, tarfile.open(fileobj=stream, mode="w|") as archive:
            for name in ("data", "objects"):
                archive.add(on.folder / name, name)


if __name__ == "__main__":
    main()
