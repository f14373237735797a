"""For every operation, format and way of checking, a right output passes, and damage to any of its arrays fails."""

import inspect
import json
import pickle

import numpy as np
import pytest
from support.cases.damaged_outputs import (
    FORMATS,
    OPERATIONS,
    VERDICT_OF_CODE,
    check_all_ways,
    edit_in_place,
    verdict_of,
    write_inputs,
)
from support.command_line import run_without_trial

import cqsa_arrays as cqsa
from cqsa_arrays.calls.run import work_on
from cqsa_arrays.durable import Share
from cqsa_arrays.verification.partial import verify_partial
from cqsa_arrays.verification.unfinished.lane_sampler import LaneSampler


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_the_cases_have_every_operation_that_writes_files():
    functions = {name: getattr(cqsa, name) for name in cqsa.__all__ if hasattr(getattr(cqsa, name), "request")}
    assert OPERATIONS.keys() == {name for name, one in functions.items() if "out" in inspect.signature(one).parameters}


@pytest.mark.parametrize(
    "extension", [pytest.param(one, marks=() if one == "h5" else pytest.mark.slow) for one in FORMATS]
)
@pytest.mark.parametrize("name", OPERATIONS)
def test_finished_outputs(name, extension, capsys):
    check_all_ways(name, extension, capsys)


@pytest.mark.parametrize("name", ["attention", "log_sum_exp", "top_k", "rms_norm"])
def test_unfinished_outputs(name, capsys, monkeypatch):
    """Commits have checksums, so the damage is done to what is read from them."""
    write_inputs()
    for file in ("q.npy", "k.npy", "v.npy"):
        np.save(file, np.tile(np.load(file), (1, 200, 1)) + np.linspace(0, 1, 8000, dtype="f4")[:, None])
    arguments, outputs = OPERATIONS[name]
    options = cqsa.Options(durable=True, lanes=2, cover="rectangular")
    work_on(getattr(cqsa, name).request(*arguments, out="out.h5", device="cpu", options=options), Share(1))
    finished_rows = LaneSampler.finished_rows
    for damaged in (None, *range(len(outputs))):

        def read(*place, damaged=damaged):
            return [rows + (number == damaged) for number, rows in enumerate(finished_rows(*place))]

        monkeypatch.setattr(LaneSampler, "finished_rows", read)
        expected = "passed" if damaged is None else "failed"
        assert verdict_of(verify_partial("out.h5", rows=16)) == expected
        code = run_without_trial(capsys, "verify", "out.h5", "--partial", "--rows", 16, "--quiet").code
        assert VERDICT_OF_CODE[code] == expected


def test_the_report_on_npy_outputs_still_describes_their_first_array():
    write_inputs()
    for path in ("a.npy", "b.npy"):
        cqsa.attention("q.npy", "k.npy", "v.npy", out=path)
    edit_in_place("a.npy", "out", lambda out: out * (1 + 2e-7))
    edit_in_place("a.npy", "lse", lambda lse: lse + 1)
    report = cqsa.compare("a.npy", "b.npy")
    named = cqsa.compare("a.npy:/out", "b.npy:/out")
    assert (type(named), named.verdict) == (cqsa.ErrorReport, "passed")
    assert isinstance(report, cqsa.ErrorReport)
    assert report.frobenius == named.frobenius > 0
    assert [errors.verdict for errors in report.comparison.differences] == ["passed", "failed"]
    fields = json.loads(report.to_json())
    assert fields.pop("comparison")["verdict"] == "failed"
    assert fields == json.loads(named.to_json()) | {"passed": False, "verdict": "failed"}
    assert str(report).splitlines()[0].endswith("which does not decide alone")
    assert str(report).splitlines()[-1].startswith("  b.npy: computed on")
    assert str(pickle.loads(pickle.dumps(report))) == str(report)


def test_npy_outputs_of_different_operations_are_compared_as_arrays():
    write_inputs()
    cqsa.rms_norm("q.npy", out="a.npy")
    cqsa.map_rows(cqsa.rms_norm, "q.npy", out="b.npy")
    report = cqsa.compare("a.npy", "b.npy")
    assert (type(report), report.verdict) == (cqsa.ErrorReport, "passed")


@pytest.mark.parametrize("extension", ["h5", "npy"])
def test_outputs_of_different_layouts(extension):
    write_inputs()
    q = np.load("q.npy")
    cqsa.attention(q, q, q, out=f"a.{extension}")
    cqsa.attention(*[q.swapaxes(0, 1)] * 3, layout="nhd", out=f"b.{extension}")
    assert cqsa.compare(f"a.{extension}", f"b.{extension}").passed


@pytest.mark.parametrize("tolerance", [np.nan, -1e-5, np.array(np.nan)], ids=str)
@pytest.mark.parametrize("name", ["attention", "log_sum_exp", "top_k", "rms_norm"])
def test_a_tolerance_that_could_not_fail_is_refused(name, tolerance):
    write_inputs()
    function = getattr(cqsa, name)
    arguments, _ = OPERATIONS[name]
    function(*arguments, out="out.h5")
    with pytest.raises(cqsa.ArgumentError, match="at least 0"):
        cqsa.verify("out.h5", tolerance=tolerance)
    with pytest.raises(cqsa.ArgumentError, match="at least 0"):
        cqsa.verify(function(*arguments), function, *arguments, tolerance=tolerance)
