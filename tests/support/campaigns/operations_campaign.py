"""Kills the jobs of every operation at random instants and disk operations, and compares them with unbroken runs.

python -m support.campaigns.operations_campaign [--rounds 10] [--seed 0] [CALL ...]
"""

import argparse
import os
import random
import signal
import sys
import time
from contextlib import chdir, suppress
from itertools import product
from tempfile import TemporaryDirectory

import cqsa_arrays as cqsa
from support.cases.durable_cases import HOWS, Killed, await_next_file_time, digest, kill_after, log, start, wait
from support.cases.operation_calls import CALLS, Q, call, make_files

# After so many kills a job runs to its end.
MAX_KILLS = 8


def survived_kills(name, lanes, rng):
    """Compute the call ``name`` in the empty working directory, check it, and return the number of kills."""
    chunks = 3 if Q in CALLS[name][1] else None
    options = cqsa.Options(durable=True, threads=1, lanes=lanes, chunks=chunks, checkpoint=0)

    def worker(fault=lambda: None):
        def work():
            fault()
            with suppress(cqsa.JobBusyError):
                call(name, out="out.h5", memory="16MiB", options=options)
            sys.exit(0)

        return start([], work)

    make_files(rows=4000)
    await_next_file_time()
    call(name, out="out.h5", memory="16MiB", options=options)  # compiles for the workers, which are forked
    expected = digest()
    os.remove("out.h5")
    began, first = time.monotonic(), worker()
    assert wait(first) == 0, log()
    elapsed_s, kills, committed = time.monotonic() - began, 0, 0
    os.remove("out.h5")
    while kills < MAX_KILLS and not os.path.exists("out.h5"):
        if not kills or rng.random() < 0.5:  # every job has 25 steps, so the first kill is certain
            codes = [wait(worker(Killed(rng.randint(1, 120 if kills else 25), rng.choice(HOWS))))]
        else:
            codes = [
                kill_after(one, rng.uniform(0, 0.4 * elapsed_s)) for one in [worker() for _ in range(min(lanes, 2))]
            ]
        assert set(codes) <= {0, -signal.SIGKILL}, log()
        kills += codes.count(-signal.SIGKILL)
        before, committed = committed, _committed_pairs()
        assert committed >= before, "committed work was lost"
    assert wait(worker()) == 0, log()
    assert digest() == expected
    assert sorted(os.listdir()) == ["in.h5", "out.h5"]
    return kills


def _committed_pairs():
    with suppress(cqsa.ArgumentError):  # there is no job yet
        return cqsa.status("out.h5").done_pairs
    return 0


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("calls", nargs="*", default=CALLS, metavar="CALL", help=", ".join(CALLS))
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    rng, kills = random.Random(arguments.seed), 0
    for jobs, (_, lanes, name) in enumerate(product(range(arguments.rounds), (1, 3), arguments.calls), 1):
        with TemporaryDirectory() as folder, chdir(folder):
            kills += survived_kills(name, lanes, rng)
        print(f"{jobs} jobs and {kills} kills without a wrong byte; the last was {name} with {lanes} lanes", flush=True)


if __name__ == "__main__":
    main()
