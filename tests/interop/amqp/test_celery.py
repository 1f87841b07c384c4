"""Celery with late acknowledgements, retries, a countdown, results over AMQP, and remote control."""

import os
import pathlib
import subprocess
import sys
import unittest

import celery
import tasks
from site_of_amqp import SOON, Stage, password_of, url_of, wait_for


class Celery(unittest.TestCase):
    def test_tasks_survive_a_killed_worker_and_the_next_one_obeys_remote_control(self):
        # The sender and the workers have only grants, and use queues and exchanges that the other role has created.
        on = self.enterContext(Stage()).with_users("--amqp-port 0")
        for user in ("web", "worker"):
            on.add_user(user)
            on.admin(f"namespaces grant-permission shop/eu --role {user} --actions produce,consume")
        os.environ["CELERY_BROKER_URL"] = url_of(on.process, "/", f"web:{password_of('web')}")
        url = url_of(on.process, "/", f"worker:{password_of('worker')}")

        def worker():
            line = "-B -m celery --quiet --app tasks worker --pool solo --task-events --without-mingle"
            return on.spawn(line, sys.executable, subprocess.DEVNULL, CELERY_BROKER_URL=url, PYTHONPATH=str(pathlib.Path(__file__).parent))

        interrupted = tasks.kill_the_first_worker.delay(str(on.folder / "mark"))
        worker().wait(SOON)
        second = worker()
        results = [interrupted, tasks.succeed_at_third_attempt.delay(), tasks.add.apply_async((2, 3), countdown=0.2)]
        self.assertEqual([result.get(SOON) for result in results], ["survived", 2, 5])
        wait_for(lambda: tasks.app.control.ping(limit=1))
        for command in (tasks.app.control.add_consumer, tasks.app.control.cancel_consumer):
            self.assertIn("'ok'", str(command("further", reply=True, limit=1, timeout=SOON)))
        self.assertEqual(tasks.app.control.purge(), 0)
        tasks.app.control.shutdown()
        self.assertEqual(second.wait(SOON), 0)
        self.assertEqual(on.admin("access refusals")["items"], [])

    def test_a_sender_notices_a_restart_before_its_next_task(self):
        on = self.enterContext(Stage())
        line = f"standalone --amqp-port {on.closed_port()}"
        on.broker(line)
        with celery.Celery(broker=url_of(on.process, "/"), set_as_current=False) as app:
            app.conf.broker_write_url = url_of(on.process, "/")
            app.send_task("before")
            wait_for(lambda: len(on.browse("celery")) == 1)
            on.process.terminate()
            on.process.wait()
            on.broker(line)
            app.send_task("after")
            wait_for(lambda: len(on.browse("celery")) == 2)
