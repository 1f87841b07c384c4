"""Metered usage equals the clients' own count after a move, a restart and a deletion, and a kill is reported."""

import csv
import json
import unittest

import records
from stage import SOON, Stage, metric, receive, scrape, wait_for

STANDALONE = "standalone --kafka-port 0 --object-store store"
VALUES = [b"x" * 100] * 5
# A Kafka batch has a header of 61 bytes, and this record has 9 bytes around its value.
BATCH_BYTES = 61 + 9 + 100
TRAFFIC = ("messagesIn", "bytesIn", "messagesOut", "bytesOut")


class Usage(unittest.TestCase):
    def setUp(self):
        self.on = self.enterContext(Stage())
        self.on.broker(STANDALONE)

    def restart(self, stop):
        stop()
        self.on.process.wait(SOON)
        self.on.broker(STANDALONE)

    def rows(self, tenant):
        return self.on.admin(f"usage {tenant}")["rows"]

    def test_a_batch_that_does_not_fit_into_a_fetch_response_counts_once(self):
        on = self.on
        records.create(on, "t")
        records.produce(on, "t", VALUES * 2)
        self.assertEqual(len(records.read(on, "t", config={"max.partition.fetch.bytes": BATCH_BYTES * 3 // 2})), 10)
        metrics = scrape(on.process)
        self.assertEqual([metric(metrics, f"magnetar_usage_out_{unit}_total") for unit in ("messages", "bytes")], [10, 10 * BATCH_BYTES])

    def test_offloaded_ledgers_count_as_stored(self):
        on = self.on
        on.admin("namespaces set-offload-policies public/default --size 0 --lag 0")
        on.admin("topics create-subscription t -s s")
        on.send("t", VALUES)
        on.admin("topics unload t")

        def ledger():
            return on.admin("topics stats-internal t")["ledgers"][0]

        wait_for(lambda: ledger().get("bookkeeperDeleted"), ledger)
        size = ledger()["size"]
        self.restart(on.process.terminate)
        wait_for(lambda: self.rows("public")[0]["storedBytes"] == size, lambda: self.rows("public"))

    def test_usage_survives_a_move_a_deletion_and_a_restart(self):
        on = self.on
        records.create(on, "t")
        records.produce(on, "t", VALUES)
        on.admin("namespaces unload public/default")
        records.produce(on, "t", VALUES)
        self.assertEqual(len(records.read(on, "t")), 10)
        self.assertEqual(metric(scrape(on.process, "/metrics/summary"), "magnetar_usage_in_messages_total"), 10)

        on.admin("tenants create 007")
        on.admin("namespaces create 007/gone")
        consumer = on.client.subscribe("007/gone/t", "s")
        on.send("007/gone/t", VALUES)
        receive(consumer, len(VALUES))
        consumer.close()
        on.admin("namespaces delete 007/gone --force")

        self.restart(on.process.terminate)
        for row in self.rows("public"):
            self.assertEqual([row[name] for name in TRAFFIC], [10, 10 * BATCH_BYTES] * 2)
        wait_for(lambda: self.rows("public")[0]["storedBytes"] >= 10 * BATCH_BYTES)
        total, gone = csv.DictReader(on.run("admin usage 007 --csv").splitlines())
        self.assertEqual((total["tenant"], gone["namespace"]), ("'007", "'007/gone"))
        self.assertEqual((gone["messagesIn"], gone["messagesOut"], gone["bytesOut"]), ("5", "5", gone["bytesIn"]))

        records.produce(on, "t", VALUES)
        self.restart(on.process.kill)
        done = on.attempt("admin usage public --output json")
        total = json.loads(done.stdout)["rows"][0]
        self.assertEqual((done.returncode, total["isComplete"]), (3, False))
        self.assertIn("a broker was killed", done.stderr)
        self.assertIn(total["messagesIn"], range(10, 16))
