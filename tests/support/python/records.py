"""Writes and reads records with Kafka's official C client."""

import confluent_kafka as rdkafka
from confluent_kafka import admin
from stage import SOON, wait_for


def settings(on):
    return {"bootstrap.servers": on.process.told["kafka"], "log_level": 0}


def create(on, topic, partitions=1, config=None):
    client = admin.AdminClient(settings(on))
    client.create_topics([admin.NewTopic(topic, partitions, config=config or {})])[topic].result(SOON)


def produce(on, topic, values, partitions=(0,)):
    """Sends each value to each partition, in a batch of its own."""
    producer, errors = rdkafka.Producer(settings(on) | {"enable.idempotence": True, "linger.ms": 0}), []
    for value in values:
        for partition in partitions:
            producer.produce(topic, value, partition=partition, on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(SOON) == 0 and not any(errors), errors


def consumer(on, group="unused", config=None):
    own = {"group.id": group, "enable.auto.commit": False, "enable.partition.eof": True}
    return rdkafka.Consumer(settings(on) | own | (config or {}))


def read(on, topic, partitions=(0,), seconds=SOON, config=None):
    """Returns the partition, the offset and the value of every committed record."""
    reader, found, ended = consumer(on, config=config), [], set()
    reader.assign([rdkafka.TopicPartition(topic, partition, rdkafka.OFFSET_BEGINNING) for partition in partitions])

    def has_ended():
        for record in reader.consume(10_000, 0.1):
            if not record.error():
                found.append((record.partition(), record.offset(), record.value()))
            elif record.error().code() == rdkafka.KafkaError._PARTITION_EOF:
                ended.add(record.partition())
        return ended == set(partitions)

    wait_for(has_ended, lambda: f"{len(found)} records arrived, and partitions {ended} ended", seconds)
    reader.close()
    return sorted(found)


def watermarks(on, topic):
    reader = consumer(on)
    found = reader.get_watermark_offsets(rdkafka.TopicPartition(topic, 0), SOON)
    reader.close()
    return found
