"""The pulsar-jms client and Spring on a standalone. MAGNETAR_JMS names the folder that pom.xml has filled."""

import os
import pathlib
import sys
import unittest

HERE = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1] / "support/python"))
from stage import SOON, Stage


class Jms(unittest.TestCase):
    def java(self, source):
        on = self.enterContext(Stage()).broker()
        flags = f"-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xmx384m -Dtimeout={SOON} -cp {os.environ['MAGNETAR_JMS']}/dependency/*"
        done = on.attempt(f"{flags} {HERE / source} {on.service} {on.http}", program="java")
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr[-3000:])
        return on, done.stdout

    def test_selectors_and_transacted_sessions_pass_their_scenarios(self):
        self.assertIn("ok   queue-selectors", self.java("Jms.java")[1])

    def test_springs_listener_leaves_unselected_messages_in_the_queue(self):
        on, printed = self.java("SpringJms.java")
        self.assertIn("received a bicycle for Berlin", printed)
        self.assertGreaterEqual(on.backlog("orders", "jms-queue"), 2)
