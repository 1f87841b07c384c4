"""A real Prometheus scrapes a cluster or a standalone, and each alert of deploy/monitoring/alerts.yaml fires for its cause.

The rules are those of the file, except that their durations and their limits on ages are seconds. They wait (`for`) only
with MAGNETAR_TEST_FULL. test_dashboards.py checks that they are silent on a healthy system.
"""

import http.client
import os
import pathlib
import re
import resource
import shutil
import signal
import socket
import struct
import time
import unittest

import channels
import confluent_kafka as rdkafka
import records
import yaml
from certificates import self_signed
from monitoring.prometheus import LISTENERS, RULES, Prometheus, quick_rules
from stage import BINARY, IS_FULL, ROOT, SOON, TOPICS, Stage, wait_for

ALERTS = {rule["alert"].removeprefix("Magnetar"): rule for group in yaml.safe_load(RULES)["groups"] for rule in group["rules"]}
QUICK = "--journal-segment 8MiB --journal-limit 16MiB --lost-bookie-delay 1 --session-timeout 3"
TLS = "--tls-cert own.pem --tls-key own.pem --tls-client-ca ca.pem --broker-tls-port 0 --https-port 0"
ETCD_QUOTA = 32 << 20
# This machine's own disk can raise these alerts at any time. test_dashboards.py uses a file system in memory.
OF_THE_MACHINE = {"DiskFilling", "StandaloneDiskFilling", "SlowJournal", "SlowPublishing"}
# This name needs each escape of the text format that a topic's name can have.
COLD = 'co"l\\d'


def causes(*names):
    """Marks a scenario. It stages the causes of these alerts, and waits for each with `expect`."""

    def mark(scenario):
        scenario.alerts = set(names)
        return scenario

    return mark


def stall(processes, seconds, action=lambda: None):
    """Makes processes as slow as a stuck disk would, while the action's request waits for them."""
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    action()
    end = time.monotonic() + seconds
    wait_for(lambda: time.monotonic() > end)
    for process in processes:
        process.send_signal(signal.SIGCONT)


def corrupt(folder):
    for path in folder.glob("**/*"):
        if path.is_file() and b"intact" in (stored := path.read_bytes()):
            path.write_bytes(stored.replace(b"intact", b"broken"))


def prepare_xa_branch(address):
    """Prepares a branch with one message, with OpenWire's frames. Returns their connection."""

    def text(value):
        return b"\1" + struct.pack(">H", len(value)) + value

    xid = b"\1\x70" + struct.pack(">i", 1) + 2 * (b"\1" + struct.pack(">i", 1) + b"x")
    producer = b"\1\x7b" + text(b"c") + bytes(16)
    message = producer + b"\1\x64" + text(b"doubted") + xid + b"\0\1\x6e\0" + producer + bytes(16 + 66)
    begin, end, prepare = ((7, b"\0" + xid + bytes([operation])) for operation in (0, 7, 1))
    commands = [(3, b"\1\x78" + text(b"c") + text(b"c") + bytes(9)), begin, (23, message), end, prepare]
    frames = [b"\1ActiveMQ" + struct.pack(">iB", 12, 0)] + [struct.pack(">BiB", kind, 0, 0) + body for kind, body in commands]
    host, port = address.rsplit(":", 1)
    connection = socket.create_connection((host, int(port)))
    connection.sendall(b"".join(struct.pack(">i", len(frame)) + frame for frame in frames))
    return connection


class Scenarios:
    """The scenarios that a cluster and a standalone share. A subclass lists its own in order, in `SCENARIOS`."""

    def start_prometheus(self, bookies=()):
        rules = re.sub(r"(age_seconds) > \d+", r"\1 > 2", quick_rules(waits=IS_FULL))
        self.prometheus = Prometheus(self.on, [self.on.process], bookies, rules, "3s")
        self.prometheus.wait_until_ready()

    def expect(self, *names, meanwhile=lambda: None, **labels):
        """Waits until each alert fires with the labels, and checks that it has those that its texts use."""
        waiting = set(names)

        def have_fired():
            meanwhile()
            firing = self.prometheus.alerts()
            for name in list(waiting):
                for found in firing.get(name, []):
                    if labels.items() <= found.items():
                        self.assertLessEqual(set(re.findall(r"\$labels\.(\w+)", str(ALERTS[name]["annotations"]))), set(found), name)
                        waiting.discard(name)
            return not waiting

        wait_for(have_fired, lambda: (waiting, labels, self.prometheus.alerts(("pending", "firing"))), 2 * SOON)
        self.fired.update(names)

    def test_each_alert_fires_for_its_cause_and_not_before(self):
        for scenario in self.SCENARIOS:
            with self.subTest(scenario.__name__):
                self.fired = set()
                own = scenario.alerts - OF_THE_MACHINE
                wait_for(lambda own=own: not own & set(self.prometheus.alerts(("pending", "firing"))), self.prometheus.alerts)
                scenario(self)
                self.assertEqual(self.fired, scenario.alerts)

    def on_small_disk(self, name, line):
        """Starts a role whose folder `name` is a file system of 100 MiB. Returns it and a function that takes space there."""
        on = self.on
        if on.spawn("-m true", "unshare").wait() != 0:
            self.skipTest("a full disk needs the permission to mount a file system")
        script = f'mkdir {name}; mount -t tmpfs -o size=100m none {name} && exec "$0" "$@"'
        process = on.serve(f"-m sh -c '{script}' {BINARY} {line}", program="unshare")
        folder = pathlib.Path(f"/proc/{process.pid}/cwd/{name}")

        def leave_free(mebibytes):
            with open(folder / f"filler-{mebibytes}", "wb") as filler:
                os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(folder).free - (mebibytes << 20))

        return process, leave_free

    @causes("XaBranchInDoubt", "OldTransaction", "OldBacklog", "KafkaGroupStalled", "KafkaLagGrowing", "QueueWithoutConsumers", "UnroutableMessages", "TopicsOverQuota", "StorageQuota")
    def clients_misbehave(self):
        on = self.on
        self.enterContext(prepare_xa_branch(on.process.told["openwire"]))
        producer = rdkafka.Producer(records.settings(on) | {"transactional.id": "stuck", "transaction.timeout.ms": 900_000})
        producer.init_transactions(SOON)
        producer.begin_transaction()
        producer.produce("undecided", b"x")
        producer.flush(SOON)
        fast = rdkafka.Producer(records.settings(on))
        for topic in ["lagging"] + ["flooded"] * 11_000:
            fast.produce(topic, b"x")
        fast.flush(SOON)
        stuck, slow = (rdkafka.Consumer(records.settings(on) | {"group.id": group}) for group in ("stuck", "slow"))
        stuck.commit(offsets=[rdkafka.TopicPartition("lagging", 0, 0)], asynchronous=False)
        channel = channels.confirming(channels.connect(on))
        channel.queue_declare("forgotten", durable=True)
        channel.basic_publish("", "forgotten", "x")
        on.admin("topics create-subscription full -s s")
        on.send("full", ["x" * 10_000] * 2)
        on.text(f"{TOPICS}/full/backlogQuota", {"limitSize": 1_000, "policy": "producer_exception"})
        on.admin("namespaces create public/small")
        on.send("public/small/t", ["x" * 10_000])
        on.admin("namespaces set-storage-quota public/small --limit 10K")
        offsets = iter(range(1_000_000))

        def fall_behind_and_misroute():
            for _ in range(10):
                fast.produce("flooded", b"x")
            fast.flush(SOON)
            slow.commit(offsets=[rdkafka.TopicPartition("flooded", 0, next(offsets))], asynchronous=False)
            channel.basic_publish("amq.direct", "mistyped", "x")

        self.expect("KafkaLagGrowing", consumergroup="slow", meanwhile=fall_behind_and_misroute)
        self.expect("XaBranchInDoubt", "OldTransaction", "TopicsOverQuota", "UnroutableMessages", meanwhile=fall_behind_and_misroute)
        self.expect("KafkaGroupStalled", consumergroup="stuck")
        self.expect("OldBacklog", topic="persistent://public/default/lagging-partition-0")
        self.expect("QueueWithoutConsumers", queue="forgotten")
        self.expect("StorageQuota", name="public/small")
        channel.connection.close()

    @causes("ReplicationStalled", "MirrorStalled")
    def copying_stalls(self):
        on = self.on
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
        for name in ("backlog", "delay_in_seconds"):
            self.assertTrue(self.prometheus.query(f'pulsar_replication_{name}{{remote_cluster="far"}}'), name)

    @causes("OffloadedLedgerUnreadable", "ObjectStoreDown", "BackupOverdue", "JobFailing")
    def object_store_fails(self):
        on, store = self.on, self.on.folder / "store"
        on.admin(f"topics create-subscription '{COLD}' -s s")
        on.admin(f"topics set-offload-policies '{COLD}' --size 0 --lag 0")
        on.send(COLD, ["x"])
        on.admin(f"topics unload '{COLD}'")
        wait_for(lambda: on.admin(f"topics stats-internal '{COLD}'")["ledgers"][0].get("bookkeeperDeleted"))
        next(store.glob("*-index")).unlink()
        on.spawn(f"client consume '{COLD}' -s s")
        self.expect("OffloadedLedgerUnreadable", topic=f"persistent://public/default/{COLD}")
        store.rename(on.folder / "away")
        store.write_text("This file makes every request fail.")
        on.send(COLD, ["x"])
        on.admin(f"topics unload '{COLD}'")
        on.run("backup schedule --every 1s")
        self.expect("ObjectStoreDown", "BackupOverdue", "JobFailing")
        on.run("backup schedule --off")
        store.unlink()
        (on.folder / "away").rename(store)
        on.send(COLD, ["x"])

    @causes("FewFileDescriptors")
    def files_run_out(self):
        pid = self.storage_process().pid
        limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)

        def leave_few():
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (len(os.listdir(f"/proc/{pid}/fd")) + 5, limits[1]))

        self.expect("FewFileDescriptors", meanwhile=leave_few)
        resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)

    @causes("LedgersSkipped")
    def a_ledger_vanishes(self):
        with Stage() as on:
            on.broker().admin("topics create-subscription t -s s")
            on.process.terminate()
            on.process.wait()
            # A bookie cannot tell that its disks were replaced by an older snapshot.
            bookie = on.folder / "data/bookie-0"
            snapshot = shutil.copytree(bookie, on.folder / "snapshot")
            on.broker().send("t", ["lost"] * 3)
            on.admin("topics unload t")
            on.process.kill()
            on.process.wait()
            shutil.rmtree(bookie)
            snapshot.rename(bookie)
            on.broker().send("t", ["kept"])
            self.assertEqual(on.client.subscribe("t", "s").receive(SOON * 1000).data(), b"kept")
            on.admin("topics unload t")
            self.assertIn("3 entries were skipped", on.admin("topics why t")["because"])
            self.assertIn("default/t has skipped entries", on.attempt("doctor").stdout)
            bookies = getattr(self, "bookies", ())
            self.prometheus.watch([self.on.process, on.process], bookies)
            self.expect("LedgersSkipped", namespace="public/default")
            self.prometheus.watch([self.on.process], bookies)

    @causes("CertificateExpiring", "CertificateExpired")
    def certificates_are_not_renewed(self):
        (self.on.folder / "own.pem").write_text(self_signed(10, days_old=80))
        (self.on.folder / "ca.pem").write_text(self_signed(-1, days_old=90))
        self.expect("CertificateExpiring", file="own.pem")
        self.expect("CertificateExpired", file="ca.pem")
        self.renew_certificates()

    def renew_certificates(self):
        """Writes short-lived certificates with a third of their lifetime left, which must raise no alert."""
        for name in ("own.pem", "ca.pem"):
            (self.on.folder / name).write_text(self_signed(1, days_old=2))

    @causes("NoBroker")
    def the_brokers_vanish(self):
        self.prometheus.watch([])
        self.expect("NoBroker")
        self.prometheus.watch([self.on.process], getattr(self, "bookies", ()))

    def store_message_to_damage(self):
        self.on.admin("topics create-subscription damaged -s s")
        self.on.send("damaged", ["intact"])
        self.on.admin("topics unload damaged")

    def close_ledgers(self, count):
        """Only a closed ledger can be misplaced."""
        self.on.admin(f"topics create-partitioned-topic closed -p {count}")
        self.on.admin("topics create-subscription closed -s s")
        self.on.send("closed", "x" * count)
        self.on.admin("topics unload closed")

    def requester(self, path):
        """Returns a function that sends at most one request a second, and does not wait for a response that may take long."""
        seconds = set()

        def request():
            second = int(time.monotonic())
            if second not in seconds:
                seconds.add(second)
                connection = http.client.HTTPConnection(self.on.http.removeprefix("http://"), timeout=SOON)
                self.on.callback(connection.close)
                connection.request("GET", path)

        return request

    def sender(self):
        """Returns a producer, and a function that makes it send without waiting."""
        producer = self.on.client.create_producer("slow", send_timeout_millis=0, block_if_queue_full=True)

        def send(count):
            for _ in range(count):
                producer.send_async(b"x" * 100_000, lambda *_: None)

        return producer, send


class Cluster(Scenarios, unittest.TestCase):
    IMPOSSIBLE = frozenset({"StandaloneDiskFilling", "StandaloneReadOnly"})

    def setUp(self):
        self.on = on = self.enterContext(Stage())
        self.etcd = on.etcd(f"--quota-backend-bytes {ETCD_QUOTA}")
        self.bookies = [on.bookie(self.etcd, f"b{number}", QUICK) for number in range(3)]
        self.renew_certificates()
        on.broker(f"broker {self.etcd} {LISTENERS} --openwire-port 0 {TLS} --lease 120 --object-store store")
        self.start_prometheus(self.bookies)

    def storage_process(self):
        return self.bookies[1]

    def watch(self, *further_bookies):
        self.prometheus.watch([self.on.process], [*self.bookies, *further_bookies])

    @causes("SlowPublishing", "SlowJournal")
    def disks_are_slow(self):
        producer, send = self.sender()
        self.expect("SlowPublishing", meanwhile=lambda: stall(self.bookies, 1.2, lambda: send(5)))
        self.expect("SlowJournal", meanwhile=lambda: (send(20), producer.send(b"x"), send(20), stall(self.bookies, 0.15)))
        producer.flush()

    @causes("DamagedEntries", "LedgersUnavailable", "RecoveryPaused")
    def entries_are_damaged(self):
        on = self.on
        self.store_message_to_damage()
        for number, bookie in enumerate(self.bookies):
            bookie.terminate()
            bookie.wait()
            corrupt(on.folder / f"b{number}/ledgers")
            self.bookies[number] = on.bookie(self.etcd, f"b{number}", QUICK)
        on.spawn("client consume damaged -s s")
        self.expect("DamagedEntries", "LedgersUnavailable")
        on.admin("bookies pause-recovery")
        self.expect("RecoveryPaused")

    @causes("DiskFailed", "LedgersMisplaced")
    def a_disk_fails_in_a_new_rack(self):
        self.close_ledgers(1)
        far = self.on.bookie(self.etcd, "far", f"{QUICK} --rack /far/away", disks=("one", "two"))
        self.watch(far)
        shutil.rmtree(self.on.folder / "far/two")
        self.expect("DiskFailed", "LedgersMisplaced")
        self.watch()
        far.terminate()

    @causes("DiskFilling", "BookieReadOnly")
    def a_disk_fills_up(self):
        places = "--bookie-id small --journal-dir small-journal --ledger-dir small/ledgers"
        bookie, leave_free = self.on_small_disk("small", f"bookie {self.etcd} --bind 127.0.0.1 --port 0 --http-port 0 {places} {QUICK}")
        self.watch(bookie)
        leave_free(4)
        self.expect("DiskFilling", "BookieReadOnly", instance=bookie.told["http"].removeprefix("http://"))
        self.watch()
        bookie.kill()

    @causes("ProcessDown")
    def a_bookie_dies(self):
        self.bookies[2].kill()
        self.expect("ProcessDown", instance=self.bookies[2].told["http"].removeprefix("http://"))

    @causes("NamespacesUnserved")
    def the_only_broker_of_a_pool_stops(self):
        on = self.on
        gold = on.serve(f"broker {self.etcd} --pool gold --bind 127.0.0.1 --broker-port 0 --http-port 0")
        on.admin("namespaces create public/gold")
        wait_for(lambda: on.attempt("admin namespaces set-broker-pool public/gold --pool gold --yes").returncode == 0)
        gold.terminate()
        gold.wait()
        self.expect("NamespacesUnserved", pool="gold")
        on.admin("namespaces remove-broker-pool public/gold")

    @causes("LedgersLackCopies", "RestoreMode")
    def a_bookie_stays_away(self):
        bookie = self.bookies[2]
        bookie.kill()
        bookie.wait()
        self.expect("LedgersLackCopies")
        self.on.run(f"bookie restore-mode begin {self.etcd}")
        self.expect("RestoreMode")
        self.on.run(f"bookie restore-mode end --force {self.etcd}")
        self.bookies[2] = self.on.bookie(self.etcd, "b2", QUICK)

    @causes("MetadataStoreFilling")
    def etcd_fills_up(self):
        self.on.fill_etcd(ETCD_QUOTA * 0.72)
        self.expect("MetadataStoreFilling")

    @causes("MetadataStoreDown", "MetadataSpaceUnknown", "ReplicasUnknown", "ServerErrors", "BrokerUnfit")
    def etcd_dies(self):
        self.on.etcd_process.kill()
        self.expect("MetadataStoreDown", "ReplicasUnknown", "ServerErrors", meanwhile=self.requester(TOPICS))
        self.expect("BrokerUnfit", lack="metadata")
        self.expect("MetadataSpaceUnknown")

    SCENARIOS = (
        the_only_broker_of_a_pool_stops,
        Scenarios.clients_misbehave,
        Scenarios.copying_stalls,
        disks_are_slow,
        Scenarios.object_store_fails,
        a_bookie_stays_away,
        entries_are_damaged,
        a_disk_fails_in_a_new_rack,
        a_disk_fills_up,
        Scenarios.files_run_out,
        Scenarios.a_ledger_vanishes,
        Scenarios.certificates_are_not_renewed,
        Scenarios.the_brokers_vanish,
        etcd_fills_up,
        a_bookie_dies,
        etcd_dies,
    )


@unittest.skipUnless(IS_FULL, "only `tests/run full` runs it")
class Standalone(Scenarios, unittest.TestCase):
    # A standalone exports no metrics of its bookies, and its metadata store is a part of its process. Its bookies
    # all run, so a restore mode ends at once, and no other broker is fitter or in another pool.
    IMPOSSIBLE = frozenset({"BookieReadOnly", "DiskFilling", "DiskFailed", "DamagedEntries", "SlowJournal", "MetadataStoreDown", "MetadataStoreFilling", "MetadataSpaceUnknown", "ReplicasUnknown", "RestoreMode", "BrokerUnfit", "NamespacesUnserved"})

    def setUp(self):
        self.on = self.enterContext(Stage())
        self.renew_certificates()
        self.start()
        self.start_prometheus()

    def start(self):
        self.on.broker(f"standalone --data-dir data --bookies 4 {LISTENERS} --openwire-port 0 {TLS} --object-store store")

    def storage_process(self):
        return self.on.process

    @causes("SlowPublishing")
    def disks_are_slow(self):
        producer, send = self.sender()
        self.expect("SlowPublishing", meanwhile=lambda: (send(20), producer.send(b"x"), send(50), stall([self.on.process], 1.2)))
        producer.flush()

    @causes("RecoveryPaused", "LedgersMisplaced")
    def a_rack_is_added_while_recovery_is_paused(self):
        # Some of these ledgers are not on the bookie that moves.
        self.close_ledgers(32)
        self.on.admin("bookies pause-recovery")
        labels, _ = self.prometheus.query("magnetar_disk_writable")[0]
        self.on.admin(f"bookies set-bookie-rack --bookie {labels['bookie']} -r /far/away -g default")
        self.expect("RecoveryPaused", "LedgersMisplaced")

    @causes("LedgersLackCopies", "LedgersUnavailable", "ServerErrors")
    def entries_are_damaged(self):
        self.store_message_to_damage()
        self.on.process.terminate()
        self.on.process.wait()
        for folder in self.on.folder.glob("data/bookie-*/ledgers"):
            corrupt(folder)
        self.start()
        self.prometheus.watch([self.on.process])
        self.on.spawn("client consume damaged -s s")
        browse = f"{TOPICS}/damaged/examinemessage?initialPosition=earliest&messagePosition=1"
        self.expect("LedgersLackCopies", "LedgersUnavailable", "ServerErrors", meanwhile=self.requester(browse))

    @causes("StandaloneDiskFilling", "StandaloneReadOnly")
    def a_disk_fills_up(self):
        small, leave_free = self.on_small_disk("small", "standalone --data-dir small/data --broker-port 0 --http-port 0")
        self.prometheus.watch([self.on.process, small])
        leave_free(4)
        self.expect("StandaloneDiskFilling", "StandaloneReadOnly", instance=small.told["http"].removeprefix("http://"))
        self.prometheus.watch([self.on.process])
        small.kill()

    @causes("ProcessDown")
    def the_process_dies(self):
        self.on.process.kill()
        self.expect("ProcessDown")

    SCENARIOS = (
        Scenarios.clients_misbehave,
        Scenarios.copying_stalls,
        disks_are_slow,
        Scenarios.object_store_fails,
        a_rack_is_added_while_recovery_is_paused,
        Scenarios.files_run_out,
        entries_are_damaged,
        a_disk_fills_up,
        Scenarios.a_ledger_vanishes,
        Scenarios.certificates_are_not_renewed,
        Scenarios.the_brokers_vanish,
        the_process_dies,
    )


class Coverage(unittest.TestCase):
    def test_each_alert_has_a_scenario_wherever_its_cause_is_possible(self):
        self.assertEqual(Cluster.IMPOSSIBLE & Standalone.IMPOSSIBLE, set())
        for system in (Cluster, Standalone):
            staged = {name for scenario in system.SCENARIOS for name in scenario.alerts}
            self.assertEqual(staged, set(ALERTS) - system.IMPOSSIBLE, system.__name__)

    def test_the_manual_has_a_runbook_for_each_alert(self):
        first_cells = re.findall(r"^\| (.*?) \|", (ROOT / "docs/operate/runbooks.md").read_text(), re.MULTILINE)
        listed = re.findall(r"`Magnetar(\w+)`", " ".join(first_cells))
        self.assertEqual(set(listed), set(ALERTS))
