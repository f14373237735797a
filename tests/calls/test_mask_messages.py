"""Messages about flags and ids of a wrong length, shape or type. Each test also follows the advice."""

from __future__ import annotations

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays import ArgumentError
from cqsa_arrays.cli.main import main

RNG = np.random.default_rng(0)
X = RNG.normal(size=(40, 4))
KEEP = RNG.random(40) < 0.7
IDS = np.arange(40) // 10


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def assert_masks_like(mask, booleans, q=X):
    expected = cqsa.attention(q, X, X, mask=booleans)
    np.testing.assert_allclose(cqsa.attention(q, X, X, mask=mask), expected, atol=1e-12)


@pytest.mark.parametrize("seed", range(12))
def test_flags_of_a_wrong_length_are_counted(seed):
    rng = np.random.default_rng(seed)
    length = rng.choice([3, 39, 41, 200_000])
    flags = rng.integers(2, size=length).astype(rng.choice(["u1", ">i4", "i8", "bool"]))
    np.save("keep.npy", flags)
    with h5py.File("keep.h5", "w") as file:
        file.create_dataset("keep", data=flags, compression="gzip")
    for mask in (flags, flags.tolist(), "keep.npy", "keep.h5:/keep", cqsa.causal() & flags):
        with pytest.raises(ArgumentError) as refusal:
            cqsa.attention(X, X, X, mask=mask)
        assert refusal.value.remedy == f"It has {length} flags, but k has 40 keys. Pass one flag for each key."


@pytest.mark.parametrize("indices", [[0, 1], [0, 1, 2], [7, 3, 20]])
def test_indices_of_keys_keep_their_advice(indices):
    with pytest.raises(ArgumentError, match=r"np.isin\(np.arange\(40\), mask\)"):
        cqsa.attention(X, X, X, mask=indices)


@pytest.mark.parametrize(
    "make_mask",
    [
        lambda: cqsa.segments(IDS[:, None]),
        lambda: cqsa.segments("ids.npy"),
        lambda: cqsa.segments(IDS, IDS[:, None]),
        lambda: cqsa.segments(IDS[:, None], IDS),
        lambda: cqsa.segments(IDS[:, None]) & cqsa.causal(),
        lambda: cqsa.segments(IDS[:, None]) & KEEP,
    ],
)
@pytest.mark.parametrize("batch", [(), (2,), (40, 1)])
def test_a_column_of_ids_is_named(make_mask, batch):
    np.save("ids.npy", IDS[:, None])
    x = np.broadcast_to(X, (*batch, 40, 4))
    with pytest.raises(ArgumentError, match=r"^mask: its ids have the shape \(40, 1\).*np.ravel\(ids\)"):
        cqsa.attention(x, x, x, mask=make_mask())


def test_two_columns_of_ids_are_named_and_the_advice_works():
    with pytest.raises(ArgumentError, match=r"\(25, 1\) and \(40, 1\).*np.ravel\(cqsa.open\(name\)\)"):
        cqsa.segments(IDS[:25, None], IDS[:, None])
    np.save("ids.npy", IDS[:, None])
    mask = cqsa.segments(np.ravel(IDS[:25, None]), np.ravel(cqsa.open("ids.npy")))
    assert_masks_like(mask, IDS[:25, None] == IDS, q=X[:25])


def test_a_column_of_ids_still_serves_one_query_in_each_batch_entry():
    q = X[:, None, None, :]
    k = np.broadcast_to(X, (40, 1, 40, 4))
    result = cqsa.attention(q, k, k, mask=cqsa.segments(IDS[:, None], IDS))
    np.testing.assert_allclose(result[:, 0, 0], cqsa.attention(X, X, X, mask=cqsa.segments(IDS)), atol=1e-12)


@pytest.mark.parametrize("dtype", ["boolean", "bool[pyarrow]"])
def test_a_null_is_a_missing_flag(dtype):
    pd = pytest.importorskip("pandas")
    if "pyarrow" in dtype:
        pytest.importorskip("pyarrow")
    flags = pd.Series(KEEP, dtype=dtype)
    flags[17] = None
    for mask in (flags, pd.DataFrame(dict.fromkeys(range(40), flags))):
        with pytest.raises(ArgumentError, match=r"^mask: a flag is missing.*mask.fillna\(False\)"):
            cqsa.attention(X, X, X, mask=mask)
    assert_masks_like(flags.fillna(False), KEEP & (np.arange(40) != 17))


@pytest.mark.parametrize("copy", ["copy.npy", "copy.h5", "copy.nc", "copy.safetensors"])
@pytest.mark.parametrize("shape", [(40,), (40, 40)])
@pytest.mark.parametrize("dtype", [bool, h5py.enum_dtype({"false": 0, "true": 1}, ">i2")], ids=["booleans", "enum"])
def test_convert_copies_a_mask_with_dtype_same(dtype, shape, copy, capsys):
    flags = np.random.default_rng(1).random(shape) < 0.7
    with h5py.File("keep.h5", "w") as file:
        file.create_dataset("keep", data=flags.astype(dtype), compression="gzip")
    command = ["convert", "keep.h5:/keep", "--out", copy]
    for options in ([], ["--dtype", "float32"]):
        assert main([*command, *options]) != 0
        assert "pass --dtype same" in capsys.readouterr().err
    assert main([*command, "--dtype", "same"]) == 0
    assert_masks_like(copy if copy == "copy.npy" else f"{copy}:/keep", flags)
