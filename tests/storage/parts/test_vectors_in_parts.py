"""A mask or bias with one axis may lie in parts. It gives the values of the joined vector, whole or paged."""

import os
import re
import shutil
import tracemalloc
from collections import Counter
from contextlib import closing

import h5py
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from support.cases.dense import assert_close, assert_job, dense, stop_job
from support.cases.key_vector_calls import OPERATIONS, DrawnCall, choose_paging
from support.cases.key_vector_calls import assert_close as assert_results
from support.cases.part_files import join_virtually, save, save_parts
from support.ray_stand_in import Ray

import cqsa_arrays as cqsa
from cqsa_arrays import ArgumentError, StorageError
from cqsa_arrays.cli import main
from cqsa_arrays.distributed import attend
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import describe_argument
from cqsa_arrays.storage.libraries.key_vectors import PIECE_KEYS, along_keys

pytestmark = pytest.mark.filterwarnings("ignore:.*Zarr (V3|format 3) specification")
KEYS = 900
LENGTHS = (300, 0, 1, 450, 149)
FORMS = ("h5", "gzip", "npy", "npz", "safetensors", "zarr")
RNG = np.random.default_rng(0)
X = RNG.standard_normal((KEYS, 4))
KEEP = RNG.random(KEYS) < 0.7
WEIGHTS = RNG.standard_normal(KEYS)
SEEDS = range(36)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=[False, True], ids=["whole", "paged"])
def is_paged(request, monkeypatch):
    plans = choose_paging(monkeypatch, is_paged=request.param)
    yield request.param
    assert all(plan.problem.pages_key_vectors == request.param for plan in plans)


def write_days():
    """Write day-*.h5, each with its own keys, flags and weights. Return the patterns of the three."""
    for number, place in enumerate(np.split(np.arange(KEYS), np.cumsum(LENGTHS)[:-1])):
        with h5py.File(f"day-{number}.h5", "w") as file:
            file.update({"x": X[place], "keep": KEEP[place], "weights": WEIGHTS[place]})
    return "day-*.h5:/x", "day-*.h5:/keep", "day-*.h5:/weights"


def draw_parts(rng, vector, stem, dtypes, reached):
    """Return ``vector`` in drawn parts as a user passes them, and the values that these hold."""
    cuts = np.sort(rng.integers(0, len(vector), rng.integers(0, 12)))
    pieces = [piece.astype(rng.choice(dtypes)) for piece in np.split(vector, cuts)]
    how = rng.choice(["pattern", "open pattern", "list"])
    forms = rng.choice(FORMS, len(pieces)) if how == "list" else [rng.choice(FORMS)] * len(pieces)
    names = [save(f"{stem}-{number}", piece, forms[number]) for number, piece in enumerate(pieces)]
    reached.update([how, *forms])
    pattern = names[0].replace("-0", "-*")
    given = pattern if how == "pattern" else cqsa.open(names if how == "list" else pattern)
    return given, np.concatenate(pieces, dtype="f8")


def draw_call(seed, reached):
    rng = np.random.default_rng([185, seed])
    keys = int(rng.integers(400, 1200))
    queries = rng.choice([keys, 7])
    heads = rng.integers(1, 3)
    dtype = rng.choice(["float32", "float64"])
    q, grad_output = rng.standard_normal((2, 1, heads, queries, 4)).astype(dtype)
    k, v = rng.standard_normal((2, 1, heads, keys, 4)).astype(dtype)
    bias, added = draw_parts(rng, 2 * rng.standard_normal(keys), f"bias{seed}", ["f2", "f4", "f8", "i2"], reached)
    mask, flags = draw_parts(rng, rng.random(keys) < 0.8, f"mask{seed}", ["?", "?", "u1", "i4"], reached)
    seen = flags == 1
    if rng.random() < 0.5:
        mask = cqsa.window(50, 20) & mask
        offsets = np.arange(keys) - np.arange(queries)[:, None]
        seen = seen & (offsets >= -50) & (offsets <= 20)
    operation = OPERATIONS[seed % len(OPERATIONS)]
    keywords = {"mask": mask, "bias": bias}
    return DrawnCall(operation, "none", q, k, v, grad_output, seen, added, keywords, {"chunks": 3}, in_files=False)


def test_drawn_calls_have_the_values_of_the_joined_vectors(is_paged):
    reached = Counter()
    for seed in SEEDS:
        call = draw_call(seed, reached)
        assert_results(call.run("cpu"), call.exact(), call.q.dtype, f"seed {seed}")
    assert min(reached[kind] for kind in (*FORMS, "pattern", "open pattern", "list")) >= 10


def test_the_files_of_the_keys_may_hold_their_flags_and_weights(is_paged):
    x, keep, weights = write_days()
    assert_job(dense(X, X, X, KEEP, WEIGHTS), x, x, x, mask=keep, bias=weights)


def test_commands_take_patterns(is_paged):
    x, *_ = write_days()
    vectors = f"--mask {save_parts(KEEP, (5, 895), 'npy', 'keep')} --bias {save_parts(WEIGHTS, (800, 100), 'gzip')}"
    assert main(f"attend --q {x} --k {x} --v {x} {vectors} -o out.h5 --device cpu".split()) == 0
    assert_close(cqsa.open("out.h5:/out"), dense(X, X, X, KEEP, WEIGHTS))
    assert main(["verify", "out.h5"]) == 0


def test_a_cluster_takes_patterns():
    x, keep, weights = write_days()
    out = attend(Ray(), x, x, x, mask=keep, bias=weights, out="out.h5", memory="1GiB", lanes=2)
    assert_close(out, dense(X, X, X, KEEP, WEIGHTS))


def test_parts_combine_with_other_masks_and_biases():
    _, keep, weights = write_days()
    ids = pd.Series(np.arange(KEYS) // 100)
    same_id = ids.values[:, None] == ids.values
    alibi = -0.25 * abs(np.arange(KEYS) - np.arange(KEYS)[:, None])
    assert_close(cqsa.attention(X, X, X, mask=cqsa.segments(ids) & keep), dense(X, X, X, same_id & KEEP))
    assert_close(cqsa.attention(X, X, X, bias=keep), dense(X, X, X, KEEP))
    assert_close(cqsa.attention(X, X, X, bias=cqsa.alibi([0.25]) + weights), dense(X, X, X, bias=alibi + WEIGHTS))
    of_queries = (cqsa.window(None, None) & keep).transposed()
    assert_close(cqsa.attention(X, X, X, mask=of_queries), dense(X, X, X, KEEP[:, None]))


def test_a_part_may_be_a_virtual_dataset(is_paged):
    save_parts(WEIGHTS[:600], (250, 350))
    bias = cqsa.open([join_virtually("first.h5", WEIGHTS[:600], (250, 350)), save("last", WEIGHTS[600:])])
    assert_close(cqsa.attention(X, X, X, bias=bias, options=cqsa.Options(chunks=3)), dense(X, X, X, bias=WEIGHTS))


def test_a_pattern_leaves_out_the_files_of_its_own_job():
    x = save("x", X)
    for number, flags in enumerate(np.split(KEEP, 3)):
        save(f"out-{number}", flags)
    stop_job(x, x, x, mask="out*:/x")
    options = cqsa.Options(durable=True, lanes=2, chunks=3, check_inputs="full")
    assert_close(cqsa.attention(x, x, x, mask="out*:/x", out="out.h5", options=options), dense(X, X, X, KEEP))


def write_netcdf(flags=KEEP, order=(0, 1, 2)):
    """Write months whose weights are packed, and whose flags are integers with a fill value."""
    variables = {"x": (("time", "feature"), X), "keep": ("time", flags.astype("f4")), "weights": ("time", WEIGHTS)}
    series = xr.Dataset(variables, {"time": np.arange(KEYS)})
    for number, month in enumerate(order):
        packing = {"dtype": "i2", "scale_factor": 1e-3, "add_offset": float(month), "_FillValue": -32768}
        encoding = {"keep": {"dtype": "i1", "_FillValue": -1}, "weights": packing}
        series.isel(time=slice(300 * month, 300 * month + 300)).to_netcdf(f"month-{number}.nc", encoding=encoding)


def test_each_part_is_decoded_by_its_own_attributes(is_paged):
    write_netcdf()
    x = "month-*.nc:/x"
    assert_job(dense(X, X, X, KEEP, WEIGHTS.round(3)), x, x, x, mask="month-*.nc:/keep", bias="month-*.nc:/weights")


@pytest.mark.parametrize(("flag", "message"), [(np.nan, "missing"), (2, "integer 2")])
def test_a_wrong_flag_in_the_last_part_is_refused(is_paged, flag, message):
    write_netcdf(np.append(KEEP[:-1], flag))
    with pytest.raises(ArgumentError, match=message):
        cqsa.attention(X, X, X, mask="month-*.nc:/keep", options=cqsa.Options(chunks=3))


def test_enums_and_booleans_may_be_parts_of_one_mask(is_paged):
    x, keep, _ = write_days()
    for number, base in ((0, "u1"), (3, ">i4")):
        with h5py.File(f"day-{number}.h5", "a") as file:
            flags = file.pop("keep")[...].astype(base)
            file.create_dataset("keep", data=flags, dtype=h5py.enum_dtype({"FALSE": 0, "TRUE": 1, "NA": 2}, base))
    with pytest.raises(ArgumentError, match="holds flags"):
        cqsa.attention(x, x, x, bias=keep)
    assert_job(dense(X, X, X, KEEP), x, x, x, mask=keep)


@pytest.mark.parametrize("fill", [np.nan, -999.0])
def test_a_gap_in_a_bias_is_named_with_its_part(is_paged, fill, caplog):
    for number, weights in enumerate(np.split(np.where(np.arange(KEYS) == 617, np.nan, WEIGHTS), 3)):
        xr.Dataset({"w": ("n", weights)}).to_netcdf(f"w-{number}.nc", encoding={"w": {"_FillValue": fill}})
    assert np.isnan(cqsa.attention(X, X, X, bias="w-*.nc:/w", options=cqsa.Options(chunks=3))).all()
    assert re.search(r"w-2\.nc:/w has _FillValue = \S+ for key 617, its element 17", caplog.text)


def test_the_labels_of_the_parts_are_those_of_the_keys():
    write_netcdf(order=(0, 2, 1))
    x = xr.DataArray(X, {"time": np.arange(KEYS)}, ("time", "feature"))
    with pytest.raises(ArgumentError, match="label"):
        cqsa.attention(x, x, x, mask="month-*.nc:/keep")


def test_a_vector_along_the_heads_is_refused_in_parts():
    x = xr.DataArray(X.reshape(4, -1, 4), dims=("head", "time", "feature"))
    for number in range(2):
        xr.DataArray([1.0, 2.0], dims="head", name="bias").to_netcdf(f"heads-{number}.nc")
    with pytest.raises(ArgumentError, match="has no single token axis"):
        cqsa.attention(x, x, x, bias="heads-*.nc:/bias")


def test_a_bias_is_refused_if_only_some_parts_are_booleans():
    bias = cqsa.open([save("first", KEEP[:400].astype("u1")), save("second", KEEP[400:])])
    with pytest.raises(ArgumentError, match=r"second\.h5:/x has booleans.*pass it as the mask"):
        cqsa.attention(X, X, X, bias=bias)
    assert_close(cqsa.attention(X, X, X, mask=bias), dense(X, X, X, KEEP))


def test_a_missing_part_is_refused():
    _, keep, _ = write_days()
    os.remove("day-2.h5")
    with pytest.raises(ArgumentError, match=r"899.*900"):
        cqsa.attention(X, X, X, mask=keep)


def test_an_edit_to_one_weight_of_a_long_part_is_noticed():
    keys = 1 << 21
    x = save("x", np.ones((keys, 1), "f4"))
    weights = save_parts(np.zeros(keys, "f4"), (keys // 2, keys // 2), "npy")
    cqsa.attention(save("q", np.ones((1, 1), "f4")), x, x, bias=weights, out="out.h5")
    assert cqsa.verify("out.h5").passed
    edited = np.load("part-1.npy", mmap_mode="r+")
    edited[10_000] = 1e-6
    edited.flush()
    with pytest.raises(StorageError, match=r"the part part-1\.npy"):
        cqsa.verify("out.h5")


def test_a_job_stops_at_an_edited_part_and_finds_moved_parts(is_paged):
    x = save("x", X)
    stop_job(x, x, x, mask=save_parts(KEEP, LENGTHS, "npy", "keep"))
    os.mkdir("moved")
    for number in range(len(LENGTHS)):
        shutil.copy(f"keep-{number}.npy", "moved")
    np.save("keep-2.npy", ~np.load("keep-2.npy"))
    with pytest.raises(StorageError, match=r"the part keep-2\.npy"):
        cqsa.resume("out.h5")
    assert main(["resume", "out.h5", "--mask", "moved/keep-*.npy"]) == 0
    assert_close(cqsa.open("out.h5:/out"), dense(X, X, X, KEEP))


@pytest.mark.parametrize("form", ["h5", "gzip", "zarr"])
def test_paging_takes_no_more_memory_than_it_states(form):
    vector = np.random.default_rng(0).standard_normal(16 * PIECE_KEYS + 5).astype("f4")
    pattern = save_parts(vector, (7 * PIECE_KEYS + 3, 2, 9 * PIECE_KEYS), form)
    block = np.empty((1, 1, 5000, 1), "f4")
    with closing(describe_argument(cqsa.open(pattern), "bias").tokens()) as source:
        paged = along_keys(source, group_heads=0)
        stated_bytes = paged.staging_bytes(block.dtype) + paged.held_bytes
        tracemalloc.start()
        try:
            for keys in Range(6 * PIECE_KEYS, 8 * PIECE_KEYS).split(block.size):
                paged.read(Range(0, 1), Range(0, 1), keys, block[:, :, : len(keys)])
                assert (block[0, 0, : len(keys), 0] == vector[keys.slice]).all()
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak_bytes <= stated_bytes
    assert form == "zarr" or stated_bytes < vector.nbytes
