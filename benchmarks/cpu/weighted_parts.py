"""A window of 128 over many files that each have their own weights and flags, beside the same with these in one file.

    python -m benchmarks.cpu.weighted_parts [--directory DIR] [--json benchmarks/results/weighted_parts.json]

q = k = v has 8 float16 numbers a token, and lies in the parts in both jobs. Each job begins with its inputs on the
disk, is killed after a commit, and is resumed and verified. Their results must be equal. DIR needs 60 bytes a token.
"""

from __future__ import annotations

import argparse
import glob
import os
import tempfile
from collections.abc import Iterator
from functools import partial

import h5py

from benchmarks.cpu.billion import COMPILING_TOKENS, WEIGHTS, drop_from_cache, has_committed, run
from benchmarks.random_tokens import write_tokens, write_weights
from benchmarks.report import machine, store, table
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.system.arithmetic import ceil_div

VECTORS_BY_OUTPUT = {"one.h5": WEIGHTS, "parts.h5": "--bias day-*.h5:/weights --mask day-*.h5:/flags"}


def write_parts(tokens: int, parts: int, compression: str | None) -> None:
    """Write day-*.h5 with the tokens, weights and flags, and weights.h5 with all weights and flags."""
    write_tokens("x.h5", tokens)
    write_weights("vectors.h5", tokens)
    with h5py.File("x.h5") as token_file, h5py.File("vectors.h5") as vectors, h5py.File("weights.h5", "w") as one_file:
        for name, vector in vectors.items():
            one_file.create_dataset(name, data=vector[...], compression=compression)
        for number, place in enumerate(Range(0, tokens).split(ceil_div(tokens, parts))):
            with h5py.File(f"day-{number}.h5", "w") as file:
                file["q"] = token_file["q"][place.slice]
                file["k"] = file["v"] = file["q"]
                for name, vector in vectors.items():
                    file.create_dataset(name, data=vector[place.slice], compression=compression)
    os.remove("x.h5")
    os.remove("vectors.h5")


def rows(tokens: int, parts: int, memory: str, compression: str | None) -> Iterator[dict[str, object]]:
    attend = f"attend day-*.h5 --window 127,0 --device cpu --memory {memory}"
    write_parts(COMPILING_TOKENS, 1, compression)
    run(f"{attend} -o warm.h5 {WEIGHTS}")
    write_parts(tokens, parts, compression)
    for out, vectors in VECTORS_BY_OUTPUT.items():
        for path in glob.glob("*.h5"):
            drop_from_cache(path)
        yield run(f"{attend} -o {out} {vectors}", partial(has_committed, out))
        yield run(f"resume {out}")
        yield run(f"verify {out}")
    run(f"compare {' '.join(VECTORS_BY_OUTPUT)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=1 << 27, help="enough for a job of some seconds")
    parser.add_argument("--parts", type=int, default=64)
    parser.add_argument("--memory", default="256MiB")
    parser.add_argument("--compression", help="of the weights and flags, such as gzip")
    parser.add_argument("--directory", help="for the files (default: temporary)")
    parser.add_argument("--json", metavar="PATH", type=os.path.abspath)
    arguments = parser.parse_args()
    start = os.getcwd()
    with tempfile.TemporaryDirectory(dir=arguments.directory) as folder:
        os.chdir(folder)
        try:
            results = table(rows(arguments.tokens, arguments.parts, arguments.memory, arguments.compression))
        finally:
            os.chdir(start)
    if arguments.json:
        problem = {"tokens": arguments.tokens, "parts": arguments.parts}
        store(arguments.json, {"machine": machine(), **problem, "rows": results})


if __name__ == "__main__":
    main()
