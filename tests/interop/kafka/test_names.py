"""Names that users choose cannot forge a log line, and control characters are refused in new subscriptions."""

import socket

import pulsar
from site_of_kafka import SOON, Case, wait_for
from wire import frame

FORGED = '2026-01-01T00:00:00.000000Z  INFO audit: role="root" call="DELETE /admin/v2/tenants/public" outcome=204'
DEAD = "persistent://public/default/dead"
BAD_NAMES = [f"x\n{FORGED}\n", "\x1b[2J", "n" * 1025]


class Names(Case):
    def test_a_new_subscription_with_a_bad_name_is_refused(self):
        client = self.on.client
        for name in BAD_NAMES:
            with self.subTest(name[:8]):
                with self.assertRaises(pulsar.NotAllowedError):
                    client.subscribe("t", name)
                with self.assertRaises(pulsar.NotAllowedError):
                    client.create_reader("t", pulsar.MessageId.earliest, subscription_role_prefix=name)
        self.assertEqual(self.on.admin("topics subscriptions t"), [])

    def test_the_admin_api_accepts_a_bad_name_except_to_create_a_subscription(self):
        self.on.admin("topics create rest")
        self.assertIn("no control characters", self.on.attempt("admin topics create-subscription rest -s 'a\nb'").stderr)
        self.assertEqual(self.on.open("/admin/v2/persistent/public/default/rest/subscription/a%0Ab/properties").status, 404)

    def test_a_name_cannot_start_a_line_of_the_log(self):
        # A line separator is not a control character, so the name is accepted. The line about a dead letter repeats it.
        on, name = self.on, f"x\u2028{FORGED}\u2028"
        on.text("/admin/v2/persistent/public/default/logged/deadLetterPolicy", {"maxRedeliverCount": 0, "deadLetterTopic": DEAD})
        consumer = on.client.subscribe("logged", name, pulsar.ConsumerType.Shared)
        on.send("logged", ["m"])
        consumer.receive(SOON * 1000)
        consumer.redeliver_unacknowledged_messages()
        log = on.folder / "log"
        wait_for(lambda: FORGED in log.read_text())
        self.assertNotIn(FORGED, log.read_text().splitlines())

    def test_a_client_on_pulsars_port_is_named_in_the_log(self):
        with socket.create_connection(self.on.service.removeprefix("pulsar://").split(":"), SOON) as wrong:
            wrong.sendall(frame(18, 0, b""))
            wait_for(lambda: "Kafka clients must use the port set by --kafka-port" in (self.on.folder / "log").read_text())
