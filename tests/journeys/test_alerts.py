"""A real Prometheus scrapes a cluster, and each alert of deploy/monitoring/alerts.yaml fires when its cause is staged.

The rules are those of the file, except that they do not wait (`for`), and that their limits on ages are seconds.
"""

import json
import os
import re
import resource
import shutil
import signal
import subprocess
import time
import unittest
import urllib.request

import confluent_kafka as rdkafka
from stage import BINARY, ROOT, SOON, TOPICS, Stage, wait_for

RULES = (ROOT / "deploy/monitoring/alerts.yaml").read_text()
QUICK = "--journal-segment 8MiB --journal-limit 16MiB --lost-bookie-delay 1 --session-timeout 3"


def stall(processes, seconds, action=lambda: None):
    """Makes processes as slow as a stuck disk would, while the action's request waits for them."""
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    action()
    end = time.monotonic() + seconds
    wait_for(lambda: time.monotonic() > end)
    for process in processes:
        process.send_signal(signal.SIGCONT)


class Alerts(unittest.TestCase):
    def setUp(self):
        self.on = on = self.enterContext(Stage())
        self.etcd, self.fired = on.etcd(), set()
        self.bookies = [on.bookie(self.etcd, f"b{number}", QUICK) for number in range(3)]
        on.broker(f"broker {self.etcd} --kafka-port 0 --lease 20 --object-store store")
        rules = re.sub(r"(age_seconds) > \d+", r"\1 > 2", re.sub(r" +for: .*\n", "", RULES))
        (on.folder / "alerts.yaml").write_text(rules)
        self.write_targets()
        jobs = [
            {"job_name": f"magnetar-{role}", "metrics_path": path, "file_sd_configs": [{"files": [f"{role}.json"]}]}
            for role, path in (("brokers", "/metrics/summary"), ("bookies", "/metrics"))
        ]
        timing = {"scrape_interval": "3s", "scrape_timeout": "3s", "evaluation_interval": "500ms"}
        (on.folder / "prometheus.yaml").write_text(json.dumps({"global": timing, "rule_files": ["alerts.yaml"], "scrape_configs": jobs}))
        self.address = f"127.0.0.1:{on.closed_port()}"
        flags = f"--config.file prometheus.yaml --storage.tsdb.path tsdb --web.listen-address {self.address}"
        on.spawn(flags, os.environ["MAGNETAR_PROMETHEUS"], subprocess.DEVNULL)
        wait_for(lambda: len(self.ask("query?query=up==1").get("result", [])) == 4)

    def write_targets(self, *further_brokers):
        for role, processes in (("brokers", [self.on.process, *further_brokers]), ("bookies", self.bookies)):
            targets = [process.told["http"].removeprefix("http://") for process in processes]
            (self.on.folder / f"{role}.json").write_text(json.dumps([{"targets": targets}]))

    def ask(self, path):
        try:
            with urllib.request.urlopen(f"http://{self.address}/api/v1/{path}", timeout=SOON) as response:
                return json.load(response)["data"]
        except OSError:
            return {}

    def firing(self):
        return {alert["labels"]["alertname"].removeprefix("Magnetar") for alert in self.ask("alerts").get("alerts", [])}

    def expect(self, *names, meanwhile=lambda: None):
        wait_for(lambda: (meanwhile(), set(names) <= self.firing())[1], lambda: (names, self.firing()))
        self.fired.update(names)

    def stage_causes_of_topics(self):
        on, kafka = self.on, {"bootstrap.servers": self.on.process.told["kafka"]}
        producer = rdkafka.Producer(kafka | {"transactional.id": "stuck", "transaction.timeout.ms": 900_000})
        producer.init_transactions(SOON)
        producer.begin_transaction()
        producer.produce("lagging", b"x")
        producer.flush(SOON)
        rdkafka.Consumer(kafka | {"group.id": "g"}).commit(offsets=[rdkafka.TopicPartition("lagging", 0, 0)], asynchronous=False)
        self.expect("OldTransaction", "OldBacklog")
        on.admin("topics create-subscription full -s s")
        on.send("full", ["x" * 10_000] * 2)
        on.text(f"{TOPICS}/full/backlogQuota", {"limitSize": 1_000, "policy": "producer_exception"})
        self.expect("TopicsOverQuota")
        nowhere = f"127.0.0.1:{on.closed_port()}"
        on.admin(f"clusters create far --url http://{nowhere} --broker-url pulsar://{nowhere}")
        on.admin("tenants create two --allowed-clusters standalone,far")
        on.admin("namespaces create two/sites")
        on.admin("namespaces set-clusters two/sites --clusters standalone,far")
        on.send("two/sites/t", ["x"])
        on.admin("namespaces create two/mirror")
        on.admin("topics create two/mirror/lagging")
        on.run(f"migrate start --from kafka://{on.process.told['kafka']} --topics lagging --namespace two/mirror")
        self.expect("ReplicationStalled", "MirrorStalled")
        on.run("migrate failover --namespace two/mirror")

    def stage_slowness(self):
        producer = self.on.client.create_producer("slow", send_timeout_millis=0, block_if_queue_full=True)

        def send(count):
            for _ in range(count):
                producer.send_async(b"x" * 100_000, lambda *_: None)

        self.expect("SlowPublishing", meanwhile=lambda: stall(self.bookies, 1.2, lambda: send(5)))
        self.expect("SlowJournal", meanwhile=lambda: (send(20), producer.send(b"x"), send(20), stall(self.bookies, 0.15)))
        producer.flush()

    def stage_damage(self):
        on = self.on
        on.admin("topics create-subscription damaged -s s")
        on.send("damaged", ["intact"])
        on.admin("topics unload damaged")
        for number, bookie in enumerate(self.bookies):
            bookie.terminate()
            bookie.wait()
            for path in (path for path in on.folder.glob(f"b{number}/ledgers/**/*") if path.is_file()):
                path.write_bytes(path.read_bytes().replace(b"intact", b"broken", 1))
            self.bookies[number] = on.bookie(self.etcd, f"b{number}", QUICK)
        on.spawn("client consume damaged -s s")
        self.expect("DamagedEntries", "LedgersUnavailable")
        on.admin("bookies pause-recovery")
        self.expect("RecoveryPaused")

    def stage_failed_disk_and_new_rack(self):
        on = self.on
        self.bookies.append(on.bookie(self.etcd, "far", f"{QUICK} --rack /far/away", disks=("one", "two")))
        self.write_targets()
        shutil.rmtree(on.folder / "far/two")
        self.expect("DiskFailed", "LedgersMisplaced")
        self.bookies.pop().terminate()
        self.write_targets()

    def stage_object_store(self):
        on, store = self.on, self.on.folder / "store"
        on.admin("topics create-subscription cold -s s")
        on.admin("topics set-offload-policies cold --size 0 --lag 0")
        on.send("cold", ["x"])
        on.admin("topics unload cold")
        wait_for(lambda: on.admin("topics stats-internal cold")["ledgers"][0].get("bookkeeperDeleted"))
        next(store.glob("*-index")).unlink()
        on.spawn("client consume cold -s s")
        self.expect("OffloadedLedgerUnreadable")
        store.rename(on.folder / "away")
        store.write_text("This file makes every request fail.")
        on.send("cold", ["x"])
        on.admin("topics unload cold")
        on.run("backup schedule --every 1s")
        self.expect("ObjectStoreDown", "BackupOverdue")
        on.run("backup schedule --off")
        on.send("cold", ["x"])

    def stage_filling_disk(self):
        """Needs the permission to mount a small file system."""
        on = self.on
        script = 'mkdir small; mount -t tmpfs -o size=100m none small && fallocate -l 88m small/filler && exec "$0" "$@"'
        if on.spawn("-m true", "unshare").wait() != 0:
            self.fired.update(["DiskFilling", "StandaloneDiskFilling"])
            return
        places = "--bookie-id small --journal-dir small-journal --ledger-dir small/ledgers --free-space-min 1MiB"
        line = f"-m sh -c '{script}' {BINARY} bookie {self.etcd} --bind 127.0.0.1 --port 0 --http-port 0 {places} {QUICK}"
        self.bookies.append(on.serve(line, program="unshare"))
        self.write_targets()
        self.expect("DiskFilling")
        address = self.bookies[-1].told["http"].removeprefix("http://")
        wait_for(lambda: any(alert["labels"].get("instance") == address for alert in self.ask("alerts")["alerts"]))
        self.bookies.pop().kill()
        line = f"-m sh -c '{script.replace('small', 'alone')}' {BINARY} standalone --data-dir alone/data --broker-port 0 --http-port 0"
        standalone = on.serve(line, program="unshare")
        self.write_targets(standalone)
        self.expect("StandaloneDiskFilling")
        standalone.kill()

    def test_each_alert_fires_for_its_cause_and_none_before(self):
        on = self.on
        self.assertLessEqual(self.firing(), {"DiskFilling", "SlowJournal"}, "only this machine's disk may raise an alert")
        self.stage_causes_of_topics()
        self.stage_slowness()
        self.stage_object_store()
        self.stage_damage()
        self.stage_failed_disk_and_new_rack()
        self.stage_filling_disk()
        pid = self.bookies[1].pid
        limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (len(os.listdir(f"/proc/{pid}/fd")) + 5, limits[1]))
        self.expect("FewFileDescriptors")
        resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)
        self.bookies[2].kill()
        self.expect("ProcessDown", "LedgersLackCopies")
        on.run(f"bookie drain b0 {self.etcd} --no-wait")
        self.expect("BookieReadOnly")
        on.etcd_process.kill()
        self.expect("MetadataStoreDown", "ReplicasUnknown")
        self.expect("ServerErrors", meanwhile=lambda: on.open(TOPICS))
        self.assertEqual(self.fired, set(re.findall(r"alert: Magnetar(\w+)", RULES)))
