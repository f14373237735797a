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
# Once glibc has freed a large block, it takes later ones from a heap of each thread, and keeps some when they are
# freed. What a warm-up leaves there, and which holes arise, depends on the timing of threads: a peak of 4.5 MiB was
# measured as 1.5 to 6.1. With a fixed threshold, large blocks are resident exactly while they are in use.
STEADY_HEAP = {"MALLOC_MMAP_THRESHOLD_": str(128 << 10)}


def in_fresh_process(function, *arguments, steady_heap=True):
    """Return ``function(*arguments)``, for a function at the top of a module. An error in it fails the test.

    The process has no transparent huge pages and at most two processors, so that its resident memory is repeatable.
    Tests of the budget of a whole call turn ``steady_heap`` off: the budget must hold with the heap that users have.
    """
    from support.systems import require_linux  # it imports pytest, which the new interpreter does without

    require_linux("a peak of resident memory that can be reset")
    environment = os.environ | (STEADY_HEAP if steady_heap else {})
    with TemporaryDirectory() as folder:
        result = Path(folder, "result")
        child = subprocess.run(
            [sys.executable, "-P", "-m", __name__, result],  # -P: the package of this process, with its cached code
            input=pickle.dumps((function, arguments)),
            env=environment | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            capture_output=True,
            check=False,
        )
        assert child.returncode == 0, (child.stdout + child.stderr).decode(errors="replace")
        return pickle.loads(result.read_bytes())


if __name__ == "__main__":
    # NumPy asks for pages of 2 MiB. Linux grants them at any later time, and fills the holes of the heap to do so.
    ctypes.CDLL(None).prctl(PR_SET_THP_DISABLE, 1, 0, 0, 0)
    # Linux counts resident pages in batches for each processor: the error of the peak grows with the number in use.
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])
    function, arguments = pickle.load(sys.stdin.buffer)
    Path(sys.argv[1]).write_bytes(pickle.dumps(function(*arguments)))
