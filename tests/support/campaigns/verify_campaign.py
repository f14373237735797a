"""Counts the verdicts of ``verify`` on unaltered results of uneven data, and on these results with planted errors.

python -m support.campaigns.verify_campaign [--cases 2600] [--seed 0] [--save FILE] [--against FILE] [--results FILE]

To compare with a release, first run with its checkout in front of PYTHONPATH, and with ``--save``.
"""

import argparse
import json
import shutil
import sys
import warnings
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

import h5py
import numpy as np

import cqsa_arrays as cqsa
from support.cases.uneven import OPERATIONS, draw_case

VERDICTS = "passed", "undetermined", "failed"
# A small error is some times the rounding of the element type.
SMALL_ERRORS = {"float16": 0.02, "bfloat16": 0.05, "float32": 2e-4, "float64": 1e-11}
PLANTED = "all off", "row off", "row zero", "row misplaced", "NaN"


def plant(error, array, rng):
    """Return a copy of ``array`` with an ``error``, or None if that changes nothing."""
    rows = array.reshape(len(array), -1).copy()
    row = rng.integers(len(rows))
    if array.dtype.kind == "i":
        rows[row, rng.integers(rows.shape[1])] += 1
    elif error == "all off":
        rows[...] = rows.astype("f8") * (1 + SMALL_ERRORS[array.dtype.name])
    elif error == "row off":
        rows[row] = rows[row].astype("f8") * 1.05
    elif error == "row zero":
        rows[row] = 0
    elif error == "row misplaced":
        rows[row] = rows[row - 1]
    else:
        rows[row, 0] = np.nan
    wrong = rows.reshape(array.shape)
    return None if np.array_equal(wrong.astype("f8"), array.astype("f8"), equal_nan=True) else wrong


def with_error(error, result, rng):
    """Return what a call has returned, with an ``error`` in one of its arrays, or None."""
    if isinstance(result, cqsa.BlockStatistics):
        acc = plant(error, result.acc, rng)
        return None if acc is None else cqsa.BlockStatistics(m=result.m, l=result.l, acc=acc)
    if not isinstance(result, tuple):
        return plant(error, result, rng)
    place = rng.integers(len(result))
    wrong = plant(error, result[place], rng)
    return None if wrong is None else (*result[:place], wrong, *result[place + 1 :])


def verdicts_in_memory(case, rng):
    result = case.compute(device="cpu")
    verdicts = {"unaltered": case.verify(result).verdict}
    for error in PLANTED:
        wrong = with_error(error, result, rng)
        if wrong is not None:
            verdicts[error] = case.verify(wrong).verdict
    return verdicts


def verdicts_of_files(case, rng, folder):
    """A file also holds statistics, such as the log-sum-exp. Errors are planted in any of its arrays."""
    arguments = list(case.arguments)
    keywords = dict(case.keywords)
    for holder, keys in ((arguments, range(len(arguments))), (keywords, list(keywords))):
        for key in keys:
            if isinstance(holder[key], np.ndarray):
                np.save(folder / f"{key}.npy", holder[key])
                holder[key] = str(folder / f"{key}.npy")
    case.function(*arguments, **keywords, device="cpu", out=folder / "right.h5")
    verdicts = {"unaltered": cqsa.verify(folder / "right.h5", rows=None).verdict}
    for error in PLANTED:
        shutil.copy(folder / "right.h5", folder / "wrong.h5")
        with h5py.File(folder / "wrong.h5", "r+") as file:
            array = file[rng.choice(sorted(file))]
            wrong = plant(error, array[...], rng)
            if wrong is None:
                continue
            array[...] = wrong
        verdicts[error] = cqsa.verify(folder / "wrong.h5", rows=None).verdict
    return verdicts


def uses_files(case, number):
    """Every fifth case does, if NumPy can save its type and the operation has such files."""
    return number % 5 == 0 and case.dtype != "bfloat16" and case.operation not in ("statistics", "map_rows")


def verdicts_of(number, seed=0):
    """Return the verdicts on one case by planted error, and for "unaltered"."""
    case = draw_case(number, seed)
    rng = np.random.default_rng([seed, number, 1])
    with warnings.catch_warnings(), TemporaryDirectory() as folder:
        warnings.filterwarnings("ignore", "overflow encountered in (cast|reduce|multiply)")  # in the call, or in plant
        if uses_files(case, number):
            return verdicts_of_files(case, rng, Path(folder))
        return verdicts_in_memory(case, rng)


def counted(verdicts):
    """Count by the operation or "all", by whether the result is unaltered, and by the verdict."""
    counts = Counter()
    for number, by_error in enumerate(verdicts):
        for error, verdict in by_error.items():
            for operation in (OPERATIONS[number % len(OPERATIONS)], "all"):
                counts[operation, error == "unaltered", verdict] += 1
    return counts


def totals(verdicts):
    """Return the rows of the table on the benchmarks page."""
    counts = counted(verdicts)
    return [
        {"Results": kind, **{verdict.title(): counts["all", kind == "unaltered", verdict] for verdict in VERDICTS}}
        for kind in ("unaltered", "altered")
    ]


def table(verdicts):
    """Return the counts for each operation, in Markdown."""
    counts = counted(verdicts)
    lines = ["| operation | unaltered: passed | undetermined | failed | altered: passed | undetermined | failed |"]
    lines.append("|---" * 7 + "|")
    for operation in (*OPERATIONS, "all"):
        cells = [counts[operation, is_unaltered, verdict] for is_unaltered in (True, False) for verdict in VERDICTS]
        lines.append(f"| {operation} | " + " | ".join(f"{cell:,}" for cell in cells) + " |")
    return "\n".join(lines)


def milder_verdicts(verdicts, earlier):
    """Yield the planted errors with a milder verdict than ``earlier``, which judged them worse than the unaltered."""
    for number, (now, before) in enumerate(zip(verdicts, earlier, strict=False)):
        for error in now.keys() & before.keys() - {"unaltered"}:
            if VERDICTS.index(before[error]) > max(VERDICTS.index(before["unaltered"]), VERDICTS.index(now[error])):
                yield number, error, before[error], now[error]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", type=int, default=2600)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--save", type=Path, help="write the verdicts to this file")
    parser.add_argument("--against", type=Path, help="list the planted errors that the saved run judged more harshly")
    parser.add_argument("--results", help="store the totals in this file, as the benchmarks do")
    arguments = parser.parse_args()
    verdicts = []
    for number in range(arguments.cases):
        verdicts.append(verdicts_of(number, arguments.seed))
        if verdicts[-1]["unaltered"] == "failed":
            print(f"case {number} fails unaltered: {draw_case(number, arguments.seed)}", flush=True)
    print(table(verdicts))
    if arguments.results:
        from support.campaigns.campaign import store_rows  # it imports internals, which a release may lack

        store_rows(arguments.results, totals(verdicts))
    if arguments.save:
        arguments.save.write_text(json.dumps(verdicts))
    if arguments.against:
        for number, error, before, now in milder_verdicts(verdicts, json.loads(arguments.against.read_text())):
            print(f"case {number}, {error}: {before}, now {now}; {draw_case(number, arguments.seed)}")
    return any(by_error["unaltered"] == "failed" for by_error in verdicts)


if __name__ == "__main__":
    sys.exit(main())
