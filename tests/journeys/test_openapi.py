"""The OpenAPI description, and Schemathesis's search for responses that contradict it."""

import json
import os
import re
import subprocess
import sys
import unittest

from stage import ROOT, Case

PATH = "/admin/v2/openapi.json"
SCHEMATHESIS = "schemathesis==4.32.5"
CHECKS = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"


class OpenApi(Case):
    def setUp(self):
        self.paths = json.loads(self.on.text(PATH))["paths"]
        self.operations = [(path, method, found) for path, methods in self.paths.items() for method, found in methods.items()]

    def test_each_operation_has_its_own_id_and_declares_the_parameters_of_its_path(self):
        self.assertEqual(len({operation["operationId"] for _, _, operation in self.operations}), len(self.operations))
        for path, _, operation in self.operations:
            declared = [parameter["name"] for parameter in operation["parameters"] if parameter["in"] == "path"]
            self.assertEqual(declared, re.findall(r"\{(.*?)\}", path))
        delete = self.paths["/admin/v2/persistent/{tenant}/{namespace}/{topic}"]["delete"]
        self.assertIn({"name": "force", "in": "query", "schema": {"type": "boolean"}}, delete["parameters"])

    @unittest.skipUnless(os.environ.get("MAGNETAR_TEST_FULL"), "Schemathesis takes minutes; see tests/run full")
    def test_schemathesis_finds_no_server_error_and_no_contradiction(self):
        venv = ROOT / "target/schemathesis"
        if not venv.exists():
            subprocess.run([sys.executable, "-m", "venv", venv], check=True)
        subprocess.run([venv / "bin/pip", "install", "-q", SCHEMATHESIS], check=True)
        self.on.admin("topics create-subscription 0 -s 0")
        self.on.send("0", "abc")
        # The description lists 501 and 503. Redirects are not followed, because a generated cluster can have any URL.
        settings = 'max-redirects = 0\n[checks.not_a_server_error]\nexpected-statuses = ["2xx", "3xx", "4xx", "501", "503"]\n'
        (self.on.folder / "schemathesis.toml").write_text(settings)
        flags = f"--checks {CHECKS} --max-examples 15 --phases examples,coverage,fuzzing --exclude-path-regex /shutdown$"
        run = self.on.spawn(f"run {self.on.http}{PATH} {flags} --continue-on-failure", venv / "bin/schemathesis")
        report = run.communicate()[0]
        self.assertEqual(run.returncode, 0, report)
