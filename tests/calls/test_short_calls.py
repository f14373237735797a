"""A short call on files runs like one in memory, with the values, errors and warnings of the executor."""

import json
import logging
import os
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import h5py
import ml_dtypes
import numpy as np
import pytest
from safetensors.numpy import save_file
from support.fresh_process import in_fresh_process
from support.peak import added_by
from support.systems import IS_LINUX, needs_posix
from support.whole_calls import arrays_of, by_executor

import cqsa_arrays as cqsa
from cqsa_arrays.calls import run, short_call
from cqsa_arrays.storage.base.rawfile import RawFile

pytestmark = pytest.mark.short_calls

MIB = 1 << 20
RNG = np.random.default_rng(0)
Q = RNG.standard_normal((4, 1, 8), "f4")
K, V = RNG.standard_normal((2, 2, 3000, 8), "f4")


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def files():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def executor():
    """Counts the calls that reach the executor."""
    with mock.patch.object(run, "execute", wraps=run.execute) as execute:
        yield execute


def in_npy(name, array, _):
    np.save(f"{name}.npy", array)
    return f"{name}.npy"


def in_safetensors(name, array, _):
    save_file({name: array}, f"{name}.safetensors")
    return f"{name}.safetensors:{name}"


def in_hdf5(name, array, _, attributes=(), **settings):
    with h5py.File(f"{name}.h5", "w") as file:
        file.create_dataset("x", data=array, **settings).attrs.update(attributes)
    return f"{name}.h5:/x"


def as_dataset(name, array, files, mode="r", **settings):
    in_hdf5(name, array, files, **settings)
    return files.enter_context(h5py.File(f"{name}.h5", mode))["x"]


def as_map(name, array, files, mode="r"):
    opened = np.load(in_npy(name, array, files), mmap_mode=mode)
    return opened.view(array.dtype)  # NumPy stores bfloat16 without its name


def with_scales(name, array, files):
    """Its last axis has labels, in another order for each input."""
    dataset = as_dataset(name, array, files, "r+")
    for axis, length in enumerate(array.shape):
        labels = np.arange(length)
        scale = dataset.file.create_dataset(f"axis{axis}", data=labels if name == "q" else labels[::-1])
        scale.make_scale()
        dataset.dims[axis].attach_scale(scale)
    return dataset


PLAIN = {
    "npy": in_npy,
    "path": lambda *given: Path(in_npy(*given)),
    "safetensors": in_safetensors,
    "hdf5": in_hdf5,
    "chunks": lambda *given: in_hdf5(*given, chunks=True),
    "harmless attributes": lambda *given: in_hdf5(*given, attributes={"layer": 3, "note": "x"}),
    "opened": lambda *given: cqsa.open(in_hdf5(*given)),
    "dataset": as_dataset,
    "growing dataset": lambda *given: as_dataset(*given, "r+", maxshape=(None,) * given[1].ndim),
    "map": as_map,
    "writable map": lambda *given: as_map(*given, "r+"),
    "copy-on-write map": lambda *given: as_map(*given, "c"),
    "reversed map": lambda name, array, files: as_map(name, array[..., ::-1], files)[..., ::-1],
}
OTHERS = {
    "memory": lambda name, array, _: array,
    "fortran": lambda name, array, files: in_npy(name, np.asfortranarray(array), files),
    "gzip": lambda *given: in_hdf5(*given, compression="gzip"),
    "fill value": lambda *given: in_hdf5(*given, attributes={"_FillValue": float(given[1].flat[0])}),
    "NaN as fill value": lambda *given: as_dataset(*given, attributes={"_FillValue": np.nan}),
    "units": lambda *given: in_hdf5(*given, attributes={"units": "km" if given[0] == "q" else "m"}),
    "layout": lambda *given: in_hdf5(*given, attributes={"layout": "nhd"}),
    "MATLAB": lambda *given: as_dataset(*given, attributes={"MATLAB_class": "single"}),
    "labels": with_scales,
    "missing": lambda name, *_: f"{name}-missing.npy",
}


def drawn_call(seed, files):
    """Return a function, its arguments and its keywords. Some are wrong."""
    rng = np.random.default_rng(seed)

    def pick(*choices):
        return choices[rng.integers(len(choices))]

    layout = pick("bhnd", "bnhd", "hnd", "nhd", "nd")
    batch = pick(1, 2) if "b" in layout else 1
    heads, key_heads = pick((1, 1), (4, 2)) if "h" in layout else (1, 1)
    rows = pick(1, 1, 5)
    keys = pick(7, 300, 2500, 2500)
    dtype = pick("f4", "f4", "f4", "f8", "f2", ml_dtypes.bfloat16)
    forms = PLAIN | OTHERS if seed % 3 == 0 else PLAIN

    def stored(name, shape, form):
        array = rng.standard_normal([shape["bhnd".index(axis)] for axis in layout])
        if rng.random() < 0.1:
            array.flat[rng.integers(array.size)] = np.nan
        return (PLAIN | OTHERS)[form](name, array.astype(pick(*[dtype] * 5, "f4")), files)

    q = stored("q", (batch, heads, rows, 8), pick("memory", "memory", pick(*forms)))
    k = stored("k", (batch, key_heads, keys, 8), pick(*forms))
    v = stored("v", (batch, key_heads, keys + (rng.random() < 0.03), 8), pick(*forms))
    function = pick(cqsa.attention, cqsa.attention, cqsa.statistics, cqsa.log_sum_exp, cqsa.top_k)
    arguments = {cqsa.log_sum_exp: (q, k), cqsa.top_k: (q, k, 3)}.get(function, (q, k, pick(v, v, k)))

    position = int(rng.integers(keys))
    masks = (
        None, cqsa.causal(position), cqsa.window(40, 0, offset=position), cqsa.lengths(position + 1),
        cqsa.lengths(rng.integers(1, keys + 9, batch)), cqsa.causal(-9), rng.random(keys) < 0.5,
        cqsa.window(9, 0, offset=position) | cqsa.global_tokens(2, offset=position),
        cqsa.segments(np.zeros(rows, int), np.arange(keys) // 99),
    )  # fmt: skip
    keywords = {"mask": pick(*masks), "layout": layout if "nh" in layout else pick(None, layout)}
    keywords |= pick({}, {}, {"causal": True}, {"score": cqsa.gaussian(3.0)}, {"memory": pick("16MiB", "1KiB", "much")})
    keywords |= pick({}, {"options": cqsa.Options(threads=1)})
    if function is cqsa.attention:
        shape = [(batch, heads, rows, 8)["bhnd".index(axis)] for axis in layout]
        keywords |= pick({}, {}, {"dtype": pick("f2", "f8")}, {"out": np.empty(shape, "f4")})
    return function, arguments, keywords


def outcome(function, arguments, keywords, caplog):
    """Return the arrays of the result or the error, and the warnings."""
    caplog.clear()
    try:
        result = [np.array(array) for array in arrays_of(function(*arguments, **keywords))]
    except cqsa.CqsaError as error:
        result = f"{type(error).__name__}: {error}"
    return result, caplog.messages


@pytest.mark.parametrize("first_seed", range(0, 150, 50))
def test_drawn_calls_have_the_outcome_of_the_executor(first_seed, executor, caplog, monkeypatch):
    # Keys that were not read are NaN, in float32 as in float64.
    monkeypatch.setattr(short_call, "heap_bytes", lambda count: np.full(count, 255, np.uint8))
    caplog.set_level(logging.WARNING)
    short_calls = 0
    for seed in range(first_seed, first_seed + 50):
        folder = Path(str(seed)).absolute()
        folder.mkdir()
        with ExitStack() as files, monkeypatch.context() as patch:
            patch.chdir(folder)
            call = drawn_call(seed, files)
            executor.reset_mock()
            outcomes = [outcome(*call, caplog) for _ in range(2)]  # the second comes from the cache of calls
            is_short = not executor.called
            with by_executor():
                expected, expected_warnings = outcome(*call, caplog)
        for result, warnings in outcomes:
            assert warnings == expected_warnings, seed
            if isinstance(expected, str):
                assert result == expected, seed
                continue
            for array, wanted in zip(result, expected, strict=True):
                assert (array.dtype, array.shape) == (wanted.dtype, wanted.shape), seed
                # The two routes may round a result of 16 bits in opposite directions.
                tolerance = {2: 1e-2, 4: 1e-5, 8: 1e-12}[array.itemsize]
                np.testing.assert_allclose(array.astype("f8"), wanted.astype("f8"), tolerance, tolerance, err_msg=seed)
        short_calls += is_short and not isinstance(expected, str)
    assert short_calls >= 20


@pytest.mark.parametrize("form", PLAIN)
def test_plain_files_need_no_executor_and_their_plan_says_so(form, files, executor):
    k, v = (PLAIN[form](name, array, files) for name, array in (("k", K), ("v", V)))
    mask = cqsa.causal(1999)
    result = cqsa.attention(Q, k, v, mask=mask)
    assert not executor.called
    np.testing.assert_array_equal(result, cqsa.attention(Q, K, V, mask=mask))
    plan = cqsa.plan(Q, k, v, mask=mask, memory="32MiB")
    assert "a short call" in str(plan)
    assert "a short call" in json.loads(plan.to_json())["route"]
    assert 2 * K[:, :2000].nbytes < plan.memory_bytes < plan.budget.memory_bytes == 32 * MIB


@pytest.mark.parametrize(
    "keywords",
    [
        {"options": cqsa.Options(cover="cqs")},
        {"options": cqsa.Options(chunks=1)},
        {"options": cqsa.Options(reads="positioned")},
        {"out": "out.h5"},
    ],
    ids=str,
)
def test_calls_that_ask_for_the_executor_get_it(keywords, files, executor):
    k = in_npy("k", K, files)
    assert "short call" not in str(cqsa.plan(Q, k, k, **keywords))
    cqsa.attention(Q, k, k, **keywords)
    assert executor.called


@pytest.mark.parametrize("limit", ["MAX_BYTES", "MAX_CONTIGUOUS_BYTES", "devices.MIN_GPU_FLOPS"])
def test_long_calls_take_the_executor(limit, files, executor, monkeypatch):
    monkeypatch.setattr(f"{short_call.__name__}.{limit}", 1000)
    k = in_npy("k", K, files)
    cqsa.attention(Q, k, k, device="cpu")
    assert executor.called


@pytest.mark.parametrize(
    ("keywords", "is_short"),
    [
        ({}, True),
        ({"mask": cqsa.causal(2990)}, True),
        ({"mask": cqsa.causal(2990), "score": cqsa.gaussian(1.0)}, True),
        ({"mask": cqsa.causal(99), "score": cqsa.gaussian(1.0)}, False),
        ({"mask": cqsa.window(9, 0, offset=2990) | cqsa.global_tokens(4, offset=2990)}, False),
        ({"mask": cqsa.lengths(2990), "causal": True}, False),
    ],
)
def test_the_executor_takes_a_call_that_would_read_many_hidden_keys(keywords, is_short, files, monkeypatch):
    monkeypatch.setattr(short_call, "MAX_HIDDEN_BYTES", K.nbytes // 2)
    k = in_hdf5("k", K, files, chunks=True)
    assert bool(cqsa.plan(Q, k, k, **keywords).route) == is_short


def test_only_visible_keys_are_read_and_only_once(files):
    k = in_npy("k", np.tile(K, (1, 10, 1)), files)
    with mock.patch.object(RawFile, "count_read", autospec=True) as count_read:
        cqsa.attention(Q, k, k, mask=cqsa.window(99, 0, offset=20_000), options=cqsa.Options(threads=1))
    assert sum(call.args[1] for call in count_read.call_args_list) == K[:, : 512 + 100 + 512].nbytes


def test_checks_of_magnitudes_see_no_unread_keys(files, monkeypatch):
    monkeypatch.setattr(short_call, "heap_bytes", lambda count: np.ones(count // 4 + 1, "f4").view(np.uint8))
    tiny = np.float32(1e-30)
    mask = cqsa.window(9, 0, offset=2900)
    scores, indices = cqsa.top_k(Q * tiny, in_npy("k", K * tiny, files), 3, mask=mask)
    assert scores.dtype == np.float64
    np.testing.assert_array_equal(indices, cqsa.top_k(Q, K, 3, mask=mask)[1])


@pytest.mark.parametrize("form", ["npy", "map"])
def test_each_call_sees_a_write_that_keeps_the_time(form, files):
    k = PLAIN[form]("k", K, files)
    cqsa.attention(Q, k, k)
    status = os.stat("k.npy")
    np.load("k.npy", mmap_mode="r+")[...] = V
    os.utime("k.npy", ns=(status.st_atime_ns, status.st_mtime_ns))
    np.testing.assert_array_equal(cqsa.attention(Q, k, k), cqsa.attention(Q, V, V))


@pytest.mark.parametrize("form", PLAIN)
def test_a_new_time_raises_unless_the_file_is_open_for_writing(form, files, monkeypatch):
    k = PLAIN[form]("k", K, files)
    [path] = Path().iterdir()
    copies = short_call._copies
    monkeypatch.setattr(short_call, "_copies", lambda *given: os.utime(path, (1, 1)) or copies(*given))
    if form in ("writable map", "growing dataset"):
        np.testing.assert_array_equal(cqsa.attention(Q, k, k), cqsa.attention(Q, K, K))
    else:
        with pytest.raises(cqsa.StorageError, match="was replaced or written to during the call"):
            cqsa.attention(Q, k, k)


@needs_posix("the truncation of an open file")
@pytest.mark.parametrize("form", ["npy", "hdf5", "dataset"])
def test_a_truncated_file_gives_an_error(form, files, monkeypatch):
    k = PLAIN[form]("k", K, files)
    [path] = Path().iterdir()
    copies = short_call._copies
    monkeypatch.setattr(short_call, "_copies", lambda *given: os.truncate(path, 5000) or copies(*given))
    with pytest.raises(cqsa.StorageError, match="It is truncated"):
        cqsa.attention(Q, k, k)


@pytest.mark.skipif(not IS_LINUX, reason="it lists /proc/self/fd")
@pytest.mark.parametrize("form", ["npy", "hdf5", "chunks", "opened", "map"])
def test_no_file_stays_open(form, files):
    k = PLAIN[form]("k", K, files)
    cqsa.attention(Q, K, K)  # loads the kernel
    before = len(os.listdir("/proc/self/fd"))
    cqsa.attention(Q, k, k)
    with pytest.raises(cqsa.ArgumentError) as kept_error:
        cqsa.attention(Q[..., :3], k, k)
    assert len(os.listdir("/proc/self/fd")) == before, kept_error


@pytest.mark.parametrize("target", ["q", "the map", "another map"])
def test_an_out_that_overlaps_an_input_is_treated_as_by_the_executor(target, files, caplog):
    def call():
        q = Q[:2].copy()
        k = as_map("k", K, files, "r+")
        out = {"q": q, "the map": np.from_dlpack(k)[:, :1], "another map": np.load("k.npy", mmap_mode="r+")[:, :1]}
        result, _ = outcome(cqsa.attention, (q, k, k), {"out": out[target]}, caplog)
        return str(result)

    result = call()
    with by_executor():
        assert result == call()


def test_statistics_remember_all_keys_of_their_file(files):
    k = in_npy("k", K, files)
    forward = cqsa.statistics(Q, k, k, mask=cqsa.lengths(100))
    with pytest.raises(cqsa.ArgumentError, match="mask"):
        cqsa.attention_backward(Q, k, k, Q, forward=forward, mask=cqsa.lengths(99))


def test_the_cache_of_a_dataset_counts_only_as_far_as_its_chunks_fill_it(files):
    k, v = (as_dataset(name, K, files, "r+", chunks=(1, 1000, 8)) for name in "kv")
    for options in (cqsa.Options(), cqsa.Options(cover="rectangular")):
        result = cqsa.attention(Q, k, v, memory="8MiB", options=options)
        np.testing.assert_allclose(result, cqsa.attention(Q, K, K), atol=1e-6)


def test_a_plan_reads_nothing_and_has_the_shapes_of_the_call(files, monkeypatch):
    k = in_npy("k", K, files)
    with monkeypatch.context() as patch:
        patch.setattr(short_call.ShortCall, "read", None)
        plan = cqsa.plan(Q, k, k, mask=cqsa.causal(99))
        assert cqsa.top_k.plan(Q, k, 1)[0].route
    assert plan.problem.key_tokens == K.shape[1]
    assert K[:, :100].nbytes <= plan.chosen.traffic.input_read_bytes < K.nbytes
    [wide] = cqsa.top_k.plan(Q * 1e25, in_npy("large", K * 1e25, files), 1)
    assert wide.problem.compute_dtype == "float64"


def _peaks_of_loops(folder):
    """Return the memory that a moving window adds, and what slices of a large map add."""
    os.chdir(folder)
    q = np.ones((1, 64), "f4")
    np.save("k.npy", np.ones((120_000, 64), "f4"))
    short_call.MAX_BYTES = 8 * MIB
    mapped = np.load("k.npy", mmap_mode="r")

    def slide(offsets):
        for offset in offsets:
            cqsa.attention(q, "k.npy", "k.npy", mask=cqsa.window(999, 0, offset=offset), memory="12MiB")

    def take_slices(starts):
        for start in starts:
            cqsa.attention(q, *[mapped[start : start + 8000]] * 2)

    slide([119_000] * 3)  # loads the code
    take_slices([0] * 3)
    return added_by(slide, range(1000, 120_000, 1000)), added_by(take_slices, range(0, 120_000, 8000))


@pytest.mark.slow
def test_loops_leave_no_pages_behind(tmp_path):
    assert max(in_fresh_process(_peaks_of_loops, tmp_path, steady_heap=False)) < 12 * MIB


def _peaks_and_plans(folder):
    os.chdir(folder)
    q = np.ones((4, 1, 64), "f4")
    cache = np.ones((2, 100_000, 64), "f4")
    measured = []
    with ExitStack() as files:
        for form in ("npy", "map", "growing dataset"):
            k = PLAIN[form](form, cache[:, :20_000] if "dataset" in form else cache, files)
            keywords = {"mask": cqsa.window(9000, 0, offset=k.shape[1] - 1 if "dataset" in form else 80_000)}
            keywords |= {"memory": "48MiB", "device": "cpu"}
            cqsa.attention(q, in_npy("small", cache[:, :5000], files), "small.npy", device="cpu")  # loads the code
            peak_bytes = added_by(cqsa.attention, q, k, k, **keywords)
            plan = cqsa.plan(q, k, k, **keywords)
            measured.append((form, plan.route, peak_bytes, plan.memory_bytes))
    return measured


@pytest.mark.slow
def test_a_short_call_stays_within_its_plan(tmp_path):
    for form, route, peak_bytes, planned_bytes in in_fresh_process(_peaks_and_plans, tmp_path, steady_heap=False):
        assert route, form
        assert peak_bytes <= planned_bytes <= 48 * MIB, form
