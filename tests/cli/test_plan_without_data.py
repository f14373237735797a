"""``cqsa plan --tokens`` plans for the file that ``cqsa make`` would write."""

from __future__ import annotations

import json
import os
import random

import numpy as np
import pytest
from support.command_line import run_without_trial


@pytest.fixture
def command(capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    return lambda line: run_without_trial(capsys, *line.split())


def check_plans_are_equal(command, shapes: str, options: str) -> int:
    """Compare the plan with that of the written file, and return the exit code of both."""
    declared = command(f"plan {shapes} {options} --json")
    assert not os.path.exists("qkv.h5")
    assert command(f"make qkv.h5 {shapes}").code == 0
    written = command(f"plan qkv.h5 {options} --json")
    assert declared == written
    os.remove("qkv.h5")
    return declared.code


@pytest.mark.parametrize(
    ("shapes", "options"),
    [
        ("--tokens 5k", "--device cpu --memory 4MiB --threads 1"),
        ("--tokens 5k --dtype bf16 --heads 4 --key-heads 2 --layout bnhd", "--device cuda:a100 --memory 16MiB"),
        ("--tokens 300 --key-tokens 9k --value-dim 8 --batch 2", "--device cuda:t4 --scale 1e9 --workers 2"),
        ("--tokens 30k --head-dim 2 --layout nd", "--device cuda:h200 --gaussian 0.1 --cover cqs --chunks 7"),
        ("--tokens 100 --heads 2", "--device cuda:h200 --bias bias.npy --alibi 0.5,0.25 --lengths 70"),
    ],
)
def test_the_plan_is_that_of_the_file(shapes, options, command):
    np.save("bias.npy", np.zeros((100, 100), "f4"))
    assert check_plans_are_equal(command, shapes, options) == 0


@pytest.mark.slow
def test_random_plans_are_those_of_the_files(command):
    choose = random.Random(0).choice
    codes = []
    for _ in range(24):
        shapes = (
            f"--tokens {choose([1, 77, 3000])} --heads {choose([2, 6])} --key-heads {choose([1, 2])}"
            f" --head-dim {choose([3, 64])} --value-dim {choose([1, 64])} --key-tokens {choose([5, 3000])}"
            f" --dtype {choose(['float16', 'bfloat16', 'float32', 'float64'])} --layout {choose(['bhnd', 'nhd'])}"
        )
        options = (
            f"--device {choose(['cuda:rtx4090', 'cuda:t4', 'cpu --kernel numba'])}"
            f" --memory {choose(['1KiB', '8MiB', '1GiB'])} {choose(['', '--causal', '--window 9,9', '--lanes 3'])}"
        )
        codes.append(check_plans_are_equal(command, shapes, options))
    assert codes.count(0) >= 10
    assert codes.count(2) >= 3  # budgets that are too small


def test_inputs_larger_than_any_disk_are_planned_and_nothing_is_written(command):
    done = command("plan --tokens 1e9 --heads 4096 --dtype float16 --window 9,0 --device cuda:h200 --json")
    assert (done.code, done.err, os.listdir()) == (0, "", [])
    problem = json.loads(done.out)["problem"]
    assert (problem["q"]["shape"], problem["q"]["dtype"]) == ([1, 4096, 10**9, 64], "float16")


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("plan", "required: QKV.h5, or --q and --k and --v, or --tokens"),
        ("plan in.h5 --tokens 9", "leave out either it or the input files"),
        ("plan --k k.npy --tokens 9", "leave out either it or the input files"),
        ("plan in.h5 --heads 2", "--heads requires --tokens"),
        ("plan --tokens 0", "--tokens: found 0; expected at least 1"),
        ("plan --tokens 1e18", "--tokens: the inputs would take"),
        ("plan --tokens 9 --heads 3 --key-heads 2", "--key-heads: found 2"),
        (
            "plan --tokens 9 --heads 3 --layout nd",
            "--layout: 'nd' has no heads axis, but the data need one of length 3",
        ),
        ("plan --tokens 9 --dtype flaot16", "Did you mean float16"),
        ("plan --tokens 9 --patch 3", "--tokens: it cannot be combined with the options for a grid"),
    ],
)
def test_bad_shapes_are_refused(line, says, command):
    done = command(line)
    assert (done.code, done.out) == (2, "")
    assert says in done.err
