"""Sorted lists, metrics, `doctor`, `bundle` and contexts."""

import json
import tarfile

from stage import Case, Stage, wait_for

NO_ADDRESSES = {"MAGNETAR_ADMIN_URL": "", "MAGNETAR_CLIENT_SERVICE_URL": ""}


class Tools(Case):
    def test_topics_are_sorted_and_keep_their_figures_out_of_memory(self):
        on = self.enterContext(Stage()).broker()
        first = lambda sort: on.admin(f"topics list --sort {sort}")["topics"][0]
        for topic, values in [("old", "a"), ("large", ["x" * 100_000]), ("long", "x" * 500)]:
            on.admin(f"topics create-subscription {topic} -s s")
            on.send(topic, values)
            wait_for(lambda: first("age")["backlogAgeSeconds"] > 1)
        firsts = lambda: [first(sort)["name"].rsplit("/", 1)[1] for sort in ("age", "size", "backlog", "rate")]
        wait_for(lambda: firsts() == ["old", "large", "long", "long"], firsts)
        on.admin("topics unload long")
        for path in ("/metrics/", "/metrics/summary"):
            wait_for(lambda: 'pulsar_broker_msg_backlog{cluster="standalone"} 502' in on.text(path))
            self.assertRegex(on.text(path), 'pulsar_msg_backlog.*/long"} 500')
            self.assertIn('pulsar_broker_topics_count{cluster="standalone"} 2', on.text(path))
        self.assertRegex(on.run("admin topics list public/default --sort backlog --limit 1"), r"/long .* 500 entries .*\nall 3 .* 502 entries ")

    def test_the_summary_of_metrics_does_not_grow_with_the_topics(self):
        self.on.run("perf produce many --topics 400 --messages 400")
        count = lambda path: self.on.text(path).count("pulsar_storage_size{")
        self.assertTrue(50 <= count("/metrics/summary") <= 200 < 400 <= count("/metrics/"))

    def test_a_retention_policy_with_unreadable_limits_is_refused(self):
        self.on.admin("namespaces create public/kept")
        time, size = "retentionTimeInMinutes", "retentionSizeInMB"
        post = lambda policy: self.on.open("/admin/v2/namespaces/public/kept/retention", policy).status
        for policy in ({"retentionTime": -1, "retentionSize": -1}, {time: 60.0, size: -1.0}, {time: "7d", size: "1G"}, {time: "60"}):
            self.assertEqual(post(policy), 412, policy)
        for policy in ({}, {time: 0}, {size: 0}, {time: 0.0, size: None}, {time: "60", size: "-1", "note": "x"}):
            self.assertEqual(post(policy), 204, policy)
        # An earlier release may have stored such a policy.
        exported = self.on.run("backup export --namespace public/kept")
        (self.on.folder / "kept.json").write_text(exported.replace('"60"', '"7d"'))
        self.on.admin("namespaces delete public/kept")
        self.on.run("backup import kept.json")
        self.assertEqual(self.on.admin("namespaces get-retention public/kept")[time], "7d")

    def test_a_message_with_an_unknown_field_and_no_payload_is_refused_over_http(self):
        self.on.admin("topics create posted")
        post = lambda message: self.on.open("/topics/persistent/public/default/posted", {"messages": [message]}).status
        self.assertEqual(post({"value": "a"}), 400)
        for message in ({"payload": "b", "id": 1}, {"payload": "", "id": 2}, {"key": "k", "eventTime": 1, "disableReplication": False}, {}):
            self.assertEqual(post(message), 200, message)
        self.assertEqual(self.on.payloads("posted"), ["b", "", "", ""])

    def test_single_messages_without_a_key_reach_all_partitions_over_http(self):
        self.on.admin("topics create-partitioned-topic keyless -p 2")
        partitions = set()
        for _ in range(40):
            response = json.loads(self.on.text("/topics/persistent/public/default/keyless", {"messages": [{"payload": "a"}]}))
            partitions.add(response["messagePublishResults"][0]["messageId"].split(":")[-1])
        self.assertEqual(partitions, {"0", "1"})

    def test_stats_of_a_partitioned_topic_are_those_of_all_partitions(self):
        self.on.admin("topics create-partitioned-topic split -p 3")
        self.on.send("split", "abcdef")
        self.assertEqual(self.on.admin("topics stats split")["msgInCounter"], 6)

    def test_the_doctor_passes_what_works_and_has_a_cure_for_what_does_not(self):
        self.assertRegex(self.on.run("doctor"), "(?s)disk +a sync.*open files.*ok +clock.*ok +versions.*ok +storage")
        taken, closed = self.on.http.rsplit(":", 1)[1], f"127.0.0.1:{self.on.closed_port()}"
        ill = self.on.attempt(f"doctor --data-dir log --ports {taken} --admin-url http://{closed} --metadata etcd://{closed}")
        self.assertEqual(ill.returncode, 1)
        for subject in ("disk", "port", "broker", "etcd"):
            self.assertRegex(ill.stdout, rf"FAIL +{subject} .*\n +fix: ")

    def test_the_schedule_does_not_count_a_deleted_backup_and_ends_without_naming_a_store(self):
        on = self.enterContext(Stage()).broker("standalone --object-store a=./a,b=./b")
        backup = lambda line: json.loads(on.run(f"backup {line} --output json"))
        first = backup("create --store a")
        backup("create --store a")
        for remaining in (first["startedMs"], None):
            backup("delete latest --store a")
            self.assertEqual(backup("schedule")["lastGoodMs"], remaining)
        backup("schedule --every 1d --store b")
        self.assertIsNone(backup("schedule --off")["schedule"])

    def test_an_access_check_understands_the_full_name_of_a_topic(self):
        on = self.enterContext(Stage()).secured()
        request = "shop/eu --role till --operation write --resource topic --name"
        on.admin(f"rules add {request} t")
        for name in ("t", "shop/eu/t", "persistent://shop/eu/t"):
            self.assertEqual(on.admin(f"access check {request} {name}")["allowed"], True, name)

    def test_a_list_of_roles_may_have_spaces_after_its_commas(self):
        self.on.admin("tenants create spaced --allowed-clusters standalone --admin-roles 'ann, bob'")
        self.assertEqual(self.on.admin("tenants get spaced")["adminRoles"], ["ann", "bob"])

    def test_a_bundle_holds_no_secret(self):
        on = self.enterContext(Stage()).secured()
        on.send("bundled", ["hunter2"], lambda _: {"partition_key": "hunter2"}, properties={"password": "hunter2"})
        (on.folder / "a.toml").write_text('[broker]\nlease = 7\nmetadata = "etcd://u:hunter2@h"\n')
        said = on.run("bundle --config a.toml --topic bundled --metadata etcd://u:hunter2@h", MAGNETAR_OWN=on.token)
        self.assertIn("(0 could not be collected)", said)
        with tarfile.open(on.folder / "magnetar-bundle.tar.gz") as archive:
            text = "".join(archive.extractfile(member).read().decode() for member in archive)
        wanted = ["broker.lease = 7", "default/bundled", "a test message was stored"]
        self.assertEqual([part for part in [*wanted, "hunter2", on.token] if part in text], wanted)

    def test_a_context_serves_every_tool_and_its_token_goes_nowhere_else(self):
        on = self.enterContext(Stage()).secured()
        on.variables |= NO_ADDRESSES | {"MAGNETAR_TOKEN_FILE": ""}
        on.run(f"context set live --admin-url {on.http} --service-url {on.service} --token-file root.jwt")
        on.run("admin topics create-subscription t -s s --context live")
        on.run("context use live")
        on.run("client produce t -m hello")
        self.assertEqual((on.payloads("t"), on.run("context list")[:6]), (["hello"], "* live"))
        self.assertIn("HTTP 401", on.attempt(f"admin tenants list --admin-url {on.http}").stderr)
        on.run("context remove live")
        self.assertEqual(on.run("context list"), "")

    def test_a_configuration_is_read_as_windows_saves_it(self):
        for encoding in ("utf-8-sig", "utf-16"):
            with Stage() as on:
                (on.folder / "a.toml").write_bytes('# Größe\r\n[standalone]\r\ncluster = "green"\r\n'.encode(encoding))
                self.assertEqual(on.broker("standalone --config a.toml").admin("clusters list"), ["green"])
