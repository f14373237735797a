"""Shapes that PyTorch reads in another way: three axes, and axes of length 1."""

import re

import numpy as np
import pytest

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((3, 20, 8))
COUNTS = [20, 15, 10]


def padding():
    return cqsa.visible(lambda key, batch: key < 20 - 5 * batch)


def test_a_condition_on_the_batch_of_three_axes_is_refused(tmp_path):
    durable = {"out": tmp_path / "out.h5", "options": cqsa.Options(durable=True)}
    cqsa.attention(X, X, X, mask=cqsa.visible(lambda key: key < 9))  # so that the next call comes from the cache
    calls = (
        lambda: cqsa.attention(X, X, X, mask=padding()),
        lambda: cqsa.attention(X, X, X, mask=lambda key, batch: key < 20 - 5 * batch),
        lambda: cqsa.attention_backward(X, X, X, X, mask=padding() & cqsa.causal()),
        lambda: cqsa.attention_backward(X, X, X, X, mask=padding(), **durable),
        lambda: cqsa.plan(X, X, X, mask=padding()),
    )
    for call in calls:
        with pytest.raises(cqsa.ArgumentError, match=r"depends on batch.*counts as heads.*q\[:, None\]"):
            call()
    assert not list(tmp_path.iterdir())
    result = cqsa.attention(X[:, None], X[:, None], X[:, None], mask=padding())
    for x, count, rows in zip(X, COUNTS, result[:, 0], strict=True):
        np.testing.assert_allclose(rows, broadcast_attention(x, x[:count], x[:count]))


def test_no_refusal_where_the_axes_are_meant(caplog):
    cqsa.attention(X[:, None], X[:, None], X[:, None], mask=padding())
    cqsa.attention(X[:1], X[:1], X[:1], mask=padding())
    cqsa.attention(X, X, X, mask=padding(), layout="hnd")
    cqsa.attention(X, X, X, mask=cqsa.visible(lambda key, head: key < 20 - 5 * head))
    cqsa.attention(X, X, X, mask=~cqsa.lengths([5]))
    assert not caplog.messages


@pytest.mark.parametrize("mask", [cqsa.lengths(COUNTS), cqsa.causal(offset=COUNTS), ~cqsa.lengths(COUNTS)])
def test_a_mask_of_batch_entries_names_the_missing_axis(mask):
    with pytest.raises(cqsa.ArgumentError, match=r"counts as heads.*q\[:, None\]"):
        cqsa.attention(X, X, X, mask=mask)


def broadcast_attention(q, k, v):
    weights = np.exp(q @ k.swapaxes(-1, -2) / q.shape[-1] ** 0.5)
    return weights @ v / weights.sum(-1, keepdims=True)


def refusal(arrays, **keywords):
    with pytest.raises(cqsa.ArgumentError) as caught:
        cqsa.attention(**arrays, **keywords)
    return str(caught.value)


def advised(arrays, **keywords):
    """Return the arrays after the calls of ``broadcast_to`` that their refusal names."""
    calls = re.findall(r"(np\.broadcast_to\((\w).*?\)\))", refusal(arrays, **keywords))
    return arrays | {name: eval(call, {"np": np, **arrays}) for call, name in calls}


@pytest.mark.parametrize(
    "axes",
    [((1, 4), (3, 4), (3, 4)), ((), (3,), (3,)), ((3, 4), (1, 4), (1, 4)), ((3, 4), (), ()), ((3, 1), (1, 4), (4,)),
     ((3,), (3,), ()), ((3, 4), (3, 1), (3, 4))],
)  # fmt: skip
def test_the_advice_for_an_axis_of_length_1_works(axes):
    rng = np.random.default_rng(0)
    rows = (5, 8), (9, 8), (9, 2)
    arrays = {name: rng.standard_normal(first + last) for name, first, last in zip("qkv", axes, rows, strict=True)}
    np.testing.assert_allclose(cqsa.attention(**advised(arrays)), broadcast_attention(**arrays))


def test_the_advice_keeps_the_layout():
    arrays = {"q": X[:1, :, None], "k": X[:, :, None], "v": X[:, :, None]}
    result = cqsa.attention(**advised(arrays, layout="bnhd"), layout="bnhd")
    np.testing.assert_allclose(result[:, :, 0], broadcast_attention(X[:1], X, X))


def test_the_advice_for_shared_keys_in_a_file_works(tmp_path):
    rng = np.random.default_rng(0)
    q, k = rng.standard_normal((3, 4, 5, 8)), rng.standard_normal((1, 2, 9, 8))
    np.save(tmp_path / "k.npy", k)
    in_file = tmp_path / "k.npy"
    assert "q.swapaxes(0, 1).reshape(1, 12, 5, 8)" in refusal({"q": q, "k": in_file, "v": in_file})
    assert "swapaxes" not in refusal({"q": q, "k": k, "v": k})
    result = cqsa.attention(q.swapaxes(0, 1).reshape(1, 12, 5, 8), k, k).reshape(4, 3, 5, 8).swapaxes(0, 1)
    np.testing.assert_allclose(result, broadcast_attention(q, k.repeat(2, 1), k.repeat(2, 1)))


def test_no_such_advice_where_it_cannot_help():
    assert "broadcast" not in refusal({"q": X[:2, None], "k": X[:, None], "v": X[:, None]})
    assert "broadcast" not in refusal({"q": X[:1, :, :4], "k": X, "v": X})
