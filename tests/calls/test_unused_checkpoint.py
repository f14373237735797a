"""``Options(checkpoint=...)`` saves nothing unless the call is durable."""

import numpy as np
import pytest

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((100, 8), dtype="f4")
OPTIONS = cqsa.Options(checkpoint="1min", lanes=2)  # with two lanes, gradients take several passes


@pytest.mark.parametrize(
    ("operation", "arguments"),
    [(cqsa.attention, (X, X, X)), (cqsa.attention_backward, (X, X, X, X)), (cqsa.map_rows, (np.tanh, X))],
)
def test_a_call_that_writes_a_file_warns_once(operation, arguments, tmp_path, caplog):
    operation(*arguments, out=tmp_path / "out.h5", options=OPTIONS)
    [message] = caplog.messages
    assert "checkpoint has no effect" in message
    assert "Options(durable=True)" in message


def test_other_calls_stay_quiet(tmp_path, caplog):
    durable = cqsa.Options(checkpoint="1min", durable=True)
    cqsa.attention(X, X, X, options=OPTIONS)
    cqsa.attention(X, X, X, out=np.empty_like(X), options=OPTIONS)
    cqsa.attention(X, X, X, out=tmp_path / "plain.h5")
    cqsa.column_sums.plan(X, X, out=tmp_path / "sums.h5", options=OPTIONS)
    sums = cqsa.column_sums(X, X, out=tmp_path / "sums.h5", options=durable)
    assert cqsa.verify(sums, cqsa.column_sums, X, X, out=tmp_path / "sums.h5", options=durable).passed
    assert not caplog.messages
