"""Call a function in a new interpreter, whose memory no earlier test has used."""

from __future__ import annotations

import ctypes
import os
import pickle
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

PR_SET_THP_DISABLE = 41


def in_fresh_process(function, *arguments):
    """Return ``function(*arguments)``, for a function at the top of a module. An error in it fails the test."""
    with TemporaryDirectory() as folder:
        result = Path(folder, "result")
        child = subprocess.run(
            [sys.executable, "-m", __name__, result],
            input=pickle.dumps((function, arguments)),
            env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            capture_output=True,
            check=False,
        )
        assert child.returncode == 0, (child.stdout + child.stderr).decode(errors="replace")
        return pickle.loads(result.read_bytes())


if __name__ == "__main__":
    # Whether Linux rounds an allocation up to a page of 2 MiB depends on what else runs on the machine.
    ctypes.CDLL(None).prctl(PR_SET_THP_DISABLE, 1, 0, 0, 0)
    function, arguments = pickle.load(sys.stdin.buffer)
    Path(sys.argv[1]).write_bytes(pickle.dumps(function(*arguments)))
