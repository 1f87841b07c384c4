"""Servers and `doctor` work with a user of etcd that has all keys but not the role `root`, which etcd 3.6 asks for its status."""

import unittest

from etcd_member import Member, encoded
from stage import Stage, full_run_only, wait_for

RAISED, CLEARED = "(alarm NOSPACE)", "NOSPACE alarm is cleared"


class OrdinaryUser(unittest.TestCase):
    def setUp(self):
        self.on = on = self.enterContext(Stage())
        self.etcd = etcd = Member(on, "etcd")
        etcd.start([etcd], "--bcrypt-cost 4")
        for name in ("root", "magnetar"):
            etcd.call_until_accepted("auth/user/add", name=name, password=name)
            etcd.call("auth/role/add", name=name)
            etcd.call("auth/user/grant", user=name, role=name)
        keys = {"permType": "READWRITE", "key": encoded("\0"), "range_end": encoded("\0")}
        etcd.call("auth/role/grant", name="magnetar", perm=keys)
        etcd.call("auth/enable")
        etcd.token = etcd.call("auth/authenticate", name="root", password="root")["token"]
        (on.folder / "password").write_text("magnetar")
        self.login = f"--metadata etcd:{etcd.url} --metadata-user magnetar --metadata-password-file password"

    def set_alarm(self, action):
        member = self.etcd.call("maintenance/status")["header"]["member_id"]
        self.etcd.call("maintenance/alarm", action=action, memberID=member, alarm="NOSPACE")

    def log(self):
        return (self.on.folder / "log").read_text()

    @full_run_only
    def test_doctor_reads_the_version_and_counts_the_member(self):
        self.on.broker(f"broker {self.login}")
        findings = self.on.attempt(f"doctor --production {self.login}").stdout
        self.assertRegex(findings, rf"ok +etcd +member \S+ runs version {self.etcd.version()}\n")
        self.assertIn("respond at the addresses in --metadata is 1", findings)

    def test_a_broker_that_writes_notices_the_end_of_the_alarm(self):
        self.on.broker(f"broker {self.login}")
        self.set_alarm("ACTIVATE")
        self.assertIn(RAISED, self.on.attempt("admin tenants create first").stderr)
        self.set_alarm("DEACTIVATE")
        self.on.run("admin tenants create second")
        wait_for(lambda: CLEARED in self.log(), self.log)

    @full_run_only
    def test_an_idle_server_logs_the_alarm_and_its_end(self):
        self.on.bookie(self.login, "bookie")
        wait_for(lambda: "elected as the auditor" in self.log(), self.log)
        for action, line in (("ACTIVATE", RAISED), ("DEACTIVATE", CLEARED)):
            self.set_alarm(action)
            wait_for(lambda line=line: line in self.log(), self.log)
