"""The journal is synced on a kernel whose asynchronous writes ignore the flag for that."""

import pathlib
import signal
import sys
import unittest

import pulsar
from stage import BINARY, Stage

WITHOUT_SYNC_FLAG = pathlib.Path(__file__).with_name("without_sync_flag.py")


class Sync(unittest.TestCase):
    def test_no_write_is_asynchronous_if_the_kernel_refuses_the_sync_flag(self):
        on = self.enterContext(Stage())
        line = f"{WITHOUT_SYNC_FLAG} {BINARY} standalone --bind 127.0.0.1 --broker-port 0 --http-port 0"
        on.connect(on.serve(line, program=sys.executable))
        try:
            producer = on.client.create_producer("t", batching_enabled=False)
            # Only small batches are written asynchronously, so each message waits for the previous one.
            for _ in range(100):
                producer.send(b"x")
        except pulsar.PulsarException:
            self.assertNotEqual(on.process.poll(), -signal.SIGSYS, "the bookie has called io_submit")
            raise
