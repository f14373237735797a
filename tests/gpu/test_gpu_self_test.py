"""Kernels are loaded as RawKernels and prove themselves once. Those that are broken on purpose are never used."""

import json
import os
import re
import tempfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from support.cases.gpu_cases import assert_close, exact, qkv
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cuda.few import merge_variant
from cqsa_arrays.kernels.cuda.source import flattened
from cqsa_arrays.proof import device_check

cupy = pytest.importorskip("cupy")
from cqsa_arrays.engine.cuda import self_test  # noqa: E402 - these import CuPy
from cqsa_arrays.kernels.cuda import cubin  # noqa: E402

pytestmark = [pytest.mark.usefixtures("gpu"), pytest.mark.mock_ci]
ARRAYS = qkv(1, 2, 70, 64, dtype="f2")


def as_in_a_new_process():
    cubin.load.cache_clear()
    for remembered in (self_test._CLEARED, self_test._MISMATCHES):
        remembered.clear()


@pytest.fixture
def probes(monkeypatch, tmp_path_factory):
    """The sources of the kernels that compute a probe. No verdict is cached at first; compiled code is."""
    sources, compute, cache = [], self_test._compute, tmp_path_factory.mktemp("verdicts")

    def counted(probe, variant, merged):
        sources.append(variant.source)
        return compute(probe, variant, merged)

    def cache_file(*key):
        file = cubin.cache_file(*key)
        return replace(file, folders=file.folders and [cache])

    monkeypatch.setattr(self_test, "_compute", counted)
    monkeypatch.setattr(self_test, "cache_file", cache_file)
    as_in_a_new_process()
    yield sources
    as_in_a_new_process()


def sabotage(monkeypatch, old, new, source=None):
    """Replace ``old`` in the text of ``source``, or of all kernels."""

    def broken(path):
        is_meant = source in (None, Path(path).name)
        assert old in flattened(path) or not is_meant
        return flattened(path).replace(old, new) if is_meant else flattened(path)

    monkeypatch.setattr(cubin, "flattened", broken)


def test_a_raw_kernel_loads_without_a_temporary_folder(probes, monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    assert isinstance(cubin.load(merge_variant("float16"), 0).function, cupy.RawKernel)
    monkeypatch.setattr(cubin, "_TEMPORARY_FOLDERS", (None,))
    with pytest.raises(cqsa.DeviceError, match="Set TMPDIR"):
        cqsa.attention(*ARRAYS)


def test_a_verdict_holds_for_one_model_and_driver(probes, monkeypatch, gpu):
    for causal in (False, True):
        assert_close(cqsa.attention(*ARRAYS, causal=causal), exact(*ARRAYS, offset=0 if causal else None)[0])
        as_in_a_new_process()
    assert len(probes) == 1
    for name, other in (("driver_version", lambda: "newer"), ("describe_gpu", lambda _: replace(gpu, model="other"))):
        monkeypatch.setattr(self_test, name, other)
        cqsa.attention(*ARRAYS)
        as_in_a_new_process()
    assert len(probes) == 3


@pytest.mark.parametrize(
    ("old", "new", "call"),
    [
        ("call.high_diagonal", "(call.high_diagonal + 1)", {}),
        ("call.row_high[", "-1 + call.row_high[", {}),
        ("call.fresh", "true", {}),
        ("return SCORE;", "return 1.01f * SCORE;", {"softcap": 30.0}),
        ("call.bias_first, int", "call.bias_first + 1, int", {"bias": cqsa.alibi([0.5, 0.25])}),
        ("uint32(min(step(n), end))", "0", {"mask": np.array(True)}),
    ],
    ids=["diagonal", "ragged edge", "state", "score", "bias", "selection"],
)
def test_a_broken_kernel_computes_and_writes_nothing(probes, monkeypatch, folder, old, new, call):
    sabotage(monkeypatch, old, new)
    call = {**call, "out": "out.h5", "options": cqsa.Options(durable=True)}
    with pytest.raises(cqsa.DeviceError, match=r"fails its self-test .* rows differ from float64.*device='cpu'"):
        cqsa.attention(*ARRAYS, **call)
    assert not os.listdir()
    assert np.isfinite(cqsa.attention(*ARRAYS, **call, device="cpu")[...]).all()


def test_a_failure_is_remembered_until_its_file_is_deleted(probes, monkeypatch):
    sabotage(monkeypatch, "call.fresh", "true")
    for function, dim in ((cqsa.attention, 64), (cqsa.statistics, 56)):  # the same code serves both dimensions
        as_in_a_new_process()
        with pytest.raises(cqsa.DeviceError, match="self-test") as caught:
            function(*qkv(1, 2, 70, dim, dtype="f2"))
    assert len(probes) == 1
    os.remove(re.search(r"delete (\S+)\. ", str(caught.value))[1])
    monkeypatch.setenv("CUPY_CACHE_IN_MEMORY", "1")
    for _ in range(2):
        with pytest.raises(cqsa.DeviceError, match="self-test"):
            cqsa.attention(*ARRAYS)
    assert len(probes) == 2


def test_the_code_for_long_rows_is_tested(probes, monkeypatch):
    sabotage(monkeypatch, "span(rows, totals, first);", "span(rows, totals, true);", "split.cu")
    with pytest.raises(cqsa.DeviceError, match=r"split\.cu for float32 fails"):
        cqsa.attention(*qkv(1, 2, 70, 64))


def test_the_stride_of_an_axis_of_length_one_does_not_change_the_kernel(probes):
    """PyTorch exports such strides as one element."""
    arrays = qkv(1, 2, 1, 64, keys=70, dtype="f2")
    exported = [
        cupy.ndarray(x.shape, x.dtype, x.data, [s if n > 1 else 2 for n, s in zip(x.shape, x.strides, strict=True)])
        for x in map(cupy.asarray, arrays)
    ]
    assert_close(cqsa.attention(*exported), exact(*arrays)[0])
    assert probes == ["few.cu"]


def test_the_kernel_that_merges_is_tested(probes, monkeypatch):
    sabotage(monkeypatch, "call.merged", "(call.merged - 1)", "merge.cu")
    with pytest.raises(cqsa.DeviceError, match=r"few\.cu with merge\.cu"):
        cqsa.attention(*map(cupy.asarray, qkv(1, 1, 2, 64, keys=1600, dtype="f2")))


def test_a_kernel_that_is_chosen_at_the_launch_is_tested(probes, monkeypatch):
    sabotage(monkeypatch, "call.fresh", "true", "half.cu")
    unaligned = [cupy.asarray(array)[..., 1:] for array in qkv(1, 1, 2, 65, keys=70, dtype="f2")]
    with pytest.raises(cqsa.DeviceError, match=r"half\.cu for float16 fails"):
        cqsa.attention(*unaligned)
    assert probes == ["half.cu"]  # few.cu, which the plan names, is not launched


@pytest.mark.parametrize(
    ("source", "old", "new", "call"),
    [
        ("gradients", "sum / l;", "sum;", lambda q, k, v: cqsa.attention_backward(q, k, v, v)),
        ("column_sums", "1 / l : 1", "1.02f / l : 1", lambda q, k, v: cqsa.column_sums(q, k)),
        ("top_k", "= moved.token", "= moved.token ^ 1", lambda q, k, v: cqsa.top_k(q, k, 3)),
    ],
)
def test_the_kernels_of_other_reductions_are_tested(probes, monkeypatch, source, old, new, call):
    sabotage(monkeypatch, old, new, f"{source}.cu")
    with pytest.raises(cqsa.DeviceError, match=rf"{source}\.cu for float16 fails its self-test"):
        call(*ARRAYS)


def test_an_inconclusive_probe_warns_once_and_clears_no_other_numbers(probes, caplog):
    x = np.full((70, 64), 30, "f2")
    for score in [lambda product: np.log(product - 5000)] * 2 + [lambda product: np.log(product - -1000)]:
        assert_close(cqsa.attention(x, x, x, score=score), x)
    assert len(probes) == 2
    assert sum("inconclusive" in message for message in caplog.messages) == 1


def test_the_doctor_reports_a_broken_kernel_and_checks_the_others(probes, monkeypatch, capsys):
    cases = [
        replace(case, dtypes=("float16",)) for case in device_check.CASES if case.dim == 3 or case.route != "memory"
    ]
    monkeypatch.setattr(device_check, "CASES", cases)
    sabotage(monkeypatch, "call.fresh", "true", "rows.cu")
    outcome = run_command(capsys, "doctor", "--check", "--quick", "--json")
    broken, *others = json.loads(outcome.out)["results"]
    assert outcome.code == 1
    assert "rows.cu for float16 fails its self-test" in broken["gpu"]["failure"]
    assert [(one["gpu"]["failure"], 0 < one["difference"] < 1e-3) for one in others] == [("", True)] * 2
