"""A bookie is mistaken for another one, or has forgotten entries. No confirmed message may vanish."""

import shutil
import signal
import unittest

from stage import SOON, Stage, wait_for

QUICK = "--journal-segment 8MiB --journal-limit 16MiB"
TOPICS = [f"t{number}" for number in range(6)]
VALUES = [str(number) for number in range(40)]


class Identity(unittest.TestCase):
    def setUp(self):
        self.on = on = self.enterContext(Stage())
        self.etcd = on.etcd()
        self.bookies = {name: on.bookie(self.etcd, name, QUICK) for name in "ab"}
        self.start_broker()
        on.admin("namespaces set-retention public/default --time -1 --size -1")

    def start_broker(self):
        self.on.broker(f"broker {self.etcd} --ensemble 2 --write-quorum 2 --ack-quorum 2")

    def send(self, values):
        for topic in TOPICS:
            self.on.send(topic, values)

    def copy_while_running(self, name, to):
        self.bookies[name].send_signal(signal.SIGSTOP)
        shutil.copytree(self.on.folder / name, self.on.folder / to)
        self.bookies[name].send_signal(signal.SIGCONT)

    def cut_the_power(self):
        for process in (self.on.process, *self.bookies.values()):
            process.kill()
            process.wait()

    def check_messages(self):
        for topic in TOPICS:
            wait_for(lambda topic=topic: self.on.attempt(f"admin topics stats {topic}").returncode == 0)
            self.assertEqual(self.on.payloads(topic), VALUES)

    def test_a_bookie_at_the_address_of_another_does_not_answer_for_it(self):
        on = self.on
        self.send(VALUES)
        self.cut_the_power()
        on.ports["stranger"] = on.ports.pop("a")
        on.bookie(self.etcd, "stranger", QUICK)
        self.start_broker()
        on.spawn(f"client browse {TOPICS[0]}")
        wait_for(lambda: "another bookie has its address" in (on.folder / "log").read_text())
        for name in "ab":
            on.bookie(self.etcd, name, QUICK)
        self.check_messages()

    def test_a_clone_of_a_running_bookie_does_not_start(self):
        self.copy_while_running("a", "clone")
        places = "--bookie-id a --journal-dir clone/journal --ledger-dir clone/ledgers"
        for state in (signal.SIGCONT, signal.SIGSTOP):
            self.bookies["a"].send_signal(state)
            started = self.on.attempt(f"bookie {self.etcd} --bind 127.0.0.1 --port 0 --http-port 0 {places}")
            self.assertIn("already running", started.stderr)

    def test_a_clone_that_cannot_reach_its_original_exits(self):
        on = self.on
        unreachable = f"127.0.0.1:{on.closed_port()}"
        self.bookies["c"] = original = on.bookie(self.etcd, "c", f"{QUICK} --advertise {unreachable}")
        self.copy_while_running("c", "clone")
        places = "--bookie-id c --journal-dir clone/journal --ledger-dir clone/ledgers"
        for address in ("127.0.0.1", unreachable):
            clone = on.spawn(f"bookie {self.etcd} --bind 127.0.0.1 --port 0 --http-port 0 --advertise {address} {places} {QUICK}")
            self.assertIn(f"already running at {unreachable}", clone.communicate(timeout=SOON)[1])
        self.assertIn("is registered", on.attempt(f"bookie readmit c {self.etcd}").stderr)
        self.assertIsNone(original.poll())

    def test_only_one_of_the_copies_that_start_together_runs(self):
        on = self.on
        self.bookies["a"].terminate()
        self.bookies["a"].wait()
        folders = [shutil.copytree(on.folder / "a", on.folder / f"copy{number}") for number in range(4)]
        role = f"bookie {self.etcd} --bind 127.0.0.1 --port 0 --http-port 0 --bookie-id a {QUICK}"
        copies = [on.spawn(f"{role} --journal-dir {folder}/journal --ledger-dir {folder}/ledgers") for folder in folders]
        refused = [copy for copy in copies if not copy.stdout.readline()]
        self.assertEqual(["already running" in copy.stderr.read() for copy in refused], [True] * 3)

    def test_a_bookie_exits_if_its_clone_has_started_while_it_was_suspended(self):
        on = self.on
        self.bookies["c"] = original = on.bookie(self.etcd, "c", f"{QUICK} --session-timeout 3")
        self.copy_while_running("c", "clone")
        original.send_signal(signal.SIGSTOP)
        places = "--bookie-id c --journal-dir clone/journal --ledger-dir clone/ledgers"
        wait_for(lambda: on.spawn(f"bookie {self.etcd} --bind 127.0.0.1 --port 0 --http-port 0 {places} {QUICK}").stdout.readline())
        original.send_signal(signal.SIGCONT)
        self.assertEqual(original.wait(SOON), 1)
        self.assertIn("already running", (on.folder / "log").read_text())

    def test_a_bookie_exits_if_it_was_forgotten_while_it_was_suspended(self):
        on = self.on
        bookie = on.bookie(self.etcd, "c", f"{QUICK} --session-timeout 3")
        bookie.send_signal(signal.SIGSTOP)
        wait_for(lambda: on.attempt(f"bookie forget c {self.etcd}").returncode == 0)
        bookie.send_signal(signal.SIGCONT)
        self.assertEqual(bookie.wait(SOON), 1)
        log = (on.folder / "log").read_text()
        self.assertIn("was forgotten", log)
        self.assertNotIn("check the bookie's disk", log)

    def test_a_replaced_journal_disk_is_refused_until_the_bookie_is_readmitted(self):
        on = self.on
        journal = on.folder / "c/journal"

        def start_and_stop():
            bookie = on.bookie(self.etcd, "c", QUICK)
            bookie.terminate()
            bookie.wait()

        def exchange(removed, mounted):
            journal.rename(on.folder / removed)
            (on.folder / mounted).rename(journal)

        start_and_stop()
        journal.rename(on.folder / "first")
        on.run(f"bookie readmit c {self.etcd}")
        start_and_stop()
        exchange("second", "first")
        self.assertRaisesRegex(AssertionError, "c/journal: this journal was replaced", start_and_stop)
        on.run(f"bookie readmit c {self.etcd}")
        start_and_stop()
        exchange("first", "second")
        self.assertRaises(AssertionError, start_and_stop)
        exchange("second", "first")
        start_and_stop()

    def test_a_swapped_directory_is_refused_with_its_former_place(self):
        bookie = self.on.bookie(self.etcd, "c", QUICK, ("one", "two"))
        bookie.terminate()
        bookie.wait()
        role = f"bookie {self.etcd} --bind 127.0.0.1 --port 0 --http-port 0"
        for journal, ledgers in (("c/journal", "c/two,c/one"), ("c/two", "c/one,c/journal")):
            started = self.on.attempt(f"{role} --journal-dir {journal} --ledger-dir {ledgers}")
            self.assertIn("c/two: it was number 2 in --ledger-dir", started.stderr)

    def test_a_bookie_that_returns_from_a_snapshot_cuts_no_ledger_short(self):
        on = self.on
        self.send(VALUES[:20])
        self.copy_while_running("a", "snapshot")
        self.send(VALUES[20:])
        self.cut_the_power()
        shutil.rmtree(on.folder / "a")
        (on.folder / "snapshot").rename(on.folder / "a")
        for name in "ab":
            on.bookie(self.etcd, name, QUICK)
        self.start_broker()
        self.check_messages()
