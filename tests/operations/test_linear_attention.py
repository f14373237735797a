"""Linear attention against its definition over all pairs."""

import os
from contextlib import suppress

import h5py
import ml_dtypes
import numpy as np
import pytest
from support.fresh_process import in_fresh_process
from support.peak import added_by, cache_kernels

import cqsa_arrays as cqsa
from cqsa_arrays.operations.linear_attention import api

N = 700
I, J = np.ogrid[:N, :N]  # noqa: E741
IDS = np.array([np.repeat([4, 1, 2, 0, 3, 5], sizes) for sizes in ([1, 127, 5, 7, 400, 160], [300, 84, 1, 1, 13, 301])])
SAME = (IDS[:, :, None] == IDS[:, None])[:, None]
# Each mask with the pairs that it shows, and the offset of its decay.
MASKS = {
    "full": (None, I + J >= 0, None),
    "causal": (cqsa.causal(), J <= I, 0),
    "ahead": (cqsa.causal(offset=150), J <= I + 150, 150),
    "ahead in one entry": (cqsa.segments(IDS) & cqsa.causal(offset=350), SAME & (J <= I + 350), 350),
    "behind": (cqsa.causal(offset=-131), J <= I - 131, 0),
    "segments": (cqsa.segments(IDS), SAME, None),
    "causal segments": (cqsa.segments(IDS) & cqsa.causal(), SAME & (J <= I), 0),
    "short segments": (cqsa.segments(J[0] // 3) & cqsa.causal(), (I // 3 == J // 3) & (J <= I), 0),
    "other segments": (cqsa.segments(J[0] // 50 % 7, IDS[1]), IDS[1] == I // 50 % 7, None),
    "padded": (cqsa.lengths([333, 0]) & cqsa.causal(), (J <= I) & (np.reshape([333, 0], (2, 1, 1, 1)) > J), 0),
}
DECAYS = [0.99, 1.0, 1e-30, 0.7]
PHI = {"elu": lambda x: np.where(x > 0, x + 1, np.exp(x)), "relu": lambda x: x * (x > 0), "identity": lambda x: x}


def arrays(dtype="f8", queries=N, keys=N, dim=5, width=3):
    rng, shapes = np.random.default_rng(0), [(4, queries, dim), (2, keys, dim), (2, keys, width)]
    return [rng.standard_normal((2, *shape)).astype(dtype) for shape in shapes]


def files(inputs):
    with h5py.File("qkv.h5", "w") as file:
        file.update(zip("qkv", inputs, strict=True))
    return [f"qkv.h5:/{name}" for name in "qkv"]


def definition(q, k, v, visible=True, offset=0, feature_map="elu", decay=None, normalize=True):
    q, k, v = (x.astype("f8").repeat(4 // x.shape[1], axis=1) for x in (q, k, v))
    weights = PHI[feature_map](q) @ PHI[feature_map](k).swapaxes(2, 3) * visible
    if decay is not None:
        weights *= np.power.outer(np.repeat(decay, 4 // np.size(decay)), range(2 * N))[:, abs(I + offset - J)]
    sums = weights.sum(axis=3, keepdims=True)
    return weights @ v / (np.where(sums == 0, np.inf, sums) if normalize else 1)


@pytest.fixture(autouse=True)
def small_chunks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(api, "CHUNK_ELEMENTS", 8 * 128)


@pytest.mark.parametrize("name", MASKS)
def test_masks_with_and_without_decay(name):
    (mask, visible, offset), inputs = MASKS[name], arrays()
    for call in ({}, {"decay": None if offset is None else DECAYS, "normalize": False}):
        out = cqsa.linear_attention(*files(inputs), mask=mask, **call, out=f"{len(call)}.h5")
        np.testing.assert_allclose(out[...], definition(*inputs, visible, offset, **call), rtol=1e-11, atol=1e-11)
        assert cqsa.verify(f"{len(call)}.h5", rows=16).passed


@pytest.mark.parametrize(
    "call",
    [{"feature_map": "relu"}, {"feature_map": "identity", "normalize": False}, {"decay": DECAYS}, {"decay": [0.5, 1]}],
    ids=str,
)
def test_float32_with_feature_maps_and_strong_decays(call):
    inputs = arrays("f4")
    out, exact = (
        cqsa.linear_attention(*files(inputs), causal=True, **call, out="out.h5"),
        definition(*inputs, J <= I, **call),
    )
    np.testing.assert_allclose(out[...], exact, atol=5e-7 * abs(exact).max())
    assert ((out[...] == 0) == (exact == 0)).all()  # rows without weight
    assert cqsa.verify("out.h5", rows=40).passed


@pytest.mark.parametrize(
    "shape", [(1, 1, 1, 1), (1, N, 2, 70), (N, 1, 70, 2), (20, 20, 5, 3), (300, 513, 64, 64)], ids=str
)
def test_shapes(shape):
    inputs = arrays("f8", *shape)
    for causal, visible in ((False, True), (True, np.tri(*shape[:2]))):
        np.testing.assert_allclose(
            cqsa.linear_attention(*inputs, causal=causal), definition(*inputs, visible), atol=1e-13
        )


@pytest.mark.parametrize("name", ["causal", "segments", "causal segments", "padded"])
def test_nan_and_infinity_reach_only_the_rows_that_see_them(name):
    (mask, visible, offset), (q, k, v) = MASKS[name], arrays("f4")
    call, visible = {"mask": mask, "decay": None if offset is None else 0.5}, np.broadcast_to(visible, (2, 1, N, N))
    expected = cqsa.linear_attention(q, k, v, **call)
    q[0, 1, 40, 0], k[0, 0, 135, 2], k[1, 0, 340, 1], v[0, 1, 340, 0], v[0, 1, 200, 1] = [np.nan, np.inf] * 2 + [np.nan]
    expected[0, 1, 40] = expected[0, :2, visible[0, 0, :, 135]] = expected[1, :2, visible[1, 0, :, 340]] = np.nan
    expected[0, 2:, visible[0, 0, :, 340], 0] = expected[0, 2:, visible[0, 0, :, 200], 1] = np.nan
    np.testing.assert_array_equal(cqsa.linear_attention(*files([q, k, v]), **call, out="out.h5")[...], expected)
    assert cqsa.verify("out.h5", rows=16).passed


@pytest.mark.parametrize("decay", [None, 1 - 1e-8])
def test_the_error_does_not_grow_with_the_tokens(decay, monkeypatch):
    monkeypatch.setattr(api, "CHUNK_ELEMENTS", 1 << 12)
    x = np.full((1 << 19, 1), 0.1, "f4")  # all roundings go the same way
    out = cqsa.linear_attention(*files([x] * 3), causal=True, decay=decay, normalize=False, out="out.h5")
    exact = np.cumsum((decay or 1.0) ** np.arange(len(x))) * (1 + x.item(0)) ** 2 * x.item(0)
    np.testing.assert_allclose(out[:, 0], exact, rtol=1.5e-6)
    assert cqsa.verify("out.h5", rows=8).passed


@pytest.mark.parametrize("options", [{"chunks": 7, "lanes": 3}, {"cover": "rectangular", "lanes": 3}], ids=str)
def test_covers_and_lanes(options):
    (mask, visible, _), inputs = MASKS["causal segments"], arrays()
    out = cqsa.linear_attention(*inputs, mask=mask, decay=0.999, options=cqsa.Options(**options))
    np.testing.assert_allclose(out, definition(*inputs, visible, decay=0.999), atol=1e-13)


@pytest.mark.parametrize("out", [None, "array", "out.npy", "out.zarr"])
def test_the_smallest_budget_works(out):
    inputs = arrays("f2")
    paths = files([x.swapaxes(1, 2) for x in inputs])
    call = {
        "causal": True,
        "layout": "bnhd",
        "dtype": "f4",
        "out": np.empty((2, N, 4, 3), "f4") if out == "array" else out,
    }
    with pytest.raises(cqsa.BudgetError) as refused:
        cqsa.linear_attention(*paths, **call, memory=1)
    result = cqsa.linear_attention(*paths, **call, memory=refused.value.needed_bytes)
    np.testing.assert_allclose(result[...].swapaxes(1, 2), definition(*inputs, J <= I), atol=1e-6)
    assert out in (None, "array") or cqsa.verify(out, rows=8).passed


@pytest.mark.slow
def test_a_job_that_is_stopped_after_each_part_gives_the_same_bits(monkeypatch):
    paths, call = files([x[0, :2] for x in arrays("f4")]), {"mask": cqsa.causal(offset=9), "decay": [0.9, 0.999]}
    whole, stops = cqsa.linear_attention(*paths, **call, out="whole.h5", options=cqsa.Options(durable=True)), 0
    monkeypatch.setattr("cqsa_arrays.engine.pace.HOST_FIRST_SHARE", 0)
    with pytest.raises(cqsa.JobStopped):
        cqsa.linear_attention(*paths, **call, out="out.h5", options=cqsa.Options(durable=True, max_time=1e-9))
    while not cqsa.status("out.h5").finished:
        stops += 1
        with suppress(cqsa.JobStopped):
            cqsa.resume("out.h5", max_time=1e-9)
    assert stops > 5
    again = cqsa.linear_attention(*paths, **call, out="out.h5", options=cqsa.Options(durable=True))
    assert again[...].tobytes() == whole[...].tobytes()
    assert set(os.listdir()) == {"qkv.h5", "whole.h5", "out.h5"}


def test_verify_finds_a_wrong_row():
    cqsa.linear_attention(*files(arrays("f4")), causal=True, out="out.h5")
    with h5py.File("out.h5", "r+") as file:
        file["out"][1, 2, N - 1, 0] += 1e-5
    assert [(one.failed, one.worst) for one in cqsa.verify("out.h5", rows=4).outputs] == [(1, (1, 2, N - 1))]


def test_types_are_promoted_and_batch_axes_kept():
    q, k, v = arrays()
    k, v = k.astype(ml_dtypes.bfloat16), (4 * v).astype("i1")
    np.testing.assert_allclose(cqsa.linear_attention(q[None], k[None], v[None]), definition(q, k, v)[None], atol=1e-13)


def test_labels_are_kept():
    xarray, inputs = pytest.importorskip("xarray"), arrays()
    labelled = [
        xarray.DataArray(x[0, 0], {"time": 2 * J[0]}, ("time", last)) for x, last in zip(inputs, "ffg", strict=True)
    ]
    out = cqsa.linear_attention(*labelled)
    xarray.testing.assert_allclose(out, labelled[2].copy(data=definition(*inputs)[0, 0]))
    np.testing.assert_allclose(cqsa.linear_attention(*labelled, out="out.h5")[...], out)


@pytest.mark.parametrize("offset", [[3, 40], N + 5, [N, -2]], ids=str)
@pytest.mark.parametrize("packed", [False, True])
def test_a_decay_counts_from_the_offset_of_each_entry_even_if_that_hides_no_key(offset, packed):
    (q, k, v), ids = arrays(queries=6, keys=50), ([0, 0, 1, 1, 9, 9], np.repeat([0, 1, 2], [1, 2, 47]))
    mask, offsets = cqsa.causal(offset), np.reshape(offset, (-1, 1, 1, 1))
    visible = J[:, :50] <= I[:6] + offsets
    if packed:
        mask, visible = mask & cqsa.segments(*ids) & cqsa.lengths(45), visible & np.equal.outer(*ids)
    out = cqsa.linear_attention(*files([q, k, v]), mask=mask, decay=0.999, normalize=False, out="out.h5")
    weights = PHI["elu"](q) @ PHI["elu"](k).repeat(2, 1).swapaxes(2, 3) * visible
    np.testing.assert_allclose(out[...], weights * 0.999 ** (I[:6] + offsets.clip(0) - J[:, :50]) @ v.repeat(2, 1))
    assert cqsa.verify("out.h5").passed


def test_a_decay_takes_its_offset_from_any_diagonal_and_never_guesses_it():
    inputs, call = arrays(queries=6, keys=50), {"decay": 0.9, "normalize": False}
    mask = cqsa.visible(lambda query, key: key <= query + 7)
    expected = cqsa.linear_attention(*inputs, mask=cqsa.causal(7), **call)
    np.testing.assert_array_equal(cqsa.linear_attention(*inputs, mask=mask, **call), expected)
    with pytest.raises(cqsa.ArgumentError, match="causal=True"):
        cqsa.linear_attention(*inputs, mask=cqsa.lengths(1), **call)


def test_bad_input_is_refused_before_any_work():
    inputs = arrays()
    for argument, values in {
        "decay": [0, -0.1, 1.01, np.nan, True, 1j, [0.5] * 3, [[0.5] * 4], [0.5, 2], []],
        "feature_map": ["softmax", np.exp, None],
        "normalize": ["no"],
        "mask": [cqsa.window(9, 0), cqsa.segments(J[0] % 2), cqsa.segments(J[0] // 300 % 2), (I + J) % 3 == 0],
    }.items():
        for value in values:
            with pytest.raises(cqsa.ArgumentError, match=f"^{argument}"):
                cqsa.linear_attention(*inputs, causal=True, out="out.h5", **{argument: value})
    for mask in (None, cqsa.segments(IDS)):
        with pytest.raises(cqsa.ArgumentError, match="causal=True"):
            cqsa.linear_attention(*inputs, mask=mask, decay=1, out="out.h5")
    assert not os.listdir()


def added_bytes(paths, memory):
    call = {"causal": True, "decay": 0.999, "device": "cpu"}
    np.save("warm.npy", np.ones((1 << 16, 8), "f4"))  # long enough to load the compiled reader
    cqsa.linear_attention(*["warm.npy"] * 3, **call, out="warm.h5")
    return added_by(cqsa.linear_attention, *paths, **call, out="out.h5", memory=memory)


@pytest.mark.slow
def test_the_peak_stays_within_the_budget():
    x = np.ones((1 << 16, 64), "f4")
    x[::500, 0] = np.nan  # which needs the most temporaries
    cache_kernels()
    assert in_fresh_process(added_bytes, files([x] * 3), 16 << 20, steady_heap=False) <= 16 << 20


def test_reads_are_linear_in_the_smallest_budget(monkeypatch):
    monkeypatch.undo()
    x = np.broadcast_to(np.zeros(8, "f2"), (1 << 26, 8))
    with pytest.raises(cqsa.BudgetError) as refused:
        cqsa.linear_attention.plan(x, x, x, causal=True, out="out.h5", memory=1)
    plans = cqsa.linear_attention.plan(x, x, x, causal=True, out="out.h5", memory=refused.value.needed_bytes)
    assert refused.value.needed_bytes < x.nbytes / 20
    assert sum(plan.chosen.traffic.input_read_bytes for plan in plans) < 5.1 * x.nbytes


def test_a_query_gets_the_whole_chunk_of_its_last_key(monkeypatch):
    monkeypatch.setattr(api, "CHUNK_ELEMENTS", 8 * 2048)
    inputs = arrays("f8", 2, 6000)
    np.testing.assert_allclose(cqsa.linear_attention(*files(inputs)), definition(*inputs), atol=1e-13)
