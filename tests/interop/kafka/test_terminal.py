"""Users' text reaches a terminal without control characters, and a pipe unchanged."""

import contextlib
import os
import pty
import shlex
import subprocess
import tty
import unittest

from site_of_kafka import SOON, Site
from stage import BINARY

KEY = "key\x1b]0;title\x07\x9b"
PAYLOAD = "é\x1b[2J\rb\tc".encode() + b"\x9b"


class Terminal(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.on = cls.enterClassContext(Site()).broker()
        cls.on.admin("namespaces set-retention public/default --time -1 --size -1")
        cls.on.send("orders", [PAYLOAD], each=lambda _: {"partition_key": KEY})

    def start(self, line, output):
        command = [BINARY, *shlex.split(line)]
        process = self.enterContext(subprocess.Popen(command, env=self.on.variables, stdout=output, stderr=output))
        self.addCleanup(process.kill)
        return process

    def piped(self, line):
        return self.start(line, subprocess.PIPE).communicate(timeout=SOON)[0]

    def shown(self, line):
        screen, terminal = pty.openpty()
        self.addCleanup(os.close, screen)
        tty.setraw(terminal)
        process = self.start(line, terminal)
        os.close(terminal)
        output = b""
        # Reading fails once the command has closed the terminal.
        with contextlib.suppress(OSError):
            while chunk := os.read(screen, 4096):
                output += chunk
        process.wait(SOON)
        # The command erases its own progress line.
        return output.replace(b"\r\x1b[K", b"").decode(errors="replace")

    def test_consume_escapes_for_a_terminal_only(self):
        line = "client consume orders -p earliest -n 1 -s"
        self.assertEqual(self.piped(f"{line} pipe"), KEY.encode() + b"\t" + PAYLOAD + b"\n")
        self.assertEqual(self.shown(f"{line} tty"), "key\\u001b]0;title\\u0007\\u009b\té\\u001b[2J\\rb\tc\\x9b\n")

    def test_browse_escapes_for_a_terminal_only(self):
        self.assertEqual(self.piped("client browse orders -o raw"), PAYLOAD + b"\n")
        self.assertIn("é\\u001b[2J\\rb\tc\\x9b\n", self.shown("client browse orders -o raw"))
        self.assertIn("title\\u0007\\u009b", self.shown("client browse orders -o json"))

    def test_a_peek_escapes_bytes_that_are_not_text(self):
        self.on.admin("topics create-subscription peeked -s s")
        self.on.send("peeked", [PAYLOAD])
        self.assertIn("c\\x9b", self.shown("admin topics peek-messages peeked -s s -n 1"))

    def test_an_admin_answer_is_escaped_for_a_terminal(self):
        self.on.admin("tenants create acme --allowed-clusters standalone --admin-roles a\u202eb")
        self.assertIn("a\\u202eb", self.shown("admin tenants get acme --output json"))
        self.assertIn("a\u202eb".encode(), self.piped("admin tenants get acme --output json"))
