"""Every operation gives its device memory back, also when it fails."""

import gc

import pytest
from support.cases.gpu_cases import Midway, device_free, normal

import cqsa_arrays as cqsa

cupy = pytest.importorskip("cupy")
pytestmark = [pytest.mark.usefixtures("gpu"), pytest.mark.mock_ci(cases="(linear_attention|linear|attention)-.*")]
ENGINE = {"options": cqsa.Options(cover="rectangular"), "device": "cuda:0"}
CALLS = {
    "attention": lambda x: cqsa.attention(x, x, x, **ENGINE),
    "statistics": lambda x: cqsa.statistics(x, x, x, **ENGINE),
    "log_sum_exp": lambda x: cqsa.log_sum_exp(x, x, **ENGINE),
    "attention_backward": lambda x: cqsa.attention_backward(x, x, x, x, **ENGINE),
    "column_sums": lambda x: cqsa.column_sums(x, x, **ENGINE),
    "top_k": lambda x: cqsa.top_k(x, x, 3, **ENGINE),
    "linear_attention": lambda x: cqsa.linear_attention(x, x, x, causal=True, **ENGINE),
    "linear": lambda x: cqsa.linear(x, x[0], **ENGINE),
    "feed_forward": lambda x: cqsa.feed_forward(x, x[0, :32], x[0, :32], **ENGINE),
    "layer_norm": lambda x: cqsa.layer_norm(x, **ENGINE),
    "rms_norm": lambda x: cqsa.rms_norm(x, **ENGINE),
    "rotary": lambda x: cqsa.rotary(x, **ENGINE),
    "map_rows": lambda x: cqsa.map_rows(lambda rows: rows + 1, x, **ENGINE),
}


@pytest.mark.parametrize("where", ["host", "device"])
@pytest.mark.parametrize("name", CALLS)
@pytest.mark.whole_gpu
def test_repeated_calls_give_their_memory_back(name, where, monkeypatch):
    from cqsa_arrays.engine.cuda.resident import DeviceResident

    x = normal(1, 64, 32) if where == "host" else cupy.asarray(normal(1, 64, 32))
    CALLS[name](x)  # loads code, and makes handles
    gc.collect()
    before = device_free()
    CALLS[name](x)
    assert device_free() == before
    failing = Midway(monkeypatch, DeviceResident, "take", RuntimeError("planted"), at=1)
    with pytest.raises(RuntimeError, match="planted"):
        CALLS[name](x)
    if where == "device":  # the unfinished result lives as long as the traceback
        monkeypatch.undo()
        del failing
        gc.collect()
    assert device_free() == before
