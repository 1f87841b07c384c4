"""Kafka's own tools, and with them its Java client. MAGNETAR_KAFKA names the folder that pom.xml has filled."""

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

from site_of_kafka import SOON, Case, full_run_only, receive, wait_for

IS_OLD = "3." in os.path.basename(os.environ["MAGNETAR_KAFKA"])


class Java(Case):
    def test_topics_and_their_configuration_are_administered(self):
        tool = self.on.tool
        tool("topics", "--create --topic made --partitions 2 --replication-factor 1 --config retention.ms=1234567")
        tool("topics", "--alter --topic made --partitions 3")
        configs = "kafka.admin.ConfigCommand" if IS_OLD else "org.apache.kafka.tools.ConfigCommand"
        tool(configs, "--alter --topic made --add-config max.message.bytes=2000000")
        self.assertIn("retention.ms=1234567", tool(configs, "--describe --topic made"))
        self.assertRegex(tool("topics", "--describe --topic made"), r"PartitionCount: 3.*max.message.bytes=2000000")
        tool("topics", "--delete --topic made")
        self.assertNotIn("made", tool("topics", "--list"))

    def test_the_console_tools_write_and_read_and_a_group_is_set_back(self):
        on = self.on
        on.create("lines")
        pulsars = on.client.subscribe("lines", "s")
        for codec in ("snappy", "lz4", "zstd"):
            line, java = on.java("kafka.tools.ConsoleProducer" if IS_OLD else "console-producer", f"--topic lines --compression-codec {codec}")
            (on.folder / "input").write_text(f"{codec}\n")
            on.run(f'-c "{java} {line} < input"', program="sh")
        on.send("lines", ["pulsar"])
        expected = ["snappy", "lz4", "zstd", "pulsar"]
        self.assertEqual([message.data().decode() for message in receive(pulsars, 4)], expected)
        self.assertEqual(on.tool("console-consumer", "--include 'lin.*' --group g --from-beginning --max-messages 3").split(), expected[:3])
        self.assertRegex(on.tool("groups", "--describe --group g"), r"g +lines +0 +3 +4 +1 ")
        on.tool("groups", "--reset-offsets --group g --topic lines --to-datetime 2020-01-01T00:00:00.000 --execute")
        self.assertEqual(on.admin("topics kafka-groups lines")[0]["lag"], 4)
        self.assertEqual(on.tool("offsets", "--topic lines --time -3").strip(), "lines:0:3")
        self.assertIn("successful", on.tool("groups", "--delete --group g"))

    @full_run_only
    def test_a_static_member_is_started_again_without_a_rebalance(self):
        on = self.on
        on.create("static", 2)
        other, revoked = on.consumer("static", heartbeat_interval_ms=200), []
        other.subscribe(["static"], on_revoke=lambda _, partitions: revoked.append(partitions))
        wait_for(lambda: other.poll(0.1) or other.assignment())
        shares = []
        for _ in range(2):
            revoked.clear()
            member = on.spawn(*on.java("verifiable-consumer", "--topic static --group-id static --group-instance-id i"), subprocess.DEVNULL)
            with ThreadPoolExecutor() as pool:
                assigned = pool.submit(next, (json.loads(line) for line in member.stdout if "partitions_assigned" in line))
                try:
                    wait_for(lambda: other.poll(0.1) or (assigned.done() and other.assignment()))
                finally:
                    member.kill()
            shares.append(assigned.result()["partitions"])
        self.assertEqual((len(shares[0]), shares[1], revoked), (1, shares[0], []))

    @full_run_only
    def test_a_group_of_three_goes_on_when_one_is_killed(self):
        on = self.on
        kinds = {"cooperative": "--assignment-strategy org.apache.kafka.clients.consumer.CooperativeStickyAssignor"}
        for name, flags in (kinds if IS_OLD else kinds | {"consumer": "--group-protocol consumer"}).items():
            on.create(name, 3)
            (on.folder / "settings").write_text("session.timeout.ms=8000\nheartbeat.interval.ms=500" if name == "cooperative" else "")
            flags += " --session-timeout 8000" if IS_OLD else " --command-config settings"
            members = [on.spawn(*on.java("verifiable-consumer", f"--topic {name} --group-id {name} {flags}"), subprocess.DEVNULL) for _ in range(3)]
            admin = on.kafka_admin()

            def shares():
                group = admin.describe_consumer_groups([name])[name]
                return not group.exception(SOON) and sorted(len(member.assignment.topic_partitions) for member in group.result().members)

            wait_for(lambda: shares() == [1, 1, 1], shares)
            self.assertRegex(on.tool("groups", f"--describe --group {name} --state"), r"Stable +3")
            # The consumer protocol would wait 45 s for one that is killed.
            members.pop().kill() if name == "cooperative" else members.pop().terminate()
            on.produce(name, [{"value": "v", "partition": number} for number in range(3)])
            wait_for(lambda: [(group["lag"], len(group["offsets"])) for group in on.admin(f"topics kafka-groups {name}")] == [(0, 3)])
            for member in members:
                member.terminate()
            events = [json.loads(line) for member in members for line in member.communicate(timeout=SOON)[0].splitlines() if line.startswith("{")]
            self.assertEqual(sum(event["count"] for event in events if event["name"] == "records_consumed"), 3)
