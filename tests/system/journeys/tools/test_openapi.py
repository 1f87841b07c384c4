"""The OpenAPI description: real responses fit it, a client can be generated from it, and Schemathesis cannot contradict it."""

import json
import os
import re
import subprocess
import sys
import unittest
from pathlib import Path

import confluent_kafka as rdkafka
import jsonschema
from stage import ROOT, SOON, Stage, password_of

PATH = "/admin/v2/openapi.json"
CHECKS = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"
IS_FULL = os.environ.get("MAGNETAR_TEST_FULL")
# The operations whose JSON has no described fields. docs/operate/administration.md names them too.
FREE_FORM = r"/(\{policy\}|dispatchRate|backlogQuota(Map)?|internal-info|views|openapi.json)$|/scalable/.*\{topic\}/stats$"


def installed(name, version):
    """Returns a program from its own environment, because its dependencies conflict with the clients'."""
    venv = ROOT / "target" / name
    if not venv.exists():
        subprocess.run([sys.executable, "-m", "venv", venv], check=True)
    subprocess.run([venv / "bin/pip", "install", "-q", f"{name}=={version}"], check=True)
    return venv / "bin" / name


def is_free_form(schema):
    if schema.get("type") == "object":
        values = schema.get("additionalProperties", True)
        return "properties" not in schema and (values is True or is_free_form(values))
    return not schema


class OpenApi(unittest.TestCase):
    maxDiff = None

    def start(self, start):
        self.on = start(self.enterContext(Stage()))
        self.document = self.on.call("admin", "GET", PATH)[1]
        self.paths = self.document["paths"]
        self.operations = [(path, method, found) for path, methods in self.paths.items() for method, found in methods.items()]
        return self.on

    def test_each_operation_has_its_own_id_and_declares_its_parameters_and_bodies(self):
        self.start(Stage.broker)
        self.assertEqual(len({operation["operationId"] for _, _, operation in self.operations}), len(self.operations))
        for path, _, operation in self.operations:
            declared = [parameter["name"] for parameter in operation["parameters"] if parameter["in"] == "path"]
            self.assertEqual(declared, re.findall(r"\{(.*?)\}", path))
            for body in (operation.get("requestBody", {}), operation["responses"].get("200", {})):
                for content in body.get("content", {}).values():
                    if is_free_form(content["schema"]):
                        self.assertRegex(path, FREE_FORM)
        delete = self.paths["/admin/v2/persistent/{tenant}/{namespace}/{topic}"]["delete"]
        self.assertIn({"name": "force", "in": "query", "schema": {"type": "boolean"}}, delete["parameters"])
        # Two types of one name would be numbered, in an order that changes between processes.
        self.assertEqual([name for name in self.document["components"]["schemas"] if name[-1].isdigit()], [])

    def fill(self, on):
        """Creates something for each operation to return, and returns the values of the parameters."""
        (on.folder / "schema.json").write_text(json.dumps({"type": "STRING", "schema": "", "properties": {}}))
        for line in (
            "namespaces set-retention shop/eu --time -1 --size -1",
            "namespaces grant-permission shop/eu --role owner --actions produce",
            "topics create-subscription shop/eu/orders -s billing",
            "topics set-dead-letter-policy shop/eu/orders -c 3 -s billing",
            "topics create-partitioned-topic shop/eu/parts -p 2",
            "topics create-subscription shop/eu/parts -s billing",
            "schemas upload shop/eu/orders -f schema.json",
        ):
            on.admin(line)
        for method, path, body in (
            ("PUT", "scalable/shop/eu/wide?numInitialSegments=2", None),
            ("PUT", "scalable/shop/eu/wide/subscriptions/billing", None),
            ("PUT", "resourcegroups/one", {}),
            ("POST", "namespaces/shop/eu/resourcegroup/one", None),
            ("PUT", "namespaces/shop/eu/property/one/1", None),
            ("POST", "namespaces/shop/eu/rules", {"principal": "owner", "resource": "topic", "name": "*", "operation": "read"}),
            ("POST", "bookies/racks-info/one?group=default", {"rack": "/a"}),
            ("POST", "clusters/standalone/failureDomains/one", {"brokers": ["a"]}),
            ("POST", "clusters/standalone/namespaceIsolationPolicies/retention", {"namespaces": ["none/.*"], "primary": ["a"]}),
        ):
            self.assertLess(on.call("admin", method, f"/admin/v2/{path}", body)[0], 300, path)
        on.run("client produce shop/eu/orders -m hello")
        on.run("backup create")
        self.assertEqual(on.call("owner", "GET", "/admin/v2/tenants")[0], 403)
        login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "sasl.username": "owner", "sasl.password": password_of("owner")}
        self.producer = rdkafka.Producer(login | {"bootstrap.servers": on.process.told["kafka"], "transactional.id": "open", "log_level": 0})
        self.producer.init_transactions(SOON)
        self.producer.begin_transaction()
        self.producer.produce("parts", "uncommitted", partition=0)
        self.assertEqual(self.producer.flush(SOON), 0)
        (transaction,) = on.call("admin", "GET", "/admin/v3/transactions/slowTransactions/0")[1]
        coordinator, number = re.findall(r"\d+", transaction)
        message = on.call("admin", "GET", "/admin/v2/persistent/shop/eu/orders/lastMessageId")[1]
        return {
            "tenant": "shop", "namespace": "eu", "subscription": "billing", "cluster": "standalone", "user": "owner", "policy": "retention",
            "broker": on.http.removeprefix("http://"), "bundle": "0x00000000_0x40000000", "coordinator": coordinator, "number": number,
            "ledger": message["ledgerId"], "entry": message["entryId"], "n": 1, "age_ms": 0, "unix_ms": 0, "version": 0, "segment": 0,
        }  # fmt: skip

    def test_the_response_of_each_reading_operation_fits_its_schema(self):
        def start(on):
            (on.folder / "store").mkdir()
            return on.with_users("--kafka-port 0 --object-store store")

        values = self.fill(self.start(start))
        query = "?to=earliest&key=k&user=owner&resource=topic&name=billing&operation=read"
        unanswered = set()
        for path, method, operation in self.operations:
            if method != "get" or re.search("/(non-persistent|segment)/", path):
                continue
            is_answered = False
            for topic in ("orders", "parts", "wide", values["bundle"]) if "{topic}" in path else ("",):
                url = re.sub(r"\{(.*?)\}", lambda name, topic=topic: str((values | {"topic": topic}).get(name[1], "one")), path)
                is_search = "/messages" in path
                response = self.on.open(url + ("" if is_search else query), headers=self.on.login_of("admin"))
                body = response.read()
                if response.status >= 400:
                    continue
                is_answered = True
                self.assertIn(str(response.status), operation["responses"], url)
                if response.status == 200:
                    ((media_type, content),) = operation["responses"]["200"]["content"].items()
                    self.assertEqual(response.headers.get_content_type(), media_type, url)
                    if media_type == "application/json":
                        validator = jsonschema.Draft202012Validator(content["schema"] | {"components": self.document["components"]})
                        self.assertEqual([error.message for error in validator.iter_errors(json.loads(body))], [], url)
            if not is_answered:
                unanswered.add(path)
        self.assertEqual(unanswered, {"/admin/v2/sign-on", "/admin/v2/sign-on/request"})

    @unittest.skipUnless(IS_FULL, "the generator is installed and run only by tests/run full")
    def test_a_generated_client_creates_lists_and_reads_back(self):
        def start(on):
            etcd = on.etcd()
            for number in range(3):
                on.bookie(etcd, f"b{number}")
            on.serve(f"broker {etcd} --bind 127.0.0.1 --broker-port 0 --http-port 0")
            return on.broker(f"broker {etcd}")

        on = self.start(start)
        generator = installed("openapi-python-client", "0.29.1")
        (on.folder / "generator.json").write_text(json.dumps({"post_hooks": []}))
        flags = "--meta none --output-path generated --config generator.json"
        generation = subprocess.run([generator, "generate", "--url", on.http + PATH, *flags.split()], cwd=on.folder, capture_output=True, text=True, check=False)
        self.assertEqual(generation.returncode, 0, generation)
        # The generator skips what it cannot process. It may skip only the bodies that are not JSON or plain text.
        self.assertNotRegex(generation.stdout + generation.stderr, "Unable to|will not be generated")
        program = [generator.with_name("python"), Path(__file__).with_name("generated_client.py"), on.http]
        done = subprocess.run(program, env={"PYTHONPATH": on.folder}, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 0, done.stderr)

    @unittest.skipUnless(IS_FULL, "Schemathesis takes minutes; see tests/run full")
    def test_schemathesis_finds_no_server_error_and_no_contradiction(self):
        on = self.start(Stage.broker)
        on.admin("namespaces set-retention public/default --time -1 --size -1")
        on.admin("topics create-subscription orders -s billing")
        on.send("orders", "abc")
        # The description lists 501 and 503. Redirects are not followed, because a generated cluster can have any URL.
        checks = 'max-redirects = 0\n[checks.not_a_server_error]\nexpected-statuses = ["2xx", "3xx", "4xx", "501", "503"]\n'
        existing = '[parameters]\n"path.tenant" = "public"\n"path.namespace" = "default"\n"path.topic" = "orders"\n"path.subscription" = "billing"\n'
        # A search that follows its topic never ends. Its single page takes the same parameters, and is included.
        flags = f"--checks {CHECKS} --max-examples 15 --phases examples,coverage,fuzzing --exclude-path-regex '/(shutdown|messages)$'"
        # The first run reaches the handlers' own logic, because its objects exist. The second has any names, and deletes.
        for settings, selection in ((checks + existing, "--exclude-method DELETE"), (checks, "")):
            (on.folder / "schemathesis.toml").write_text(settings)
            line = f"run {on.http}{PATH} {flags} {selection} --continue-on-failure --warnings off --suppress-health-check filter_too_much,too_slow"
            run = on.spawn(line, installed("schemathesis", "4.32.5"))
            report = run.communicate()[0]
            self.assertEqual(run.returncode, 0, report)
