"""`doctor` checks the version of each etcd member."""

import os
import pathlib
import unittest
from unittest import mock

from stage import Stage, full_run_only


class EtcdVersions(unittest.TestCase):
    def setUp(self):
        self.on = self.enterContext(Stage())
        self.program = pathlib.Path(os.environ["MAGNETAR_ETCD"])
        self.version = self.on.run("--version", program=self.program).split()[2]

    def doctor(self, flag):
        return self.on.attempt(f"doctor {flag} --admin-url http://127.0.0.1:{self.on.closed_port()}").stdout

    def test_a_member_that_is_too_old_is_a_failure(self):
        # A copy of the real etcd reports another version of the same length.
        old_version = "3.4.10"[: len(self.version)]
        old = self.on.folder / "old-etcd"
        old.write_bytes(self.program.read_bytes().replace(self.version.encode(), old_version.encode()))
        old.chmod(0o700)
        with mock.patch.dict(os.environ, MAGNETAR_ETCD=str(old)):
            flag = self.on.etcd()
        self.assertRegex(self.doctor(flag), rf"FAIL +etcd +member \S+ runs version {old_version}\n +fix: upgrade etcd to 3.5.7")

    def test_the_members_are_taken_from_a_brokers_config_file(self):
        url = self.on.etcd().split()[-1]
        (self.on.folder / "broker.toml").write_text(f'[broker]\nmetadata = "{url}"\nlease = 5\n')
        self.assertRegex(self.doctor("--config broker.toml"), rf"ok +etcd +member \S+ runs version {self.version}\n")

    @full_run_only
    def test_a_member_that_does_not_respond_is_not_reported_as_supported(self):
        silent = f"http://127.0.0.1:{self.on.closed_port()}"
        findings = self.doctor(f"{self.on.etcd()},{silent}")
        self.assertRegex(findings, rf"ok +etcd +member \S+ runs version {self.version}\n")
        self.assertRegex(findings, rf"WARN +etcd +the version of member {silent} is unknown")
