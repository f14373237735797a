"""Every kind of input and output passes the checks that other packages may use for theirs."""

from __future__ import annotations

import itertools
from collections.abc import Callable

import h5py
import numpy as np
import pytest
import safetensors.numpy
from support.cases.storage_files import write_array
from test_flat import FORMS
from test_sliced import xarray_of, zarr_of

from cqsa_arrays.testing import check_input, check_output

numbers = itertools.count()
WITHOUT_BFLOAT16 = ("float16", "float32", "float64")


def _in_hdf5(**options: object) -> Callable[[np.ndarray], str]:
    def save(array: np.ndarray) -> str:
        path = f"{next(numbers)}.h5"
        with h5py.File(path, "w") as file:
            write_array(file, "x", array, **options)
        return f"{path}:/x"

    return save


def _in_form(form: str) -> Callable[[np.ndarray], str]:
    write, name = FORMS[form]

    def save(array: np.ndarray) -> str:
        from pathlib import Path

        path = Path(f"{next(numbers)}.{form.partition(' ')[0]}")
        write(path, array)
        return str(path) + name.format(shape="x".join(map(str, array.shape)), dtype=array.dtype.name)

    return save


def _mapped(array: np.ndarray) -> np.memmap:
    made = np.memmap(f"{next(numbers)}.bin", array.dtype, "w+", shape=array.shape)
    made[...] = array
    return made


INPUTS: dict[str, tuple[Callable, tuple[str, ...]]] = {
    "NumPy": (lambda array: array, (*WITHOUT_BFLOAT16, "bfloat16")),
    "memory map": (_mapped, (*WITHOUT_BFLOAT16, "bfloat16")),
    "HDF5": (_in_hdf5(), (*WITHOUT_BFLOAT16, "bfloat16")),
    "HDF5 in chunks": (_in_hdf5(chunks=True, compression="gzip"), (*WITHOUT_BFLOAT16, "bfloat16")),
    "npy": (_in_form("npy"), (*WITHOUT_BFLOAT16, "bfloat16")),
    "safetensors": (_in_form("safetensors"), WITHOUT_BFLOAT16),  # its library writes no others from NumPy
    "raw": (_in_form("raw after a header"), (*WITHOUT_BFLOAT16, "bfloat16")),
    "zarr": (zarr_of, WITHOUT_BFLOAT16),
    "xarray": (xarray_of, WITHOUT_BFLOAT16),
}


@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=pytest.mark.slow if kind == "zarr" else ()) for kind in INPUTS]
)
def test_inputs(kind, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    save, dtypes = INPUTS[kind]
    check_input(save, dtypes=dtypes)


def _load_hdf5(path: str) -> np.ndarray:
    with h5py.File(path) as file:
        return file["out"][...]


OUTPUTS = {
    "out.h5": _load_hdf5,
    "out.npy": np.load,
    "out.safetensors": lambda path: safetensors.numpy.load_file(path)["out"],
}


@pytest.mark.parametrize("name", OUTPUTS)
def test_outputs(name, tmp_path) -> None:
    check_output(tmp_path / name, OUTPUTS[name])


def test_what_is_wrong_is_said() -> None:
    with pytest.raises(AssertionError, match="float32 in layout nd: the elements of"):
        check_input(lambda array: array + np.float32(1), layouts=["nd"], dtypes=["float32"])
    with pytest.raises(AssertionError, match="the shape is"):
        check_input(lambda array: array[1:], layouts=["nd"], dtypes=["float32"])
    with pytest.raises(AssertionError, match="the type is float64"):
        check_input(lambda array: array.astype("f8"), layouts=["nd"], dtypes=["float32"])
