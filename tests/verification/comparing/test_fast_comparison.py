"""Plain sums, the compiled loop and threads give the reports of the careful arithmetic, and read each file once."""

import math
import shutil
import tracemalloc

import h5py
import ml_dtypes
import numpy as np
import pytest
from support.cases.damaged_outputs import edit_in_place

import cqsa_arrays as cqsa
from cqsa_arrays.engine import progress
from cqsa_arrays.operations.exact import finite, norms
from cqsa_arrays.storage import Layout
from cqsa_arrays.storage.base.rawfile import RawFile
from cqsa_arrays.system import ordered
from cqsa_arrays.verification import two_outputs
from cqsa_arrays.verification.comparing import block_stream, differing_rows, output_blocks, row_differences, row_norms
from cqsa_arrays.verification.comparing.output_pair import OutputPair
from cqsa_arrays.verification.reports.differences import differences

FLOATS = [np.float16, ml_dtypes.bfloat16, np.float32, np.float64]
BLOCK = 600


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=["NumPy", "compiled, on threads"])
def small_blocks(request, monkeypatch):
    monkeypatch.setattr(block_stream, "BLOCK_ELEMENTS", BLOCK)
    monkeypatch.setattr(output_blocks, "_PIECE_BYTES", 2000)
    monkeypatch.setattr(row_norms, "_PIECE_ELEMENTS", 50)
    monkeypatch.setattr(row_differences, "_CAREFUL_ELEMENTS", 50)
    if request.param != "NumPy":
        monkeypatch.setattr(block_stream, "_LARGE_ELEMENTS", 0)
        monkeypatch.setattr(ordered, "processors", lambda: 3)


@np.errstate(all="ignore")
def careful_errors(got, expected):
    """The differences of all elements, and the relative errors of all rows, by their definitions."""
    expected = expected.astype("f8")
    difference, _ = differences(got.astype("f8"), expected)
    relative = norms(difference)
    sizes = norms(finite(expected))
    rows = BLOCK // got.shape[-1]
    for *line, start in np.ndindex(*got.shape[:-2], math.ceil(got.shape[-2] / rows)):
        block = (*line, slice(start * rows, (start + 1) * rows))
        nonzero = np.sort(sizes[block][sizes[block] > 0])
        scales = np.maximum(sizes[block], nonzero[len(nonzero) // 2] if nonzero.size else 1.0)
        relative[block] /= np.where(np.isinf(scales), 1.0, scales)
    return difference, relative


def first_largest(values):
    return tuple(map(int, np.unravel_index(values.argmax(), values.shape)))


@np.errstate(all="ignore")
def drawn_pair(rng, shape, types):
    """A result and its reference, with errors that tie exactly or nearly, and with unusual numbers."""
    expected = rng.standard_normal(shape)
    if rng.random() < 0.3:
        expected = np.round(3 * expected)
    if rng.random() < 0.3:
        expected *= rng.choice([0, 1, 1e-3, 1e-42, 1e-160, 1e-310, 1e160, 1e307], (*shape[:-1], 1))
    if rng.random() < 0.2:
        expected[rng.random(shape) < 0.02] = rng.choice([np.nan, np.inf, -np.inf])
    expected = expected.astype(types[1])
    got = expected.astype("f8")
    rows = rng.random(shape[:-1]) < rng.choice([0, 0.02, 0.5, 1])
    factor, offset = [(1.05, 0), (4, 0), (0, 0), (1, 1), (1 + 1e-7, 0), (1, 1e-200)][rng.integers(6)]
    got[rows] = got[rows] * factor + offset
    if rng.random() < 0.15:
        got[rng.random(shape) < 0.01] = rng.choice([np.nan, np.inf])
    return got.astype(types[0]), expected


def assert_is_careful(report, got, expected):
    difference, relative = careful_errors(got, expected)
    wide, reference = got.astype("f8"), expected.astype("f8")
    assert report.worst_row.index == first_largest(relative)
    assert report.worst_row.error == pytest.approx(relative.max(), rel=1e-13, abs=0)
    element = report.worst_element
    assert (element.index, element.error) == (first_largest(difference), difference.max())
    np.testing.assert_equal((element.got, element.expected), (wide[element.index], reference[element.index]))
    assert (report.nans, report.infs) == (np.isnan(wide).sum(), np.isinf(wide).sum())
    assert report.mismatches == differences(wide, reference)[1].sum()
    assert report.coverage.shared_nans == (np.isnan(wide) & np.isnan(reference)).sum()
    size = float(norms(finite(reference).ravel()))
    if 0 < size < np.inf:
        assert report.frobenius == pytest.approx(float(norms(difference.ravel())) / size, rel=1e-12, abs=1e-300)


@pytest.mark.parametrize("got_type", FLOATS)
def test_drawn_arrays_have_the_errors_of_the_careful_arithmetic(got_type, small_blocks):
    rng = np.random.default_rng(FLOATS.index(got_type))
    for _ in range(80):
        shape = (*rng.integers(1, 4, rng.integers(3)), rng.choice([1, 5, 9, 70, 200]), rng.choice([1, 3, 8, 21, 64]))
        got, expected = drawn_pair(rng, shape, (got_type, got_type if rng.random() < 0.7 else np.float64))
        assert_is_careful(cqsa.compare(np.asarray(got, order=rng.choice(["C", "F"])), expected), got, expected)


@pytest.mark.parametrize(
    ("dtype", "dim"),
    [
        *(("f4", dim) for dim in (1, 2, 4, 5, 6, 7, 9, 16, 17, 300)),
        *((dtype, 12) for dtype in ("f2", "f8", "i1", "u1", "i4", "u8", "i8", ">f4", "?")),
    ],
)
def test_the_loop_gives_the_norms_of_numpy(dtype, dim):
    rng = np.random.default_rng(0)
    for rows in 1, 7, 8, 9, 43:
        got, expected = rng.integers(-100, 100, (2, rows, dim)).astype(dtype)
        plain = row_norms.plain_norms(got, expected, compiled=False)
        np.testing.assert_allclose(row_norms.plain_norms(got, expected, compiled=True), plain, rtol=1e-14)
    if dtype != "f2":  # that depends on the processor
        assert (row_norms._loop_for(got.dtype, got.dtype, dim if dim <= 8 else 0) is None) == (dtype in (">f4", "?"))


@pytest.mark.parametrize("shape", [(1500,), (2, 1500)])
def test_rows_that_are_longer_than_a_block(shape, small_blocks):
    expected = np.ones(shape, "f4")
    got = expected.copy()
    got.flat[[-700, -20]] = 3
    got.flat[3] = expected.flat[3] = np.nan
    report = cqsa.compare(got, expected)
    assert report.worst_element == cqsa.ElementError((*(1,) * (len(shape) - 1), 800), 2.0, 3.0, 1.0)
    assert report.worst_row.index == (1,) * (len(shape) - 1)
    assert report.worst_row.error == pytest.approx(2 / math.sqrt(300))  # of the last part of the row
    assert (report.nans, report.mismatches) == (1, 0)


def write_outputs(suffix, layout="hnd", shape=(3, 400, 4), dtype="f4"):
    """Write two outputs of one call, and return their names."""
    rng = np.random.default_rng(0)
    np.save("q.npy", rng.standard_normal(shape).astype(dtype))
    keys = tuple(5 if axis == "n" else length for axis, length in zip(layout, shape, strict=True))
    np.save("k.npy", rng.standard_normal(keys).astype(dtype))
    paths = f"a.{suffix}", f"b.{suffix}"
    for path in paths:
        cqsa.attention("q.npy", "k.npy", "k.npy", layout=layout, out=path)
    return paths


@pytest.mark.parametrize(
    ("layout", "shape", "dtype"),
    [
        ("nd", (500, 8), "f2"), ("hnd", (3, 400, 3), "f8"), ("nhd", (400, 3, 8), "f8"),
        ("bhnd", (20, 3, 6, 8), "f4"), ("bnhd", (2, 90, 5, 21), "f4"),
    ],
)  # fmt: skip
def test_drawn_outputs_have_the_errors_of_the_careful_arithmetic(layout, shape, dtype, small_blocks, monkeypatch):
    paths = write_outputs("npy", layout, shape, dtype)
    monkeypatch.setattr(two_outputs, "compare_arrays", None)  # the first arrays are not read again
    logical = Layout(layout).logical
    rng = np.random.default_rng(len(layout) + shape[0])
    for _ in range(12):
        got, expected = drawn_pair(rng, shape, (dtype, dtype))
        edit_in_place(paths[0], "out", lambda _, got=got: got)
        edit_in_place(paths[1], "out", lambda _, expected=expected: expected)
        report = cqsa.compare(*paths, tolerance=cqsa.Tolerance(10.0, row_factor=1e-3))
        assert_is_careful(report, got, expected)
        _, relative = careful_errors(logical(got), logical(expected))
        out = report.comparison.differences[0]
        assert out.worst == first_largest(relative)
        if out.frobenius <= 10:
            assert out.failed == (relative > report.tolerance.row_of(shape[-1])).sum()


@pytest.mark.parametrize("mark_bytes", [0, 100, 1 << 20])
@pytest.mark.parametrize("layout", ["hnd", "nhd"])
def test_the_worst_tokens_are_kept_and_the_other_rows_counted(layout, mark_bytes, small_blocks, monkeypatch):
    monkeypatch.setattr(differing_rows, "_MAX_MARK_BYTES", mark_bytes)
    rng = np.random.default_rng(0)
    expected = rng.standard_normal((1, 3, 900, 4))
    got = expected * rng.choice([1, 1, 1.1, 1.3, np.nan], (1, 3, 900, 1), p=[0.4, 0.3, 0.14, 0.14, 0.02])
    got += rng.random(got.shape) * 1e-3 * (got != expected)
    stored = Layout(layout)
    for name, array in ("a.npy", got), ("b.npy", expected):
        np.save(name, np.ascontiguousarray(stored.physical(array)))
    _, relative = careful_errors(got, expected)
    sources = [cqsa.open(name, layout=layout).source() for name in ("a.npy", "b.npy")]
    pair = OutputPair("out", *sources, "float64")
    for count in 20, 100:  # fewer than the rows of NaN, which tie, and more
        found = pair.differences(max_tokens=count)
        by_error = np.argsort(-relative.ravel(), kind="stable") % 900
        assert found.tokens.tolist() == list(dict.fromkeys(by_error.tolist()))[:count]
        left = np.delete(relative, found.tokens, axis=2)
        assert pair.differing_rows(found, without=np.sort(found.tokens)) == np.count_nonzero(left)
    for source in sources:
        source.close()


@pytest.mark.parametrize(("suffix", "layout"), [("h5", "hnd"), ("npy", "hnd"), ("npy", "nhd")])
def test_each_file_is_read_once_although_all_rows_differ(suffix, layout, monkeypatch):
    shape = (4, 40_000, 8) if layout == "hnd" else (40_000, 4, 8)
    paths = write_outputs(suffix, layout, shape)
    edit_in_place(paths[0], "out", lambda out: out * 1.05)
    monkeypatch.setattr(two_outputs, "MAX_ELEMENTS", 1)
    monkeypatch.setattr(two_outputs, "compare_arrays", None)
    monkeypatch.setattr(two_outputs, "_check_both", lambda *_: {})  # the reference reads its own rows
    sizes = []
    read_into = RawFile.read_into
    monkeypatch.setattr(RawFile, "read_into", lambda file, to, *at: sizes.append(to.nbytes) or read_into(file, to, *at))
    report = cqsa.compare(*paths)
    assert getattr(report, "comparison", report).unchecked > 150_000
    assert 1 <= sum(sizes) / (2 * 4 * 160_000 * 9) < 1.01


@pytest.mark.slow
@pytest.mark.parametrize("dim", [1, 8])
def test_many_cores_take_no_more_memory_than_a_few_blocks(dim, monkeypatch):
    monkeypatch.setattr(ordered, "processors", lambda: 64)
    np.save("q.npy", np.random.default_rng(0).standard_normal(((1 << 24) // dim // 2, dim), "f4"))
    cqsa.rms_norm("q.npy", out="a.h5")
    shutil.copy("a.h5", "b.h5")
    with h5py.File("a.h5", "r+") as file:
        file["out"][...] *= np.float32(1 + 1e-7)
    for paths in ("a.h5", "b.h5"), ("a.h5:/out", "b.h5:/out"):
        assert cqsa.compare(*paths).passed  # the compiler's memory does not count
        tracemalloc.start()
        cqsa.compare(*paths)
        peak_bytes = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert peak_bytes < 66 << 20  # the blocks of all threads, and small objects


def test_a_long_comparison_shows_its_progress(monkeypatch):
    paths = write_outputs("h5")
    shares = []
    monkeypatch.setattr(progress.ShareBar, "advance", lambda bar, share: shares.append(share))
    monkeypatch.setattr(block_stream, "BLOCK_ELEMENTS", BLOCK)
    assert cqsa.compare(*paths).passed
    assert shares == []
    monkeypatch.setattr(block_stream, "_LARGE_ELEMENTS", 8 * 1200)  # /out is, and /lse is not
    assert cqsa.compare(*paths).passed
    assert len(shares) == 9
    assert sum(shares) == pytest.approx(1)


class OneBuffer:
    """A reader that returns each slice in the same memory."""

    def __init__(self, array):
        self.array = array
        self.shape = array.shape
        self.dtype = array.dtype
        self.buffer = np.empty(array.size, array.dtype)

    def __getitem__(self, key):
        part = self.array[key]
        block = self.buffer[: part.size].reshape(part.shape)
        block[...] = part
        return block


@pytest.mark.parametrize("is_wrong", [False, True])
def test_a_reader_may_reuse_its_buffer(is_wrong, small_blocks, monkeypatch):
    def reading_all_first(blocks, compute, take, threads):  # as if the threads were slow
        ordered.in_order(list(blocks), compute, take, threads)

    monkeypatch.setattr(block_stream, "in_order", reading_all_first)
    expected = np.random.default_rng(0).standard_normal((400, 6), "float32")
    got = expected.copy()
    got[7, 2] += is_wrong
    report = cqsa.compare(got, expected)
    assert report.passed != is_wrong
    assert cqsa.compare(OneBuffer(got), OneBuffer(expected)) == report
    assert cqsa.compare(OneBuffer(got), expected) == report
