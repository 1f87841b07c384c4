"""A learner of etcd refuses nearly every request, so servers and commands that have it in --metadata use another member."""

import unittest

from etcd_member import Member
from stage import Stage, wait_for


class Learner(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.on = cls.enterClassContext(Stage())
        cls.voter, cls.learner = Member(cls.on, "voter"), Member(cls.on, "learner")
        cls.voter.start([cls.voter])
        cls.voter.call_until_accepted("cluster/member/add", peerURLs=[cls.learner.peer_url], isLearner=True)
        cls.learner.start([cls.voter, cls.learner], "--initial-cluster-state existing")
        cls.learner.call_until_accepted("maintenance/status")

    def test_every_command_reaches_the_voter(self):
        # Each command begins at a random member.
        flag = f"--metadata etcd:{self.learner.url},{self.voter.url}"
        for _ in range(8):
            said = self.on.attempt(f"bookie under-replicated {flag}").stderr
            self.assertNotIn("learner", said)

    def test_a_broker_writes_after_its_member_has_failed_and_the_learner_is_next(self):
        on = self.on
        # The proxy is a second address of the voter, which can fail while the voter goes on.
        proxy = Member(on, "proxy")
        proxy.start_as_proxy_of(self.voter)
        spare = Member(on, "spare")
        on.broker(f"broker --metadata etcd:{proxy.url},{self.learner.url},{spare.url}")
        spare.start_as_proxy_of(self.voter)
        proxy.process.kill()
        proxy.process.wait()
        wait_for(lambda: on.attempt("admin tenants create acme").returncode == 0 or "acme" in on.run("admin tenants list"))
        self.assertEqual(on.attempt("admin namespaces create acme/orders").stderr.count("learner"), 0)
        self.assertIn("acme/orders", on.run("admin namespaces list acme"))

    def test_doctor_reads_the_learners_version(self):
        flags = f"--metadata etcd:{self.voter.url},{self.learner.url} --admin-url http://127.0.0.1:{self.on.closed_port()}"
        findings = self.on.attempt(f"doctor {flags}").stdout
        self.assertRegex(findings, rf"ok +etcd +member {self.learner.url} runs version {self.learner.version()}\n")
