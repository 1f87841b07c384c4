"""Tests the scheduler with shell commands in place of test executables. A fault in it could hide a failed test."""

import contextlib
import io
import os
import re
import select
import subprocess
import tempfile
import unittest
from unittest import mock

import schedule

PASSES = "echo 'test result: ok. 1 passed; 0 failed'"


class Schedule(unittest.TestCase):
    def setUp(self):
        self.folder = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        self.log = io.StringIO()

    def run_scripts(self, scripts):
        jobs = [schedule.Job(name, ["sh", "-c", script], self.folder) for name, script in scripts.items()]
        return schedule.run(schedule.in_order(jobs), self.log)

    def test_one_failed_job_fails_the_run_and_the_others_still_run(self):
        scripts = {f"suite::test_{number}": PASSES for number in range(9)}
        self.assertFalse(self.run_scripts({"suite::fails": f"{PASSES}; exit 101", **scripts}))
        self.assertEqual(self.log.getvalue().count("=== ok "), 9)

    def test_a_job_that_is_killed_fails(self):
        self.assertFalse(self.run_scripts({"suite::killed": f"{PASSES}; kill -9 $$"}))

    def test_a_job_that_exits_before_its_result_fails(self):
        self.assertFalse(self.run_scripts({"suite::exits": "exit 0"}))

    def test_a_job_that_hangs_fails_and_its_servers_are_killed(self):
        os.mkfifo(f"{self.folder}/pipe")
        job = schedule.Job("suite::hangs", ["sh", "-c", f"{PASSES}; (sleep 120 >pipe & wait) & wait"], self.folder)
        job.timeout_seconds = 0
        job.start()
        # The pipe opens when the job's grandchild runs, and becomes readable when that has ended.
        with open(f"{self.folder}/pipe") as pipe, mock.patch.object(job, "start"):
            self.assertFalse(schedule.run([job], self.log))
            self.assertEqual(select.select([pipe], [], [], 60)[0], [pipe])
        self.assertIn("exceeded its timeout", self.log.getvalue())

    def test_a_test_that_runs_itself_again_is_counted_once(self):
        self.assertTrue(self.run_scripts({"suite::nested": f"{PASSES}; {PASSES}"}))
        self.assertEqual(len(re.findall("^test result:", self.log.getvalue(), re.MULTILINE)), 1)

    def test_cluster_tests_run_one_at_a_time(self):
        # A job that finds the folder of another one fails. Counting keeps the folder there while a second job could start.
        alone = f"mkdir busy && seq 3000000 >/dev/null && rmdir busy && {PASSES}"
        self.assertTrue(self.run_scripts({f"chaos::cluster::test_{number}": alone for number in range(6)}))

    def test_the_twenty_slowest_jobs_are_listed_with_the_slowest_first(self):
        jobs = [schedule.Job(f"suite::test_{number}", [], self.folder) for number in range(30)]
        for seconds, job in enumerate(jobs):
            job.seconds, job.cpu_seconds = seconds, 0
        self.assertEqual(re.findall(r"test_(\d+)", schedule.list_slowest(jobs)), [str(number) for number in range(29, 9, -1)])


class Step(unittest.TestCase):
    def test_a_failed_step_keeps_its_status_and_its_output_and_is_recorded(self):
        steps = self.enterContext(tempfile.NamedTemporaryFile("r"))
        command = ["./step", "a name", "sh", "-c", "echo out; echo err >&2; exit 3"]
        done = subprocess.run(command, env=os.environ | {"MAGNETAR_TEST_STEPS": steps.name}, capture_output=True, text=True, check=False)
        record = steps.read()
        self.assertRegex(record, r"^ +\d+ s, CPU +\d+ s  a name\n$")
        self.assertEqual((done.returncode, done.stdout, done.stderr), (3, f"out\n{record}", "err\n"))
