"""Counts calls of Python functions, a measure of effort that does not depend on the speed of the machine.

Compare the counts for two sizes of a problem. An absolute limit would fail when someone extracts a function.
"""

import sys


def python_calls(work):
    """Return the number of Python functions that this thread calls while ``work()`` runs."""
    calls = 0

    def count(_frame, event, _argument):
        nonlocal calls
        calls += event == "call"

    previous = sys.getprofile()
    sys.setprofile(count)
    try:
        work()
    finally:
        sys.setprofile(previous)
    return calls
