"""Builds the container image with deploy/packages/image, unpacks it, and runs the README's example in it."""

import filecmp
import hashlib
import json
import os
import pathlib
import re
import ssl
import sys
import unittest

from chart import ROOT
from host import BINARY, Host

SCRIPT = str(ROOT / "deploy/packages/image")
# When the first process of these namespaces ends, the kernel ends all others.
NAMESPACES = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
if os.geteuid() != 0:
    NAMESPACES.append("--map-root-user")


class ImageTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        host = cls.host = cls.enterClassContext(Host())
        host.run("strip", "-o", "magnetar", BINARY)
        host.run(SCRIPT, "magnetar", "image.tar")
        host.run("tar", "-xf", "image.tar", "--one-top-level=layout")
        (descriptor,) = json.loads((host.folder / "layout/index.json").read_text())["manifests"]
        manifest = json.loads(cls.blob(descriptor).read_text())
        cls.image = json.loads(cls.blob(manifest["config"]).read_text())
        (cls.layer,) = manifest["layers"]
        cls.root = host.folder / "root"
        cls.root.mkdir()
        cls.root.chmod(0o755)
        host.run("tar", "-xpf", str(cls.blob(cls.layer)), "--numeric-owner", "-C", "root")

    @classmethod
    def blob(cls, descriptor):
        """Returns the file that a descriptor names, after checking its size and digest."""
        file = cls.host.folder / "layout/blobs" / descriptor["digest"].replace(":", "/")
        content = file.read_bytes()
        assert (len(content), hashlib.sha256(content).hexdigest()) == (descriptor["size"], file.name)
        return file

    def test_the_image_has_the_settings_of_the_dockerfile(self):
        stage = (ROOT / "deploy/packages/docker/Dockerfile").read_text().rpartition("\nFROM ")[2]
        lines = dict(re.findall(r"^([A-Z]+) (.*)", stage, re.MULTILINE))
        expected = {
            "User": lines["USER"],
            "WorkingDir": lines["WORKDIR"],
            "Volumes": {lines["VOLUME"]: {}},
            "ExposedPorts": {f"{port}/tcp": {} for port in lines["EXPOSE"].split()},
            "StopSignal": lines["STOPSIGNAL"],
            "Entrypoint": json.loads(lines["ENTRYPOINT"]),
            "Cmd": json.loads(lines["CMD"]),
        }
        self.assertEqual({key: self.image["config"][key] for key in expected}, expected)
        self.assertEqual(self.image["rootfs"]["diff_ids"], [self.layer["digest"]])

    def test_the_image_has_the_public_certificate_authorities(self):
        context = ssl.create_default_context(cafile=self.root / "etc/ssl/certs/ca-certificates.crt")
        self.assertGreater(len(context.get_ca_certs()), 50)

    def test_another_time_and_umask_give_the_same_bytes(self):
        os.utime(self.host.folder / "magnetar", (1e9, 1e9))
        self.host.run("sh", "-c", 'umask 077 && TZ=Asia/Tokyo "$0" magnetar again.tar', SCRIPT)
        self.assertTrue(filecmp.cmp(self.host.folder / "image.tar", self.host.folder / "again.tar", shallow=False))

    def test_the_readme_example_runs_as_a_non_root_user_with_a_read_only_root(self):
        trial = self.host.attempt("sh", "-c", '"$@" true', "sh", *NAMESPACES)
        if trial.returncode != 0:
            self.skipTest(f"this machine cannot create namespaces: {trial.stderr.strip()}")
        script = str(pathlib.Path(__file__).with_name("container.py"))
        config = json.dumps(self.image["config"])
        report = json.loads(self.host.run(*NAMESPACES, sys.executable, "-B", script, str(self.root), config))
        self.assertCountEqual(report["writable"], ["/data", "/proc"])
        if os.geteuid() == 0:
            self.assertEqual(report["user"], "10000")
        produced, browsed, consumed = report["outputs"]
        self.assertIn("3 messages published", produced)
        self.assertEqual((browsed.count("hello"), consumed.count("hello")), (3, 3))
        self.assertIn("public", report["by name"])
        self.assertEqual(report["exit code"], 0)
