""".npy, safetensors and raw files: what their own libraries write is read, and no header is trusted."""

from __future__ import annotations

import json
import os
import struct
from contextlib import suppress
from pathlib import Path

import h5py
import numpy as np
import pytest
import safetensors.numpy
from hypothesis import given
from hypothesis import strategies as st
from support.cases.input_formats import FORMS, save_safetensors
from support.cases.storage_files import BFLOAT16, layout_shape, normal
from support.effort import examples

import cqsa_arrays as cqsa
from cqsa_arrays.storage import LAYOUTS, DiskArray, dataset, describe
from cqsa_arrays.storage.flat.safetensors import _DTYPES as SAFETENSORS_DTYPES


@pytest.fixture(params=FORMS)
def saved(request, tmp_path, monkeypatch):
    """Saves an array in one of the formats; returns its name."""
    monkeypatch.chdir(tmp_path)
    write, name = FORMS[request.param]
    suffix = request.param.partition(" ")[0]

    def save(array: np.ndarray, stem: str = "in") -> str:
        path = Path(f"{stem}.{suffix}")
        write(path, array)
        return str(path) + name.format(shape="x".join(map(str, array.shape)), dtype=array.dtype.name)

    return save


@pytest.mark.slow
def test_a_job_goes_on_and_is_verified(saved) -> None:
    q, k = (saved(normal((2, 700, 16), seed=seed), name) for seed, name in enumerate(("q", "k")))
    file = Path(q.partition(":")[0])
    os.utime(file, (0, 0))  # or the change below could fall into the same tick of the file system's clock
    options = cqsa.Options(durable=True, lanes=2, chunks=7, max_time=1e-6)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(q, k, k, out="out.h5", options=options)
    cqsa.resume("out.h5")
    assert cqsa.verify("out.h5").passed
    content = bytearray(file.read_bytes())
    content[-1000] ^= 0x40
    file.write_bytes(content)
    with pytest.raises(cqsa.StorageError, match="has changed since"):
        cqsa.verify("out.h5")


def test_files_are_described(saved) -> None:
    place = saved(normal((2, 50, 8)))
    [found] = [one for one in describe(place.partition(":x")[0]).datasets if one.shape == (2, 50, 8)]
    assert (found.layout, found.dtype, found.mapped) == ("hnd", "float32", True)


def test_a_file_of_several_arrays_gives_them_by_name(tmp_path) -> None:
    arrays = {name: normal((50, 8), seed=seed) for seed, name in enumerate(("q", "k", "v", "layers.0.v"))}
    safetensors.numpy.save_file(arrays, tmp_path / "qkv.safetensors")
    found = cqsa.open(tmp_path / "qkv.safetensors")
    assert np.array_equal(found.k, arrays["k"])
    assert np.array_equal(found["layers.0.v"], arrays["layers.0.v"])
    with pytest.raises(AttributeError, match=r"has no array w\. It has k, layers\.0\.v, q and v"):
        _ = found.w


def test_open_reads_raw_files_that_resemble_safetensors_and_null_metadata(tmp_path) -> None:
    """A raw file that begins like a safetensors file; one without metadata."""
    (tmp_path / "x.bin").write_bytes(bytes(8) + b"{" + bytes(7))
    assert dataset(f"{tmp_path}/x.bin:1x8:float16").shape == (1, 8)
    header = {"__metadata__": None, "x": _entry(0, 64)}
    (tmp_path / "x.safetensors").write_bytes(_safetensors(header))
    assert dataset(f"{tmp_path}/x.safetensors:x").shape == (4, 4)


def test_a_file_of_one_array_is_that_array(tmp_path) -> None:
    array = normal((50, 8))
    np.save(tmp_path / "x.npy", array)
    array.tofile(tmp_path / "x.bin")
    raw = [cqsa.open(tmp_path / "x.bin", shape=(50, 8), dtype=dtype) for dtype in ("float32", np.float32)]
    for found in (cqsa.open(tmp_path / "x.npy"), *raw):
        assert isinstance(found, DiskArray)
        assert np.array_equal(found, array)


def test_numbers_of_masks_and_biases_come_from_these_files_too(saved) -> None:
    x, ids = normal((1, 60, 8)), np.repeat([0.0, 1.0], 30).astype("f4")
    if "raw" not in saved(x):  # raw files hold floats only
        whole = saved(ids.astype("i4"), "ids")
        expected = cqsa.attention(x, x, x, mask=cqsa.segments(ids.astype("i8")))
        assert np.array_equal(cqsa.attention(x, x, x, mask=cqsa.segments(whole)), expected)
    expected = cqsa.attention(x, x, x, bias=ids)
    assert np.array_equal(cqsa.attention(x, x, x, bias=saved(ids, "bias")), expected)


def _npy(header: str, data: bytes = bytes(64), version: bytes = b"\x01\x00") -> bytes:
    return b"\x93NUMPY" + version + struct.pack("<H", len(header)) + header.encode("latin1") + data


def _safetensors(header: object, data: bytes = bytes(64), length: int | None = None) -> bytes:
    text = header.encode() if isinstance(header, str) else json.dumps(header).encode()
    return struct.pack("<Q", len(text) if length is None else length) + text + data


def _entry(first: int, end: int, shape: object = (4, 4), dtype: str = "F32") -> dict[str, object]:
    return {"dtype": dtype, "shape": shape, "data_offsets": [first, end]}


FLOATS = "{'descr': '<f4', 'fortran_order': False, 'shape': (4, 4)}"
BAD = {
    "pickled objects.npy": (_npy(FLOATS.replace("<f4", "|O")), "elements that are not plain numbers"),
    "truncated.npy": (_npy(FLOATS, bytes(63)), "is truncated"),
    "negative.npy": (_npy(FLOATS.replace("(4, 4)", "(-4, -4)")), "is damaged: its header is"),
    "huge.npy": (_npy(FLOATS.replace("(4, 4)", f"({10**17}, 4)")), "is truncated"),
    "code.npy": (_npy("__import__('os').system('false')"), "is damaged"),
    "nested.npy": (_npy("(" * 9000), "is damaged"),
    "signs.npy": (_npy("-" * 9000 + "1"), "is damaged"),
    "many digits.npy": (_npy(FLOATS.replace("(4, 4)", "(" + "9 " * 4000)), "is damaged"),
    "long lengths.npy": (_npy(FLOATS.replace("(4, 4)", "(" + "9" * 9000 + ")")), "is damaged"),
    "text.npy": (b"1 2 3\n", "is damaged"),
    "another version.npy": (_npy(FLOATS, version=b"\x04\x00"), "is damaged"),
    "empty.npy": (_npy(FLOATS.replace("(4, 4)", "(0, 4)")), r"empty\.npy has no elements"),
    "overlap.safetensors": (_safetensors({"x": _entry(0, 64), "y": _entry(32, 96)}, bytes(96)), "overlap"),
    "gap.safetensors": (_safetensors({"x": _entry(8, 72)}, bytes(72)), "leave gaps"),
    "truncated.safetensors": (_safetensors({"x": _entry(0, 64)}, bytes(60)), "do not end with the file"),
    "sizes.safetensors": (_safetensors({"x": _entry(0, 64, (4, 5))}), "but its shape and type need 80"),
    "twice.safetensors": (
        _safetensors(f'{{"x": {json.dumps(_entry(0, 64))}, "x": {json.dumps(_entry(0, 64))}}}'), "a name twice"
    ),
    "long header.safetensors": (_safetensors({"x": _entry(0, 64)}, length=1 << 60), "its header claims"),
    "nested.safetensors": (_safetensors("[" * 50_000), "is damaged"),
    "a number.safetensors": (_safetensors("9" * 5000), "is damaged"),
    "metadata.safetensors": (_safetensors({"__metadata__": {"a": 1}}, b""), "__metadata__"),
    "booleans.safetensors": (_safetensors({"x": _entry(False, True, ())}), "has the shape"),
    "float8.safetensors": (_safetensors({"x": _entry(0, 64, (8, 8), "F8_E4M3")}), "dtype float8_e4m3fn"),
    "new type.safetensors": (_safetensors({"x": _entry(0, 64, (8, 16), "F4")}), "elements of type 'F4'"),
    "no file.safetensors": (b"", "is damaged"),
}  # fmt: skip


@pytest.mark.parametrize("name", BAD)
def test_attention_refuses_a_bad_flat_file_in_one_line(name, tmp_path) -> None:
    content, says = BAD[name]
    path = tmp_path / name
    path.write_bytes(content)
    reference = f"{path}:x" if path.suffix == ".safetensors" else str(path)
    with pytest.raises(cqsa.CqsaError, match=says) as caught:
        cqsa.attention(reference, reference, reference)
    assert "\n" not in str(caught.value)
    assert path.read_bytes() == content


RAW = {
    "2x4:float32": "is truncated: its data end at byte 32, but the file ends at byte 24",
    "1x4:float32": r"x\.bin has 24 bytes, but this shape and type need 16",
    "1x4:float32:9": "is truncated",
    "1x3:complex64": "missing|is not an HDF5 file",
    "x6:float32": "is not an HDF5 file",
}


def test_masks_in_files_without_names(tmp_path) -> None:
    x, seen = normal((60, 8)), np.random.default_rng(0).random((60, 60)) < 0.5
    np.save(tmp_path / "mask.npy", seen)
    assert np.array_equal(cqsa.attention(x, x, x, mask=f"{tmp_path}/mask.npy"), cqsa.attention(x, x, x, mask=seen))


@pytest.mark.parametrize("name", RAW)
def test_raw_files_are_as_long_as_said(name, tmp_path) -> None:
    (tmp_path / "x.bin").write_bytes(bytes(24))
    with pytest.raises(cqsa.CqsaError, match=RAW[name]):
        dataset(f"{tmp_path}/x.bin:{name}")


def test_an_hdf5_file_is_one_whatever_the_name_says(tmp_path) -> None:
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file["2x4:float32"] = normal((2, 4))
    assert dataset(f"{tmp_path}/x.h5:2x4:float32").stored.kind == "contiguous"


@given(
    form=st.sampled_from(["x.npy", "x.safetensors"]),
    changes=st.lists(st.tuples(st.integers(0, 300), st.integers(0, 255)), min_size=1, max_size=6),
    length=st.integers(0, 400),
)
@examples(1000)
def test_damaged_headers_end_in_an_error_or_in_an_array(form, changes, length, tmp_path_factory) -> None:
    path = tmp_path_factory.getbasetemp() / form
    array = normal((6, 4), BFLOAT16 if length % 2 else "f4")
    (np.save if form == "x.npy" else save_safetensors)(path, array)
    content = bytearray(path.read_bytes())
    for at, value in changes:
        content[at % len(content)] = value
    content = content[: max(1, len(content) - length)] if length > 300 else content
    path.write_bytes(content)
    with suppress(cqsa.CqsaError):
        describe(path)
        found = dataset(f"{path}:x" if form == "x.safetensors" else str(path))
        assert found[...].shape == found.shape
    assert path.read_bytes() == content


def test_every_type_of_the_library_is_known() -> None:
    numbers = [name for name in safetensors.numpy._TYPES if not name.startswith("F8_E8")]
    assert {name: SAFETENSORS_DTYPES[name].itemsize for name in numbers} == {
        name: np.dtype(safetensors.numpy._TYPES[name]).itemsize for name in numbers
    }


# ---- outputs


def _loaded(path: str) -> tuple[np.ndarray, np.ndarray]:
    """Output and log-sum-exp, by the libraries to which the formats belong."""
    if path.endswith(".safetensors"):
        found = safetensors.numpy.load_file(path)
        return found["out"], found["lse"]
    with open(path, "rb") as file:
        return np.load(file), np.load(file)


by_output = pytest.mark.parametrize("out", ["out.npy", "out.safetensors", "OUT.NPY"])


@by_output
@pytest.mark.parametrize("layout", LAYOUTS)
def test_outputs_are_read_by_their_own_libraries(out, layout, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    x = normal(layout_shape(layout))
    np.save("x.npy", x)
    found = cqsa.attention("x.npy", "x.npy", "x.npy", out=out, layout=layout)
    expected, stats = cqsa.attention(x, x, x, layout=layout), cqsa.statistics(x, x, x, layout=layout)
    array, lse = _loaded(out) if out != "OUT.NPY" else (np.load(out), found.stored and dataset(f"{out}:lse")[...])
    assert np.array_equal(array, expected)
    np.testing.assert_allclose(lse, stats.lse(), atol=1e-5)
    assert (found.layout.name, dataset(f"{out}:out").layout.name) == (layout, layout)
    assert np.array_equal(found, expected)
    assert cqsa.verify(out).passed


@by_output
def test_jobs_write_them_as_they_write_hdf5_files(out, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    np.save("x.npy", normal((2, 700, 16)))
    call = {"q": "x.npy", "k": "x.npy", "v": "x.npy"}
    options = {"durable": True, "chunks": 7, "lanes": 2}
    whole = cqsa.attention(**call, out="whole.h5", options=cqsa.Options(**options))
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(**call, out=out, options=cqsa.Options(**options, max_time=1e-6))
    assert not Path(out).exists()
    assert np.array_equal(cqsa.resume(out), whole)
    written = Path(out).stat().st_mtime_ns
    cqsa.attention(**call, out=out, options=cqsa.Options(**options))  # is finished already
    assert Path(out).stat().st_mtime_ns == written
    assert cqsa.verify(out).passed
    assert sorted(path.name for path in tmp_path.iterdir()) == sorted([out, "whole.h5", "x.npy"])


@by_output
def test_an_unfinished_output_of_another_job_is_refused(out, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    np.save("x.npy", normal((2, 700, 16)))
    options = cqsa.Options(durable=True, chunks=7, max_time=1e-6)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention("x.npy", "x.npy", "x.npy", out=out, options=options)
    [part] = tmp_path.glob(f"{out}.job/*/output")
    part.write_bytes(part.read_bytes()[:-50])
    with pytest.raises(cqsa.StorageError, match="of this job"):
        cqsa.resume(out)
