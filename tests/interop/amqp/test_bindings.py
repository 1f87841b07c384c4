"""Each binding has its own record. MAGNETAR_TEST_FULL asks for 100,000 bindings on one queue."""

import concurrent.futures
import json
import os
import signal
import sys

from site_of_amqp import STANDALONE, Case, Stage, url_of, wait_for
from stage import ROOT, metric

sys.path.append(str(ROOT / "tests/system/journeys"))
from releases import sample

# An earlier release refused the 2,209th binding at the latest.
MANY = 100_000 if os.environ.get("MAGNETAR_TEST_FULL") else 3_000
CONNECTIONS = 10


class Bindings(Case):
    def setUp(self):
        self.on = self.enterContext(Stage())
        self.line = f"{STANDALONE} --data-dir data --memory 1GiB --object-store {self.enterContext(Stage()).folder}"

    def start(self):
        self.url = url_of(self.on.broker(self.line).process)
        return self.channel()

    def restart(self, how):
        self.on.process.send_signal(how)
        self.on.process.wait()
        return self.start()

    def records(self):
        return metric(self.on.text("/metrics/"), 'magnetar_account_objects{tenant="public",kind="bindings"')

    def routed(self, channel, queue, keys, exchange="amq.topic"):
        for key in keys:
            self.send(channel, key, [key], exchange)
        return self.drain(channel, queue)

    def test_a_queue_has_many_bindings_which_survive_a_crash_and_end_with_it(self):
        self.start().queue_declare("chat", durable=True)

        def bind(first):
            channel = self.channel()
            for user in range(first, MANY, CONNECTIONS):
                channel.queue_bind("chat", "amq.topic", f"user.{user}.*")

        with concurrent.futures.ThreadPoolExecutor(CONNECTIONS) as pool:
            list(pool.map(bind, range(CONNECTIONS)))
        channel = self.restart(signal.SIGKILL)
        channel.queue_unbind("chat", "amq.topic", "user.1.*")
        keys = [f"user.{user}.online" for user in (0, 1, MANY - 1, MANY)]
        self.assertEqual(self.routed(channel, "chat", keys), [keys[0], keys[2]])
        self.assertEqual(len(json.loads(self.on.text("/api/definitions"))["bindings"]), MANY - 1)
        channel.queue_delete("chat")
        channel.queue_declare("chat", durable=True)
        self.assertEqual(self.routed(channel, "chat", keys), [])
        wait_for(lambda: self.records() == 0)

    def test_embedded_bindings_move_into_their_own_records_at_their_queues_next_change(self):
        sample.unpack("6abd530", self.on.folder)
        self.line = f"{STANDALONE} --data-dir data --object-store {self.on.folder}/objects"
        channel = self.start()
        channel.queue_purge("jobs")
        self.assertEqual((self.routed(channel, "jobs", ["order.old", "new"], "shop"), self.records()), (["order.old"], 0))
        channel.queue_bind("jobs", "shop", "new")
        self.assertEqual(self.records(), 2)
        channel = self.restart(signal.SIGKILL)
        # The kill may have lost the last acknowledgement.
        channel.queue_purge("jobs")
        self.assertEqual(self.routed(channel, "jobs", ["order.old", "new"], "shop"), ["order.old", "new"])
        channel.queue_unbind("jobs", "shop", "order.#")
        self.assertEqual(self.routed(channel, "jobs", ["order.old", "new"], "shop"), ["new"])

    def test_the_restore_of_one_queue_needs_its_dead_letter_target_and_names_its_ended_bindings(self):
        channel = self.start()
        for exchange in ("source", "dead"):
            channel.exchange_declare(exchange, "fanout", durable=True)
        channel.queue_bind(queue := self.queue(channel, dead_letter_exchange="dead"), "source")
        self.send(channel, queue, ["kept"])
        self.on.run("backup create")
        channel.queue_delete(queue)
        for exchange in ("source", "dead"):
            channel.exchange_delete(exchange)
        restore = f"backup restore latest --topic {queue}"
        self.assertIn("dead-letter exchange 'dead'", self.on.attempt(restore).stderr)
        channel.exchange_declare("dead", "fanout", durable=True)
        channel.queue_bind(self.queue(channel), "dead")
        done = self.on.attempt(restore)
        self.assertIn("exchange 'source' was deleted", done.stdout + done.stderr)
        self.assertEqual(self.drain(channel, queue), ["kept"])

    def test_a_route_that_takes_several_turns_reaches_each_matching_queue_once(self):
        channel = self.start()
        channel.exchange_declare("first", "fanout")
        for queue in ("matching", "other"):
            channel.queue_declare(queue)
        # The search visits more nodes than one turn allows.
        for number in range(40):
            channel.queue_bind("other", "amq.topic", f"*.{'#.' * number}{'a.#.' * 40}never")
            channel.queue_bind("matching", "amq.topic", f"#.{'*.' * number}last")
        channel.exchange_bind("amq.topic", "first")
        channel.exchange_bind("first", "amq.topic", "#")
        key = "a." * 100 + "last"
        self.assertEqual(self.routed(channel, "matching", [key], "first"), [key])
        self.assertEqual(self.count(channel, "other"), 0)
