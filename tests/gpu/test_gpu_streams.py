"""Work that is still queued when a call begins, or when a job commits. The mock runs it as late as CUDA allows."""

import numpy as np
import pytest
from support.cases.foreign_arrays import ByDlpack, ByInterface, LikeATensor
from support.cases.gpu_cases import BFLOAT16, assert_close, exact, qkv

import cqsa_arrays as cqsa
from cqsa_arrays import Options

cupy, cupyx = pytest.importorskip("cupy"), pytest.importorskip("cupyx")
pytestmark = [pytest.mark.usefixtures("gpu"), pytest.mark.mock_ci]


def being_written(array, stream):
    """Return zeros on the GPU that become ``array`` when ``stream`` has done its work."""
    target, source = cupy.zeros(array.shape, array.dtype), cupyx.empty_like_pinned(array)
    source[...] = array
    cupy.cuda.Device().synchronize()
    target.set(source, stream)
    return target, source


@pytest.mark.parametrize(
    ("wrap", "dtype"), [(ByDlpack, "f2"), (ByDlpack, BFLOAT16), (LikeATensor, "f2"), (ByInterface, "f2")]
)
def test_the_stream_of_another_library_is_waited_for(wrap, dtype):
    arrays, stream = np.stack(qkv(1, 2, 70, 64, dtype=dtype)), cupy.cuda.Stream(non_blocking=True)
    cqsa.attention(*arrays)  # a self-test would synchronize the device
    target, _source = being_written(arrays, stream)
    out = cqsa.attention(*(wrap(array, stream) for array in target))
    assert type(out) is (cupy.ndarray if wrap is ByInterface else wrap)
    assert_close(out, exact(*arrays)[0], dtype)


def foreign_calls(x, other):
    """Calls in which ``other`` makes one array that of another library. ``x`` is (..., heads, tokens, dim)."""
    pairs = x[..., : x.shape[-2]].copy()
    return {
        "q": lambda: cqsa.statistics(other(x), x, x),
        "v": lambda: cqsa.statistics(x, x, other(x)),
        "bias": lambda: cqsa.attention(x, x, x, bias=other(pairs)),
        "mask": lambda: cqsa.attention(x, x, x, mask=other(pairs > 0)),
        "part of a mask": lambda: cqsa.attention(x, x, x, mask=cqsa.causal() & other(pairs > 0)),
        "grad_output": lambda: cqsa.attention_backward(x, x, x, other(x)),
        "residual": lambda: cqsa.rms_norm(x, residual=other(x)),
        "weight": lambda: cqsa.rms_norm(x, other(x.reshape(-1, x.shape[-1])[0])),
        "out": lambda: cqsa.attention(x, x, x, out=other(cupy.empty_like(x))),
    }


@pytest.mark.parametrize("batch", [(2,), (2, 1)], ids=str)
@pytest.mark.parametrize("name", foreign_calls(np.zeros((1, 1)), None))
def test_a_call_waits_before_another_library_may_reuse_its_array(name, batch, monkeypatch):
    if name == "out" and len(batch) == 1:
        pytest.skip("such an out is refused")
    x = cupy.asarray(qkv(2, 1, 3, 32, dtype="f2")[0]).reshape(*batch, 1, 3, 32)
    with cupy.cuda.Stream(non_blocking=True) as stream:
        cupy.cuda.Device().synchronize()
        call = foreign_calls(x, ByDlpack)[name]
        for _ in range(4):  # the last call is replayed
            call()
            assert stream.done
        foreign_calls(x, lambda array: array)[name]()
        monkeypatch.setattr(stream, "synchronize", pytest.fail)
        foreign_calls(x, lambda array: array)[name]()  # CuPy's arrays are not waited for
    cupy.cuda.Device().synchronize()


@pytest.mark.parametrize("device", ["cuda:0", "cuda:0,cuda:0"])
@pytest.mark.parametrize("place", ["device", "page-locked"])
@pytest.mark.parametrize("durable", [False, True])
def test_the_stream_of_the_caller_is_waited_for(device, place, durable, tmp_path):
    arrays, pinned = np.stack(qkv(1, 2, 70, 64, dtype="f2")), cupyx.zeros_pinned((3, 1, 2, 70, 64), "f2")
    cqsa.attention(*arrays)
    with cupy.cuda.Stream(non_blocking=True) as stream:
        target, _source = being_written(arrays, stream)
        inputs = target if place == "device" else target.get(out=pinned, blocking=False)
        out = cqsa.attention(*inputs, device=device, out=tmp_path / "out.h5", options=Options(durable=durable))
    assert_close(out[...], exact(*arrays)[0])


@pytest.mark.parametrize("wrap", [ByDlpack, ByInterface])
def test_the_advice_for_out_of_another_library_works(wrap):
    arrays, out = qkv(1, 2, 70, 64, dtype="f2"), wrap(cupy.zeros((1, 2, 70, 64), "f2"))
    convert = cupy.from_dlpack if wrap is ByDlpack else cupy.asarray
    with pytest.raises(cqsa.ArgumentError, match=f"Pass cupy.{convert.__name__}"):
        cqsa.attention(*arrays, out=out)
    cqsa.attention(*arrays, out=convert(out))
    assert_close(out.array, exact(*arrays)[0])


def test_rows_that_no_launch_has_reached_are_committed_as_empty(folder, monkeypatch):
    """The CPU reads the whole state of a chunk, so the fill of these rows must come before the copy."""
    arrays = qkv(1, 1, 768, 64, dtype="f2")
    for name, array in zip("qkv", arrays, strict=True):
        np.save(f"{name}.npy", array)
    monkeypatch.setattr(cqsa.Plan, "part_rows", 128)
    options = Options(cover="cqs", chunks=3, durable=True, max_time=1e-9)  # stops after one part
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention("q.npy", "k.npy", "v.npy", device="cuda:0", out="out.h5", options=options)
    assert cqsa.status("out.h5").done_pairs > 0
    assert_close(cqsa.resume("out.h5", device="cpu")[...], exact(*arrays)[0])
