"""Results keep their bits while the code around them changes: hashes of some hundred plans, stored beside this file.

The "cpu" hashes guard the planner, the engine and the CPU's kernels, compiled for SSE2: attention with dot products,
Gaussian scores, windows and grids, its gradients, ``top_k``, and linear attention without BLAS. The "cuda" hashes come
from the simulated GPU, whose kernel is the formula in float64. They guard only the host's side of a run on a GPU: the
plan, the order of launches, and where states are rounded and merged. No CUDA code runs here, and no hash guards its
bits; ``kernels/cuda/test_emulated_kernels.py`` and ``gpu/`` check its accuracy.

Where a change of bits is wanted, its commit says why, and ``python tests/bits/test_bits.py`` stores the new ones.
"""

from __future__ import annotations

import json
import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
STORED = HERE / "bits.json"
# The instructions that every x86-64 processor has: others round other sums.
PROCESSOR = {"NUMBA_CPU_NAME": "generic", "NUMBA_CPU_FEATURES": ""}


def computed() -> dict[str, str]:
    child = subprocess.run(
        [sys.executable, HERE / "bits_child.py"],
        env=os.environ | PROCESSOR | {"PYTHONPATH": str(HERE.parent)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert child.returncode == 0, child.stderr
    return json.loads(child.stdout)


@pytest.fixture(scope="module")
def hashes() -> dict[str, str]:
    return computed()


@pytest.mark.slow
@pytest.mark.short_ci
@pytest.mark.skipif(platform.machine() != "x86_64", reason="the stored hashes are those of x86-64")
@pytest.mark.parametrize("device", ["cpu", "cuda"], ids=["CPU engine and kernel", "GPU engine without CUDA kernels"])
def test_every_plan_gives_the_bits_that_it_gave(hashes, device) -> None:
    stored = json.loads(STORED.read_text(encoding="utf-8"))
    assert hashes.keys() == stored.keys()
    names = [name for name in stored if name.startswith(device)]
    changed = [name for name in names if hashes[name] != stored[name]]
    assert not changed, f"{len(changed)} of {len(names)} plans give other bits, such as {changed[:5]}"


if __name__ == "__main__":
    STORED.write_text(json.dumps(computed(), indent=0) + "\n")
