"""Waits for a condition. This module needs only the standard library, so every suite can import it."""

import os
import time

# Bounds what should take a moment, on a busy machine.
SOON = 60


def commands_cpu_seconds():
    times = os.times()
    return times.children_user + times.children_system


def wait_for(condition, what=lambda: "", seconds=SOON):
    """Polls until the condition returns a true value, and returns that value. `what()` describes a timeout."""
    give_up = time.monotonic() + seconds
    while True:
        cpu_seconds_before = commands_cpu_seconds()
        if found := condition():
            return found
        assert time.monotonic() < give_up, f"never: {what()}"
        # A condition that runs a command is checked less often, so that a long wait leaves the CPU to other tests.
        time.sleep(min(0.05 + 8 * (commands_cpu_seconds() - cpu_seconds_before), 0.5))
