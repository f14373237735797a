"""Attention on a Ray cluster: the bits of one process, also if a worker dies.

Ray listens on all addresses, so it runs in a network of its own.
"""

from __future__ import annotations

import importlib.util
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.storage import InputSpec, make_inputs

ALONE = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
SCRIPT = """
import os, re, signal, threading, time
from contextlib import suppress
import ray
import cqsa_arrays as cqsa
import cqsa_arrays.distributed

deaths = []
def kill_one():
    while not deaths:
        time.sleep(0.05)
        with suppress(cqsa.CqsaError):
            for lane in cqsa.status("out.h5").lanes:
                if lane.running and lane.pairs:
                    pid = int(re.search(r"process (\\d+)", lane.running)[1])
                    deaths.append(os.kill(pid, signal.SIGKILL))
                    break

ray.init(num_cpus=2, include_dashboard=False, object_store_memory=80_000_000, log_to_driver=False)
inputs = {name: f"qkv.h5:/{name}" for name in "qkv"}
options = cqsa.Options(threads=1, checkpoint=0)
killer = threading.Thread(target=kill_one)
killer.start()
found = cqsa_arrays.distributed.attend(
    ray, **inputs, out="out.h5", causal=True, memory="40MiB", device="cpu", lanes=7, options=options
)
killer.join()
try:
    cqsa_arrays.distributed.attend(ray, inputs["q"], "out.h5:/lse", inputs["v"], out="b.h5", memory="1GiB", layout="nd")
except cqsa.ArgumentError as error:
    print("refused:", error)
"""


def why_not() -> str | None:
    """The reason why Ray cannot run here."""
    if importlib.util.find_spec("ray") is None:
        return "Ray is not installed"
    if shutil.which("unshare") is None or shutil.which("ip") is None:
        return "there is no unshare, or no ip"
    done = subprocess.run([*ALONE, "true"], capture_output=True, text=True, check=False)
    return None if done.returncode == 0 else f"no network of its own: {done.stderr.strip()}"


pytestmark = pytest.mark.scheduler


@pytest.fixture
def here(tmp_path, monkeypatch):
    if reason := why_not():
        pytest.skip(reason)
    monkeypatch.chdir(tmp_path)
    make_inputs("qkv.h5", InputSpec(tokens=20_000, heads=2, head_dim=64, seed=1))


def run(script: str) -> str:
    """What the script prints in a network of its own."""
    Path("run.py").write_text(script)
    environment = {**os.environ, "RAY_AUTH_MODE": "disabled", "RAY_USAGE_STATS_ENABLED": "0", "HOME": os.getcwd()}
    environment["PYTHONPATH"] = str(Path(cqsa.__file__).parents[1])
    argv = [*ALONE, sys.executable, "run.py"]
    done = subprocess.run(argv, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def alone(lanes: int, memory: str) -> np.ndarray:
    x, options = cqsa.open("qkv.h5"), cqsa.Options(threads=1, lanes=lanes, durable=True)
    how = {"causal": True, "memory": memory, "device": "cpu", "out": "alone.h5", "options": options}
    return cqsa.attention(x.q, x.k, x.v, **how)[...]


def test_workers_that_die_change_nothing(here) -> None:
    assert "refused: q: it has 4 dimensions" in run(SCRIPT)
    assert np.array_equal(cqsa.open("out.h5:/out")[...], alone(7, "40MiB"))
    assert not os.path.exists("out.h5.job")


FAULTS = """
import os, numpy as np, ray
import cqsa_arrays as cqsa
from cqsa_arrays.distributed import run

def negated(x):
    if len(x) > 3:  # not the trial
        assert sum(bool(lane.running) for lane in cqsa.status(out).lanes) == 1, "the node has memory for one task"
        if not os.path.exists(f"{out}.raised"):
            os.mkdir(f"{out}.raised")
            raise OSError("once")
        if cqsa.status(out).share > 0.2 * (deaths := len(os.listdir(f"{out}.deaths"))) + 0.1:
            os.mkdir(f"{out}.deaths/{deaths}")
            os.kill(os.getpid(), 9)
    return -x

out = os.path.abspath("out.h5")
os.mkdir(f"{out}.deaths")
ray.init(num_cpus=2, _memory=600 << 20, include_dashboard=False, object_store_memory=80_000_000, log_to_driver=False)
options = cqsa.Options(threads=1, checkpoint=0)
run(ray, cqsa.map_rows, negated, "qkv.h5:/q", out=out, memory="40MiB", lanes=2, retries=1, options=options)
"""


def test_reserved_memory_errors_and_more_deaths_than_retries(here) -> None:
    run(FAULTS)
    assert np.array_equal(cqsa.open("out.h5:/out")[...], -cqsa.open("qkv.h5:/q")[...])
    assert os.path.exists("out.h5.raised")
    assert len(os.listdir("out.h5.deaths")) >= 4


def test_the_script_of_the_guide(here) -> None:
    page = (Path(__file__).parents[2] / "docs" / "guide" / "dask.md").read_text(encoding="utf-8")
    section = page.partition("\n## Ray\n")[2]
    assert "out.h5:/out" in run(re.search(r"```py\n(.*?)```", section, re.DOTALL)[1])
    assert np.array_equal(cqsa.open("out.h5:/out")[...], alone(8, "500MiB"))
