"""A cap on a tenant's replicas reaches the subscriptions of a topic that stays loaded."""

import base64
import json
import unittest
import urllib.request

from stage import SOON, Stage, receive, wait_for

BOOKIES = ("first-bookie", "second-bookie")


def ensemble_sizes_of_cursors(on):
    """Returns the number of bookies that the record of each ledger of the topic's cursors names."""
    keys = {"key": base64.b64encode(b"/ledgers/").decode(), "range_end": base64.b64encode(b"/ledgers0").decode()}
    with urllib.request.urlopen(f"{on.etcd_url}/v3/kv/range", json.dumps(keys).encode(), SOON) as response:
        stored = [base64.b64decode(pair.get("value", "")) for pair in json.load(response)["kvs"]]
    of_cursors = [record for record in stored if b"pulsar/cursor" in record and b"persistent/capped" in record]
    return [sum(name.encode() in record for name in BOOKIES) for record in of_cursors]


class ReplicaCap(unittest.TestCase):
    def test_an_open_subscription_leaves_a_ledger_that_exceeds_the_cap(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        for name in BOOKIES:
            on.bookie(etcd, name)
        on.broker(f"broker {etcd} --lease 30 --ensemble 2 --write-quorum 2 --ack-quorum 2")
        consumer = on.client.subscribe("capped", "s")

        def sizes_after_an_acknowledgement():
            on.send("capped", ["x"])
            consumer.acknowledge(receive(consumer, 1)[0])
            return ensemble_sizes_of_cursors(on)

        wait_for(lambda: sizes_after_an_acknowledgement() == [2], sizes_after_an_acknowledgement)
        on.admin("tenants set-limits public --max-replicas 1")
        wait_for(lambda: sizes_after_an_acknowledgement() == [1], sizes_after_an_acknowledgement)
