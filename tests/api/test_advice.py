"""The advice of a refusal works when it is followed."""

import numpy as np
import pytest

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((2, 1, 40, 8), "float32")


@pytest.mark.parametrize("causal", [True, False])
def test_padding_at_the_start_is_a_segment_for_linear_attention(causal):
    is_token = np.arange(40) >= np.array([[5], [0]])
    with pytest.raises(cqsa.ArgumentError, match=r"at the start as segments\(ids\)"):
        cqsa.linear_attention(X, X, X, causal=causal, mask=is_token[:, None, None])
    out = cqsa.linear_attention(X, X, X, causal=causal, mask=cqsa.segments(is_token.astype(int)))
    assert np.allclose(out[0, :, 5:], cqsa.linear_attention(*[X[0, :, 5:]] * 3, causal=causal), atol=1e-6)


@pytest.mark.parametrize("operation", [cqsa.layer_norm, lambda x, **more: cqsa.top_k(x, x[:99], 99, **more)])
def test_a_file_is_advised_only_where_it_lets_the_call_fit(operation, tmp_path):
    x = np.ones((20_000, 99), "float32")
    with pytest.raises(cqsa.BudgetError) as refused:
        operation(x, memory="100KiB")
    assert "out=" not in str(refused.value)
    with pytest.raises(cqsa.BudgetError, match="Or pass out="):
        operation(x, memory="8MiB")
    operation(x, memory="8MiB", out=tmp_path / "out.h5")
