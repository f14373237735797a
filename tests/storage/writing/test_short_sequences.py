"""Short sequences are written many heads and batch entries at a time, to every kind of ``out``, in no more memory."""

from collections import Counter
from functools import partial
from itertools import product

import numpy as np
import pytest
from support.cases.disk_targets import CHUNKED, KINDS, Targets, assert_holds
from support.cases.storage_files import normal
from support.fresh_process import in_fresh_process
from support.peak import added_by, renew_interned_strings

import cqsa_arrays as cqsa
from cqsa_arrays.durable.records.journal import Journal
from cqsa_arrays.planner import memory_table
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import Layout, Output
from cqsa_arrays.storage.base.rawfile import RawFile
from cqsa_arrays.storage.writing import target_sink
from cqsa_arrays.storage.writing.targets import ArrayTarget, Hdf5Target, NetcdfTarget, ZarrTarget

WEIGHT = normal((12, 8), seed=3)
OPERATIONS = {
    "attention": lambda x, **keywords: cqsa.attention(x, x, x, causal=True, **keywords),
    "gradients": lambda x, **keywords: cqsa.attention_backward(x, x, x, x, **keywords),
    "top_k": lambda x, **keywords: cqsa.top_k(x, x, 3, **keywords),
    "log_sum_exp": lambda x, **keywords: cqsa.log_sum_exp(x, x, **keywords),
    "column_sums": lambda x, **keywords: cqsa.column_sums(x, x, **keywords),
    "linear_attention": lambda x, **keywords: cqsa.linear_attention(x, x, x, **keywords),
    "linear": lambda x, **keywords: cqsa.linear(x, WEIGHT, **keywords),
    "rms_norm": cqsa.rms_norm,
}
# 4000 sequences in each layout. None stands for several batch axes.
SHAPES = {
    "bhnd": (1000, 4, 12, 8),
    "bnhd": (1000, 12, 4, 8),
    "hnd": (4000, 12, 8),
    "nhd": (12, 4000, 8),
    None: (5, 200, 4, 12, 8),
}


@pytest.fixture
def targets(tmp_path):
    with Targets(tmp_path) as targets:
        yield targets


@pytest.fixture
def writes(monkeypatch):
    """The number of writes to the caller's ``arrays``, and to our own ``files``."""
    counts = Counter()

    def count(owner, method, name):
        write = getattr(owner, method)

        def counted(*arguments):
            counts[name] += 1
            write(*arguments)

        monkeypatch.setattr(owner, method, counted)

    for owner in (ArrayTarget, Hdf5Target, NetcdfTarget, ZarrTarget):
        count(owner, "write", "arrays")
    count(RawFile, "write_from", "files")
    return counts


def smallest_budget(call):
    with pytest.raises(cqsa.BudgetError) as refusal:
        call(memory=1)
    return refusal.value.needed_bytes


@pytest.mark.parametrize("layout", SHAPES)
@pytest.mark.parametrize("kind", KINDS)
def test_arrays_are_not_written_head_by_head(kind, layout, targets, writes):
    """The operations take turns, because all write through the same sink."""
    turn = KINDS.index(kind) + list(SHAPES).index(layout)
    call = partial(list(OPERATIONS.values())[turn % len(OPERATIONS)], normal(SHAPES[layout]), layout=layout)
    expected = call()
    out = targets.like(kind, expected)
    call(out=out, memory="32MiB")
    assert_holds(out, expected, 1e-4)
    arrays = len(out) if isinstance(out, tuple) else 1
    chunks = 3 ** len(SHAPES[layout]) if kind in CHUNKED else 0
    assert 0 < writes["arrays"] <= arrays * (50 + chunks)
    assert writes["files"] <= arrays * 4 * chunks


@pytest.mark.parametrize("chunks", [(1, 1, 12, 8), (1, 4, 12, 8), (3, 2, 5, 8)], ids=str)
@pytest.mark.parametrize("kind", ["lzf", "netCDF"])
def test_small_chunks_are_written_together(kind, chunks, targets, writes):
    x = normal(SHAPES["bhnd"])
    out = cqsa.attention(x, x, x, out=targets.new(kind, x.shape, "f4", chunks), memory="32MiB")
    assert_holds(out, cqsa.attention(x, x, x))
    assert writes["arrays"] < 100
    assert writes["files"] < 100


@pytest.mark.parametrize("extension", ["h5", "nc", "npy", "safetensors", "zarr"])
@pytest.mark.parametrize("layout", ["hnd", "nhd"])
def test_new_files_of_many_heads_are_not_written_head_by_head(layout, extension, tmp_path, writes):
    x = normal(SHAPES[layout])
    out = cqsa.attention(x, x, x, layout=layout, out=tmp_path / f"out.{extension}", memory="32MiB")
    assert_holds(out, cqsa.attention(x, x, x, layout=layout))
    assert writes["files"] < 150


@pytest.mark.parametrize("layout", ["hnd", "nhd"])
def test_a_job_of_many_heads_writes_whole_pages(layout, tmp_path, monkeypatch):
    x = normal(SHAPES[layout])
    sizes_bytes = []
    add = Journal.add_bytes
    monkeypatch.setattr(Journal, "add_bytes", lambda *given: sizes_bytes.append(given[2].nbytes) or add(*given))
    out = cqsa.attention(x, x, x, layout=layout, out=tmp_path / "out.h5", options=cqsa.Options(durable=True))
    assert_holds(out, cqsa.attention(x, x, x, layout=layout))
    assert 0 < sum(sizes_bytes) < x.nbytes // 4


@pytest.mark.parametrize("layout", SHAPES)
def test_results_of_earlier_passes_are_copied_in_large_blocks(layout, targets, writes):
    x = normal(SHAPES[layout])
    expected = cqsa.attention_backward(x, x, x, x, layout=layout)
    out = targets.like("lzf", expected)
    cqsa.attention_backward(x, x, x, x, layout=layout, out=out, options=cqsa.Options(lanes=2))
    assert_holds(out, expected, 1e-4)
    assert writes["files"] < 140


def random_case(rng, layouts):
    """Return an input of short sequences, and its layout."""
    layout = layouts[rng.integers(len(layouts))]
    many, few = int(rng.integers(5, 40)), int(rng.integers(1, 5))
    lengths = {"a": int(rng.integers(2, 4)), "b": many, "h": few, "n": int(rng.integers(3, 70)), "d": 8}
    if layout in ("hnd", "nhd"):
        lengths["h"] = many * few
    return rng.standard_normal([lengths[axis] for axis in layout or "abhnd"], "float32"), layout


def random_target(rng, targets, kind, expected):
    """Chunks are often whole on an axis. Zarr gets only a few, because each is a file."""
    max_parts = 2 if kind in ("Zarr", "shards") else 8
    lengths = (rng.choice([length, rng.integers(length // max_parts, length + 1)]) for length in expected.shape)
    return targets.new(kind, expected.shape, expected.dtype, tuple(max(1, int(length)) for length in lengths))


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 6))])
def test_random_calls_write_the_results_in_memory(seed, targets, monkeypatch):
    """Pieces, boxes and writes are often so small that they cut every axis."""
    rng = np.random.default_rng(seed)
    reached = Counter()
    write = target_sink.TargetSink.write

    def noted(sink, name, batch, heads, tokens, block):
        reached.update({"entries": len(batch) > 1, "later heads": heads.start > 0, "later tokens": tokens.start > 0})
        write(sink, name, batch, heads, tokens, block)

    monkeypatch.setattr(target_sink.TargetSink, "write", noted)
    for kind in 3 * KINDS:
        for name in ("BOX_BYTES", "JOINED_BYTES", "UNCONVERTED_BYTES"):
            monkeypatch.setattr(target_sink, name, int(rng.choice([500, 5000, 50_000])))
        monkeypatch.setattr(target_sink, "RUN_BYTES", int(rng.choice([0, 16 << 10])))
        monkeypatch.setattr(memory_table, "OUTPUT_PIECE_BYTES", int(rng.choice([1000, 10_000, 1 << 19])))
        # Some operations refuse several batch axes in Fortran order.
        x, layout = random_case(rng, [layout for layout in SHAPES if layout or kind != "Fortran map"])
        call = partial(list(OPERATIONS.values())[rng.integers(len(OPERATIONS))], x, layout=layout)
        expected = call()
        if isinstance(expected, tuple):
            out = tuple(random_target(rng, targets, kind, array) for array in expected)
        else:
            out = random_target(rng, targets, kind, expected)
        call = partial(call, out=out, options=cqsa.Options(threads=int(rng.integers(1, 3))))
        call(memory=int(smallest_budget(call) * rng.choice([1, 1.1, 2, 8])))
        assert_holds(out, expected, 1e-4)
    assert min(reached.values()) > 0, reached


@pytest.mark.parametrize("run_bytes", [0, 1 << 20], ids=["runs", "whole slots"])
def test_random_blocks_in_any_order_fill_the_chunks(run_bytes, targets, monkeypatch):
    monkeypatch.setattr(target_sink, "RUN_BYTES", run_bytes)
    rng = np.random.default_rng(0)
    for layout in 5 * [Layout("bhnd"), Layout("bnhd")]:
        monkeypatch.setattr(target_sink, "BOX_BYTES", int(rng.choice([200, 2000])))
        monkeypatch.setattr(target_sink, "JOINED_BYTES", int(rng.choice([200, 2000])))
        x = rng.standard_normal(rng.integers(2, 10, 4), "float32")
        out = random_target(rng, targets, "lzf", layout.physical(x))
        blocks = list(product(*(Range(0, length).split(int(rng.integers(2, 7))) for length in x.shape[:3])))
        rng.shuffle(blocks)
        with target_sink.target_sink([Hdf5Target(out)], [Output("out", x.shape, x.dtype, layout)], None) as sink:
            for batch, heads, tokens in blocks:
                sink.write("out", batch, heads, tokens, x[batch.slice, heads.slice, tokens.slice])
        assert np.array_equal(out, layout.physical(x))


def test_a_dtype_of_out_is_converted_in_small_pieces(targets, monkeypatch):
    x = normal(SHAPES["bhnd"])
    sizes_bytes = []
    write = Hdf5Target.write
    monkeypatch.setattr(Hdf5Target, "write", lambda *given: sizes_bytes.append(given[2].nbytes) or write(*given))
    out = cqsa.attention(x, x, x, out=targets.new("contiguous", x.shape, "f8"))
    assert_holds(out, cqsa.attention(x, x, x))
    assert target_sink.JOINED_BYTES // 2 < max(sizes_bytes) <= target_sink.JOINED_BYTES


# The smallest budgets of 0.10.0.
BUDGETS = [
    ("contiguous", None, 1_874_496),
    ("contiguous netCDF", None, 1_874_496),
    ("map", None, 1_439_808),
    ("gzip", None, 2_531_328),
    ("gzip", (1, 1, 16, 8), 2_567_744),
    ("netCDF", (1, 4, 16, 8), 2_057_024),
    ("Zarr", (2, 4, 16, 8), 1_909_152),
]


@pytest.mark.parametrize(("kind", "chunks", "memory"), BUDGETS, ids=str)
def test_no_smallest_budget_rises(kind, chunks, memory, targets):
    x = normal((300, 4, 16, 8))
    out = targets.new(kind, x.shape, "f4", chunks)
    cqsa.attention(x, x, x, out=out, memory=memory, device="cpu", options=cqsa.Options(threads=1))
    assert_holds(out, cqsa.attention(x, x, x))


def peak_and_budget(folder, kind, chunks, factor):
    """The first call, with fewer entries, loads the code."""
    with Targets(folder) as targets:
        for entries in (100, 600):
            x = normal((entries, 4, 16, 8))
            out = targets.new(kind, x.shape, "f4", chunks)
            attend = partial(cqsa.attention, x, x, x, out=out, device="cpu", options=cqsa.Options(threads=1))
            memory = factor * smallest_budget(attend)
            renew_interned_strings()
            peak_bytes = added_by(attend, memory=memory)
        return peak_bytes, memory


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1, 2])
@pytest.mark.parametrize(("kind", "chunks"), [case[:2] for case in BUDGETS], ids=str)
def test_joined_writes_keep_the_budget(kind, chunks, factor, tmp_path):
    peak_bytes, memory = in_fresh_process(peak_and_budget, tmp_path, kind, chunks, factor, steady_heap=False)
    assert peak_bytes <= memory
