"""Commands say which device and kernel have computed an output. The GPU is simulated."""

import json

import numpy as np
import pytest
from support.cases.durable_cases import await_next_file_time
from support.command_line import run_without_trial
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays.storage import InputSpec, make_inputs

ON_CPU = "computed on cpu, kernel: vector ("
ON_GPU = "computed on cuda:0, kernel: sm_"


@pytest.fixture
def command(capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    make_inputs("qkv.h5", InputSpec(tokens=100, head_dim=16))
    await_next_file_time()
    with simulated_gpu(0):
        yield lambda line: run_without_trial(capsys, *line.split())


def test_compare_names_what_has_computed_each_output(command):
    command("attend qkv.h5 -o gpu.h5 --device cuda")
    command("attend qkv.h5 -o cpu.h5 --device cpu")
    for array in "", ":/out":
        done = command(f"compare gpu.h5{array} cpu.h5{array}")
        assert done.code == 0
        assert done.out.count(f"  gpu.h5{array}: {ON_GPU}") == 1
        assert f"  cpu.h5{array}: {ON_CPU}" in done.out
    assert ON_GPU in command("compare gpu.h5 --against cpu").out
    origins = json.loads(command("compare gpu.h5 cpu.h5 --json").out)["computed_by"]
    assert (origins["result"]["device"], origins["reference"]["device"]) == ("cuda:0", "cpu")
    assert "computed" not in command("compare qkv.h5:/q qkv.h5:/k").out


@pytest.mark.parametrize("name", ["{}.h5", "{}.h5:/out", "{}.zarr", "{}.safetensors", "{}.npy"])
def test_a_printed_comparison_says_the_same_as_the_command(command, name):
    gpu, cpu = name.format("gpu"), name.format("cpu")
    command(f"attend qkv.h5 -o {gpu.removesuffix(':/out')} --device cuda")
    command(f"attend qkv.h5 -o {cpu.removesuffix(':/out')} --device cpu")
    report = cqsa.compare(gpu, cpu)
    assert f"{report}\n" == command(f"compare {gpu} {cpu}").out
    *_, first, second = str(report).splitlines()
    assert first.startswith(f"  {gpu}: {ON_GPU}")
    assert second.startswith(f"  {cpu}: {ON_CPU}")
    assert "origins" not in json.loads(report.to_json())


def test_a_finished_output_is_described_by_its_record_and_not_by_the_command(command):
    assert " 7 tasks, " in command("attend qkv.h5 -o out.h5 --device cpu --chunks 7").out
    again = "attend qkv.h5 -o out.h5 --device cuda"
    for line in again, f"{again} --prepare", "resume out.h5", "status out.h5", "lane out.h5":
        assert ON_CPU in command(line).out, line
    assert json.loads(command(f"{again} --json").out)["computed_by"]["device"] == "cpu"


def test_an_output_of_arrays_in_memory_names_its_device_but_cannot_be_checked(command):
    x = np.ones((100, 16), "f4")
    cqsa.attention(x, x, x, out="cpu.h5", device="cpu")
    cqsa.attention(x, x, x, out="gpu.h5", device="cuda")
    done = command("compare gpu.h5:/out cpu.h5:/out")
    assert ON_CPU in done.out
    assert ON_GPU in done.out
    assert "not checked" in command("resume gpu.h5").out
    assert "not checked" not in command("resume cpu.h5").out
