"""A tenant's topics run on the brokers of its pool, and on no other. Its load does not stop another tenant."""

import concurrent.futures
import json
import signal
import unittest
import urllib.error
import urllib.request

from stage import SOON, Stage, full_run_only, wait_for

TOPIC = "persistent://shop/eu/orders"


class BrokerPools(unittest.TestCase):
    def test_a_topic_follows_its_tenants_pool_and_returns_after_a_restart(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        on.bookie(etcd, "b0")
        line = f"broker {etcd} --lease 30 --ensemble 1 --write-quorum 1 --ack-quorum 1"
        gold_line = f"{line} --pool gold --bind 127.0.0.1 --broker-port 0 --http-port 0"
        on.broker(line)
        gold = on.serve(gold_line)
        wait_for(lambda: len(on.admin("brokers list standalone")) == 2)
        on.admin("tenants create shop --allowed-clusters standalone")
        on.admin("namespaces create shop/eu")
        on.admin(f"topics create-subscription {TOPIC} -s s")
        on.send(TOPIC, "a")
        self.assertEqual(on.admin(f"topics lookup {TOPIC}")["httpUrl"], on.http)

        def is_served_by(broker):
            return broker.told["broker"] in on.attempt(f"admin topics lookup {TOPIC} --output json").stdout

        def misplaced():
            return {pool["name"]: pool["brokers"]["elsewhere"] for pool in on.admin("pools list")["pools"]}

        on.admin("tenants set-broker-pool shop --pool gold")
        wait_for(lambda: misplaced() == {"default": 0, "gold": 0}, misplaced)
        self.assertTrue(is_served_by(gold))

        gold.terminate()
        gold.wait()
        reason = "the pool gold has no running broker"
        wait_for(lambda: reason in on.text("/admin/v2/broker-stats/overview?limit=0"))
        why = on.attempt(f"admin topics why {TOPIC}")
        self.assertIn(reason, why.stdout + why.stderr)

        restarted = on.serve(gold_line)
        wait_for(lambda: is_served_by(restarted))
        self.assertEqual(on.payloads(TOPIC), ["a"])


class TwoPools(unittest.TestCase):
    def setUp(self):
        self.on = on = self.enterContext(Stage())
        self.etcd = on.etcd()
        on.bookie(self.etcd, "b0")
        line = f"broker {self.etcd} --lease 30 --ensemble 1 --write-quorum 1 --ack-quorum 1"
        on.broker(line)
        self.gold = on.serve(f"{line} --pool gold --bind 127.0.0.1 --broker-port 0 --http-port 0")
        wait_for(lambda: len(on.admin("brokers list standalone")) == 2)
        on.admin("tenants create shop")

    def test_a_tenants_scrapes_beyond_the_limit_are_refused(self):
        on = self.on
        # The scrapes stay in progress while they wait for this broker's part.
        self.gold.send_signal(signal.SIGSTOP)
        with concurrent.futures.ThreadPoolExecutor(17) as threads:
            scrapes = [threads.submit(on.open, "/admin/v2/tenants/shop/metrics") for _ in range(17)]
            next(concurrent.futures.as_completed(scrapes))
            of_other_tenant = threads.submit(on.open, "/admin/v2/tenants/public/metrics")
            self.gold.send_signal(signal.SIGCONT)
        self.assertEqual(sorted(scrape.result().status for scrape in scrapes), [200] * 16 + [429])
        self.assertEqual(of_other_tenant.result().status, 200)

    def test_only_the_brokers_that_need_a_pools_bookies_fail_their_health_check_without_them(self):
        on = self.on
        own = on.bookie(self.etcd, "own", "--pool gold")
        for layer in ("broker", "bookie"):
            on.admin(f"tenants set-{layer}-pool shop --pool gold")
        on.admin("namespaces create shop/eu")

        def health_of_gold():
            try:
                with urllib.request.urlopen(f"{self.gold.told['http']}/admin/v2/brokers/health", timeout=SOON) as answer:
                    return answer.status
            except urllib.error.HTTPError as refusal:
                with refusal:
                    return refusal.code

        wait_for(lambda: health_of_gold() == 200)
        own.send_signal(signal.SIGSTOP)
        try:
            wait_for(lambda: health_of_gold() == 503)
            self.assertEqual(on.open("/admin/v2/brokers/health").status, 200)
        finally:
            own.send_signal(signal.SIGCONT)

    @full_run_only
    def test_no_publish_fails_beside_a_tenant_that_floods_its_own_pool(self):
        on = self.on
        on.bookie(self.etcd, "own", "--pool gold")
        for layer in ("broker", "bookie"):
            on.admin(f"tenants set-{layer}-pool shop --pool gold")
        on.admin("namespaces create shop/eu")
        on.admin("topics create-subscription quiet -s s")
        producer = on.client.create_producer("quiet")
        flood = on.spawn(f"perf produce {TOPIC} --topics 4 --producers 4 --duration 8 --json --service-url {self.gold.told['broker']}")
        sent = []

        def has_flood_ended():
            # A publish that fails or times out raises an exception.
            for _ in range(10):
                sent.append(str(len(sent)))
                producer.send(sent[-1].encode())
            return flood.poll() is not None

        wait_for(has_flood_ended)
        summary, errors = flood.communicate(timeout=SOON)
        self.assertEqual(flood.returncode, 0, errors)
        self.assertGreater(json.loads(summary)["messages"], len(sent))
        self.assertEqual(on.payloads("quiet"), sent)
