"""Vectors of any length on a GPU, and every operation on GPUs with little shared memory, against float64."""

from dataclasses import asdict

import numpy as np
import pytest
from support.cases.gpu_cases import assert_close, assert_lse_close, exact, host, normal, qkv, sized
from test_gpu_durable import StopAt, run
from test_gpu_tiled import CASES, assert_right, by_operation, inputs
from test_gpu_tiled import run as run_operation

import cqsa_arrays as cqsa
from cqsa_arrays.durable.job_record import JobRecord

cupy = pytest.importorskip("cupy")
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


@pytest.mark.parametrize(("dtype", "dim"), [("f2", 64), ("bfloat16", 300), ("f4", 20_000), ("f8", 40)])
def test_distances(dtype, dim):
    """Equal squares round alike, so one running sum of them would lose digits."""
    q, k = np.full((5, dim), 0.3, dtype), normal(40, dim, dtype=dtype)
    k[0] = 0.2
    scores = -((q.astype("f8")[:, None] - k.astype("f8")) ** 2).sum(2) / 2
    lse = host(cqsa.log_sum_exp(q, k, score=cqsa.gaussian(1.0), device="cuda:0"))
    np.testing.assert_allclose(lse, np.logaddexp.reduce(scores, 1), rtol=1e-13 if dtype == "f8" else 1e-6)


@by_operation
@pytest.mark.parametrize(
    ("dtype", "dim", "value_dim", "name"),
    [
        ("f2", 24, 24, "all hooks"), ("bfloat16", 24, 24, "full"), ("f2", 1100, 8, "full"), ("f4", 8, 1100, "full"),
        ("f4", 1100, 8, "laplacian"), ("f8", 130, 70, "full"),
    ],
)  # fmt: skip
@pytest.mark.mock_ci(75, cases="bfloat16-24-24-full-top|f2-1100-8-full-sums")
def test_the_other_operations(operation, dtype, dim, value_dim, name):
    shapes = {"batch": 2} if name == "all hooks" else {"heads": (1, 1), "tokens": (9, 50)}
    arrays = inputs(dtype, dim, value_dim, **shapes)
    assert_right(operation, run_operation(operation, arrays, **CASES[name].keywords), arrays, CASES[name])


def test_a_job_that_the_plain_kernel_began_resumes(gpu, folder, monkeypatch):
    earlier = "sm_{}{} simple.cu".format(*gpu.capability)
    q, k, v = qkv(1, 1, 600, 40, dtype="f2")
    options = cqsa.Options(cover="cqs", chunks=3, durable=True, checkpoint_s=0.0)
    call = {"q": q, "k": k, "v": v, "scale": -0.2, "device": "cuda:0", "out": "out.h5", "options": options}
    with monkeypatch.context() as patch:
        patch.setattr(JobRecord, "to_dict", lambda job: asdict(job) | {"arithmetic": earlier})
        with pytest.raises(cqsa.JobStopped):
            run(call, StopAt(2))
    assert any(b"simple.cu" in path.read_bytes() for path in folder.rglob("*") if path.is_file())
    assert_close(cqsa.attention(**call)[...], exact(q, k, v, scale=-0.2)[0])
