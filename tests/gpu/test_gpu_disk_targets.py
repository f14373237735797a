"""A GPU writes results to the caller's arrays on disk."""

import numpy as np
import pytest
from support.cases.disk_targets import Targets, assert_holds
from support.cases.gpu_cases import normal

import cqsa_arrays as cqsa

cupy = pytest.importorskip("cupy")
pytestmark = pytest.mark.usefixtures("gpu", "folder")
Q, K, V = (normal(1, 2, 150, 16, dtype="float32", seed=seed) for seed in range(3))
KINDS = ("gzip", "map", "contiguous", "Fortran map")  # the extras for GPUs bring neither netCDF4 nor Zarr
OPERATIONS = {
    "attention": (cqsa.attention, (Q, K, V), {"causal": True}),
    "tokens first": (cqsa.attention, (Q.swapaxes(1, 2).copy(),) * 3, {"layout": "bnhd"}),
    "streamed": (cqsa.attention, (Q, K, V), {"options": cqsa.Options(chunks=3, lanes=2)}),
    "log_sum_exp": (cqsa.log_sum_exp, (Q, K), {}),
    "top_k": (cqsa.top_k, (Q, K, 3), {}),
    "column_sums": (cqsa.column_sums, (Q, K), {}),
    "gradients": (cqsa.attention_backward, (Q, K, V, Q), {}),
    "linear_attention": (cqsa.linear_attention, (Q, K, V), {}),
    "linear": (cqsa.linear, (Q, K[0, 0, :20]), {}),
    "rms_norm": (cqsa.rms_norm, (Q,), {}),
}


@pytest.mark.mock_ci(cases="attention-host|gradients-gpu")
@pytest.mark.parametrize("inputs_on", ["host", "gpu"])
@pytest.mark.parametrize("name", OPERATIONS)
def test_results_go_to_arrays_on_disk(name, inputs_on, tmp_path):
    operation, arguments, keywords = OPERATIONS[name]
    expected = operation(*arguments, **keywords, device="cpu")
    if inputs_on == "gpu":
        arguments = [cupy.asarray(array) if isinstance(array, np.ndarray) else array for array in arguments]
    turn = 2 * list(OPERATIONS).index(name) + (inputs_on == "gpu")
    with Targets(tmp_path) as targets:
        out = targets.like(KINDS[turn % len(KINDS)], expected)
        operation(*arguments, **keywords, device="cuda:0", out=out)
        assert_holds(out, expected, 1e-4)


def test_arrays_on_disk_and_on_a_gpu_do_not_mix(tmp_path):
    with Targets(tmp_path) as targets, pytest.raises(cqsa.ArgumentError, match="several devices"):
        cqsa.top_k(Q, K, 3, out=(cupy.empty((1, 2, 150, 3), "f4"), targets.new("gzip", (1, 2, 150, 3), "i8")))
