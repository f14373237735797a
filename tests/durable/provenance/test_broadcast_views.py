"""A broadcast view is hashed by its distinct elements. That hash notices every edit, and also accepts a copy."""

from contextlib import closing
from functools import partial
from itertools import product

import h5py
import numpy as np
import pytest
from support.cases.edited_inputs import options, stop_early, unsampled_token, values

import cqsa_arrays as cqsa
from cqsa_arrays.durable.provenance.inputs import describe_input
from cqsa_arrays.storage import HostSource, Layout, describe_argument

pytestmark = pytest.mark.usefixtures("here")
N = 1500
X = values((N, 2))
TOKEN = unsampled_token(N, N)


def attend(bias, options):
    return cqsa.attention(X, X, X, bias=bias, mask=cqsa.window(9, 0), out="out.h5", device="cpu", options=options)


def backward(bias, options, **more):
    keywords = {"bias": bias, "mask": cqsa.window(9, 0), "device": "cpu", "options": options}
    return cqsa.attention_backward(X, X, X, X, **keywords, **(more or {"out": "out.h5"}))


def view(edit=0):
    column = X[:, :1].copy()
    column[TOKEN] += edit
    return np.broadcast_to(column, (N, N))


def edited_copy():
    bias = view().copy()
    bias[TOKEN, TOKEN - 1] += 1
    return bias


def hash_of(array, repeated=None):
    with closing(describe_argument(array, "q").tokens()) as source:
        return describe_input(source, full=True, repeated=repeated).full


@pytest.mark.parametrize("is_repeated", list(product([False, True], repeat=4)), ids=str)
def test_the_hash_is_that_of_the_distinct_elements(is_repeated):
    rng = np.random.default_rng(list(map(int, is_repeated)))
    shape = tuple(rng.integers(2, 6, 4).tolist())
    distinct = rng.standard_normal(np.where(is_repeated, 1, shape)).astype(rng.choice(["f2", "f4", "f8"]))
    distinct.flat[0] = np.nan
    axes = "".join(letter for letter, repeats in zip("bhnd", is_repeated, strict=True) if repeats)
    expected = hash_of(distinct)
    np.save("distinct.npy", distinct)
    for array in (distinct, np.load("distinct.npy", "r")):
        assert hash_of(np.broadcast_to(array, shape)) == expected

    copy = np.broadcast_to(distinct, shape).copy()
    with h5py.File("copy.h5", "w") as file:
        assert (
            hash_of(copy, axes) == hash_of(file.create_dataset("x", data=copy, chunks=(1, 2, 2, 2)), axes) == expected
        )
    for place in rng.integers(copy.size, size=8):
        edited = copy.copy()
        edited.flat[place] = 99
        assert hash_of(edited, axes) != expected


def test_a_long_key_vector_is_hashed_once_for_all_heads():
    vector = values((1, 1, 1, 300_000))
    source = HostSource(np.broadcast_to(vector, (3, 4, 1, 300_000)), Layout("bhnd"), "bias")
    assert describe_input(source, full=True).full == hash_of(vector)


@pytest.mark.parametrize("call", [attend, backward])
@pytest.mark.parametrize("depth", ["sampled", "full"])
def test_a_job_hashes_only_the_distinct_elements(call, depth, hashed):
    stop_early(partial(call, view()), check_inputs=depth)
    call(view(), options(check_inputs=depth))
    shapes = {source.shape for source in hashed}
    assert (1, 1, N, 1) in shapes
    assert (1, 1, N, N) not in shapes


@pytest.mark.parametrize("call", [attend, backward])
@pytest.mark.parametrize("depth", ["sampled", "full"])
@pytest.mark.parametrize(("first", "later"), [(np.asarray, np.array), (np.array, np.asarray)])
def test_a_job_refuses_edits_and_accepts_the_other_form(call, depth, first, later):
    stop_early(partial(call, first(view())), check_inputs=depth)
    for edited in (view(1), view(1).copy(), edited_copy()):
        with pytest.raises(cqsa.StorageError, match=r"^bias: .*differences: values"):
            call(edited, options(check_inputs=depth))
    call(later(view()), options(check_inputs=depth))
    assert cqsa.status("out.h5").finished


def test_verify_compares_a_file_with_the_view():
    attend(view(), options())
    np.save("x.npy", X)
    verify = partial(cqsa.verify, "out.h5", q="x.npy", k="x.npy", v="x.npy", bias="bias.npy", rows=4)
    np.save("bias.npy", view())
    assert verify().passed
    assert verify(check_inputs="full").passed
    np.save("bias.npy", edited_copy())
    with pytest.raises(cqsa.StorageError, match="differences: values"):
        verify(check_inputs="full")


@pytest.mark.parametrize("depth", ["sampled", "full"])
def test_a_forward_file_is_compared_with_a_copy(depth, caplog):
    attend(view(), options())
    for bias, is_stale in ((view(), False), (view().copy(), False), (edited_copy(), True)):
        backward(bias, cqsa.Options(check_inputs=depth), forward="out.h5")
        assert ("bias may have changed" in caplog.text) == is_stale
