"""An unfinished job keeps its cover and lanes, whatever the planner would choose now, and reports them."""

import json

import numpy as np
import pytest
from support.command_line import run_command
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays.storage import InputSpec, make_inputs


@pytest.mark.parametrize("device", ["cpu", "cuda"])
@pytest.mark.parametrize("choice", [["--cover=rectangular"], ["--chunks=7"]], ids=str)
def test_the_same_command_without_the_choices_continues_with_them(tmp_path, monkeypatch, capsys, device, choice):
    monkeypatch.chdir(tmp_path)
    make_inputs("in.h5", InputSpec(tokens=2100, head_dim=8))

    def attend(out, *words):
        with simulated_gpu(0):
            done = run_command(capsys, "attend", "in.h5", "-o", out, "--causal", "--device", device, "--json", *words)
        return json.loads(done.out)["plan"]

    whole = attend("whole.h5", *choice, "--lanes=2")
    attend("job.h5", *choice, "--lanes=2", "--prepare")
    continued = attend("job.h5")
    assert (continued["identity"], continued["lanes"]) == (whole["identity"], 2)
    assert np.array_equal(cqsa.open("job.h5:/out"), cqsa.open("whole.h5:/out"))
