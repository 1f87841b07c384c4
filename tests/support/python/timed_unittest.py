"""Runs Python tests of the current folder like `python -m unittest -v`, and prints the time of each on standard output."""

import os
import sys
import time
import unittest


class TimedResult(unittest.TextTestResult):
    def startTest(self, test):
        self.began = time.monotonic()
        super().startTest(test)

    def stopTest(self, test):
        super().stopTest(test)
        print(f"\nTOOK {time.monotonic() - self.began:5.1f} s  {test.id()}", flush=True)


class TimedRunner(unittest.TextTestRunner):
    resultclass = TimedResult


if __name__ == "__main__":
    sys.path.insert(0, os.getcwd())
    unittest.main(module=None, testRunner=TimedRunner, verbosity=2)
