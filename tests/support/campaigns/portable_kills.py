"""Kill durable jobs at random instants, on any system: each run is a new interpreter, not a fork.

    python -m support.campaigns.portable_kills [--kills 100] [--seed 0]

After each kill no committed work may be missing, and each finished output must have the bytes of an unbroken run.
"""

import argparse
import os
import random
import subprocess
import sys
import tempfile
import time
from itertools import cycle
from pathlib import Path

import cqsa_arrays as cqsa
from support.cases.durable_cases import CASES, command, digest, folder, make

# It waits just before it joins the job, so that kills hit the job and not the imports.
RUNNER = """
import sys
from cqsa_arrays.cli import main
from cqsa_arrays.durable import running

join_job = running._join_job

def join_when_released(*arguments):
    print(flush=True)
    input()
    return join_job(*arguments)

running._join_job = join_when_released
sys.exit(main(sys.argv[1:]))
"""
MAX_KILLS_OF_JOB = 20


def prepare(argv):
    """Return a process that runs ``cqsa argv`` once it is released."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    process = subprocess.Popen([sys.executable, "-c", RUNNER, *argv], env=environment, **pipes)
    process.stdout.readline()  # nothing, if the job is finished
    return process


def run(argv, seconds=None):
    """Return how long the command took; None if it was killed after ``seconds``."""
    process = prepare(argv)
    began = time.monotonic()
    try:
        printed, _ = process.communicate(b"\n", timeout=seconds)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()
        return None
    assert process.returncode == 0, printed.decode(errors="replace")
    return time.monotonic() - began


def committed_pairs():
    """The work that the job keeps; None if there is no job."""
    if not Path("out.h5.job", "job").exists():
        return None
    return cqsa.status("out.h5").done_pairs


def kill_job(case, rng, max_kills):
    """Run one job to its end in the empty working directory. Return its kills, and those that left committed work."""
    make(case)
    seconds = run(command(case))
    expected = digest()
    os.remove("out.h5")
    kills = kills_with_work = kept = 0
    while kills < max_kills and run(command(case), rng.uniform(0.0, 0.4) * seconds) is None:
        kills += 1
        pairs = committed_pairs()
        if pairs is not None and not os.path.exists("out.h5"):
            assert pairs >= kept, f"{case.name}: committed work was lost"
            kept = pairs
            kills_with_work += pairs > 0
    run(command(case))
    assert digest() == expected, f"{case.name}: other bytes"
    assert sorted(os.listdir()) == ["out.h5", "qkv.h5"], os.listdir()
    return kills, kills_with_work


def campaign(wanted_kills, seed, directory):
    """Return the number of kills that left committed work."""
    rng = random.Random(seed)
    kills = kills_with_work = 0
    for number, case in enumerate(cycle(CASES)):
        if kills >= wanted_kills:
            break
        with folder(Path(directory, f"job {number}")):
            of_job, with_work = kill_job(case, rng, min(MAX_KILLS_OF_JOB, wanted_kills - kills))
        kills += of_job
        kills_with_work += with_work
        print(f"{case.name}: {of_job} kills, the same bytes; {kills} in all, {kills_with_work} with work", flush=True)
    return kills_with_work


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        campaign(arguments.kills, arguments.seed, scratch)
