"""Makes every mistake of mistakes.txt."""

import pathlib
import re
import shlex
import string

import pulsar
from schemas import ORDERS, avro
from stage import Case, Stage, wait_for

FILES = {
    "outside.toml": b"# ports\nbroker-port = 1\n",
    "misspelt.toml": b"[standalone]\n\nbroker-prot = 1\n",
    "table.toml": b"\n[standalon]\n",
    "type.toml": b'[standalone]\nbookies = 1\nbroker-port = "high"\n',
    "nested.toml": b"[standalone]\ncluster = { name = 1 }\n",
    "twice.toml": b"[standalone]\nbookies = 1\nbookies = 3\n",
    "bare.toml": b"[standalone]\ncluster = green\n",
    "yaml.toml": b"standalone:\n  bookies: 1\n",
    "latin.toml": "[standalone]\n# Größe\n".encode("cp1252"),
    "large.txt": b"x" * 6_000_000,
    "wrong.jwt": b"abc",
}


class Mistakes(Case):
    def stage(self):
        on, secured = self.on, self.enterContext(Stage()).secured()
        for name, content in (FILES | {"shop.jwt": secured.token_of("shop").encode()}).items():
            (on.folder / name).write_bytes(content)
        self.addCleanup(on.client.subscribe("orders", "billing", consumer_name="till").close)
        on.admin("topics create-subscription orders -s idle")
        on.send("orders", ORDERS, batch=2, schema=avro())
        for line in ("create-partitioned-topic split -p 2", "create ended", "terminate ended"):
            on.admin(f"topics {line}")
        on.run(f"context set live --admin-url {on.http} --service-url {on.service}")
        on.variables |= {"MAGNETAR_STANDALONE_BROKER_PORT": "0", "MAGNETAR_STANDALONE_HTTP_PORT": "0"}
        id, port = on.browse("orders")[0]["id"], lambda url: url.rsplit(":", 1)[1]
        return {
            "http": port(on.http), "binary": port(on.service), "closed": on.closed_port(), "id": id,
            "batch": id.removesuffix(":-1:0"), "secured_http": secured.http, "secured_binary": secured.service,
        }

    def test_each_is_told_in_a_line_with_the_thing_the_reason_and_the_next_step(self):
        table = string.Template(pathlib.Path(__file__).with_name("mistakes.txt").read_text()).substitute(self.stage())
        rows, wrong = re.findall(r"^([^#\s].*)\n +(.*)", table, re.M), []
        for typed, told in rows:
            words = shlex.split(typed)
            variables = dict([words.pop(0).split("=", 1)]) if "=" in words[0] else {}
            done = self.on.attempt(shlex.join(words), **variables)
            pattern = "^magnetar: .*" + ".*".join(re.escape(part.strip()) for part in told.split("…"))
            if done.returncode not in (1, 2) or not re.search(pattern, done.stderr, re.M):
                wrong.append(f"{typed}\n    {done.stderr.strip()}")
        self.assertGreater(len(rows), 120)
        if wrong:
            self.fail("\n" + "\n".join(wrong))

    def test_the_log_names_the_right_port_for_clients_that_hide_the_reason(self):
        client = pulsar.Client(self.on.http.replace("http", "pulsar"), operation_timeout_seconds=1)
        self.addCleanup(client.shutdown)
        self.assertRaises(pulsar.PulsarException, client.create_producer, "t")
        wait_for(lambda: f"use port {self.on.service.rsplit(':', 1)[1]}" in (self.on.folder / "log").read_text())
