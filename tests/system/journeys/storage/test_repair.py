"""A bookie loses a disk, a file or bytes. The cluster reports that, restores the replicas, and takes a new disk."""

import json
import os
import shutil
import socket
import struct
import subprocess
import threading
import unittest
import urllib.request
from base64 import b64encode

import certificates
from stage import SOON, Stage, full_run_only, metric, scrape, wait_for

QUICK = "--journal-segment 8MiB --journal-limit 16MiB --session-timeout 3 --open-ledger-grace 2"
DISKS = ("one", "two")


class Repair(unittest.TestCase):
    def start(self, bookies=3, flags=lambda number: "", quorums=""):
        self.on = on = self.enterContext(Stage())
        self.etcd, self.flags, self.bookies, self.sent = on.etcd(), flags, {}, []
        for number in range(bookies):
            self.start_bookie(number)
        on.broker(f"broker {self.etcd} --lease 20 {quorums}")
        on.admin("topics create-subscription t -s s")
        return on

    def start_with_ledgers(self, count, replicas=1, flags=lambda number: ""):
        """Starts one bookie for each replica, and stores closed ledgers of one message each."""
        on = self.start(replicas, flags, f"--ensemble {replicas} --write-quorum {replicas} --ack-quorum {replicas}")
        for _ in range(count):
            on.send("t", [os.urandom(10_000)])
            on.admin("topics unload t")
        return on

    def call_etcd(self, method, **request):
        url = f"{self.etcd.removeprefix('--metadata etcd:')}/v3/kv/{method}"
        with urllib.request.urlopen(url, json.dumps(request).encode(), SOON) as response:
            return json.load(response)

    def start_bookie(self, number, disks=DISKS):
        self.bookies[number] = self.on.bookie(self.etcd, f"b{number}", f"{QUICK} {self.flags(number)}", disks)

    def stop_bookie(self, number):
        self.bookies[number].terminate()
        self.bookies[number].wait()

    def store(self, count):
        """Publishes messages into a closed ledger, and restarts bookie 0, which writes them to an entry log."""
        values = [f"message {len(self.sent) + number}" for number in range(count)]
        self.on.send("t", values)
        self.sent += values
        self.on.admin("topics unload t")
        self.stop_bookie(0)
        self.start_bookie(0)

    def replicas(self, flags=""):
        return self.on.admin(f"bookies replicas {flags}")

    def wait_for_repair(self):
        def is_repaired():
            return metric(scrape(self.bookies[0]), "magnetar_bookie_damaged_ledgers") == 0 and self.replicas()["underReplicated"] == 0

        wait_for(is_repaired, self.replicas)

    def read_without_bookies_1_and_2(self):
        for number in (1, 2):
            self.stop_bookie(number)
        consumer = self.on.client.subscribe("t", "s")
        self.assertEqual([consumer.receive(60_000).data().decode() for _ in self.sent], self.sent)

    def read_from_bookie_0(self, ledger, entry):
        """Sends a read request of BookKeeper's protocol, because a broker may choose any replica for a read."""
        version, read = 2, 2
        request = struct.pack(">BBHqq", version, read, 0, ledger, entry)
        port, _ = self.on.ports["b0"]
        with socket.create_connection(("127.0.0.1", port), SOON) as connection:
            connection.sendall(struct.pack(">I", len(request)) + request)
            self.assertTrue(connection.recv(1), "the bookie must respond")

    def logs(self, disk):
        return sorted((self.on.folder / "b0" / disk).glob("*.elog"))

    def test_a_failed_disk_is_reported_everywhere_and_repaired_once_recovery_is_resumed(self):
        on = self.start()
        for _ in range(3):
            self.store(50)
        failed = next(disk for disk in DISKS if self.logs(disk))
        on.admin("bookies pause-recovery")
        shutil.rmtree(on.folder / "b0" / failed)
        wait_for(lambda: self.replicas("--topic t")["ledgersByReplicas"].get("2"))
        self.assertRegex(on.run("admin bookies replicas"), r"(?s)is paused.*/t +2 of 3 +waits for repair; incomplete on b0")
        doctor = on.attempt("doctor")
        self.assertNotEqual(doctor.returncode, 0)
        self.assertRegex(doctor.stdout, r"replicas.* with 2")
        wait_for(lambda: metric(scrape(on.process), 'magnetar_ledgers{replicas="2"'))
        self.assertIn("incomplete on b0", on.text("/console/cluster"))
        self.assertIn("No entry is lost", on.run("admin bookies accept-loss"))
        self.assertIn("does not exist", on.attempt("admin bookies replicas --topic mistyped").stderr)
        on.admin("bookies resume-recovery")
        self.wait_for_repair()
        self.read_without_bookies_1_and_2()

    def test_disks_are_replaced_and_added_one_at_a_time_and_an_unmounted_one_is_refused(self):
        on = self.start()
        self.store(50)
        for disk in ("journal", *DISKS):
            self.on.send("t", [disk])
            self.sent.append(disk)
            self.bookies[0].kill()
            self.bookies[0].wait()
            shutil.rmtree(on.folder / "b0" / disk)
            (on.folder / "b0" / disk).mkdir()
            self.assertRaisesRegex(AssertionError, f"b0/{disk} is empty.*bookie readmit b0", self.start_bookie, 0)
            wait_for(lambda: on.attempt(f"bookie readmit b0 {self.etcd}").returncode == 0)
            self.start_bookie(0)
            self.wait_for_repair()
        self.stop_bookie(0)
        self.start_bookie(0, (*DISKS, "three"))
        self.stop_bookie(0)
        (on.folder / "b0/three").rename(on.folder / "unmounted")
        (on.folder / "b0/three").mkdir()
        self.assertRaisesRegex(AssertionError, "b0/three is empty", self.start_bookie, 0, (*DISKS, "three"))
        shutil.rmtree(on.folder / "b0/three")
        (on.folder / "unmounted").rename(on.folder / "b0/three")
        self.start_bookie(0, (*DISKS, "three"))
        self.read_without_bookies_1_and_2()

    @full_run_only
    def test_any_number_of_corrupt_entries_is_repaired(self):
        on = self.start()
        self.store(30_000)
        ledger = on.admin("topics stats-internal t")["ledgers"][0]["ledgerId"]
        self.stop_bookie(0)
        for log in self.logs("one") + self.logs("two"):
            log.write_bytes(log.read_bytes().replace(b"message", b"garbage"))
        self.start_bookie(0)
        # One failed read is enough to have the whole entry log verified.
        self.read_from_bookie_0(ledger, 0)
        wait_for(lambda: metric(scrape(self.bookies[0]), "magnetar_bookie_damaged_entries") > 20_000)
        self.wait_for_repair()
        self.read_without_bookies_1_and_2()

    def test_ledgers_that_were_written_while_a_rack_was_away_are_reported_and_moved(self):
        on = self.start(flags=lambda number: f"--rack /r/{number // 3}")
        on.admin("bookies pause-recovery")
        self.store(50)
        for number in (3, 4, 5):
            self.start_bookie(number)
        wait_for(lambda: self.replicas("--topic t")["misplaced"] == 1, self.replicas)
        on.admin("bookies resume-recovery")
        wait_for(lambda: self.replicas("--topic t")["misplaced"] == 0, self.replicas, seconds=120)
        self.stop_bookie(0)
        self.read_without_bookies_1_and_2()

    def test_a_bookie_that_has_only_its_journal_refuses_to_start_without_it(self):
        on = self.start()
        on.send("t", ["only in the journal"])
        self.bookies[0].kill()
        self.bookies[0].wait()
        (on.folder / "b0/journal").rename(on.folder / "unmounted")
        (on.folder / "b0/journal").mkdir()
        self.assertRaisesRegex(AssertionError, "b0/journal is empty", self.start_bookie, 0)

    def test_a_drained_bookie_without_auto_recovery_becomes_read_only(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        bookie = on.bookie(etcd, "b0", f"{QUICK} --no-auto-recovery")
        self.assertEqual(metric(scrape(bookie), "bookie_SERVER_STATUS"), 1)
        on.run(f"bookie drain b0 {etcd}")
        wait_for(lambda: metric(scrape(bookie), "bookie_SERVER_STATUS") == 0)

    def test_a_bookie_is_not_forgotten_by_force_while_the_other_replica_has_just_crashed(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        flags = "--journal-segment 8MiB --journal-limit 16MiB"
        stopped, crashed = (on.bookie(etcd, name, flags) for name in ("b0", "b1"))
        on.broker(f"broker {etcd} --ensemble 2 --write-quorum 2 --ack-quorum 2")
        on.admin("topics create-subscription t -s s")
        on.send("t", ["stored"])
        on.admin("topics unload t")
        stopped.terminate()
        stopped.wait()
        crashed.kill()
        crashed.wait()
        refused = on.attempt(f"bookie forget b0 --force {etcd}")
        self.assertIn("b1 is registered but does not respond", refused.stderr, refused.stdout)
        on.bookie(etcd, "b1", flags)
        on.run(f"bookie forget b0 --force {etcd}")

    @full_run_only
    def test_large_entries_that_follow_small_ones_are_copied_at_the_first_attempt(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        drained = on.bookie(etcd, "b0", QUICK)
        on.broker(f"broker {etcd} --ensemble 1 --write-quorum 1 --ack-quorum 1")
        on.admin("topics create-subscription t -s s")
        sizes = [1] * 600 + [4_000_000] * 24
        on.send("t", [bytes(size) for size in sizes])
        on.admin("topics unload t")
        on.bookie(etcd, "b1", QUICK)
        on.run(f"bookie drain b0 {etcd}")
        self.assertNotRegex((on.folder / "log").read_text(), "did not store entry")
        drained.terminate()
        consumer = on.client.subscribe("t", "s")
        self.assertEqual([len(consumer.receive(SOON * 1000).data()) for _ in sizes], sizes)

    def test_a_change_that_needs_more_bookies_is_refused_before_it_touches_anything(self):
        on = self.start()
        on.send("t", ["before"])
        for line in (f"bookie drain b0 {self.etcd}", "admin namespaces set-persistence public/default -e 5 -w 5 -a 3"):
            for flag in ("", "--dry-run"):
                refused = on.attempt(f"{line} {flag}")
                self.assertEqual(refused.returncode, 1, refused)
                self.assertRegex(refused.stderr, "start (another bookie|more bookies) first")
        self.assertIn("topic persistent://public/default/t with", on.attempt(f"bookie drain b0 {self.etcd}").stderr)
        self.assertIn("accept no message", on.run(f"bookie drain b0 {self.etcd} --force --dry-run"))
        self.assertIn("was not being drained", on.run(f"bookie drain b0 {self.etcd} --cancel"))
        on.send("fresh", ["after"])

    def test_a_blocked_drain_gives_the_reason(self):
        on = self.start()
        on.send("t", ["stored"])
        on.admin("topics unload t")
        on.admin("bookies pause-recovery")
        drain = on.spawn(f"bookie drain b0 --force {self.etcd}")
        timeout = threading.Timer(SOON, drain.kill)
        timeout.start()
        self.addCleanup(timeout.cancel)
        self.assertTrue(any("is paused" in line for line in drain.stdout))
        on.admin("bookies resume-recovery")
        self.assertTrue(any("add a bookie" in line for line in drain.stdout))

    def test_a_restart_does_not_bring_back_the_ledgers_that_a_rebalance_has_moved(self):
        on = self.start()
        for _ in range(8):
            self.store(25)
        before = metric(scrape(self.bookies[0]), "bookie_ledgers_count")
        for number in (3, 4, 5):
            self.start_bookie(number)
        on.run(f"bookie rebalance {self.etcd}")
        after = metric(scrape(self.bookies[0]), "bookie_ledgers_count")
        self.assertLess(after, before)
        self.bookies[0].kill()
        self.bookies[0].wait()
        self.start_bookie(0)
        self.assertEqual(metric(scrape(self.bookies[0]), "bookie_ledgers_count"), after)

    def test_the_last_copy_of_a_moved_ledger_is_reported_after_its_old_metadata_is_restored(self):
        on = self.start_with_ledgers(2, flags=lambda number: "--gc-interval 1s --integrity-interval 0")
        backup = self.call_etcd("range", key=b64encode(b"/ledgers/0").decode(), range_end=b64encode(b"/ledgers/1").decode())
        self.start_bookie(1)
        self.assertIn("in 1 ledger replicas", on.run(f"bookie rebalance {self.etcd}"))
        for record in backup["kvs"]:
            self.call_etcd("put", key=record["key"], value=record.get("value", ""))
        wait_for(lambda: self.replicas()["ledgersByReplicas"].get("0") == 1, self.replicas)
        self.assertIn("bookie b1 drops its copy", on.run("admin bookies accept-loss"))

    def test_a_moved_ledger_that_is_open_in_its_restored_metadata_is_found_in_restore_mode(self):
        on = self.start_with_ledgers(0)
        on.admin("topics create-subscription u -s s")
        for topic in "tu":
            on.send(topic, [topic * 10_000])
        backup = []
        for first, end in ((b"/ledgers/0", b"/ledgers/1"), (b"/managed-ledgers/", b"/managed-ledgers0")):
            backup += self.call_etcd("range", key=b64encode(first).decode(), range_end=b64encode(end).decode())["kvs"]
        for topic in "tu":
            on.admin(f"topics unload {topic}")
        self.start_bookie(1)
        self.assertIn("in 1 ledger replicas", on.run(f"bookie rebalance {self.etcd}"))
        self.stop_bookie(1)
        for record in backup:
            self.call_etcd("put", key=record["key"], value=record.get("value", ""))
        mode = f"bookie restore-mode {self.etcd}"
        self.assertIn("bookie b1, which is not running", on.run(f"{mode} begin"))
        self.assertIn("--force", on.attempt(f"{mode} end").stderr)
        wait_for(lambda: metric(scrape(on.process), "magnetar_restore_mode") == 1)
        self.assertIn("in restore mode", on.attempt("doctor").stdout)
        self.start_bookie(1)
        wait_for(lambda: "restore mode: off" in on.run(f"{mode} status"))
        for topic in "tu":
            self.assertEqual(on.client.subscribe(topic, "s").receive(60_000).data().decode(), topic * 10_000)

    @full_run_only
    def test_running_servers_notice_a_restore_of_etcd_and_wait_for_the_bookie_that_joined_since(self):
        on = self.start_with_ledgers(0)

        def replace_while_etcd_is_stopped(source, target):
            on.etcd_process.kill()
            on.etcd_process.wait()
            shutil.rmtree(on.folder / target, ignore_errors=True)
            shutil.copytree(on.folder / source, on.folder / target)
            program, *flags = on.etcd_process.args
            on.etcd_process = on.spawn(" ".join(flags), program, subprocess.DEVNULL)
            wait_for(lambda: on.attempt(f"bookie restore-mode status {self.etcd}").returncode == 0)

        on.admin("topics create-subscription u -s s")
        for topic in "tu":
            on.send(topic, [topic * 10_000])
        replace_while_etcd_is_stopped("default.etcd", "backup")
        for topic in "tu":
            wait_for(lambda topic=topic: on.attempt(f"admin topics unload {topic}").returncode == 0)
        self.start_bookie(1)
        self.assertIn("in 1 ledger replicas", on.run(f"bookie rebalance {self.etcd}"))
        self.stop_bookie(1)
        replace_while_etcd_is_stopped("backup", "default.etcd")
        waiting = ["restore mode: on", "waiting for bookie b1, which is not running"]
        wait_for(lambda: on.run(f"bookie restore-mode status {self.etcd}").splitlines() == waiting)
        for topic in "tu":
            on.spawn(f"admin topics create-subscription {topic} -s opens-the-topic")
        wait_for(lambda: "must wait for the end of the restore mode" in (on.folder / "log").read_text())
        self.start_bookie(1)
        wait_for(lambda: "restore mode: off" in on.run(f"bookie restore-mode status {self.etcd}"))
        for topic in "tu":
            self.assertEqual(on.client.subscribe(topic, "s").receive(60_000).data().decode(), topic * 10_000)

    def test_the_ledgers_of_a_bookie_that_is_forgotten_by_force_are_copied_at_once(self):
        on = self.start_with_ledgers(1, replicas=2)
        self.stop_bookie(0)
        self.start_bookie(2)
        on.run(f"bookie forget b0 --force {self.etcd}")
        wait_for(lambda: self.replicas()["underReplicated"] == 0, self.replicas)

    def test_a_rebalance_names_the_tls_flags_that_the_bookies_require(self):
        on = self.enterContext(Stage())
        etcd = on.etcd()
        certificates.create(on)
        tls = "--tls-ca ca.pem --tls-cert server.pem --tls-key server.key"
        on.bookie(etcd, "b0", f"{QUICK} {tls} --tls-client-ca ca.pem --tls-required true")
        on.run(f"bookie rebalance {etcd} {tls}")
        for flags in ("", "--tls-ca ca.pem"):
            self.assertIn("check --credentials, or --tls-ca, --tls-cert", on.attempt(f"bookie rebalance {etcd} {flags}").stderr)

    def test_a_bookie_with_several_journals_drops_moved_ledgers_at_once(self):
        on = self.start_with_ledgers(4, flags=lambda number: "" if number else "--extra-journal-dir second")
        self.start_bookie(1)
        on.run(f"bookie rebalance {self.etcd}")
        self.assertEqual([metric(scrape(bookie), "bookie_ledgers_count") for bookie in self.bookies.values()], [2, 2])
