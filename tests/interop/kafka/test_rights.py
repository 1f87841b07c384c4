"""SASL and TLS over the broker's own identities, and tenants that are kept apart."""

import time
import unittest

import confluent_kafka as rdkafka
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewPartitions, NewTopic
from site_of_kafka import SOON, Site, refusal, take, values, wait_for

CERTIFICATE = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key -out tls.pem -subj /CN=localhost -addext subjectAltName=DNS:localhost"


def plain(token, namespace="shop/eu"):
    return {"security_protocol": "SASL_PLAINTEXT", "sasl_mechanism": "PLAIN", "sasl_username": namespace, "sasl_password": f"token:{token}"}


class Rights(unittest.TestCase):
    def setUp(self):
        self.on = on = self.enterContext(Site()).secured()
        on.login = plain(on.token_of("shop"))
        on.create("orders")
        on.produce("orders", "a")

    def role(self, name, actions):
        self.on.admin(f"namespaces grant-permission shop/eu --role {name} --actions {actions}")
        return plain(self.on.token_of(name))

    def first_error(self, **settings):
        errors = []
        producer = rdkafka.Producer(self.on.settings(settings | {"error_cb": errors.append}))
        producer.produce("orders", "never")
        wait_for(lambda: producer.poll(0.1) is None or errors)
        producer.purge()
        return errors[0].str()

    def test_each_request_needs_its_right(self):
        on, writer, reader = self.on, self.role("writer", "produce"), self.role("reader", "consume")
        self.assertEqual([on.produce("orders", "b", enable_idempotence=False, **role) for role in (reader, writer)], [["TOPIC_AUTHORIZATION_FAILED"], [1]])
        self.assertEqual(values(on.read("orders", **reader)), ["a", "b"])
        with self.assertRaisesRegex(rdkafka.KafkaException, "AUTHORIZATION_FAILED"):
            on.read("orders", **writer)
        admin = on.kafka_admin(**self.role("user", "produce,consume"))
        shorter = ConfigEntry("retention.ms", "1", incremental_operation=AlterConfigOpType.SET)
        changes = [
            admin.create_topics([NewTopic("more", 1)]),
            admin.create_partitions([NewPartitions("orders", 2)]),
            admin.incremental_alter_configs([ConfigResource("topic", "orders", incremental_configs=[shorter])]),
            admin.delete_records([rdkafka.TopicPartition("orders", 0, 1)]),
            admin.delete_topics(["orders"]),
        ]
        self.assertEqual([refusal(future) for change in changes for future in change.values()], ["TOPIC_AUTHORIZATION_FAILED"] * 5)
        self.assertEqual(refusal(on.kafka_admin(**writer).delete_consumer_groups(["g"])["g"]), "GROUP_AUTHORIZATION_FAILED")
        wait_for(lambda: "kafka DeleteTopics orders in shop/eu" in (on.folder / "log").read_text())

    def test_tenants_see_nothing_of_each_other_and_may_use_the_same_names(self):
        on = self.on
        on.run("admin tenants create rival --allowed-clusters standalone --admin-roles rival")
        on.run("admin namespaces create rival/eu")
        token = on.token_of("rival")
        on.produce("orders", "z", **plain(token, "rival/eu"))
        for login, expected in ((on.login, "a"), (plain(token, "rival/eu"), "z")):
            consumer = on.consumer("billing", **login)
            consumer.subscribe(["orders"])
            self.assertEqual(values(take(consumer, 1)), [expected])
            consumer.commit(asynchronous=False)
        intruder = on.kafka_admin(**plain(token))
        self.assertEqual((intruder.list_topics(timeout=SOON).topics, intruder.list_consumer_groups().result(SOON).valid), ({}, []))
        for topic in ("orders", "absent", "pulsar/kafka/__consumer_offsets"):
            self.assertEqual(intruder.list_topics(topic, SOON).topics[topic].error.name(), "TOPIC_AUTHORIZATION_FAILED")

    def test_a_revoked_grant_stops_a_consumer(self):
        consumer = self.on.consumer(**self.role("reader", "consume"))
        consumer.assign([rdkafka.TopicPartition("orders", 0, 0)])
        take(consumer, 1)
        self.on.admin("namespaces revoke-permission shop/eu --role reader")
        self.on.produce("orders", ["secret"])
        # It may hear first that it has lost its group.
        while (name := consumer.poll(SOON).error().name()) == "GROUP_AUTHORIZATION_FAILED":
            pass
        self.assertEqual(name, "TOPIC_AUTHORIZATION_FAILED")

    def test_wrong_credentials_and_none_are_refused(self):
        self.assertIn("authentication failed", self.first_error(sasl_password="token:wrong"))
        self.assertIn("authentication failed", self.first_error(sasl_mechanism="SCRAM-SHA-256"))
        self.first_error(security_protocol="PLAINTEXT")
        wait_for(lambda: "authentication is required" in (self.on.folder / "log").read_text())
        self.assertEqual(self.on.bounds("orders"), (0, 1))

    def test_a_bearer_token_is_renewed_on_the_same_connection(self):
        on, tokens = self.on, []

        def token(_):
            tokens.append(on.token_of("shop", "--expires-in 4s"))
            return tokens[-1], time.time() + 2, "shop", {"namespace": "shop/eu"}

        on.login = {"security_protocol": "SASL_PLAINTEXT", "sasl_mechanism": "OAUTHBEARER"}
        producer, reports = rdkafka.Producer(on.settings({"oauth_cb": token, "enable_idempotence": True})), []

        def send():
            producer.produce("orders", "v", on_delivery=lambda error, _: reports.append(error))
            return producer.flush(SOON) == 0 and len(tokens) > 4

        wait_for(send)
        self.assertEqual(set(reports), {None})
        self.assertNotIn("expired", (on.folder / "log").read_text())


class Tls(unittest.TestCase):
    def test_clients_stay_on_the_listener_that_they_came_by(self):
        on = self.enterContext(Site())
        on.run(CERTIFICATE, program="openssl")
        on.broker("standalone --tls-cert tls.pem --tls-key tls.key --broker-tls-port 0 --https-port 0 --kafka-tls-port 0 --kafka-tls-advertise localhost")
        on.produce("t", "a")
        on.bootstrap, on.login = on.process.told["kafka-tls"], {"security_protocol": "SSL", "ssl_ca_location": str(on.folder / "tls.pem")}
        self.assertEqual((on.produce("t", "b"), values(on.read("t"))), ([1], ["a", "b"]))
        self.assertEqual([f"{node.host}:{node.port}" for node in on.kafka_admin().list_topics(timeout=SOON).brokers.values()], [on.bootstrap])
