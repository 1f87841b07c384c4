"""Files, paths and settings in the forms in which people write them."""

import json
import os
import signal
import subprocess
import unittest

from stage import BINARY, Case, Stage, receive, wait_for


class Produce(Case):
    def test_a_file_from_windows_gives_the_same_messages(self):
        lines = ['{"a":1}', '{"a":"é"}']
        for encoding in ("utf-8", "utf-8-sig", "utf-16"):
            (self.on.folder / "lines").write_bytes("".join(line + "\r\n" for line in lines).encode(encoding))
            self.on.run(f"client produce {encoding} -f lines -n 2")
            self.assertEqual(self.on.payloads(encoding), lines * 2)

    def test_each_line_of_a_pipe_is_published_before_the_pipe_ends(self):
        consumer = self.on.client.subscribe("piped", "s")
        command = [BINARY, "client", "produce", "piped", "-f", "-"]
        with subprocess.Popen(command, env=self.on.variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            for line in (b"one", b"two"):
                process.stdin.write(line + b"\n")
                process.stdin.flush()
                self.assertEqual(receive(consumer, 1)[0].data(), line)
            self.assertEqual(process.communicate()[0], b"2 messages published to piped\n")

    def test_contexts_and_schemas_are_read_with_a_byte_order_mark(self):
        on = self.on
        contexts = on.folder / "marked/magnetar/contexts.json"
        contexts.parent.mkdir(parents=True)
        for encoding in ("utf-8-sig", "utf-16"):
            contexts.write_text(json.dumps({"current": "here", "saved": {"here": {"admin-url": on.http}}}), encoding)
            self.assertIn("public", on.run("admin tenants list", XDG_CONFIG_HOME="marked", MAGNETAR_ADMIN_URL=""))
            (on.folder / "schema").write_text(json.dumps({"type": "STRING", "schema": "", "properties": {}}), encoding)
            on.run(f"admin schemas upload schema-{encoding} -f schema")

    def test_a_json_schema_that_is_too_large_to_compare_is_not_compatible(self):
        on = self.on
        for name, count in (("small", 1), ("large", 20_001)):
            record = {"type": "record", "name": "R", "fields": [{"name": f"f{n}", "type": "int"} for n in range(count)]}
            (on.folder / name).write_text(json.dumps({"type": "JSON", "schema": json.dumps(record), "properties": {}}))
        for first, second in (("small", "large"), ("large", "small")):
            for _ in range(2):
                on.run(f"admin schemas upload {first} -f {first}")
            self.assertIn("more than 20000 types", on.attempt(f"admin schemas upload {first} -f {second}").stderr)

    def test_why_does_not_call_a_sending_producer_idle(self):
        producer = self.on.client.create_producer("sending")
        self.assertIn("idle", self.on.run("admin topics why sending"))
        producer.send(b"x")
        self.assertIn("the producers are sending", self.on.run("admin topics why sending"))


class Servers(unittest.TestCase):
    def setUp(self):
        self.on = self.enterContext(Stage())

    def stop(self, process):
        process.send_signal(signal.SIGTERM)
        self.assertEqual(process.wait(), 0)

    def test_the_path_of_the_config_file_may_begin_with_a_tilde(self):
        (self.on.folder / "settings.toml").write_text('[standalone]\ndata-dir = "chosen"\n')
        self.on.broker("standalone --config=~/settings.toml")
        self.assertTrue((self.on.folder / "chosen").is_dir())

    def test_new_data_directories_are_closed_to_other_users_and_existing_ones_keep_their_mode(self):
        on = self.on
        self.addCleanup(os.umask, os.umask(0o022))
        (on.folder / "b0/journal").mkdir(parents=True)
        on.bookie(on.etcd(), "b0")
        on.broker("standalone --data-dir new")
        expected = dict.fromkeys(("new", "new/metadata", "new/bookie-0", "b0/ledgers"), "750") | {"b0/journal": "755"}
        self.assertEqual({name: f"{(on.folder / name).stat().st_mode & 0o777:o}" for name in expected}, expected)

    def test_doctor_reports_an_unavailable_object_store_that_nothing_has_used(self):
        on = self.on
        line = "standalone --object-store store"
        self.stop(on.broker(line).process)
        (on.folder / "store/magnetar-store").unlink()
        on.broker(line)
        wait_for(lambda: "mount the store" in (on.folder / "log").read_text())
        self.assertRegex(on.attempt(f"doctor --ports {on.closed_port()}").stdout, "FAIL +cluster +An object store is failing")

    def test_a_tilde_is_the_home_directory_and_data_under_a_literal_one_is_still_found(self):
        on = self.on
        on.variables["HOME"] = str(on.folder / "home")
        (on.folder / "settings.toml").write_text('[standalone]\ndata-dir = "~/x"\n')
        on.broker("standalone --config settings.toml").admin("topics create kept")
        self.stop(on.process)
        self.assertFalse((on.folder / "~").exists())
        (on.folder / "home").rename(on.folder / "~")
        self.assertIn("kept", on.broker("standalone --config settings.toml").run("admin topics list public/default"))
        wait_for(lambda: "using ./~/x" in (on.folder / "log").read_text())

    def test_the_bookie_tools_use_the_servers_settings_and_no_role_warns_at_a_clean_stop(self):
        on = self.on
        etcd = on.etcd()
        bookies = [on.bookie(etcd, f"b{number}") for number in range(3)]
        on.broker(f"broker {etcd} --kafka-port 0").send("t", "abc")
        url = etcd.split()[1]
        (on.folder / "settings.toml").write_text(f'[bookie]\nmetadata = "{url}"\njournal-dir = "b0/journal"\nledger-dir = "b0/ledgers"\n')
        for tool in ("under-replicated", "rebalance --dry-run", "drain b0 --cancel"):
            on.run(f"bookie {tool}", MAGNETAR_BOOKIE_METADATA=url)
            on.run(f"bookie {tool} --config settings.toml")
        (on.folder / "log").write_text("")
        for process in (on.process, *bookies, on.broker("standalone --kafka-port 0").process):
            self.stop(process)
        self.assertNotRegex((on.folder / "log").read_text(), "WARN|ERROR")
        on.run("bookie verify", MAGNETAR_BOOKIE_CONFIG="settings.toml")
