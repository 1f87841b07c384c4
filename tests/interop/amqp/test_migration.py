"""`magnetar migrate queues` moves the backlog of a running RabbitMQ."""

import json
import signal

import pika
from rabbit import Rabbit
from site_of_amqp import STANDALONE, Case, Stage, password_of, url_of, wait_for


class Migration(Case):
    @classmethod
    def setUpClass(cls):
        cls.rabbit = cls.enterClassContext(Rabbit()).start()
        cls.target = cls.enterClassContext(Stage()).broker(f"{STANDALONE} --amqp-max-message-size 1MiB")
        (cls.target.folder / "rabbit.txt").write_text(password_of("admin"))

    def channels(self):
        """Returns a channel of RabbitMQ, and one of Magnetar."""
        return self.channel(url_of(self.rabbit.process, login=f"admin:{password_of('admin')}")), self.channel(url_of(self.target.process))

    def line(self, flags):
        urls = f"--from amqp://{self.rabbit.process.told['amqp']} --to amqp://{self.target.process.told['amqp']}"
        return f"migrate queues {urls} --source-user admin --source-password-file rabbit.txt --output json {flags}"

    def move(self, flags):
        """Returns the exit code, the rows of the queues by their names, and the other problems."""
        done = self.target.attempt(self.line(flags))
        report = json.loads(done.stdout)
        return done.returncode, {row["queue"]: row for row in report["queues"]}, report.get("problems")

    def test_an_interruption_repeats_no_message_of_a_quorum_queue(self):
        """RabbitMQ dropped all but 33 acknowledgements of the last batch when the channel was closed."""
        old, new = self.channels()
        for side in (old, new):
            side.queue_declare("jobs", durable=True, arguments={"x-queue-type": "quorum"})
        self.addCleanup(old.queue_delete, "jobs")
        self.send(old.connection.channel(), "jobs", range(1_200))
        wait_for(lambda: self.count(old, "jobs") == 1_200)
        for moved in (100, 500):
            run = self.target.spawn(self.line("--queue jobs"))
            wait_for(lambda run=run, moved=moved: self.count(new, "jobs") > moved or run.poll() is not None)
            run.send_signal(signal.SIGINT)
            run.wait()
        self.assertEqual(self.move("--queue jobs")[0], 0)
        self.assertEqual(self.count(new, "jobs"), 1_200)

    def test_a_message_that_a_client_holds_is_counted_as_left(self):
        old, _ = self.channels()
        old.queue_declare("held", durable=True)
        self.addCleanup(old.queue_delete, "held")
        self.send(old, "held", "a")
        tag = old.basic_get("held")[0].delivery_tag
        flags = f"--queue held --source-api {self.rabbit.http}"
        code, rows, _ = self.move(flags)
        self.assertEqual((code, rows["held"]["left"]), (1, 1))
        old.basic_ack(tag)
        self.assertEqual(self.move(flags)[0], 0)

    def test_each_confirmed_message_moves_once_and_the_others_stay(self):
        old, new = self.channels()
        old.queue_declare("events", durable=True, arguments={"x-queue-type": "stream"})
        old.queue_declare("copies", durable=True, arguments={"x-queue-type": "quorum", "x-single-active-consumer": True})
        for name in ("orders", "undeclared", "full"):
            old.queue_declare(name, durable=True, auto_delete=name == "full", arguments={"x-queue-type": "quorum" if name == "orders" else "classic"})
        for name, arguments in {"orders": {}, "copies": {}, "full": {"x-max-length": 2, "x-overflow": "reject-publish"}}.items():
            new.queue_declare(name, durable=True, arguments=arguments)
        large = "x" * 300_000
        old.basic_publish("", "orders", large, pika.BasicProperties(correlation_id="c", user_id="admin", headers={"CC": ["copies"], "amount": 7}))
        self.send(old, "orders", ["y" * (2 << 20), "", *range(600)])
        self.send(old, "undeclared", "a")
        self.send(old, "full", "abc")

        code, rows, problems = self.move(f"--source-api {self.rabbit.http}")
        self.assertEqual({name: row["moved"] for name, row in rows.items()}, {"orders": 602, "copies": 1, "undeclared": 0, "full": 2})
        self.assertEqual((code, rows["copies"]["problem"], rows["undeclared"]["left"]), (1, None, 1))
        self.assertEqual(problems, ["the stream events cannot be moved"])
        self.assertIn("delivery limit", rows["orders"]["problem"])
        self.assertIn("definitions", rows["undeclared"]["problem"])
        self.assertIn("full", rows["full"]["problem"])

        _, properties, body = new.basic_get("orders", auto_ack=True)
        self.assertEqual((body.decode(), properties.correlation_id, properties.headers["amount"]), (large, "c", 7))
        self.assertEqual((properties.headers["x-original-user-id"], properties.headers["x-original-cc"]), ("admin", ["copies"]))
        self.assertEqual([self.drain(new, name) for name in ("orders", "copies", "full")], [["", *map(str, range(600))], [large], ["a", "b"]])
        self.assertEqual([self.drain(old, name) for name in ("orders", "undeclared", "full")], [["y" * (2 << 20)], ["a"], ["c"]])
