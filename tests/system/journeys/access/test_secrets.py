"""The encryption of stored secrets, in etcd and in backups, with a key that is added and replaced."""

import base64
import json
import os
import subprocess
import sys
import unittest

from access.test_users import Cluster
from stage import BINARY, ROOT, Stage, wait_for

sys.path.append(str(ROOT / "tests/interop/rocketmq"))
from site_of_rocketmq import Client, Refused

SECRETS = ("the-secret-of-a-key", "the-token-of-a-cluster")


class Secrets(unittest.TestCase):
    def setUp(self):
        self.on = on = self.enterContext(Stage())
        for name in ("old", "new"):
            (on.folder / f"{name}.key").write_text(on.run("rand -base64 32", program="openssl"))
        (on.folder / "secret.txt").write_text(SECRETS[0])

    def store(self, user):
        self.on.admin(f"users set-access-key {user} door --secret-file secret.txt")
        self.on.admin(f"clusters create far --broker-url pulsar://127.0.0.1:1 --url http://127.0.0.1:1 --auth-parameters token:{SECRETS[1]}")

    def status(self):
        return self.on.call("admin", "GET", "/admin/v2/secrets")[1]

    def finding(self):
        return next(line for line in self.on.attempt("doctor").stdout.splitlines() if " secrets " in line)

    def restart(self, flags):
        self.on.process.terminate()
        self.on.process.wait()
        self.on.broker(f"standalone --auth-admin-password admin.txt --rocketmq-port 0 {flags}")

    def assert_usable(self):
        with Client(self.on.process, SECRETS[0], AccessKey="door") as client:
            client.send("orders", "x")
        self.assertEqual(self.on.admin("clusters get far")["authenticationParameters"], f"token:{SECRETS[1]}")

    def backed_up(self):
        """Returns the secrets that a new backup holds unencrypted."""
        self.restart(f"{self.flags} --object-store ./store?offload=false")
        earlier = set(self.on.folder.glob("store/**/*"))
        self.on.run("backup create")
        files = [path.read_bytes() for path in set(self.on.folder.glob("store/**/*")) - earlier if path.is_file()]
        self.assertTrue(files)
        return [secret for secret in SECRETS if any(secret.encode() in content for content in files)]

    def test_a_key_is_added_and_replaced_and_a_backup_then_holds_no_secret(self):
        self.on.with_users("--rocketmq-port 0")
        self.store("owner")
        self.assertIn("there is no key, so etcd holds 2 secrets unencrypted", self.finding())
        self.flags = ""
        self.assertEqual(self.backed_up(), [])
        for keys in ("old.key", "new.key,old.key", "new.key"):
            self.restart(f"--secrets-key {keys}")
            wait_for(lambda: self.status()["encrypted"] == 2, self.status)
            self.assert_usable()
        self.flags = "--secrets-key new.key"
        self.assertEqual(self.backed_up(), [])

        self.restart("--secrets-key old.key")
        self.assertIn("cannot decrypt 2", self.finding())
        with self.assertRaisesRegex(Refused, "cannot decrypt"):
            self.assert_usable()

    def test_a_backup_names_the_secrets_that_a_restore_cannot_bring_back(self):
        old = self.on.with_users("--object-store store")
        self.store("owner")
        lacking = ('lacks the access key "door" of user "owner"', "lacks the authenticationParameters of cluster far")
        printed = old.run("backup create")
        for warning in lacking:
            self.assertIn(warning, printed)

        def restored():
            new = self.enterContext(Stage())
            new.variables |= {"MAGNETAR_USER": "admin", "MAGNETAR_PASSWORD_FILE": "admin.txt"}
            new.broker(f"standalone --auth-admin-password admin.txt --object-store {old.folder}/store")
            printed = new.run("backup restore latest")
            self.assertEqual(new.call("owner", "GET", "/admin/v2/namespaces/shop")[0], 200)
            self.assertEqual(new.admin("clusters get far")["serviceUrl"], "http://127.0.0.1:1")
            return printed

        printed = restored()
        for warning in lacking:
            self.assertIn(warning, printed)
        self.restart("--object-store store --secrets-key new.key")
        self.assertNotIn("warning", old.run("backup create"))
        self.assertRegex(restored(), 'cannot decrypt the access key "door".*\n.*cannot decrypt the credentials of cluster far')

    def test_damaged_records_and_those_of_apache_pulsar_bring_no_secret_into_a_backup_or_an_export(self):
        on = self.enterContext(Cluster())
        on.variables["MAGNETAR_BROKER_OBJECT_STORE"] = "store"
        on.start()
        on.admin("clusters create far --broker-url pulsar://127.0.0.1:1 --url http://ann:canary@127.0.0.1:1")
        on.put_record("/admin/policies/public/apache", {"offload_policies": {"s3ManagedLedgerOffloadCredentialSecret": "canary"}})
        on.put_record("/admin/configuration", {"brokerClientAuthenticationParameters": "canary"})
        on.put_record("/magnetar/routing/public/default/users/ann", "canary")
        self.assertIn('lacks the user "ann"', on.run("backup create"))
        (contents,) = on.folder.glob("store/backups/parts/*/contents")
        for text in (contents.read_bytes(), on.run("backup export").encode()):
            self.assertNotIn(b"canary", text)
            self.assertNotIn(base64.b64encode(b'"canary"'), text)

    def test_other_users_can_read_no_backup_no_offloaded_ledger_and_no_export(self):
        on = self.on
        self.addCleanup(os.umask, os.umask(0o022))
        (on.folder / "earlier/backups").mkdir(parents=True)
        on.broker("standalone --object-store store=store --object-store earlier=./earlier?offload=false")
        on.admin("topics create-subscription t -s s")
        on.admin("namespaces set-offload-policies public/default --size 0")
        on.send("t", ["a"])
        on.admin("topics unload t")
        on.send("t", ["b"])
        wait_for(lambda: list(on.folder.glob("store/*-index")))
        on.run("backup create --store store")
        on.run("bundle")
        for name, line in (("definitions.json", "backup export"), ("cluster.toml", "apply --export")):
            with open(on.folder / name, "w", encoding="utf-8") as file:
                subprocess.run([BINARY, *line.split()], env=on.variables, stdout=file, check=True)
        names = ("store", "earlier/backups", "magnetar-bundle.tar.gz", "definitions.json", "cluster.toml")
        for path in [*on.folder.glob("store/**/*"), *(on.folder / name for name in names)]:
            self.assertEqual(f"{path.stat().st_mode & 0o777:o}", "750" if path.is_dir() else "640", path)

    def test_no_secret_is_encrypted_until_every_broker_has_the_key(self):
        on = self.on
        line = f"broker {on.etcd()} --bind 127.0.0.1 --broker-port 0 --http-port 0"
        on.connect(on.serve(f"{line} --secrets-key new.key"))
        without = on.serve(line)
        wait_for(lambda: self.status()["keyInUse"] is None)
        on.admin("users create ann")
        self.store("ann")
        self.assertEqual(self.status()["unencrypted"], 2)
        without.terminate()
        on.serve(f"{line} --secrets-key new.key")
        wait_for(lambda: self.status()["encrypted"] == 2, lambda: json.dumps(self.status()))
