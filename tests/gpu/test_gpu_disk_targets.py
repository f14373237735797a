"""A GPU writes results to the caller's arrays on disk."""

import numpy as np
import pytest
from support.cases.disk_targets import Targets, assert_holds
from support.cases.gpu_cases import normal

import cqsa_arrays as cqsa
from cqsa_arrays.planner.buffers import output_slot
from cqsa_arrays.storage.writing.target_sink import TargetSink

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
    with Targets(tmp_path) as targets, pytest.raises(cqsa.ArgumentError, match="different devices"):
        cqsa.top_k(Q, K, 3, out=(cupy.empty((1, 2, 150, 3), "f4"), targets.new("gzip", (1, 2, 150, 3), "i8")))


@pytest.mark.parametrize("layout", ["hnd", "nhd"])
def test_slices_of_many_heads_have_whole_sequences(layout, tmp_path, monkeypatch):
    """A slot of the output holds only 2 tokens of all heads."""
    x = normal(*{"hnd": (40, 6, 16), "nhd": (6, 40, 16)}[layout], dtype="float32")
    tokens_of_writes = []
    write = TargetSink.write

    def noted(sink, name, batch, heads, tokens, block):
        tokens_of_writes.append(len(tokens))
        write(sink, name, batch, heads, tokens, block)

    monkeypatch.setattr(TargetSink, "write", noted)
    monkeypatch.setattr("cqsa_arrays.engine.cuda.results.output_slot", lambda *given: (2, output_slot(*given)[1] // 3))
    expected = cqsa.top_k(x, x, 3, layout=layout, device="cpu")
    with Targets(tmp_path) as targets:
        out = cqsa.top_k(x, x, 3, layout=layout, device="cuda:0", out=targets.like("gzip", expected))
        assert_holds(out, expected, 1e-4)
    assert len(tokens_of_writes) > len(expected)
    assert set(tokens_of_writes) == {6}
