"""Messages that one broker stores in the topics of another, with TLS and authentication between the two.

MAGNETAR_OTHER_BIN names another release for the second broker, as during a rolling upgrade.
"""

import concurrent.futures
import json
import os
import subprocess
import unittest
import urllib.request

import pulsar
from site_of_kafka import SOON, Site, receive, wait_for
from stage import BINARY

AUTHORITY = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ca.key -out ca.pem -subj /CN=authority"
CERTIFICATE = (
    "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout member.key -out member.pem -subj /CN=member "
    "-CA ca.pem -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
)
TLS = "--tls-cert member.pem --tls-key member.key --tls-ca ca.pem"
AUTH = "--auth-token-secret secret.key --superusers root --auth-own-token root.jwt"
BUNDLE = "0x00000000_0xffffffff"


class Relay(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.on = on = cls.enterClassContext(Site())
        on.run(AUTHORITY, program="openssl")
        on.run(CERTIFICATE, program="openssl")
        on.run("token keys . --algorithm HS256")
        on.token, on.variables["MAGNETAR_TOKEN_FILE"] = on.token_of("root"), "root.jwt"
        etcd = on.etcd()
        on.serve(f"bookie {etcd} --bind 127.0.0.1 --http-port 0 --port 0 --bookie-id b --journal-dir j --ledger-dir l {TLS}")
        line = f"broker {etcd} --ensemble 1 --write-quorum 1 --ack-quorum 1 --lease 20 --broker-tls-port 0 --https-port 0 {TLS} {AUTH}"
        on.broker(line)
        other = os.environ.get("MAGNETAR_OTHER_BIN", BINARY)
        process = on.spawn(f"{line} --bind 127.0.0.1 --broker-port 0 --http-port 0 --kafka-port 0", other, subprocess.DEVNULL)
        cls.here = on.http
        cls.there = dict(word.split("=", 1) for word in process.stdout.readline().split() if "=" in word)["http"]
        wait_for(lambda: len(on.admin("brokers list standalone")) == 2)

    def call(self, method, path, body=None, broker=None):
        headers = {"authorization": f"Bearer {self.on.token}", "x-requested-with": "test", "content-type": "application/json"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request((broker or self.here) + path, data, headers, method=method)
        with urllib.request.urlopen(request, timeout=SOON) as answer:
            return json.loads(answer.read() or "null")

    def namespace(self, name, owner):
        """Creates a namespace of one bundle that keeps its messages, and gives it to a broker."""
        namespace = f"public/{name}"
        self.call("PUT", f"/admin/v2/namespaces/{namespace}", {"bundles": {"numBundles": 1}})
        self.call("POST", f"/admin/v2/namespaces/{namespace}/retention", {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1})
        self.move(namespace, owner)
        return namespace

    def move(self, namespace, broker):
        if self.call("GET", f"/lookup/v2/topic/persistent/{namespace}/t")["httpUrl"] != broker:
            destination = broker.removeprefix("http://")
            self.call("PUT", f"/admin/v2/namespaces/{namespace}/{BUNDLE}/unload?destinationBroker={destination}")

    def publish(self, topic, texts, broker=None, **fields):
        body = {"messages": [{"payload": text} for text in texts], **fields}
        results = self.call("POST", f"/topics/persistent/{topic}", body, broker)["messagePublishResults"]
        self.assertEqual([result.get("errorMsg") for result in results], [None] * len(texts))

    def stored(self, topic):
        reader, texts = self.on.client.create_reader(topic, pulsar.MessageId.earliest), []
        while reader.has_message_available():
            texts.append(reader.read_next(SOON * 1000).data().decode())
        reader.close()
        return texts

    def test_messages_keep_their_order_while_their_topic_moves(self):
        namespace = self.namespace("moving", self.there)
        texts = [str(number) for number in range(6_000)]
        self.publish(f"{namespace}/t", texts[:1])
        with concurrent.futures.ThreadPoolExecutor() as pool:
            publishing = pool.submit(self.publish, f"{namespace}/t", texts[1:])
            for broker in (self.here, self.there, self.here, self.there):
                self.move(namespace, broker)
            publishing.result()
        self.assertEqual(self.stored(f"{namespace}/t"), texts)

    def test_each_broker_publishes_for_the_other_and_leaves_the_topic_unused(self):
        for name, entry, owner in (("out", self.here, self.there), ("in", self.there, self.here)):
            topic = f"{self.namespace(name, owner)}/t"
            self.publish(topic, ["a", "b"], entry)
            self.assertEqual(self.call("GET", f"/admin/v2/persistent/{topic}/stats")["publishers"], [])
            self.assertEqual(self.stored(topic), ["a", "b"])

    def test_a_topic_without_an_owner_gets_one(self):
        for number in range(4):
            self.call("PUT", f"/admin/v2/namespaces/public/free-{number}", {"bundles": {"numBundles": 1}})
            self.publish(f"public/free-{number}/t", ["a"], (self.here, self.there)[number % 2])

    def test_a_message_with_a_schema_passes_an_owner_that_enforces_schemas(self):
        namespace = self.namespace("typed", self.there)
        self.call("POST", f"/admin/v2/namespaces/{namespace}/schemaValidationEnforced", True)
        schema = json.dumps({"type": "STRING", "schema": "", "properties": {}})
        self.publish(f"{namespace}/t", ["a"], valueSchema=schema)
        self.publish(f"{namespace}/t", ["b"], schemaVersion=0)
        self.assertEqual(self.stored(f"{namespace}/t"), ["a", "b"])
        self.assertEqual(self.call("GET", f"/admin/v2/schemas/{namespace}/t/schema")["version"], 0)

    def test_dead_letters_reach_another_broker_in_order_where_clients_may_create_no_subscription(self):
        source, target = f"{self.namespace('source', self.here)}/t", self.namespace("target", self.there)
        self.call("POST", f"/admin/v2/namespaces/{target}/autoSubscriptionCreation", {"allowAutoSubscriptionCreation": False})
        policy = {"maxRedeliverCount": 0, "deadLetterTopic": f"persistent://{target}/t"}
        self.call("POST", f"/admin/v2/persistent/{source}/subscription/s/deadLetterPolicy", policy)
        consumer = self.on.client.subscribe(source, "s", pulsar.ConsumerType.Shared)
        texts = [str(number) for number in range(300)]
        self.publish(source, texts)
        receive(consumer, len(texts))
        consumer.redeliver_unacknowledged_messages()
        wait_for(lambda: self.on.backlog(source, "s") == 0)
        self.assertEqual(self.on.backlog(f"{target}/t", "dead-letters"), len(texts))
        self.assertEqual(self.stored(f"{target}/t"), texts)


if __name__ == "__main__":
    unittest.main()
