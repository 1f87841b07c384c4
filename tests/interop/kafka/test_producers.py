"""The policies and limits that apply to the producers of every protocol."""

import json
import unittest

import confluent_kafka as rdkafka
import pulsar
from site_of_kafka import SOON, Case, receive, wait_for

TOPICS = "/admin/v2/persistent"


class Producers(Case):
    def namespace(self, name):
        self.on.admin(f"namespaces create public/{name}")
        self.on.admin(f"namespaces set-retention public/{name} --time -1 --size -1")
        return f"public/{name}"

    def require_encryption(self, namespace):
        self.on.text(f"/admin/v2/namespaces/{namespace}/encryptionRequired", True)

    def stats(self, topic):
        return json.loads(self.on.text(f"{TOPICS}/{topic}/stats"))

    def post(self, topic, body):
        return self.on.open(f"/topics/persistent/{topic}", body)

    def test_open_producers_are_refused_once_encryption_is_required(self):
        on, namespace = self.on, self.namespace("secret")
        topic = f"{namespace}/t"
        of_pulsar = on.client.create_producer(topic, send_timeout_millis=1_000)
        of_pulsar.send(b"before")
        of_kafka, errors = rdkafka.Producer(on.settings({"enable_idempotence": False})), []

        def send_with_kafka():
            of_kafka.produce(topic, "text", on_delivery=lambda error, _: errors.append(error and error.name()))
            self.assertEqual(of_kafka.flush(SOON), 0)
            return errors[-1]

        self.assertIsNone(send_with_kafka())
        self.require_encryption(namespace)
        self.assertEqual(wait_for(lambda: self.stats(topic)["publishers"] == [] and send_with_kafka()), "POLICY_VIOLATION")
        with self.assertRaises(pulsar.PulsarException):
            of_pulsar.send(b"after")
        self.assertEqual(self.post(topic, {"messages": [{"payload": "after"}]}).status, 412)
        self.assertEqual(self.stats(topic)["msgInCounter"], 2)

    def test_a_replay_cannot_put_plaintext_into_a_topic_that_requires_encryption(self):
        on, namespace = self.on, self.namespace("target")
        self.require_encryption(namespace)
        on.admin(f"topics create {namespace}/t")
        on.admin("topics create-subscription letters -s s")
        on.send("letters", ["plain"], lambda _: {"properties": {"REAL_TOPIC": f"persistent://{namespace}/t"}})
        answer = on.open(f"{TOPICS}/public/default/letters/subscription/s/replayDeadLetters", {})
        self.assertIn("encrypted messages only", answer.read().decode())
        self.assertEqual((self.stats(f"{namespace}/t")["msgInCounter"], on.backlog("letters", "s")), (0, 1))

    def test_an_unencrypted_dead_letter_stays_in_its_subscription_if_its_topic_requires_encryption(self):
        on, namespace = self.on, self.namespace("letters")
        self.require_encryption(namespace)
        policy = {"maxRedeliverCount": 0, "deadLetterTopic": f"persistent://{namespace}/t"}
        consumer = on.client.subscribe("dying", "s", pulsar.ConsumerType.Shared)
        on.text(f"{TOPICS}/public/default/dying/subscription/s/deadLetterPolicy", policy)
        on.send("dying", ["plain"])

        def is_refused():
            consumer.redeliver_unacknowledged_messages()
            return "encrypted messages only" in (on.folder / "log").read_text() and self.stats(f"{namespace}/t")

        receive(consumer, 1)
        self.assertEqual(wait_for(is_refused)["msgInCounter"], 0)
        self.assertEqual(on.backlog("dying", "s"), 1)

    def test_a_request_over_http_cannot_store_much_more_than_it_carries(self):
        topic = f"{self.namespace('rest')}/t"
        self.assertEqual(self.post(topic, {"producerName": "n" * 256, "messages": [{}]}).status, 200)
        for body in ({"producerName": "n" * 10_000, "messages": [{}] * 1_000}, {"messages": [{}] * 82_001}):
            answer = self.post(topic, body)
            self.assertIn("at most", answer.read().decode())
            self.assertIn(answer.status, (400, 412))
        self.assertEqual(self.stats(topic)["msgInCounter"], 1)

    def test_messages_that_a_backlog_quota_refuses_are_not_stored(self):
        namespace = self.namespace("quota")
        topic = f"{namespace}/t"
        self.on.text(f"/admin/v2/namespaces/{namespace}/backlogQuota", {"limitSize": 5_000, "policy": "producer_exception"})
        self.on.client.subscribe(topic, "s").close()
        codes = []

        def is_refused():
            answer = json.load(self.post(topic, {"messages": [{"payload": "x" * 100}] * 6_000}))
            codes.extend(result["errorCode"] for result in answer["messagePublishResults"])
            return any(codes)

        # The quota is checked at intervals, so the requests follow each other without a pause.
        self.assertTrue(any(is_refused() for _ in range(1_000)))
        self.assertEqual(self.stats(topic)["msgInCounter"], codes.count(0))

    def test_a_refused_message_over_http_leaves_the_others_in_order(self):
        topic = f"{self.namespace('sizes')}/t"
        self.on.admin(f"topics create {topic}")
        self.on.text(f"{TOPICS}/{topic}/maxMessageSize", 1_000)
        wait_for(lambda: b"errorMsg" in self.post(topic, {"messages": [{"payload": "x" * 2_000}]}).read())
        texts = ["first", "x" * 2_000, "third"]
        results = json.load(self.post(topic, {"messages": [{"payload": text} for text in texts]}))["messagePublishResults"]
        self.assertEqual([result["errorCode"] for result in results], [0, 2, 0])
        self.assertEqual(self.on.payloads(topic)[-2:], ["first", "third"])
        self.assertEqual(self.stats(topic)["publishers"], [])


if __name__ == "__main__":
    unittest.main()
