"""Kernels are loaded as RawKernels and prove themselves once. Those that are broken on purpose are never used."""

import json
import os
import re
import tempfile
from dataclasses import replace

import numpy as np
import pytest
from support.cases.gpu_cases import assert_close, exact, qkv
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.calls.run import run_call
from cqsa_arrays.kernels.cuda import failures
from cqsa_arrays.kernels.cuda.few import merge_variant
from cqsa_arrays.system.codefiles import CodeFile
from cqsa_arrays.verification import device_check

cupy = pytest.importorskip("cupy")
from support.sabotage import as_in_a_new_process  # noqa: E402 - these import CuPy

from cqsa_arrays.engine.cuda import self_test  # noqa: E402
from cqsa_arrays.kernels.cuda import cubin  # noqa: E402
from cqsa_arrays.kernels.cuda.kernel import Launch  # noqa: E402

pytestmark = [pytest.mark.usefixtures("gpu"), pytest.mark.mock_ci]
ARRAYS = qkv(1, 2, 70, 64, dtype="f2")


@pytest.fixture
def probes(sabotage, monkeypatch):
    """The sources of the kernels that compute a probe. No verdict is cached at first; compiled code is."""
    sources, compute = [], self_test._compute

    def counted(probe, variant, merged):
        sources.append(variant.source)
        return compute(probe, variant, merged)

    monkeypatch.setattr(self_test, "_compute", counted)
    return sources


def without_fallback(operation, *arguments, **keywords):
    return run_call(replace(operation.request(*arguments, **keywords), falls_back=False))


def test_a_raw_kernel_loads_without_a_temporary_folder(probes, monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    assert isinstance(cubin.load(merge_variant("float16"), 0).function, cupy.RawKernel)
    monkeypatch.setattr(cubin.host, "SPARE_FOLDERS", ())
    with pytest.raises(cqsa.DeviceError, match="Set TMPDIR"):
        cqsa.attention(*ARRAYS)


def test_a_verdict_holds_for_one_model_and_driver(probes, monkeypatch, gpu):
    for causal in (False, True):
        assert_close(cqsa.attention(*ARRAYS, causal=causal), exact(*ARRAYS, offset=0 if causal else None)[0])
        as_in_a_new_process()
    assert len(probes) == 1
    for name, other in (("driver_version", lambda: "newer"), ("describe_gpu", lambda _: replace(gpu, model="other"))):
        monkeypatch.setattr(failures, name, other)
        cqsa.attention(*ARRAYS)
        as_in_a_new_process()
    assert len(probes) == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "call"),
    [
        ("call.high_diagonal", "(call.high_diagonal + 1)", {}),
        ("call.row_high[", "-1 + call.row_high[", {}),
        ("call.fresh", "true", {}),
        ("return SCORE;", "return 1.01f * SCORE;", {"softcap": 30.0}),
        ("multiply_by(small_tanh_of(score(n)), cap)", "1.1f * cap * small_tanh_of(score(n))", {"softcap": 30.0}),
        ("fmaf(reciprocal, -2.0f, 1.0f)", "fmaf(reciprocal, -2.02f, 1.0f)", {"softcap": 30.0}),
        ("call.bias_first, int", "call.bias_first + 1, int", {"bias": cqsa.alibi([0.5, 0.25])}),
        ("uint32(min(step(n), last_step))", "0", {"mask": np.array(True)}),
        ("both > 0xff", "both & 0xff", {"mask": np.array(True)}),
    ],
    ids=["diagonal", "ragged edge", "state", "score", "small tanh", "large tanh", "bias", "selection", "neighbours"],
)
def test_a_broken_kernel_computes_and_writes_nothing(probes, sabotage, folder, old, new, call):
    sabotage(old, new)
    call = {**call, "out": "out.h5", "options": cqsa.Options(durable=True)}
    with pytest.raises(cqsa.DeviceError, match=r"fails its self-test .* rows differ from float64.*device='cpu'"):
        cqsa.attention(*ARRAYS, **call, device="cuda:0")
    assert not os.listdir()
    assert np.isfinite(cqsa.attention(*ARRAYS, **call, device="cpu")[...]).all()


def test_a_failure_is_remembered_until_its_file_is_deleted(probes, sabotage, monkeypatch):
    sabotage("call.fresh", "true")
    for dim in (64, 56):  # the same code serves both
        as_in_a_new_process()
        with pytest.raises(cqsa.DeviceError, match="self-test") as caught:
            without_fallback(cqsa.attention, *qkv(1, 2, 70, dim, dtype="f2"))
    assert len(probes) == 1
    os.remove(re.search(r"delete (\S+)\. ", str(caught.value))[1])
    monkeypatch.setattr(failures, "failures_file", lambda: CodeFile((), "", b"", ""))  # no folder can be written
    for _ in range(2):
        with pytest.raises(cqsa.DeviceError, match="self-test"):
            without_fallback(cqsa.attention, *ARRAYS)
    assert len(probes) == 2


def test_the_code_for_long_rows_is_tested(probes, sabotage):
    sabotage("last_span(rows, totals, first);", "last_span(rows, totals, true);", "split.cu")
    with pytest.raises(cqsa.DeviceError, match=r"split\.cu for float32 fails"):
        without_fallback(cqsa.attention, *qkv(1, 2, 70, 64))


def test_the_stride_of_an_axis_of_length_one_does_not_change_the_kernel(probes):
    """PyTorch exports such strides as one element."""
    arrays = qkv(1, 2, 1, 64, keys=70, dtype="f2")
    exported = [
        cupy.ndarray(x.shape, x.dtype, x.data, [s if n > 1 else 2 for n, s in zip(x.shape, x.strides, strict=True)])
        for x in map(cupy.asarray, arrays)
    ]
    assert_close(cqsa.attention(*exported), exact(*arrays)[0])
    assert probes == ["few.cu"]


def test_the_kernel_that_merges_is_tested(probes, sabotage):
    sabotage("call.merged", "(call.merged - 1)", "merge.cu")
    with pytest.raises(cqsa.DeviceError, match=r"few\.cu with merge\.cu"):
        cqsa.attention(*map(cupy.asarray, qkv(1, 1, 2, 64, keys=1600, dtype="f2")))


def test_a_kernel_that_is_chosen_at_the_launch_is_tested_and_gets_spans_of_whole_tiles(probes, monkeypatch):
    """With the spans of hopper.cu, whose tiles have 96 keys here, half.cu would hang."""
    unaligned = [cupy.asarray(array)[..., 1:] for array in qkv(1, 1, 200, 65, keys=70, dtype="f2")]
    launches, of = [], Launch.of

    def recorded(variant, device, call):
        launches.append((variant, int(call["span_keys"][0])))
        return of(variant, device, call)

    monkeypatch.setattr(Launch, "of", recorded)
    assert_close(cqsa.attention(*unaligned), exact(*unaligned)[0])
    variant, span_keys = launches[-1]
    assert probes == [variant.source]  # hopper.cu, which the plan may name, is not launched
    assert span_keys == variant.span_keys


@pytest.mark.parametrize(
    ("source", "old", "new", "call"),
    [
        ("gradients", "sum / l;", "sum;", lambda q, k, v: cqsa.attention_backward(q, k, v, v)),
        ("column_sums", "1 / l : 1", "1.02f / l : 1", lambda q, k, v: cqsa.column_sums(q, k)),
        ("top_k", "= moved.token", "= moved.token ^ 1", lambda q, k, v: cqsa.top_k(q, k, 3)),
    ],
)
def test_the_kernels_of_other_reductions_are_tested(probes, sabotage, source, old, new, call):
    sabotage(old, new, f"{source}.cu")
    with pytest.raises(cqsa.DeviceError, match=rf"{source}\.cu for float16 fails its self-test"):
        call(*map(cupy.asarray, ARRAYS))


def test_an_inconclusive_probe_is_logged_once_and_clears_no_other_numbers(probes, caplog):
    caplog.set_level("INFO", "cqsa_arrays")
    x = np.full((70, 64), 30, "f2")
    for score in [lambda product: np.log(product - 5000)] * 2 + [lambda product: np.log(product - -1000)]:
        assert_close(cqsa.attention(x, x, x, score=score), x)
    assert len(probes) == 2
    assert sum("inconclusive" in message for message in caplog.messages) == 1


def test_the_doctor_reports_a_broken_kernel_and_checks_the_others(probes, sabotage, monkeypatch, capsys):
    names = "distances, 3-D", "streamed file", "resumed job"
    cases = [replace(case, dtypes=("float16",)) for case in device_check.CASES if case.name in names]
    monkeypatch.setattr(device_check, "CASES", cases)
    sabotage("call.fresh", "true", "rows.cu")
    outcome = run_command(capsys, "doctor", "--check", "--quick", "--json")
    broken, *others = json.loads(outcome.out)["results"]
    assert outcome.code == 1
    assert "rows.cu for float16 fails its self-test" in broken["gpu"]["failure"]
    assert [(one["gpu"]["failure"], 0 < one["difference"] < 1e-3) for one in others] == [("", True)] * 2
