"""Helpers for the suites that use ActiveMQ's client. MAGNETAR_OPENWIRE names the folder that pom.xml has filled."""

import os
import pathlib
import shlex
import subprocess
import sys

HERE = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1] / "support/python"))
from stage import SOON, Stage, full_run_only, password_of, receive, wait_for

__all__ = ["HERE", "SOON", "STANDALONE", "Program", "Stage", "full_run_only", "java", "password_of", "receive", "url_of", "wait_for"]

STANDALONE = "standalone --openwire-port 0"


def url_of(process):
    return f"tcp://{process.told['openwire']}"


def java(source, arguments="", client="jakarta"):
    """Returns the arguments with which Java runs a source file."""
    jars = f"{os.environ['MAGNETAR_OPENWIRE']}/{client}/dependency/*"
    return f"-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xmx512m -Dtimeout={SOON} -cp {jars} {HERE / source} {arguments}"


class Program:
    """A Java program that answers each line of its input with one line."""

    def __init__(self, stage, source="Commands.java", arguments="", client="jakarta"):
        self.log = stage.folder / f"{source}.log"
        with open(self.log, "a") as log:
            command = ["java", *shlex.split(java(source, arguments, client))]
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True)
        stage.enter_context(self.process)
        stage.callback(self.process.kill)

    def ask(self, line):
        print(line, file=self.process.stdin, flush=True)
        return self.process.stdout.readline().rstrip()

    def do(self, *lines):
        for line in lines:
            answer = self.ask(line)
            assert answer == "ok", f"{line}: {answer}"
