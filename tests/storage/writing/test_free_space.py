"""Nothing large is reserved or written on a disk that has no room for it. The disks here only report a size."""

import errno
import os
import shutil
import tempfile
from dataclasses import replace

import h5py
import numpy as np
import pytest
from support.cases.gpu_cases import least_bytes
from support.systems import needs_linux

import cqsa_arrays as cqsa
from cqsa_arrays.calls.request import Request
from cqsa_arrays.distributed.copies import Copies
from cqsa_arrays.durable import InputWatch
from cqsa_arrays.operations.kernel_matrix.points import copy_of
from cqsa_arrays.skipping.inputs.scratch import ScratchFile
from cqsa_arrays.skipping.sort.permutation import permuted
from cqsa_arrays.storage import HostSource, Layout
from cqsa_arrays.storage.writing.synthetic import InputSpec, make_inputs
from cqsa_arrays.system.platforms import host

X = np.random.default_rng(0).standard_normal((3000, 16), "f4")
CALL = {"mask": cqsa.window(7, 0), "device": "cpu"}


class Disk:
    """The folders named in ``free_bytes`` report that much space. ``reserved`` lists each reservation."""

    def __init__(self, monkeypatch):
        self.free_bytes = {}
        self.reserved = []
        usage = shutil.disk_usage(".")
        reserve = host.reserve_space

        def disk_usage(folder):
            return usage._replace(free=self.free_bytes.get(os.path.relpath(folder).split(os.sep)[0], usage.free))

        def reserve_space(descriptor, start, stop):
            self.reserved.append(stop - start)
            return reserve(descriptor, start, stop)

        monkeypatch.setattr(shutil, "disk_usage", disk_usage)
        monkeypatch.setattr(host, "reserve_space", reserve_space)


@pytest.fixture
def disk(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    os.mkdir("small")
    return Disk(monkeypatch)


@pytest.mark.parametrize("durable", [False, True], ids=["call", "job"])
@pytest.mark.parametrize("name", ["out.h5", "out.nc", "out.npy", "out.safetensors"])
def test_an_output_is_refused_before_any_of_it_is_reserved(disk, name, durable):
    arguments = {"out": f"small/{name}", "options": cqsa.Options(durable=durable), **CALL}
    disk.free_bytes["small"] = X.nbytes + 1  # the result would fit without its log-sum-exp
    with pytest.raises(cqsa.StorageError, match=r"It needs .* KiB on .* KiB free"):
        cqsa.attention(X, X, X, **arguments)
    assert disk.reserved == []
    assert os.listdir("small") == []
    disk.free_bytes["small"] = 10 * X.nbytes
    assert cqsa.attention(X, X, X, **arguments).shape == X.shape


@pytest.mark.parametrize("durable", [False, True], ids=["call", "job"])
@pytest.mark.parametrize(("name", "copies"), [("out.h5", 1), ("out.zarr", 2)])
def test_a_call_of_several_passes_is_refused_before_its_first_pass(disk, name, copies, durable):
    arguments = {"out": f"small/{name}", "options": cqsa.Options(durable=durable), **CALL}
    disk.free_bytes["small"] = copies * 3 * X.nbytes - 1
    with pytest.raises(cqsa.StorageError, match=r"It needs .*, which has .* free"):
        cqsa.attention_backward(X, X, X, X, **arguments)
    assert disk.reserved == []
    assert os.listdir("small") == []


def test_a_resumed_call_needs_no_room_for_what_it_has_reserved(disk):
    np.save("x.npy", X)
    options = cqsa.Options(durable=True, chunks=3, max_time=1e-9)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*["x.npy"] * 3, out="small/out.h5", options=options, **CALL)
    disk.free_bytes["small"] = 1000
    np.testing.assert_allclose(cqsa.resume("small/out.h5")[...], cqsa.attention(X, X, X, **CALL), atol=1e-5)


def test_a_job_is_refused_before_it_hashes_its_inputs(disk, monkeypatch):
    monkeypatch.setattr(InputWatch, "add_default_hashes", lambda *arguments: pytest.fail("the inputs were hashed"))
    disk.free_bytes["small"] = 1000
    with pytest.raises(cqsa.StorageError, match="cannot be allocated"):
        cqsa.attention(X, X, X, out="small/out.h5", options=cqsa.Options(durable=True), **CALL)


@pytest.mark.parametrize("durable", [False, True], ids=["call", "job"])
def test_states_are_refused_before_they_are_reserved(disk, durable):
    np.save("x.npy", np.tile(X, (7, 1)))
    options = cqsa.Options(cover="cqs", chunks=7, threads=1, scratch="small", durable=durable)
    arguments = {"q": "x.npy", "k": "x.npy", "v": "x.npy", "out": "out.npy", "options": options, "device": "cpu"}
    memory = least_bytes(**arguments)
    disk.free_bytes["small"] = 1000
    with pytest.raises(cqsa.StorageError, match=r"scratch: cannot reserve .* No space left"):
        cqsa.attention(**arguments, memory=memory)
    assert disk.reserved == [7 * X.nbytes, 7 * X[:, 0].nbytes]  # only the output and its log-sum-exp


@pytest.mark.parametrize("durable", [False, True], ids=["call", "job"])
@pytest.mark.parametrize(
    ("code", "advice"), [(errno.ENOSPC, "a directory with enough free space"), (errno.EIO, "another directory")]
)
def test_the_advice_for_states_depends_on_the_cause(disk, monkeypatch, durable, code, advice):
    def reserve_only_the_output(descriptor, start, stop):
        disk.reserved.append(stop - start)
        if len(disk.reserved) > 2:  # the output and its log-sum-exp
            raise OSError(code, os.strerror(code))
        return False

    np.save("x.npy", np.tile(X, (7, 1)))
    options = cqsa.Options(cover="cqs", chunks=7, threads=1, scratch="small", durable=durable)
    arguments = {"q": "x.npy", "k": "x.npy", "v": "x.npy", "out": "out.npy", "options": options, "device": "cpu"}
    memory = least_bytes(**arguments)
    monkeypatch.setattr(host, "reserve_space", reserve_only_the_output)
    with pytest.raises(cqsa.StorageError, match=f"scratch: cannot reserve .* {advice}"):
        cqsa.attention(**arguments, memory=memory)


@pytest.mark.parametrize(
    ("code", "advice"), [(errno.ENOSPC, "a directory with room"), (errno.EIO, "another directory")]
)
@pytest.mark.parametrize(("owner", "call"), [(tempfile, "TemporaryFile"), (host, "write_at")], ids=["create", "write"])
def test_the_advice_for_sorted_rows_depends_on_the_cause(tmp_path, monkeypatch, owner, call, code, advice):
    def fail(*arguments, **keywords):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(owner, call, fail)
    with pytest.raises(cqsa.StorageError, match=f"Choose {advice}"):
        ScratchFile(str(tmp_path)).write(X, 0)


def test_a_resumed_job_compares_again_before_it_reserves_states(disk):
    options = cqsa.Options(cover="cqs", chunks=3, lanes=3, scratch="small", durable=True)
    np.save("x.npy", X)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*["x.npy"] * 3, out="out.h5", options=replace(options, max_time=1e-9))
    disk.free_bytes["small"] = 1000
    disk.reserved.clear()
    with pytest.raises(cqsa.StorageError, match="scratch: cannot reserve"):
        cqsa.resume("out.h5")
    assert disk.reserved == []
    disk.free_bytes.clear()
    np.testing.assert_allclose(cqsa.resume("out.h5")[...], cqsa.attention(X, X, X), atol=1e-5)


@pytest.mark.parametrize("kind", [pytest.param("map", marks=needs_linux("sparse files")), "contiguous", "chunked"])
def test_an_array_of_the_caller_needs_only_the_space_that_it_lacks(disk, kind):
    with h5py.File("small/out.h5", "w") as file:
        if kind == "map":
            out = np.lib.format.open_memmap("small/out.npy", "w+", X.dtype, X.shape)
        else:
            out = file.create_dataset("out", X.shape, X.dtype, chunks=(500, 16) if kind == "chunked" else None)
        disk.free_bytes["small"] = 1000
        with pytest.raises(cqsa.StorageError, match="cannot be allocated"):
            cqsa.attention(X, X, X, out=out, **CALL)
        assert disk.reserved == []
        out[...] = 1
        cqsa.attention(X, X, X, out=out, **CALL)
        np.testing.assert_allclose(out[...], cqsa.attention(X, X, X, **CALL), atol=1e-5)


def test_arrays_of_the_caller_are_refused_before_the_first_of_several_passes(disk):
    with h5py.File("small/out.h5", "w") as file:
        out = tuple(file.create_dataset(name, X.shape, X.dtype) for name in ("dq", "dk", "dv"))
        disk.free_bytes["small"] = 1000
        with pytest.raises(cqsa.StorageError, match="cannot be allocated"):
            cqsa.attention_backward(X, X, X, X, out=out, options=cqsa.Options(scratch="."), **CALL)
    assert disk.reserved == []


def test_temporary_copies_of_points_and_of_sorted_rows_are_refused(disk):
    disk.free_bytes["small"] = X.nbytes - 1
    with pytest.raises(cqsa.StorageError, match="scratch: small has no room"):
        copy_of(HostSource(X, Layout("nd"), "x"), "float32", "x", room_bytes=0, scratch="small")
    with pytest.raises(cqsa.StorageError, match="scratch: small has no room"):
        next(permuted([], len(X), X[0].nbytes, room_bytes=1000, file=ScratchFile("small")))


def test_random_inputs_in_chunks_are_refused(disk):
    disk.free_bytes["small"] = 100_000
    with pytest.raises(cqsa.StorageError, match="cannot be allocated"):
        make_inputs("small/qkv.h5", InputSpec(tokens=3000, chunk_tokens=256))
    assert os.listdir("small") == []


def test_the_copy_of_a_dask_array_is_refused(disk):
    lazy = pytest.importorskip("dask.array").from_array(X)
    pytest.importorskip("zarr")
    disk.free_bytes["small"] = 1000
    with pytest.raises(cqsa.StorageError, match="cannot be allocated"):
        Copies().place_of(lazy, "q", Request(out="small/out.h5"))
    assert os.listdir("small") == []


@pytest.mark.parametrize("report", ["zeros", "error"])
@pytest.mark.parametrize("name", ["out.h5", "out.zarr"])
def test_a_disk_that_does_not_report_its_space_is_written(disk, monkeypatch, report, name):
    zeros = shutil.disk_usage(".")._make([0, 0, 0])

    def disk_usage(folder):
        if report == "error":
            raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
        return zeros

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    np.savez_compressed("x.npz", x=X)
    out = cqsa.attention("x.npz", X, X, out=name, options=cqsa.Options(durable=True, chunks=3), **CALL)
    np.testing.assert_allclose(out[...], cqsa.attention(X, X, X, **CALL), atol=1e-5)
