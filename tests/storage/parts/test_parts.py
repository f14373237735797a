"""Patterns and lists of files are one array, in every format, layout and command."""

import json
import os
import pickle
import subprocess
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path

import h5py
import numpy as np
import pytest
import xarray
from support.cases.part_files import FORMS, join_virtually, measure_without_gpu, save, save_parts, save_virtual
from support.command_line import environment, run_command, run_without_trial
from support.fresh_process import in_fresh_process
from support.peak import cache_kernels
from support.systems import needs_linux, needs_posix

import cqsa_arrays as cqsa
from cqsa_arrays import ArgumentError, Options, StorageError
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import LAYOUTS, Layout, describe_argument
from cqsa_arrays.storage.base.rawfile import RawFile
from cqsa_arrays.storage.h5.chunked import ChunkedSource
from cqsa_arrays.storage.reading import contiguous
from cqsa_arrays.system.platforms import host

X = np.random.default_rng(0).standard_normal((240, 8), "f4")
LENGTHS = (0, 30, 1, 19, 20, 0, 25, 25, 40, 20, 35, 25)
EXPECTED = pytest.approx(cqsa.attention(X, X, X), abs=1e-5)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def attend(array, **arguments):
    return np.asarray(cqsa.attention(array, array, array, **arguments))


@pytest.mark.parametrize("form", FORMS)
def test_parts_of_every_format_are_joined_in_the_order_of_their_numbers(form):
    pattern = save_parts(X, LENGTHS, form)
    assert np.array_equal(cqsa.open(pattern), X)
    assert attend(pattern, out="out.h5") == EXPECTED
    assert cqsa.verify("out.h5").passed


def random_range(rng, length):
    start = int(rng.integers(length))
    return Range(start, int(rng.integers(start, length)) + 1)


def test_random_parts_give_the_blocks_and_slices_of_numpy():
    rng = np.random.default_rng(1)
    reached = Counter()
    for case in range(40):
        layout = Layout(str(rng.choice(LAYOUTS)))
        is_transposed = bool(rng.integers(2))
        pieces = []
        for tokens in (5, *rng.choice([0, 1, 7, 40], rng.integers(1, 4))):
            shape = [{"b": 2, "h": 3, "n": tokens, "d": 4}[axis] for axis in layout.name]
            pieces.append((10 * rng.standard_normal(shape)).astype(rng.choice(["f2", "f4", "f8", "i2"])))
        forms = rng.choice(FORMS, len(pieces))
        stored = [piece.T if is_transposed else piece for piece in pieces]
        array = cqsa.open([save(f"{case}-{i}", piece, forms[i]) for i, piece in enumerate(stored)])
        array = pickle.loads(pickle.dumps(array.T if is_transposed else array))
        whole = np.concatenate(pieces, layout.name.index("n"))
        reached.update([*forms, (layout.name, is_transposed)])
        with closing(describe_argument(array, "q").tokens(layout.name)) as source:
            assert source.dtype == np.result_type(*(piece for piece in pieces if piece.size))
            block = [random_range(rng, length) for length in source.shape[:3]]
            out = np.empty((*map(len, block), 4))
            source.read(*block, out)
        assert np.array_equal(out, layout.logical(whole)[tuple(axis.slice for axis in block)])
        for key in (..., -1, np.s_[::-2], np.s_[..., [3, 0, 0]], np.s_[[1, 0], 1:], np.s_[:0]):
            assert np.array_equal(array.in_layout(layout)[key], whole[key])
    assert len(reached) == len(FORMS) + 2 * len(LAYOUTS)


def test_a_list_has_its_own_order_and_files_give_their_arrays():
    for name, piece in zip("ab", (X[:100], X[100:]), strict=True):
        with h5py.File(f"{name}.h5", "w") as file:
            file["q"], file["other"] = piece, -piece
    assert np.array_equal(cqsa.open(["b.h5:/q", Path("a.h5:/q")]), np.roll(X, -100, 0))
    for opened in (cqsa.open("?.h5"), cqsa.open(["a.h5", "b.h5"])):
        assert np.array_equal(opened.q, X)
        assert np.array_equal(opened["other"], -X)
    for bad in ([], [X]):
        with pytest.raises(ArgumentError, match="the names of the parts"):
            cqsa.open(bad)


def test_raw_files_and_folders_with_numbers_or_brackets():
    for day in (9, 10):
        os.makedirs(f"run[1]/day{day}")
        X[(day - 9) * 120 :][:120].tofile(f"run[1]/day{day}/x.bin")
    assert np.array_equal(cqsa.open("run[1]/day*/x.bin", shape=(120, 8), dtype="f4"), X)
    with pytest.raises(StorageError, match="No such file"):
        cqsa.open("run[1]/missing.h5")
    assert attend("run[1]/**/x.bin:120x8:float32") == EXPECTED


def test_a_file_that_has_the_name_of_a_pattern_is_that_file():
    save_parts(X, (100, 140), "npy")
    np.save("part-[01].npy", X[:5])
    assert cqsa.open("part-[01].npy").shape == (5, 8)
    with pytest.raises(ArgumentError, match=r"q: no file matches 'shard-\*\.npy'"):
        attend("shard-*.npy")


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize(("form", "out"), [("npy", "part-9.npy"), ("h5", "part-out.h5"), ("zarr", "part-9.zarr")])
def test_a_pattern_never_matches_the_output(form, out, durable):
    pattern = save_parts(X, (100, 140), form).replace("*.h5", "*")
    options = Options(overwrite=True, durable=durable)
    for _ in range(2):
        assert attend(pattern, out=out, options=options) == EXPECTED
    if form == "npy":
        assert attend(cqsa.open(pattern), out=out, options=options) == EXPECTED
    assert cqsa.verify(out).passed


@pytest.mark.parametrize("writer", ["convert", "attend"])
def test_a_part_that_an_earlier_command_wrote_is_not_overwritten(writer, capsys):
    np.save("raw.npy", X)
    inputs = ["raw.npy"] if writer == "convert" else ["--q", "raw.npy", "--k", "raw.npy", "--v", "raw.npy"]
    for day in range(2):
        assert run_without_trial(capsys, writer, *inputs, "-o", f"day-{day}.npy").code == 0
    with pytest.raises(ArgumentError, match="is an input"):
        attend("day-*.npy", out="day-1.npy", options=Options(overwrite=True))
    assert "is an input" in run_without_trial(capsys, "convert", "day-*.npy", "-o", "day-1.npy", "--overwrite").err


def test_a_script_that_opens_a_pattern_runs_twice():
    save_parts(X, (100, 140))
    for _ in range(2):
        assert attend(cqsa.open("*.h5")["x"], out="a.h5", options=Options(overwrite=True)) == EXPECTED


def test_ids_of_a_batch_are_joined_along_their_tokens():
    ids = np.arange(240).reshape(2, 120) // 50
    x = X.reshape(2, 1, 120, 8)
    pattern = save_parts(ids, (20, 100), "npy", axis=1)
    for given in (pattern, cqsa.open(pattern)):
        assert np.array_equal(attend(x, mask=cqsa.segments(given)), attend(x, mask=cqsa.segments(ids)))


def test_a_replaced_file_of_the_same_size_and_time_is_noticed():
    array = cqsa.open(save("a", X, "npy"))
    save("b", -X, "npy")
    os.utime("b.npy", ns=(0, os.stat("a.npy").st_mtime_ns))
    os.replace("b.npy", "a.npy")
    with pytest.raises(StorageError, match="has changed"):
        array[0]


def test_a_part_is_not_overwritten():
    pattern = save_parts(X, (100, 140), "npy")
    with pytest.raises(ArgumentError, match=r"part-1\.npy is an input, and inputs are never overwritten"):
        attend(pattern, out="part-1.npy", options=Options(overwrite=True))


@pytest.mark.parametrize(
    ("odd", "attributes", "says"),
    [
        (X[:60, :7], {}, r"part-0\.h5:/x has the shape \(60, 7\), but .*part-1.* has \(60, 8\).*part-\*\.h5:/x\.T"),
        (X[:50, :7], {}, r"part-0\.h5:/x has the shape \(50, 7\)"),
        (X[:60, :0], {}, r"part-0\.h5:/x has the shape \(60, 0\)"),
        (X[None], {}, r"part-0\.h5:/x has the shape \(1, 240, 8\), but .* 2 dimensions"),
        (X, {"units": "km"}, r"part-0\.h5:/x: it has the unit 'km', but .* has 'm'"),
        (X, {"ScaleFactor": 2.0}, r"part-0\.h5:/x has the attribute ScaleFactor"),
        (X.astype("c8"), {}, r"in the part part-0\.h5"),
    ],
)
def test_a_part_that_does_not_fit_is_named(odd, attributes, says):
    for number in range(1, 4):
        save(f"part-{number}", X[:60], units="m")
    save("part-0", odd, **attributes)
    for use in (attend, lambda pattern: cqsa.open(pattern).shape):
        with pytest.raises(ArgumentError, match=says):
            use("part-*.h5:/x")


@pytest.mark.parametrize("locking", [None, False])
def test_lookalikes_are_described_as_if_each_was_inspected(locking):
    settings = [{}, {"chunks": (5, 4)}, {"chunks": (7, 8)}, {"compression": "lzf"}, {"dtype": ">f4"}, {"dtype": "f8"}]
    attributes = [{}, {"date": 3}, {"units": "m"}, {"units": "1"}, {"layout": "nd"}, {"MATLAB_class": "single"}]
    rng = np.random.default_rng(0)
    for number in range(60):
        with h5py.File(f"part-{number}.h5", "w") as file:
            file["before"] = np.zeros(number)
            dataset = file.create_dataset("group/x", data=X[: 10 + number], **rng.choice(settings))
            dataset.attrs.update(rng.choice(attributes))
    parts = cqsa.open("part-*.h5:/group/x", locking=locking).stored.parts
    assert list(parts) == [cqsa.open(f"part-{number}.h5:/group/x").stored for number in range(60)]


def test_each_part_keeps_its_own_fill_value():
    marked = X.copy()
    marked[[3, 200], 1] = -1
    marked[[4, 201], 1] = -2
    array = cqsa.open([save("a", marked[:100], "zarr", _FillValue=-1), save("b", marked[100:], "zarr", _FillValue=-2)])
    for elements in (array[...], cqsa.map_rows(lambda rows: rows, array)):
        assert np.argwhere(np.isnan(elements)).tolist() == [[3, 1], [201, 1]]


def test_the_layout_of_the_call_or_of_the_names_chooses_the_axis():
    x = X.reshape(80, 3, 8)
    expected = pytest.approx(attend(x, layout="nhd"), abs=1e-5)
    pattern = save_parts(x, (30, 50))
    assert attend(pattern, layout="nhd") == expected
    assert attend(cqsa.open(pattern), layout="nhd", out="out.h5", options=Options(durable=True)) == expected
    assert cqsa.verify("out.h5").passed
    for name in ("part-0.h5", "part-1.h5"):
        with h5py.File(name, "a") as file:
            for axis, dimension in zip(file["x"].dims, ("time", "head", "dim"), strict=True):
                file[dimension] = np.arange(file["x"].shape[("time", "head", "dim").index(dimension)])
                file[dimension].make_scale(dimension)
                axis.attach_scale(file[dimension])
    assert attend(pattern) == expected


def test_a_part_with_its_channels_in_another_order_is_named():
    for number, channels in enumerate((range(8), range(8), range(7, -1, -1))):
        coordinates = {"time": 80 * number + np.arange(80), "channel": list(channels)}
        day = xarray.DataArray(X[80 * number :][:80], coordinates, ("time", "channel"), name="x")
        day.T.to_netcdf(f"day-{number}.nc", engine="h5netcdf")
    assert attend("day-[01].nc:/x.T") == pytest.approx(attend(X[:160]), abs=1e-5)
    with pytest.raises(ArgumentError, match=r"k, part .*day-2\.nc:/x"):
        attend("day-*.nc:/x.T")


def test_other_operations_and_parameters_take_patterns():
    pattern = save_parts(X, LENGTHS, "gzip")
    weight = X[:8]
    ids = np.arange(240) // 50
    calls = (
        lambda x, _: cqsa.linear(x, weight),
        lambda x, _: cqsa.linear_attention(x, x, x, causal=True),
        lambda x, _: cqsa.attention_backward(x, x, x, x)[1],
        lambda x, _: cqsa.top_k(x, x, 3)[0],
        lambda x, ids: cqsa.attention(x, x, x, mask=cqsa.segments(ids)),
    )
    for call in calls:
        assert call(pattern, save_parts(ids, (7, 233), stem="ids")) == pytest.approx(call(X, ids), abs=1e-4)


def test_inputs_without_a_single_token_axis_refuse_patterns():
    weights = save_parts(X[:8], (4, 4), stem="weight")
    pairs = save_parts(np.ones((240, 240)), (120, 120), stem="bias")
    for call in (lambda: cqsa.linear(X, weights), lambda: attend(X, bias=pairs), lambda: attend(X, mask=pairs)):
        with pytest.raises(ArgumentError, match="has no single token axis"):
            call()


def test_commands_take_patterns(capsys):
    for number, piece in enumerate(np.split(X, [100, 130])):
        with h5py.File(f"part-{number}.h5", "w") as file:
            file["q"] = file["k"] = file["v"] = piece
    assert "3 parts, from part-0.h5 to part-2.h5" in run_command(capsys, "plan", "part-*.h5").out
    for name in ("part-*.h5", "part-*.h5:/k"):
        assert "/k has 3 parts, from " in run_command(capsys, "info", name).out
        [row, *_] = json.loads(run_command(capsys, "info", name, "--json").out)["datasets"]
        assert (row["shape"], row["parts"][-1]) == ([240, 8], os.path.abspath("part-2.h5") + ":/k")
    assert "8 x 30" in run_command(capsys, "info", "part-1.h5.T").out
    assert run_command(capsys, "convert", "part-*.h5", "-o", "part-all.h5").code == 0
    assert run_command(capsys, "convert", "part-*.h5", "-o", "part-all.h5", "--overwrite").code == 0
    assert np.array_equal(cqsa.open("part-all.h5").v, X)
    assert run_command(capsys, "compare", "part-?.h5:/q", "part-all.h5:/q").code == 0
    assert run_command(capsys, "attend", "part-?.h5", "-o", "out.h5").code == 0
    assert run_command(capsys, "compare", "out.h5", "--against", "cpu").code == 0
    assert cqsa.open("out.h5:/out")[...] == EXPECTED


def test_a_conversion_keeps_the_units_of_the_parts(capsys):
    save("part-0", X[:100])
    save("part-1", X[100:], units="km")
    assert run_command(capsys, "convert", "part-*.h5:/x", "-o", "x.h5").code == 0
    assert cqsa.open("x.h5:/x").stored.units == "km"


def test_opening_and_planning_read_no_data(monkeypatch):
    patterns = [save_parts(X, LENGTHS, form, form) for form in ("h5", "gzip", "npy")]
    patterns.append(join_virtually("all.h5", X, LENGTHS, "h5"))
    for owner, name in ((RawFile, "read_into"), (RawFile, "read_pieces"), (ChunkedSource, "read"), (np, "memmap")):
        monkeypatch.setattr(owner, name, None)
    for pattern in patterns:
        assert cqsa.open(pattern).T.T.shape == X.shape
        assert "parts, from " in str(cqsa.plan(pattern, pattern, pattern))


@pytest.mark.skipif(not host.can_copy_from_map(), reason="needs copies from a map")
def test_contiguous_parts_are_mapped(monkeypatch):
    mapped_files = set()
    read_mapped = contiguous.read_mapped
    monkeypatch.setattr(contiguous, "read_mapped", lambda f, *rest: (mapped_files.add(f.label), read_mapped(f, *rest)))
    array = cqsa.open([save("a", X[:80]), save("b", X[80:160], "gzip"), save("c", X[160:], "npy")])
    assert attend(array, memory="12MiB", out="out.h5", options=Options(reads="mapped")) == EXPECTED
    assert mapped_files == {"a.h5:/x", "c.npy"}


def test_gzip_parts_are_decoded_on_threads(monkeypatch):
    threads = []
    read = ChunkedSource.read
    monkeypatch.setattr(ChunkedSource, "read", lambda self, *rest: (threads.append(self._threads), read(self, *rest)))
    for number in range(2):
        with h5py.File(f"part-{number}.h5", "w") as file:
            file.create_dataset("x", data=np.ones((4096, 64), "f4"), chunks=(128, 64), compression="gzip")
    attend("part-*.h5:/x", mask=cqsa.window(3, 0), options=Options(threads=2))
    assert set(threads) == {2}


def test_a_part_that_changes_during_a_call_is_named():
    pattern = save_parts(X, (100, 140), "npy")

    def edit(rows):
        if len(rows) > 100:  # not the trial with the first rows
            np.save("part-0.npy", X[:99])
        return rows

    with pytest.raises(StorageError, match=r"part-0\.npy"):
        cqsa.map_rows(edit, pattern)


@pytest.mark.parametrize("form", ["h5", "npy", "gzip"])
@pytest.mark.parametrize("name", ["part-1", "part-*"])
def test_an_open_array_notices_a_rewritten_file(form, name):
    array = cqsa.open(save_parts(X, (120, 120), form).replace("part-*", name))
    arrays = array, array.T
    assert all(one[:2].size for one in arrays)
    if os.name == "nt":
        pytest.skip("Windows does not rewrite a mapped file")
    save("part-1", X[:10], form)
    for one in arrays:
        with pytest.raises(StorageError, match=r"part-1\..*has changed since it was opened"):
            one[-1]


@pytest.mark.slow
@needs_linux("the peak of resident memory")
@pytest.mark.parametrize("kind", ["npy", "gzip", "columns", "gathered"])
def test_the_peak_stays_in_the_budget(kind):
    x = np.random.default_rng(0).integers(0, 4, (4, 9000, 64)).astype("f4")
    if kind == "gathered":
        sources = [h5py.VirtualSource(save(f"half-{i}", x[i::2])[:-3], "x", x[::2].shape) for i in range(2)]
        name = save_virtual("all.h5", x.shape, x.dtype, [(np.s_[i::2], sources[i]) for i in range(2)])
    else:
        name = save_parts(x, (4000, 5000), kind, axis=1)
    cache_kernels()
    found = in_fresh_process(measure_without_gpu, os.path.abspath(name), os.path.abspath("out.h5"), "16MiB", "auto", 2)
    assert found["peak"] <= found["plan"] <= found["budget"]


MANY = """
import resource, sys, numpy as np, cqsa_arrays as cqsa
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
for number, name in enumerate(sys.argv[1:]):
    out = f"out{number}.h5"
    cqsa.attention(name, name, name, memory="16MiB", out=out, options=cqsa.Options(durable=True, lanes=2))
    assert cqsa.verify(out).passed
"""


@pytest.mark.slow
@needs_posix("a limit on open files")
def test_more_parts_than_open_files():
    lengths = [3] * 80
    names = [save_parts(X, lengths, form, form) for form in ("npy", "gzip")]
    names.append(join_virtually("all.h5", X, lengths, "gzip"))
    subprocess.run([sys.executable, "-c", MANY, *names], env=environment(), check=True)
    for number in range(len(names)):
        assert cqsa.open(f"out{number}.h5:/out")[...] == EXPECTED
