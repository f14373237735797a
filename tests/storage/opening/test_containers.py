"""Archives and shards, other names for q, k and v, formats that are only named, and limits of headers."""

import gzip
import json
import os
import pickle
import re
import shutil
import tracemalloc
import zipfile
from pathlib import Path
from unittest import mock

import h5py
import numpy as np
import pytest
import safetensors.numpy
import scipy.io
import scipy.sparse
import zarr
from support.cases.dense import assert_close, assert_job, dense
from support.cases.storage_files import normal
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.storage import describe, flat

Q, K, V = normal((3, 200, 8))
IDS = np.arange(200) // 90


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def npz(arrays, save=np.savez):
    save("in.npz", **arrays)
    return "in.npz"


def compressed_npz(arrays):
    return npz({name: np.asfortranarray(array) for name, array in arrays.items()}, np.savez_compressed)


def zarr_folder(arrays, version=3):
    group = zarr.open_group("in.zarr", mode="w", zarr_format=version)
    for name, array in arrays.items():
        zarr.create_array(group.store, name=name, data=array)
    return "in.zarr"


def zipped_zarr(arrays):
    return shutil.make_archive("in.zarr", "zip", zarr_folder(arrays))


def zipped_with_its_folder(arrays):
    return shutil.make_archive("in.zarr", "zip", ".", zarr_folder(arrays, 2))


def shards(arrays):
    files = {name: f"in-{i}.safetensors" for i, name in enumerate(arrays)}
    for name, file in files.items():
        safetensors.numpy.save_file({name: arrays[name]}, file)
    Path("in.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))
    return "in.safetensors.index.json"


def hdf5(arrays):
    with h5py.File("in.h5", "w") as file:
        file.update(arrays)
    return "in.h5"


@pytest.mark.parametrize("write", [npz, compressed_npz, zipped_zarr, zipped_with_its_folder, shards])
def test_containers_hold_every_argument(write):
    arrays = {"bias": Q[:, 0].copy(), "ids": IDS, "k": K, "q": Q, "v": V}
    path = write(arrays)
    assert [one.name for one in describe(path).datasets] == list(arrays)
    assert np.array_equal(cqsa.open(path).k[5:9], K[5:9])
    inputs = [f"{path}:{name}" for name in "qkv"]
    expected = dense(Q, K, V, IDS[:, None] == IDS, Q[:, 0])
    assert_job(expected, *inputs, bias=f"{path}:bias", mask=cqsa.segments(f"{path}:ids"))
    with pytest.raises(cqsa.ArgumentError, match="bias, ids, k, q and v"):
        cqsa.attention(path, K, V)
    write(arrays | {"v": -V})
    with pytest.raises(cqsa.StorageError, match="has changed"):
        cqsa.verify("out.h5")
    assert_close(cqsa.attention(write({"only": Q}), K, V), dense(Q, K, V))


@pytest.mark.parametrize(
    ("write", "names"), [(hdf5, "Q K V"), (shards, "query key value"), (zarr_folder, "queries keys values")]
)
def test_other_spellings(write, names, capsys):
    path = write(dict(zip(names.split(), (Q, K, V), strict=True)))
    assert list(cqsa.open(path)) == ["q", "k", "v"]
    assert run_command(capsys, "attend", path, "-o", "out.npy").code == 0
    assert_close(np.load("out.npy"), dense(Q, K, V))


@pytest.mark.parametrize("names", ["q k V", "q Q K V", "Q K V query key value"])
def test_mixed_spellings_are_not_guessed(names):
    with pytest.raises(cqsa.ArgumentError, match=r"has no dataset /v.*It has .*/V"):
        cqsa.open(hdf5(dict.fromkeys(names.split(), Q)))["v"]


@pytest.mark.parametrize("write", [compressed_npz, zipped_zarr])
def test_damaged_archives(write):
    path = Path(write({"q": Q}))
    data, middle = path.read_bytes(), path.stat().st_size * 3 // 4
    for damaged in (data[:middle], data[:middle] + bytes(8) + data[middle + 8 :]):
        path.write_bytes(damaged)
        with pytest.raises(cqsa.StorageError, match="cannot be read"):
            cqsa.attention(f"{path}:q", K, V)


def test_only_a_read_needs_room_to_unpack():
    path = compressed_npz({"q": Q})
    with mock.patch("shutil.disk_usage", return_value=mock.Mock(free=0)):
        assert "unpacked to a temporary file" in str(cqsa.plan(path, K, V))
        with pytest.raises(cqsa.StorageError, match="Set TMPDIR"):
            cqsa.attention(path, K, V)


def _zip(path, member):
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(member, "")


def _index(shard):
    return lambda path: path.write_text(json.dumps({"weight_map": {"q": shard}}))


# The first bytes of files in formats that are only named.
HDF4 = b"\x0e\x03\x13\x01\x00\x10"
GRIB1 = b"GRIB\x00\x0a\x54\x01"
GRIB2 = b"GRIB\xff\xff\x00\x02"
BULLETIN = b"HTXA50 ECMF 011200\r\r\n" + GRIB2
UNREADABLE = {
    "x.safetensors": (lambda path: path.write_text("version https://git-lfs.github.com/spec/v1\n"), "git lfs pull"),
    "x.nc": (lambda path: scipy.io.netcdf_file(path, "w").close(), "classic netCDF"),
    "x.mat": (lambda path: scipy.io.savemat(path, {"q": Q}), "loadmat"),
    "x.npz": (lambda path: scipy.sparse.save_npz(path, scipy.sparse.csr_array(Q)), "load_npz"),
    "x.npy": (lambda path: path.write_bytes(pickle.dumps(Q)), "a pickle"),
    "x.h5.gz": (lambda path: path.write_bytes(gzip.compress(b"")), "gzip"),
    "x.csv": (lambda path: np.savetxt(path, Q), "read_csv"),
    "x.pt": (lambda path: _zip(path, "x/data.pkl"), "torch.load"),
    "x.zip": (lambda path: _zip(path, "x.h5"), "Unpack it"),
    "lost.index.json": (_index("lost.safetensors"), "the shard with q, is missing"),
    "outside.index.json": (_index("../x.safetensors"), "not a file in its folder"),
}


@pytest.mark.parametrize("name", UNREADABLE)
def test_calls_say_why_a_container_cannot_be_read(name):
    write, says = UNREADABLE[name]
    write(Path(name))
    for call in (cqsa.open, cqsa.segments, lambda path: cqsa.attention(f"{path}:q", K, V)):
        with pytest.raises(cqsa.StorageError, match=says):
            call(name)


@pytest.mark.parametrize(
    ("start", "says"),
    [(HDF4, "an HDF4 file.*h4toh5"), *((start, "a GRIB file.*cfgrib") for start in (GRIB1, GRIB2, BULLETIN))],
    ids=["HDF4", "GRIB 1", "GRIB 2", "bulletin"],
)
def test_hdf4_and_grib_are_named_unless_they_are_given_a_shape_and_type(start, says, capsys):
    content = start.ljust(800, b"\x07")
    Path("x.dat").write_bytes(content)
    for name in ("x.dat", "x.dat:/t", "*.dat:/t"):
        for call in (cqsa.open, lambda path: cqsa.patches(path, 3), lambda path: cqsa.attention(Q, K, path)):
            with pytest.raises(cqsa.StorageError, match=says):
                call(name)
        assert re.search(says, run_command(capsys, "convert", name, "-o", "x.h5").err)
    with pytest.raises(cqsa.StorageError, match=says):
        describe("x.dat")
    assert re.search(says, run_command(capsys, "info", "x.dat").err)

    values = np.frombuffer(content, "uint8").reshape(200, 4)
    assert_close(cqsa.attention(Q, K, "x.dat:200x4:uint8"), dense(Q, K, values))


def test_the_advice_for_a_memory_map_named_npy_works():
    mapped = np.memmap("v.npy", V.dtype, "w+", shape=V.shape)
    mapped[:] = V
    mapped.flush()
    says = r"v\.npy is damaged: it does not begin like.*pass the np\.memmap, or rename the file and name its shape"
    for name in ("v.npy", f"v.npy:200x8:{V.dtype}"):
        with pytest.raises(cqsa.StorageError, match=says):
            cqsa.attention(Q, K, name)

    assert_close(cqsa.attention(Q, K, mapped), dense(Q, K, V))
    del mapped  # Windows does not rename a mapped file
    os.rename("v.npy", "v.bin")
    assert_close(cqsa.attention(Q, K, f"v.bin:200x8:{V.dtype}"), dense(Q, K, V))


@pytest.mark.parametrize("content", [b"", b"\x93NUM", b"\x93NUMPY\x09\x00"], ids=["empty", "cut", "version"])
def test_a_damaged_header_is_not_taken_for_a_memory_map(content):
    Path("x.npy").write_bytes(content)
    with pytest.raises(cqsa.StorageError, match=r"is damaged: .* Copy or write it again\.$"):
        cqsa.open("x.npy")


def test_headers_past_the_limits_are_refused_in_little_memory():
    header = json.dumps({"q": {"dtype": "F32", "shape": [999] * 300_000, "data_offsets": [0, 0]}}).encode()
    Path("axes.safetensors").write_bytes(len(header).to_bytes(8, "little") + header)
    with open("axes.npy", "wb") as file:
        np.lib.format.write_array_header_1_0(file, {"descr": "<f4", "fortran_order": False, "shape": (999,) * 3000})
    for name, change in {"axes": {"shape": [1] * 65}, "chunks": {"chunks": [0, 8]}, "long": {}}.items():
        zarr.create_array(name, shape=Q.shape, dtype="f4", zarr_format=2)
        metadata = Path(name, ".zarray")
        metadata.write_text(json.dumps(json.loads(metadata.read_text()) | change))
    Path("long.index.json").touch()
    for name in ("long/.zarray", "long.index.json"):
        os.truncate(name, 10**8 + 1)
    says = {"axes": "more than 64 axes", "chunks": "is damaged", "long": "longer than .*100000000 bytes"}
    tracemalloc.start()
    try:
        for name in os.listdir():
            with pytest.raises(cqsa.StorageError, match=says[name.partition(".")[0]]):
                cqsa.open(name)
        assert tracemalloc.get_traced_memory()[1] < 2 * len(header)
    finally:
        tracemalloc.stop()


def test_a_description_reads_the_header_once():
    safetensors.numpy.save_file({str(i): Q for i in range(20)}, "x.safetensors")
    with mock.patch.object(flat.safetensors, "read", wraps=flat.safetensors.read) as read:
        assert len(describe("x.safetensors").datasets) == 20
    assert read.call_count == 1
