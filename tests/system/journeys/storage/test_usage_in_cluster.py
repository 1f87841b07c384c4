"""In a cluster, metered usage equals the clients' own count after planned moves, and a kill loses only unwritten traffic."""

import collections
import json
import unittest

import records
from stage import SOON, Stage, full_run_only, receive, wait_for

TOPIC = "shop/eu/t"
VALUES = [b"x" * 100] * 5
# A Kafka batch has a header of 61 bytes, and this record has 9 bytes around its value.
KAFKA_OVERHEAD = 61 + 9
# A Pulsar entry has 10 bytes for its checksum and a length. Its metadata has a name of one letter, a sequence id and a time.
PULSAR_OVERHEAD = 10 + 3 + 2 + 7
TRAFFIC = ("messagesIn", "bytesIn", "messagesOut", "bytesOut")
WRITE_INTERVAL = 60


class UsageInCluster(unittest.TestCase):
    def setUp(self):
        self.on = on = self.enterContext(Stage())
        self.etcd = on.etcd()
        on.bookie(self.etcd, "b")
        self.start_broker()
        on.admin("tenants create shop")
        on.admin("namespaces create shop/eu")
        records.create(on, "t")
        self.counted = {"shop": collections.Counter(), "public": collections.Counter()}

    def start_broker(self):
        self.on.broker(f"broker {self.etcd} --kafka-port 0 --lease 10 --ensemble 1 --write-quorum 1 --ack-quorum 1")

    def replace_broker(self):
        """Stops the only broker, which owns all topics, once its successor runs."""
        owner = self.on.process
        self.start_broker()
        owner.terminate()
        self.assertEqual(owner.wait(SOON), 0)

    def count(self, tenant, direction, values, overhead):
        self.counted[tenant][f"messages{direction}"] += len(values)
        self.counted[tenant][f"bytes{direction}"] += sum(len(value) + overhead for value in values)

    def exchange(self, consumer):
        """Publishes and consumes with both clients, and counts what they have sent and received."""
        on = self.on
        on.send(TOPIC, VALUES, producer_name="p", batching_enabled=False)
        self.count("shop", "In", VALUES, PULSAR_OVERHEAD)
        messages = receive(consumer, len(VALUES))
        self.count("shop", "Out", [message.data() for message in messages], PULSAR_OVERHEAD)
        consumer.acknowledge_cumulative(messages[-1])
        wait_for(lambda: on.backlog(TOPIC, "s") == 0)

        records.produce(on, "t", VALUES)
        self.count("public", "In", VALUES, KAFKA_OVERHEAD)
        self.count("public", "Out", [value for _, _, value in records.read(on, "t")], KAFKA_OVERHEAD)

    def usage(self):
        """Returns the command's exit code, and the traffic of each tenant."""
        done = self.on.attempt("admin usage --output json")
        totals = [row for row in json.loads(done.stdout)["rows"] if not row["namespace"]]
        return done.returncode, {row["tenant"]: collections.Counter({name: row[name] for name in TRAFFIC}) for row in totals}

    def test_planned_moves_lose_nothing_and_count_nothing_twice(self):
        on = self.on
        consumer = on.client.subscribe(TOPIC, "s")
        self.exchange(consumer)
        for namespace in ("shop/eu", "public/default"):
            on.admin(f"namespaces unload {namespace}")
        self.exchange(consumer)
        consumer.close()
        self.replace_broker()
        consumer = on.client.subscribe(TOPIC, "s")
        self.exchange(consumer)
        consumer.close()
        self.replace_broker()
        self.assertEqual(self.usage(), (0, self.counted))

    @full_run_only
    def test_a_kill_loses_at_most_the_traffic_since_the_last_write_and_is_reported(self):
        on = self.on
        consumer = on.client.subscribe(TOPIC, "s")
        self.exchange(consumer)
        wait_for(lambda: self.usage() == (0, self.counted), self.usage, WRITE_INTERVAL + SOON // 2)
        _, written = self.usage()
        self.exchange(consumer)
        consumer.close()
        on.process.kill()
        self.start_broker()
        wait_for(lambda: "a broker was killed" in on.attempt("admin usage").stderr)
        code, metered = self.usage()
        self.assertEqual(code, 3)
        for tenant, counted in self.counted.items():
            self.assertLessEqual(written[tenant], metered[tenant])
            self.assertLessEqual(metered[tenant], counted)
