"""Vectors of any length on a GPU, and every operation on GPUs with little shared memory, against float64."""

from dataclasses import asdict

import numpy as np
import pytest
from support.cases.gpu_cases import assert_close, assert_lse_close, exact, host, normal, qkv, sized
from test_gpu_durable import StopAt, run
from test_gpu_tiled import CASES, Case, assert_right, by_operation, inputs, same_bits
from test_gpu_tiled import run as run_operation

import cqsa_arrays as cqsa
from cqsa_arrays.durable.records.job_record import JobRecord
from cqsa_arrays.kernels.base import KeyBlock
from cqsa_arrays.kernels.cuda.forward import forward_variant
from cqsa_arrays.operations.backward.cuda import GradientsVariant
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.masking.intervals import Causal
from cqsa_arrays.scoring.scores.score import DotProduct

cupy = pytest.importorskip("cupy")
tiled = pytest.importorskip("cqsa_arrays.engine.cuda.tiled")
pytestmark = pytest.mark.usefixtures("gpu", "no_thread_is_left")


@pytest.mark.parametrize(
    ("dtype", "dim", "value_dim"),
    [("f2", 2056, 8), ("bfloat16", 1537, 300), ("f4", 768, 768), ("f4", 32768, 3), ("f2", 8, 32768), ("f8", 1100, 270)],
)
@pytest.mark.mock_ci(75, cases="f2-2056-8")
def test_attention(dtype, dim, value_dim):
    q, k, v = qkv(1, 1, sized(300, 9), dim, keys=sized(500, 70), value_dim=value_dim, dtype=dtype)
    out, lse = exact(q, k, v, offset=k.shape[2] - q.shape[2])
    call = {"mask": lambda query, key: key <= query + k.shape[2] - q.shape[2], "device": "cuda:0"}
    assert_close(cqsa.attention(*map(cupy.asarray, (q, k, v)), **call), out)
    assert_lse_close(cqsa.log_sum_exp(q, k, **call), lse)


@pytest.mark.parametrize("tiles", [1, 3, 99], ids=["a tile of each block", "waves", "all"])
def test_slices_share_their_scores_and_keep_their_bits(monkeypatch, tiles):
    """Launches after the first of a wave read neither queries nor keys, if all scores are kept."""
    from cqsa_arrays.kernels.cuda import kernel

    (q, k, v), attention = qkv(1, 3, 5, 520, keys=70, value_dim=520), Attention(Causal(60), DotProduct(0.04))
    monkeypatch.setattr(kernel, "resident_blocks", lambda _: 2)
    outs, blocks = [], [KeyBlock(0, cupy.asarray(k), cupy.asarray(v))]
    for keeps in (False, True):
        variant, out, queries = forward_variant("float32", 520, 520, (7, 5)), cupy.empty(q.shape, "f4"), cupy.asarray(q)
        tiles_of_block = tiles if tiles == 1 else tiles * -(-70 // variant.block_keys) // 3
        room = cupy.full(2 * tiles_of_block * variant.block_rows * variant.block_keys, np.nan, "f4")
        made = kernel.CudaKernel(
            "float32", head_dim=520, value_dim=520, attention=attention, variant=variant, scores=[room] * keeps
        )
        [call], _ = made.calls(
            queries, 0, blocks, None, attention=attention, fresh=True, finish=kernel.Finish(out, None)
        )
        for launch in made.launches(call):
            if tiles > 1 and launch.call["loads_scores"]:
                launch.call["queries"] = 0
            launch.start()
        outs.append(out.get())
        assert len(made.launches(call)) == (6 if keeps and tiles < 99 else 3)
    assert_close(outs[1], exact(q, k, v, offset=60, scale=0.04)[0])
    assert outs[0].tobytes() == outs[1].tobytes()


@pytest.mark.parametrize(
    ("dtype", "dim", "width"),
    [
        ("f2", 64, 1.0),
        ("bfloat16", 300, np.linspace(1, 2, 300)),
        ("f4", 20_000, 0.3),
        ("f4", 300, 1e9),
        ("f8", 40, 1e-3),
    ],
    ids=lambda one: "each" if np.ndim(one) else str(one),
)
def test_distances(dtype, dim, width):
    """Equal squares round alike, so one running sum of them would lose digits."""
    q, k = np.full((5, dim), 0.3, dtype), normal(40, dim, dtype=dtype)
    k[0] = 0.2
    q, k = ((points * np.min(width)).astype(dtype) for points in (q, k))
    scores = -(((q.astype("f8")[:, None] - k.astype("f8")) / width) ** 2).sum(2) / 2
    lse = host(cqsa.log_sum_exp(q, k, score=cqsa.gaussian(width), device="cuda:0"))
    np.testing.assert_allclose(lse, np.logaddexp.reduce(scores, 1), rtol=1e-13 if dtype == "f8" else 1e-6)


@by_operation
@pytest.mark.parametrize(
    ("dtype", "dim", "value_dim", "name"),
    [
        ("f2", 24, 24, "all hooks"), ("bfloat16", 24, 24, "full"), ("f2", 1100, 8, "full"), ("f4", 8, 1100, "full"),
        ("f4", 1100, 8, "laplacian"), ("f8", 130, 70, "full"), ("f2", 32768, 8, "full"), ("f4", 20_000, 8, "full"),
    ],
)  # fmt: skip
@pytest.mark.mock_ci(75, cases="bfloat16-24-24-full-top|f2-1100-8-full-sums")
def test_the_other_operations(operation, dtype, dim, value_dim, name):
    shapes = {"batch": 2} if name == "all hooks" else {"heads": (1, 1), "tokens": (9, 50)}
    arrays = inputs(dtype, dim, value_dim, **shapes)
    assert_right(operation, run_operation(operation, arrays, **CASES[name].keywords), arrays, CASES[name])


@pytest.mark.parametrize("dtype", ["f2", "f4"])
@pytest.mark.parametrize("share", [1, 16], ids=["one wave", "waves"])
def test_slices_of_gradients_share_their_weights_and_keep_their_bits(monkeypatch, dtype, share):
    """Query heads share keys, and a hidden value is NaN."""
    arrays, call = inputs(dtype, 520, 140, batch=2, heads=(4, 2), tokens=(9, 40)), {"mask": lambda key: key != 7}
    call["forward"] = cqsa.statistics(*arrays[:3], device="cpu", **call)
    arrays[2][1, 0, 7] = np.nan
    tile_bytes, loads, queue = GradientsVariant.kept_tile_bytes.fget, [], tiled.TiledLauncher._queue
    run_operation("backward", arrays, **call)  # the self-test
    monkeypatch.setattr(tiled, "resident_blocks", lambda _: 1)
    monkeypatch.setattr(tiled.TiledLauncher, "_queue", lambda *a: loads.append(a[2]["loads_scores"][0]) or queue(*a))
    monkeypatch.setattr(GradientsVariant, "kept_tile_bytes", property(lambda self: share * tile_bytes(self)))
    results = run_operation("backward", arrays, **call)
    assert 0 < loads.count(0) <= loads.count(1)
    assert (loads.count(1) > loads.count(0)) == (share > 1)  # waves take a launch for each slice
    monkeypatch.setattr(tiled.TiledLauncher, "_share_weights", lambda self, *a: queue(self, a[2] * a[3], *a[:2]))
    assert same_bits(results, run_operation("backward", arrays, **call))
    arrays[2][1, 0, 7] = 0
    assert_right("backward", results, arrays, Case(visible=np.arange(40) != 7))


@pytest.mark.parametrize("source", ["simple.cu", "single.cu"])
def test_a_job_that_a_retired_kernel_began_resumes(gpu, folder, monkeypatch, source):
    earlier = "sm_{}{} {}".format(*gpu.capability, source)
    q, k, v = qkv(1, 1, 600, 40, dtype="f2")
    options = cqsa.Options(cover="cqs", chunks=3, durable=True, checkpoint=0.0)
    call = {"q": q, "k": k, "v": v, "scale": -0.2, "device": "cuda:0", "out": "out.h5", "options": options}
    with monkeypatch.context() as patch:
        patch.setattr(JobRecord, "to_dict", lambda job: asdict(job) | {"arithmetic": earlier})
        with pytest.raises(cqsa.JobStopped):
            run(call, StopAt(2))
    assert any(source.encode() in path.read_bytes() for path in folder.rglob("*") if path.is_file())
    assert_close(cqsa.attention(**call)[...], exact(q, k, v, scale=-0.2)[0])
