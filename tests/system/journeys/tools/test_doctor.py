"""`doctor` fails while some topic lacks the bookies for a new ledger, and goes through the production checklist."""

import re
import unittest

from stage import Stage, wait_for


class Doctor(unittest.TestCase):
    maxDiff = None

    def start(self, racks):
        on = self.on = self.enterContext(Stage())
        self.etcd = on.etcd()
        self.bookies = [on.bookie(self.etcd, f"b{number}", f"--rack /{rack}") for number, rack in enumerate(racks)]
        on.broker(f"broker {self.etcd} --lease 30 --object-store objects")
        return on

    def expect(self, *holders):
        """Waits until the failures of `doctor` name exactly these holders of policies."""

        def is_reported():
            self.done = self.on.attempt("doctor")
            return re.findall(r"FAIL +cluster +Too few bookies are writable(?: for )?(.*)", self.done.stdout) == list(holders)

        wait_for(is_reported, lambda: self.done.stdout)
        if holders:
            self.assertEqual(self.done.returncode, 1)

    def checklist(self, flags=""):
        printed = self.on.attempt(f"doctor --production {flags}").stdout.split("Production checklist")[1]
        return {name: mark for mark, name in re.findall(r"(?m)^(ok|FAIL|UNKNOWN) +(\S+)", printed)}

    def test_whatever_needs_more_bookies_than_it_can_use_is_a_failure(self):
        on = self.start("aaaa")
        four = {"bookkeeperEnsemble": 4, "bookkeeperWriteQuorum": 3, "bookkeeperAckQuorum": 2}
        on.admin("namespaces create public/wide")
        on.admin("topics create 'a b'")
        on.text("/admin/v2/namespaces/public/wide/persistence", four)
        on.text("/admin/v2/persistent/public/default/a%20b/persistence", four | {"bookkeeperWriteQuorum": 4})
        self.assertEqual(on.attempt("doctor").returncode, 0)

        on.run(f"bookie drain b3 {self.etcd} --force --no-wait")
        self.expect("namespace public/wide", "topic persistent://public/default/a b")
        on.admin("namespaces remove-persistence public/wide")
        on.admin("topics delete 'a b'")
        self.expect()

        on.admin("bookies set-bookie-rack -b b0 -r /a -g slow")
        on.text("/admin/v2/namespaces/public/wide/persistence/bookieAffinity", {"bookkeeperAffinityGroupPrimary": "fast"})
        self.expect("namespace public/wide")
        on.admin("bookies set-bookie-rack -b b0 -r /a -g fast")
        self.expect()

        on.run(f"bookie drain b2 {self.etcd} --force --no-wait")
        self.expect("", "namespace public/wide")
        self.assertIn("`magnetar bookie drain ID --cancel`", self.done.stdout)
        on.run(f"bookie drain b2 {self.etcd} --cancel")
        self.expect()

        self.bookies[2].kill()
        self.expect("", "namespace public/wide")

    def test_the_checklist_follows_the_cluster_and_its_remedies_work(self):
        on = self.start("abc")
        failing = ["brokers", "spare-bookie", "racks", "authentication", "tls", "backups", "quotas"]
        expected = dict.fromkeys(["services", "replication", "upgrade"], "ok") | dict.fromkeys(failing, "FAIL")
        self.assertEqual(self.checklist(), expected | {"etcd": "UNKNOWN"})

        for name, rack in (("b3", "a"), ("b4", "b")):
            on.bookie(self.etcd, name, f"--rack {rack}")
        on.admin("tenants set-limits public --max-storage-bytes 1G")
        on.run("backup create")
        on.run("backup schedule --every 1d --keep 7")
        on.serve(f"broker {self.etcd} --bind 127.0.0.1 --broker-port 0 --http-port 0 --write-quorum 2")
        expected |= dict.fromkeys(["brokers", "spare-bookie", "racks", "backups", "quotas"], "ok")
        expected |= dict.fromkeys(["services", "replication", "etcd"], "FAIL")
        member = self.etcd.split("etcd:")[1]
        one_member_thrice = f"{self.etcd},{member},{member}"
        wait_for(lambda: self.checklist(one_member_thrice) == expected, lambda: self.checklist(one_member_thrice))

        self.assertEqual(set(self.checklist(f"--admin-url http://127.0.0.1:{on.closed_port()}").values()), {"UNKNOWN"})
