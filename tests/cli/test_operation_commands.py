"""The commands of the other operations give what their functions give, as jobs that stop, resume and verify."""

import json
import os
import sys
from functools import cache

import h5py
import numpy as np
import pytest
from support.command_line import run_without_trial

import cqsa_arrays as cqsa
from cqsa_arrays.cli.options import OPERATIONS
from cqsa_arrays.cli.parser import build_parser

Q, GRAD = np.random.default_rng(0).standard_normal((2, 400, 2, 8), "f4")
K, V = np.random.default_rng(1).standard_normal((2, 400, 1, 8), "f4")
ARRAYS = {"q": Q, "k": K, "v": V, "grad_output": GRAD}
COMMON = "x.h5 --layout nhd --threads 1 --device cpu -o out.h5"
CASES = {
    "backward": ("--causal --offset 3 --scale 0.2", {"mask": cqsa.causal(3), "scale": 0.2}),
    "column-sums": ("--causal", {"causal": True}),
    "top-k": ("--count 3 --window 50,9", {"count": 3, "mask": cqsa.window(50, 9)}),
    "log-sum-exp": ("--lengths 300", {"mask": cqsa.lengths(300)}),
    "linear-attention": (
        "--causal --decay 0.9,0.5 --feature-map relu --no-normalize",
        {"causal": True, "decay": [0.9, 0.5], "feature_map": "relu", "normalize": False},
    ),
}
shared_parser = cache(build_parser)


@pytest.fixture
def cli(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("cqsa_arrays.operations.linear_attention.api.CHUNK_ELEMENTS", 1)  # several chunks and passes
    monkeypatch.setattr(sys.modules["cqsa_arrays.cli.main"], "build_parser", shared_parser)
    with h5py.File("x.h5", "w") as file:
        file.update(ARRAYS, short=K[..., :5])

    def call(line, code=0):
        outcome = run_without_trial(capsys, *line.split())
        assert outcome.code == code, outcome
        return json.loads(outcome.out) if "--json" in line else outcome.out + outcome.err

    return call


def check(name):
    command = OPERATIONS[name]
    expected = getattr(cqsa, command.function)(*map(ARRAYS.get, command.arrays), layout="nhd", **CASES[name][1])
    got, expected = (one if isinstance(one, tuple) else (one,) for one in (cqsa.resume("out.h5"), expected))
    for stored, array in zip(got, expected, strict=True):
        np.testing.assert_allclose(stored[...], array, rtol=1e-5, atol=1e-5, strict=True)


@pytest.mark.parametrize("name", OPERATIONS)
def test_a_job_from_its_plan_to_verify(cli, name):
    line = f"{name} {COMMON} {CASES[name][0]} --lanes 2"
    plans = cli(f"{line} --plan --json")["passes"]
    assert f"plan {plans[-1]['identity']}" in cli(f"{line} --plan")
    assert os.listdir() == ["x.h5"]
    assert cli(f"{line} --prepare --json")["left"] == plans[0]["lanes"]
    assert "cqsa resume out.h5" in cli(f"{line} --max-time 0", code=3)
    assert "unfinished" in cli("verify out.h5", code=2)
    assert cli("lane out.h5 --json")["lane"] == 0
    assert 0 < cqsa.status("out.h5").share < 1
    assert cli("resume out.h5 --json")["plan"]["identity"] == plans[-1]["identity"]
    check(name)
    assert "already finished" in cli(line)
    assert sorted(os.listdir()) == ["out.h5", "x.h5"]
    report = cli("verify out.h5 --rows 3 --json")
    with h5py.File("out.h5", "r+") as file:
        file[report["outputs"][0]["name"]][0] += 1
    assert not cli("verify out.h5 --rows 3 --json", code=1)["passed"]


def test_backward_takes_the_file_of_attend(cli):
    options = f"{COMMON} {CASES['backward'][0]}"
    cli(f"attend {options} -o forward.h5")
    line = f"backward {options} --forward forward.h5"
    assert len(cli(f"{line} --plan --json")["passes"]) == 2
    assert "another scale" in cli(f"{line} --scale 1", code=2)
    assert "is an input" in cli(f"{line} -o forward.h5 --overwrite", code=2)
    cli(f"{line} --prepare")
    check("backward")
    cli("verify out.h5 --rows 3")


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        *((name, f"{CASES[name][0]} --k x.h5:/short", "--k") for name in OPERATIONS),
        ("backward", "--grad-output x.h5:/v", "--grad-output"),
        ("backward", "--forward x.h5", "not an output of attention"),
        ("backward", "--memory 1KiB", "--memory"),
        ("backward", "-o none/out.h5", "does not exist"),
        ("column-sums", "-o x.h5 --overwrite", "is an input"),
        ("top-k", "--count 0", "--count"),
        ("log-sum-exp", "--dtype float16", "unknown option"),
        ("linear-attention", "--decay 0.5", "--decay"),
        ("linear-attention", "--feature-map rleu", "Did you mean relu?"),
    ],
)
def test_bad_input_leaves_no_file(cli, name, options, message):
    assert message in cli(f"{name} {COMMON} {options}", code=2)
    assert os.listdir() == ["x.h5"]
