"""``cqsa doctor --check`` without a GPU. tests/gpu has it with one."""

import json
import subprocess
import sys
from dataclasses import replace
from itertools import product

import numpy as np
import pytest
from support.call_sequences import empty_caches
from support.command_line import run_command

from cqsa_arrays.calls.run import plan_call
from cqsa_arrays.kernels.cuda.source import CSRC
from cqsa_arrays.operations.backward.cpu import WholeSums
from cqsa_arrays.operations.kernel_matrix.products import Products
from cqsa_arrays.system.errors import BudgetError
from cqsa_arrays.system.gpu_health import NO_CUPY, Obstacle
from cqsa_arrays.verification import device_check
from cqsa_arrays.verification.device_check import CASES


def named(name):
    return next(case for case in CASES if case.name == name)


@pytest.fixture(autouse=True)
def _two_cases_without_a_gpu(monkeypatch):
    monkeypatch.setattr(device_check, "CASES", [replace(CASES[0], dtypes=("float32",)), named("resumed job")])
    monkeypatch.setattr(device_check, "usable_gpus", list)
    monkeypatch.setattr(device_check, "cupy_obstacle", lambda: NO_CUPY)


def test_the_cases_reach_every_kernel():
    sources = {"merge.cu"}  # follows the kernels for few queries
    for case in CASES:
        for dtype, model in [*product(case.dtypes, ["h200"]), (case.dtypes[0], "a100")]:
            plans = plan_call(replace(device_check._request(case, dtype, None), device=f"cuda:{model}"))
            sources |= {plan.kernel.partition(",")[0] for plan in plans}
            sources |= {"fill_mask.cu" for plan in plans if "mask tiles" in str(plan)}
    assert sources == {path.name for path in CSRC.parents[2].rglob("*.cu")}


@pytest.mark.slow
@pytest.mark.parametrize("case", [one for one in CASES if one.route in ("memory", "file")], ids=lambda case: case.name)
def test_a_case_is_valid_at_every_size_that_a_fast_machine_reaches(case, monkeypatch):
    instant = device_check._Run((), "", elapsed_s=0.0, rate=1.0)
    key_bytes = []

    def zeros(grown, dtype, seed):
        arrays = [np.zeros((1, 2, tokens, grown.dim), dtype) for tokens in (grown.queries, grown.keys, grown.keys)]
        key_bytes.append(arrays[1].nbytes)
        return arrays

    def plan_only(_, request):
        for device in ("cpu", "cuda:h200"):
            try:
                plan_call(replace(request, device=device))
            except BudgetError as error:  # it would only end the doubling, and hide the larger sizes
                pytest.fail(str(error))
        return instant

    monkeypatch.setattr(device_check, "_random_arrays", zeros)
    monkeypatch.setattr(device_check, "_run", plan_only)
    for dtype in case.dtypes:
        device_check._rate(case, dtype, None, instant)
        assert device_check.MAX_INPUT_BYTES / 2 < key_bytes[-1] <= device_check.MAX_INPUT_BYTES


@pytest.mark.parametrize("model", ["h200", "a100", "t4"])
def test_the_sliding_job_reuses_its_slots_and_makes_its_patches_on_a_gpu(model):
    request = device_check._request(named("sliding planes"), "float32", None)
    options = replace(request.options, durable=True)
    [plan] = plan_call(replace(request, device=f"cuda:{model}", out="out.h5", options=options))
    assert plan.kernel.startswith("window.cu")
    assert plan.chosen.residency.slides
    assert plan.chosen.residency.key_slots < plan.chosen.key_parts
    assert plan.chosen.residency.box_bytes


def test_the_sliding_job_passes_and_one_wrong_cell_fails_it(monkeypatch):
    def measure():
        return device_check._measurement(named("sliding planes"), "float32", None, measure=False)[0]

    def with_wrong_cell(out, _):
        wrong = out.copy()
        wrong[50, 3, 7] += 0.01
        return wrong

    assert not measure().failure
    monkeypatch.setattr(device_check, "as_numpy", with_wrong_cell)
    assert "Frobenius" in measure().failure


def test_the_table_says_that_no_gpu_was_checked(capsys, monkeypatch):
    monkeypatch.setattr(device_check, "RATE_S", np.inf)
    monkeypatch.setattr(device_check, "MAX_INPUT_BYTES", 1 << 19)
    outcome = run_command(capsys, "doctor", "--check")
    assert outcome.code == 0
    assert "CPU error  allowed  CPU GFLOP/s  result" in outcome.out
    assert "PASSED: 2 of 2 cases agree with float64. No GPU was checked" in outcome.out


@pytest.mark.parametrize("factor", [1.0001, np.nan])
def test_a_wrong_result_fails(capsys, monkeypatch, factor):
    monkeypatch.setattr(device_check, "as_numpy", lambda out, _: out * np.float32(factor))
    outcome = run_command(capsys, "doctor", "--check", "--json")
    report = json.loads(outcome.out, parse_constant=pytest.fail)
    assert (outcome.code, report["passed"]) == (1, False)
    assert ["Frobenius" in one["cpu"]["failure"] for one in report["results"]] == [True, True]


@pytest.mark.parametrize("code", [0, 1])
def test_other_reductions_are_verified(capsys, monkeypatch, code):
    monkeypatch.setattr(device_check, "CASES", [replace(named("column sums"), dtypes=("float32",))])
    run = WholeSums.run

    def run_with_error(self, inputs, outputs):
        run(self, inputs, outputs)
        outputs["sums"][...] += code / 100

    monkeypatch.setattr(WholeSums, "run", run_with_error)
    with empty_caches():  # a cached call keeps the method that it found
        assert run_command(capsys, "doctor", "--check", "--quick").code == code


def test_the_commands_do_not_import_scipy_for_the_case_of_a_kernel_matrix():
    code = "import sys, cqsa_arrays.cli.commands; sys.exit('scipy' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


@pytest.mark.parametrize(("factor", "code"), [(1, 0), (1.0001, 1), (np.nan, 1)])
def test_the_last_product_of_a_kernel_matrix_is_verified(capsys, monkeypatch, factor, code):
    monkeypatch.setattr(device_check, "CASES", [replace(named("kernel matrix"), dtypes=("float32",))])
    factors = iter([1, 1, factor])
    multiply = Products.multiply
    monkeypatch.setattr(Products, "multiply", lambda *args, **kwargs: multiply(*args, **kwargs) * next(factors))
    assert run_command(capsys, "doctor", "--check", "--quick").code == code


def test_a_gpu_that_cannot_be_used_fails(capsys, monkeypatch):
    monkeypatch.setattr(device_check, "cupy_obstacle", lambda: Obstacle("no driver", "Install it.", ordinary=True))
    assert run_command(capsys, "doctor", "--check", "--quick").code == 1
