"""A short tour of every operation, file format and command: the heart of the README's ``pytest``."""

import shlex

import h5py
import mrcfile
import netCDF4
import nibabel
import numpy as np
import pytest
import tifffile
import zarr
from safetensors.numpy import save_file
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.cli.parser import build_parser

Q, K, V = np.random.default_rng(0).standard_normal((3, 2, 200, 16), dtype="float32")
WEIGHT = K[0, :16] / 4
CPU = {"device": "cpu"}
OPERATIONS = {
    "attention": (Q, K, V),
    "statistics": (Q, K, V),
    "log_sum_exp": (Q, K),
    "attention_backward": (Q, K, V, V),
    "column_sums": (Q, K),
    "top_k": (Q, K, 5),
    "linear_attention": (Q, K, V),
    "linear": (Q, WEIGHT),
    "feed_forward": (Q, WEIGHT, WEIGHT),
    "layer_norm": (Q,),
    "rms_norm": (Q,),
    "rotary": (Q,),
    "map_rows": (np.tanh, Q),
}


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def softmax_attention(q, k, v):
    weights = np.exp(q.astype("float64") @ k.swapaxes(1, 2) / np.sqrt(q.shape[2]))
    return weights / weights.sum(axis=2, keepdims=True) @ v


def test_the_tour_has_every_operation():
    assert OPERATIONS.keys() == {name for name in cqsa.__all__ if hasattr(getattr(cqsa, name), "request")}


@pytest.mark.parametrize("name", OPERATIONS)
def test_an_operation_agrees_with_its_reference(name):
    operation = getattr(cqsa, name)
    result = operation(*OPERATIONS[name], **CPU)
    assert cqsa.verify(result, operation, *OPERATIONS[name]).passed


def write_hdf5():
    with h5py.File("q.h5", "w") as file:
        file["q"] = Q


def write_compressed_hdf5():
    with h5py.File("q.h5", "w") as file:
        file.create_dataset("q", data=Q, chunks=(1, 64, 16), compression="gzip")


def write_netcdf():
    with netCDF4.Dataset("q.nc", "w") as file:
        axes = [file.createDimension(*axis) for axis in zip(("head", "token", "feature"), Q.shape, strict=True)]
        file.createVariable("q", Q.dtype, axes)[:] = Q


INPUT_FORMATS = {
    "HDF5": ("q.h5:/q", write_hdf5),
    "compressed HDF5": ("q.h5:/q", write_compressed_hdf5),
    "netCDF-4": ("q.nc:/q", write_netcdf),
    "npy": ("q.npy", lambda: np.save("q.npy", Q)),
    "npz": ("q.npz:q", lambda: np.savez("q.npz", q=Q)),
    "safetensors": ("q.safetensors:q", lambda: save_file({"q": Q}, "q.safetensors")),
    "Zarr": ("q.zarr/q", lambda: zarr.create_array("q.zarr", name="q", data=Q)),
    "raw": ("q.bin:2x200x16:float32", lambda: Q.tofile("q.bin")),
}


@pytest.mark.parametrize(("name", "write"), INPUT_FORMATS.values(), ids=INPUT_FORMATS)
def test_an_input_format_is_read(name, write):
    write()
    np.testing.assert_allclose(cqsa.attention(name, K, V, **CPU), softmax_attention(Q, K, V), atol=1e-5)


IMAGE_FORMATS = {
    "NIfTI": ("q.nii", lambda: nibabel.save(nibabel.Nifti1Image(Q, np.eye(4)), "q.nii")),
    "MRC": ("q.mrc", lambda: mrcfile.write("q.mrc", Q)),
    "TIFF": ("q.tif", lambda: tifffile.imwrite("q.tif", Q)),
}


@pytest.mark.parametrize(("name", "write"), IMAGE_FORMATS.values(), ids=IMAGE_FORMATS)
def test_an_image_format_is_converted(name, write, capsys):
    write()
    outcome = run_command(capsys, "convert", name, "-o", "q.h5")
    assert outcome.code == 0, outcome
    np.testing.assert_array_equal(cqsa.open("q.h5:/image")[...], Q, strict=True)


@pytest.mark.parametrize("extension", ["h5", "npy", "safetensors", "zarr"])
def test_an_output_format_is_written(extension):
    out = cqsa.attention(Q, K, V, out=f"out.{extension}", **CPU)
    np.testing.assert_allclose(out[...], softmax_attention(Q, K, V), atol=1e-5)


JOB = "attend qkv.h5 -o out.h5 --device cpu --memory 64MiB"
PREPARE = f"{JOB} --prepare --lanes 2 --chunks 7"
# For each command: the lines that lead up to it, its own line, and a line that checks its result.
COMMANDS = {
    "attend": (JOB, "verify out.h5"),
    "resume": (PREPARE, "resume out.h5", "verify out.h5"),
    "lane": (PREPARE, "lane out.h5", "lane out.h5", "verify out.h5"),
    "submit": (PREPARE, "submit out.h5 --slurm --tasks 2"),
    "status": (PREPARE, "status out.h5"),
    "plan": ("plan qkv.h5 --device cpu",),
    "verify": (JOB, "verify out.h5 --rows 16"),
    "compare": (JOB, JOB.replace("out.h5", "again.h5"), "compare out.h5 again.h5"),
    "make": ("make other.h5 --tokens 100", "info other.h5"),
    "info": ("info qkv.h5",),
    "convert": ("convert qkv.h5 -o copy.h5", "compare copy.h5:/q qkv.h5:/q"),
    "demo": ("demo",),
    "plot": (f"{JOB} --trace trace.json", "plot trace.json -o trace.png"),
    "doctor": ("doctor",),
    "tune": ("tune qkv.h5 --device cpu --memory 64MiB",),
    "completion": ("completion bash",),
    "log-sum-exp": ("log-sum-exp qkv.h5 -o out.h5 --device cpu", "verify out.h5"),
    "backward": ("backward qkv.h5 --grad-output qkv.h5:/v -o out.h5 --device cpu", "verify out.h5"),
    "column-sums": ("column-sums qkv.h5 -o out.h5 --device cpu", "verify out.h5"),
    "linear-attention": ("linear-attention qkv.h5 -o out.h5 --device cpu", "verify out.h5"),
    "top-k": ("top-k qkv.h5 --count 5 -o out.h5 --device cpu", "verify out.h5"),
}


def test_the_tour_has_every_command():
    assert COMMANDS.keys() == build_parser().commands.keys()


@pytest.mark.parametrize("command", COMMANDS)
def test_a_command_succeeds(command, capsys):
    for line in ("make qkv.h5 --tokens 1000 --head-dim 16", *COMMANDS[command]):
        outcome = run_command(capsys, *shlex.split(line))
        assert outcome.code == 0, f"cqsa {line}: {outcome}"
