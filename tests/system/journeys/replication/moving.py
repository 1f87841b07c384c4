"""The steps of docs/start/migrate-from-pulsar.md, for any source that has Pulsar's REST API."""

import json

import pulsar
from stage import receive, wait_for

TOPIC, SPREAD = "shop/eu/orders", "shop/eu/spread"


def texts(messages):
    return [message.data().decode() for message in messages]


def numbered(numbers):
    return [f"m{number}" for number in numbers]


def prepare(source, cluster):
    """Leaves a backlog in the source, and a subscription that has acknowledged 30 of its 100 messages."""
    source.admin(f"tenants create shop --allowed-clusters {cluster} --admin-roles boss")
    source.admin("namespaces create shop/eu")
    source.admin("namespaces set-retention shop/eu --time 3h --size 1G")
    source.admin("namespaces grant-permission shop/eu --role till --actions produce")
    source.admin(f"topics create-partitioned-topic {SPREAD} --partitions 3")
    source.admin(f"topics create-subscription {SPREAD} -s 'never read'")
    source.send(SPREAD, numbered(range(30)))
    consumer = source.client.subscribe(TOPIC, "lagging")
    source.send(TOPIC, numbered(range(100)), batch=10)
    consumer.acknowledge_cumulative(receive(consumer, 30)[-1])
    consumer.close()


def start(case, source, on):
    flags = f"--from {source.http} --namespace shop/eu"
    plan = json.loads(on.run(f"migrate plan {flags} --output json"))
    case.assertEqual([(row["topic"], row["partitions"], row["lag"]) for row in plan["topics"]], [(f"persistent://{TOPIC}", 0, 10), (f"persistent://{SPREAD}", 3, 30)])
    case.assertEqual((plan["groups"], "shop" in on.admin("tenants list")), (["lagging", "never read"], False))
    for _ in range(2):
        on.run(f"migrate start {flags}")
    wait_for(lambda: "has caught up" in on.run(f"migrate status {flags}"), lambda: on.run(f"migrate status {flags}"))
    return flags


def check_definitions_and_backlog(case, on):
    case.assertEqual(on.admin("tenants get shop")["adminRoles"], ["boss"])
    case.assertEqual(on.admin("namespaces permissions shop/eu"), {"till": ["produce"]})
    case.assertEqual(on.admin("namespaces get-retention shop/eu"), {"retentionTimeInMinutes": 180, "retentionSizeInMB": 1024})
    consumer = on.client.subscribe(SPREAD, "never read", initial_position=pulsar.InitialPosition.Latest)
    case.assertCountEqual(texts(receive(consumer, 30)), numbered(range(30)))
