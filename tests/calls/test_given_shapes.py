"""Errors name the caller's own batch axes, and advise reshaping or transposing only where that helps."""

import re
from collections import Counter

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa

BATCH_AXES = (), (1,), (2,), (2, 1), (1, 1), (2, 3), (2, 1, 2)


def message(function, *arguments, **keywords):
    """Return the error of the call, or "" if there is none."""
    try:
        function(*arguments, **keywords)
    except cqsa.ArgumentError as error:
        return str(error)
    return ""


def reference(q, k, v):
    """Return attention in float64, with the broadcasting of NumPy."""
    weights = np.exp(q @ k.swapaxes(-1, -2) / q.shape[-1] ** 0.5)
    return weights @ v / weights.sum(-1, keepdims=True)


def test_advised_broadcasts_and_grids_work():
    rng = np.random.default_rng(0)
    reached = Counter()
    for number in range(140):
        batch = BATCH_AXES[number % len(BATCH_AXES)]
        arrays = {}
        for name, tokens in (("q", 5), ("k", 9), ("v", 9)):
            axes = (*batch, int(rng.choice([1, 3])))
            if len(batch) < 2 and name != "q":
                axes = [axes, (1,) * len(axes), ()][rng.integers(3)]
            arrays[name] = rng.standard_normal((*axes, tokens, 8))
        said = message(cqsa.plan, **arrays, device="cpu")
        if not said:
            continue
        expected = reference(**arrays)
        calls = re.findall(r"(np\.broadcast_to\((\w).*?\)\))", said)
        shared = arrays | {name: eval(call, {"np": np, **arrays}) for call, name in calls}
        np.testing.assert_allclose(cqsa.attention(**shared, device="cpu"), expected, atol=1e-12)
        reached["merged" if len(batch) > 1 else "single"] += 1
        if "grid of points" in said:
            assert arrays["k"].ndim == 2
            reached["grid"] += 1
        if "grid of points" in said and arrays["v"].ndim == 2:
            result = cqsa.attention(**arrays | {"q": arrays["q"].reshape(-1, 8)}, device="cpu")
            np.testing.assert_allclose(result.reshape(expected.shape), expected, atol=1e-12)
            reached["followed grid"] += 1
    assert reached.keys() == {"merged", "single", "grid", "followed grid"}


def test_only_matrices_are_transposed():
    rng = np.random.default_rng(0)
    reached = Counter()
    for _ in range(600):
        shapes = [
            (1,) * (rank - 2) + tuple(rng.choice([1, 2, 3], min(rank, 2))) for rank in rng.choice([1, 2, 2, 3], 3)
        ]
        arrays = dict(zip("qkv", map(np.ones, shapes), strict=True))
        for name in re.findall(r"([qkv])\.T\b", message(cqsa.plan, **arrays, device="cpu")):
            assert arrays[name].ndim == 2, shapes
            reached[name] += 1
    assert reached.keys() == set("qkv")


def test_an_array_in_a_file_is_not_reshaped(tmp_path):
    np.save(tmp_path / "q.npy", np.ones((2, 3, 5, 8)))
    np.save(tmp_path / "k.npy", np.ones((9, 8)))
    said = message(cqsa.attention, tmp_path / "q.npy", tmp_path / "k.npy", tmp_path / "k.npy")
    assert said.startswith("k: it has a batch of 1")
    assert "reshape" not in said


@pytest.mark.parametrize("batch", [(2, 3), (1, 1), (2, 1, 2)])
def test_errors_name_the_batch_axes_as_they_were_passed(batch, tmp_path):
    x = np.ones((*batch, 4, 5, 8))
    short = x[..., :3, :].copy()
    shared = short[:1]
    with h5py.File(tmp_path / "x.h5", "w") as file:
        dataset = file.create_dataset("x", data=short)
        cases = [
            (message(cqsa.attention_backward, x, x, x, short), short, x),
            (message(cqsa.attention, x, x, x, out=dataset), short, x),
            (message(cqsa.verify, short, x, x, x), short, x),
            (message(cqsa.rms_norm, x, residual=shared), shared, x),
            (message(cqsa.map_rows, np.add, x, short), short, x),
            (message(cqsa.rms_norm, x[..., :0]), x[..., :0]),
            (message(cqsa.rms_norm, x, split_heads=2), x),
        ]
        assert "can have only one" in message(cqsa.attention, short, dataset, dataset)
    for said, *arrays in cases:
        assert re.findall(r"\([\d, ]+\)", said) == [str(array.shape) for array in arrays], said
        assert "layout" not in said


@pytest.mark.parametrize("rows", [(2, 3), (6,)])
def test_the_advice_for_a_row_of_each_batch_entry_works(rows):
    rng = np.random.default_rng(0)
    x = rng.standard_normal((2, 3, 4, 5, 8))
    bias = rng.standard_normal((*rows, 5))
    [code] = re.findall(r"pass (bias.*)\.$", message(cqsa.attention, x, x, x, bias=bias))
    weights = np.exp(x @ x.swapaxes(-1, -2) / 8**0.5 + bias.reshape(2, 3, 1, 1, 5))
    result = cqsa.attention(x, x, x, bias=eval(code, {"bias": bias}), device="cpu")
    np.testing.assert_allclose(result, weights @ x / weights.sum(-1, keepdims=True), atol=1e-12)


def test_a_mask_without_batch_axes_is_compared_with_those_of_q():
    x = np.ones((2, 3, 4, 5, 8))
    assert "does not broadcast to (2, 3, 4, 5, 5)" in message(cqsa.attention, x, x, x, mask=np.ones((3, 3), bool))


@pytest.mark.parametrize("shape", [(3, 2, 2, 30, 8), (5, 2, 30, 8), (4, 2, 31, 8), (30, 8)], ids=str)
def test_verify_names_the_shape_of_a_result_on_disk_as_it_is(shape, tmp_path):
    x = np.ones((2, 2, 2, 30, 8))
    with h5py.File(tmp_path / "out.h5", "w") as file:
        said = message(cqsa.verify, file.create_dataset("out", data=np.ones(shape)), x, x, x)
    assert re.findall(r"\([\d, ]+\)", said) == [str(shape), str(x.shape)]


@pytest.mark.parametrize(
    ("call", "wrong"),
    [
        (lambda x, array: cqsa.attention(x, x, x, bias=array), (6, 4, 5, 7)),
        (lambda x, array: cqsa.rms_norm(x, residual=array), (5, 4, 5, 8)),
    ],
    ids=["bias", "residual"],
)
def test_the_expected_shape_of_an_array_in_a_file_is_accepted(call, wrong, tmp_path):
    rng = np.random.default_rng(0)
    x = rng.standard_normal((2, 3, 4, 5, 8))
    np.save(tmp_path / "wrong.npy", np.ones(wrong))
    _, expected = re.findall(r"\([\d, ]+\)", message(call, x, tmp_path / "wrong.npy"))
    array = rng.standard_normal(eval(expected))
    np.save(tmp_path / "right.npy", array)
    in_memory = array.reshape(2, 3, *array.shape[1:])
    np.testing.assert_allclose(call(x, tmp_path / "right.npy"), call(x, in_memory), atol=1e-12)


def test_advice_that_needs_an_array_says_how_to_get_it_from_a_file(tmp_path):
    rng = np.random.default_rng(0)
    q = rng.standard_normal((3, 2, 5, 8))
    k = rng.standard_normal((1, 2, 9, 8))
    path = tmp_path / "k.npy"
    np.save(path, k)
    calls = re.findall(r"np\.broadcast_to\(.*?\d\)\)", message(cqsa.attention, q, path, path))
    shared = [eval(call, {"np": np, "cqsa": cqsa, "k": path, "v": path}) for call in calls]
    np.testing.assert_allclose(cqsa.attention(q, *shared, device="cpu"), reference(q, k, k), atol=1e-12)
    np.save(tmp_path / "rows.npy", np.ones((3, 5)))
    assert "Read it into a NumPy array first" in message(cqsa.attention, q, q, q, bias=tmp_path / "rows.npy")


def test_a_mask_for_another_batch_is_told_the_batch_axes():
    x = np.random.default_rng(0).standard_normal((2, 3, 1, 5, 8))
    assert "batch axes (2, 3), in C order" in message(cqsa.attention, x, x, x, mask=cqsa.lengths([5] * 4))
    result = cqsa.attention(x, x, x, mask=cqsa.lengths([5, 2, 5, 5, 5, 5]), device="cpu")
    np.testing.assert_allclose(result[0, 1], reference(x[0, 1], x[0, 1, :, :2], x[0, 1, :, :2]), atol=1e-12)
