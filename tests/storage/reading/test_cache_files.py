"""Where the temporary files of decoded chunks are, how large they grow, and the warning if they lie in RAM."""

import os
import shutil
import tempfile
from collections import Counter
from contextlib import closing
from functools import partial

import h5py
import numpy as np
import pytest
import xarray
from support.cases.storage_files import normal

import cqsa_arrays as cqsa
from cqsa_arrays.cli import main
from cqsa_arrays.engine import executor
from cqsa_arrays.storage import RawFile, describe_argument
from cqsa_arrays.storage.grids.source import copied_arrays, copy_lazy_arrays
from cqsa_arrays.storage.h5.chunked import ChunkedSource
from cqsa_arrays.storage.sources import disk_allowance
from cqsa_arrays.storage.writing.cache_space import MARGIN_BYTES, leave_disk_space
from cqsa_arrays.system.platforms import host

MIB = 1 << 20
WINDOW = {"mask": cqsa.window(8, 0), "device": "cpu"}


class TemporaryFiles:
    """Notes the ``folders`` of the temporary files of decoded chunks, and the ``peak_bytes`` of all together."""

    def __init__(self, monkeypatch):
        self.folders = []
        self.peak_bytes = 0
        self._files = set()
        create = tempfile.TemporaryFile
        write = RawFile.write_from

        def listed_create(**keywords):
            self.folders.append(os.path.relpath(keywords["dir"] or tempfile.gettempdir()))
            return create(**keywords)

        def measured_write(file, *arguments):
            write(file, *arguments)
            if "decoded chunks" in file.label:
                self._files.add(file)
                self.peak_bytes = max(self.peak_bytes, self.size_bytes)

        monkeypatch.setattr(tempfile, "TemporaryFile", listed_create)
        monkeypatch.setattr(RawFile, "write_from", measured_write)

    @property
    def size_bytes(self):
        return sum(os.fstat(file.descriptor).st_size for file in self._files if not file.closed)


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("tmp", "scratch", "results"):
        os.mkdir(name)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    return TemporaryFiles(monkeypatch)


def stored(x, chunks, path="x.h5"):
    with h5py.File(path, "w") as file:
        file.create_dataset("x", data=x, chunks=chunks, compression="lzf")
    return f"{path}:/x"


def stored_in_parts(x, chunks, name="part"):
    for number, part in enumerate(np.split(x, 2, axis=-2)):
        stored(part, tuple(map(min, chunks, part.shape)), f"{name}-{number}.h5")
    return f"{name}-*.h5:/x"


@pytest.mark.parametrize("write", [stored, stored_in_parts])
def test_finished_heads_give_their_slots_to_the_next(write, files):
    x = np.tile(normal((8192, 64)), (2, 4, 1, 1))
    name = write(x, (1, 1, 4096, 8))
    out = cqsa.attention(name, name, name, **WINDOW, memory="9MiB", out=np.empty_like(x))
    assert np.allclose(out, cqsa.attention(x, x, x, **WINDOW), atol=1e-5)
    assert 0 < files.peak_bytes <= 2 * x[0, 0].nbytes


def random_call(rng):
    """Return a call on new files, with grouped heads, parts, lanes, or a bias that all batch entries share."""
    batch, key_heads, repeats = (int(rng.integers(1, stop)) for stop in (4, 4, 3))

    def random_file(name, entries, heads):
        chunks = int(rng.integers(1, entries + 1)), min(heads, int(rng.integers(1, 3))), rng.choice([1500, 3000]), 16
        x = normal((entries, heads, 3000, 32))
        is_in_parts = name != "bias" and rng.random() < 0.3
        return stored_in_parts(x, chunks, name) if is_in_parts else stored(x, chunks, f"{name}.h5")

    q = random_file("q", batch, key_heads * repeats)
    k = random_file("k", batch, key_heads)
    options = cqsa.Options(overwrite=True, sync=False, threads=1, lanes=int(rng.choice([1, 1, 1, 2])))
    settings = {"out": "out.h5", "options": options}
    match rng.choice(["window", "gradients", "bias"]):
        case "window":
            return partial(cqsa.attention, q, k, k, **WINDOW, **settings)
        case "gradients":
            return partial(cqsa.attention_backward, q, k, k, q, **WINDOW, **settings)
    few_keys = normal((batch, key_heads, 32, 32))
    bias = random_file("bias", 1, key_heads * repeats)
    return partial(cqsa.attention, q, few_keys, few_keys, bias=bias, device="cpu", **settings)


def run_in_small_budget(call):
    with pytest.raises(cqsa.BudgetError) as refusal:
        call(memory=1)
    call(memory=refusal.value.needed_bytes + MIB // 4)


@pytest.mark.slow
def test_reusing_slots_decodes_no_chunk_more_often(files, monkeypatch):
    decodes = Counter()
    decode = ChunkedSource._decode
    monkeypatch.setattr(
        ChunkedSource, "_decode", lambda source, box: decodes.update([(source.description, box)]) or decode(source, box)
    )
    smaller_files = 0
    for seed in range(10):
        call = random_call(np.random.default_rng(seed))
        decodes.clear()
        files.peak_bytes = 0
        with monkeypatch.context() as patch:
            patch.setattr(executor, "release_heads_before", lambda *_: None)
            run_in_small_budget(call)
        decodes_without = decodes.copy()
        bytes_without = files.peak_bytes
        decodes.clear()
        files.peak_bytes = 0
        run_in_small_budget(call)
        assert decodes <= decodes_without, seed
        assert files.peak_bytes <= bytes_without, seed
        smaller_files += files.peak_bytes < bytes_without
    assert smaller_files >= 3


@pytest.fixture
def tmp_in_ram(monkeypatch):
    disk_allowance.warn_if_in_ram.cache_clear()
    monkeypatch.setattr(host, "file_system", lambda path: "tmpfs" if os.path.basename(path) == "tmp" else "ext4")


def ram_warnings(caplog):
    return [message for message in caplog.messages if "is itself in RAM" in message]


@pytest.mark.parametrize(
    ("heads", "scratch", "warnings"), [(1, None, 1), (1, "scratch", 0), (8, None, 0)], ids=["RAM", "disk", "small"]
)
def test_a_file_in_ram_warns_if_it_outgrows_the_budget(heads, scratch, warnings, tmp_in_ram, caplog):
    x = np.zeros((heads, 65536 // heads, 64), "f4")
    name = stored(x, (1, x.shape[1], 1))
    options = cqsa.Options(scratch=scratch, threads=1)
    cqsa.attention(name, name, name, **WINDOW, memory="10MiB", out=x, options=options)
    assert len(ram_warnings(caplog)) == warnings
    assert all("scratch" in message and "10 MiB" in message for message in ram_warnings(caplog))


@pytest.mark.slow
def test_the_parts_and_passes_of_a_call_warn_once_together(tmp_in_ram, caplog):
    x = np.zeros((65536, 64), "f4")
    name = stored_in_parts(x, (32768, 1))
    cqsa.attention_backward(name, name, name, name, **WINDOW, memory="15MiB", out=(x, x.copy(), x.copy()))
    assert len(ram_warnings(caplog)) == 1


def test_the_copy_of_a_grid_in_ram_warns(tmp_in_ram, caplog):
    cells = cqsa.patches(cqsa.open(stored(np.zeros((256, 256, 64), "f4"), (32, 32, 64))), 1, axes=(0, 1))
    cqsa.attention(np.zeros((1, 64), "f4"), cells, cells, memory="14MiB", device="cpu")
    assert len(ram_warnings(caplog)) == 1


POINTS = np.arange(12000).reshape(-1, 3) % 997
SAMPLING_CALLS = {
    "near points": lambda x, **more: cqsa.attention(x, x, x, score=cqsa.gaussian(2.0), **more),
    "gradients": lambda x, **more: cqsa.attention_backward(x, x, x, x, score=cqsa.gaussian(2.0), **more),
}


@pytest.mark.parametrize("call", SAMPLING_CALLS)
@pytest.mark.parametrize("write", [stored, stored_in_parts])
@pytest.mark.parametrize(("scratch", "folder"), [("scratch", "scratch"), (None, "results")])
def test_samples_and_hashes_use_the_folder_of_the_run(call, write, scratch, folder, files):
    """Points of 64-bit integers are sampled before there is a plan, and the output records hashes of each part."""
    x = write(POINTS, (4000, 1))
    SAMPLING_CALLS[call](x, **WINDOW, out="results/out.h5", options=cqsa.Options(scratch=scratch))
    assert {name.split(os.sep)[0] for name in files.folders} == {folder}


def test_a_resumed_job_hashes_its_inputs_in_its_scratch_folder(files):
    inputs = " ".join(f"--{name} {stored(normal((4000, 3)), (4000, 1))}" for name in "qkv")
    assert main(f"attend {inputs} -o out.h5 --window 8,0 --device cpu --scratch scratch --prepare".split()) == 0
    assert main(["resume", "out.h5"]) == 0
    assert set(files.folders) == {"scratch"}


@pytest.mark.parametrize("size", [None, 1], ids=["rows", "patches"])
def test_the_search_for_missing_values_uses_the_scratch_folder(size, files, caplog):
    x = normal((100_000, 3))
    x[3000] = -999
    name = stored(x, (100_000, 1))
    with h5py.File("x.h5", "r+") as file:
        file["x"].attrs["_FillValue"] = np.float32(-999)
    rows = cqsa.patches(cqsa.open(name), size, axes=(0,)) if size else name
    cqsa.attention(rows, rows, rows, **WINDOW, options=cqsa.Options(scratch="scratch"))
    assert "3000" in caplog.text
    assert set(files.folders) == {"scratch"}


def limit_disk(monkeypatch, files, size_bytes):
    """Report a disk of this size, on which only the temporary files take space."""
    usage = shutil.disk_usage(".")
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage._replace(free=size_bytes - files.size_bytes))


GRID = normal((128, 128, 64))


@pytest.fixture
def lazy_cells():
    xarray.DataArray(GRID, name="x").to_netcdf("x.nc")
    with xarray.open_dataset("x.nc") as dataset:
        yield cqsa.patches(dataset["x"], 1, axes=(0, 1))


@pytest.mark.parametrize(("free_mib", "is_copied"), [(10, False), (14, True)])
def test_the_copy_of_a_grid_leaves_room_for_the_output(free_mib, is_copied, lazy_cells, files, monkeypatch):
    """The grid has 4 MiB, and the output 8 MiB."""
    limit_disk(monkeypatch, files, free_mib * MIB)
    out = cqsa.attention(lazy_cells, lazy_cells, lazy_cells, **WINDOW, dtype="f8", out="out.npy")
    assert (files.peak_bytes == GRID.nbytes) is is_copied
    assert files.peak_bytes + 8 * MIB <= free_mib * MIB
    rows = GRID.reshape(-1, 64)
    assert np.allclose(out[...].reshape(rows.shape), cqsa.attention(rows, rows, rows, **WINDOW), atol=1e-5)


@pytest.mark.parametrize("spare_bytes", [0, -1])
def test_a_copy_that_was_filled_earlier_stays_only_if_it_fits(spare_bytes, lazy_cells, files, monkeypatch):
    limit_disk(monkeypatch, files, 64 * MIB)
    with closing(describe_argument(lazy_cells, "k").tokens()) as source:
        copy_lazy_arrays([source])
        leave_disk_space([source], ".", 60 * MIB - MARGIN_BYTES - spare_bytes)
        assert files.size_bytes == (0 if spare_bytes else GRID.nbytes)
        [cells] = copied_arrays([source])
        assert all(np.array_equal(cells.read(box), GRID[*(axis.slice for axis in box)]) for box in cells.small_boxes())
        assert files.size_bytes <= GRID.nbytes + spare_bytes
