"""Reads the controller's log. This module needs only the standard library, so every suite can import it."""

import re


def decisions_in(log):
    """Returns each change that the controller has made, without its reason."""
    return re.findall(r"decision: (.*?), because ", log)
