"""Use a file by name while another library holds its variables of strings. HDF5's issue 5359 may end this process.

python -m support.cases.held_strings "after a read"|"without a read" h5py|h5netcdf|netCDF4|xarray
"""

import io
import sys
from contextlib import redirect_stderr, redirect_stdout

import h5netcdf
import h5py
import netCDF4
import numpy as np
import pytest
import xarray

import cqsa_arrays as cqsa
from cqsa_arrays.cli import main
from cqsa_arrays.storage import describe

X = np.random.default_rng(0).normal(size=(6, 3))
STRINGS = ("station", "band", "owner", "unwritten", "bands/name")
STATIONS = ["a", "b", "c", "d", "?", "?"]


def write():
    with netCDF4.Dataset("x.nc", "w") as file:
        file.createDimension("station", None)
        file.createDimension("band", 3)
        file.createVariable("x", "f8", ("station", "band"))[:] = X
        file["x"].coordinates = "owner unwritten"
        file.createVariable("station", str, ("station",))[:] = np.array(list("abcdef"), object)
        file.createVariable("band", str, ("band",))[:] = np.array(["red", "green", "blue"], object)
        file.createVariable("owner", str, ("station",), fill_value="?")[:4] = np.array(STATIONS[:4], object)
        file.createVariable("unwritten", str, ("station",))
        file.createVariable("bands/name", str, ("band",))[:] = np.array(list("rgb"), object)
        file["band"].units = "m"


def hold(holder):
    if holder == "netCDF4":
        return netCDF4.Dataset("x.nc")
    if holder == "h5netcdf":
        return h5netcdf.File("x.nc", "r")
    if holder == "xarray":
        return xarray.open_dataset("x.nc", drop_variables=["owner", "unwritten"])
    file = h5py.File("x.nc")
    return {name: file[name] for name in ("x", *STRINGS)}


def read_through_another_handle():
    with h5py.File("x.nc") as file:
        for name in STRINGS:
            dataset = file[name]
            dataset.id.read(h5py.h5s.ALL, h5py.h5s.ALL, np.empty(dataset.shape, dataset.dtype))


def command(*words):
    printed = io.StringIO()
    with redirect_stdout(printed), redirect_stderr(printed):
        main(list(words))
    return printed.getvalue()


def check_description():
    rows = {row.name: row for row in describe("x.nc").datasets}
    assert (rows["/band"].kind, rows["/station"].kind) == ("contiguous", "chunked")
    assert "strings" in rows["/band"].note


def check_info():
    assert "/bands/name" in command("info", "x.nc")


REFUSED = (
    lambda strings: cqsa.attention(strings, X, X),
    lambda strings: cqsa.attention(X, X, strings),
    lambda strings: cqsa.attention(X, X, X, mask=strings),
    lambda strings: cqsa.attention(X, X, X, bias=strings),
    lambda strings: cqsa.linear(X, strings),
    lambda strings: cqsa.patches(strings, 3),
    lambda strings: cqsa.compare(strings, X[:, 0]),
    lambda strings: cqsa.compare(X[:, 0], strings),
    lambda strings: cqsa.verify(X, X, X, strings),
    lambda strings: cqsa.block_sparse(strings, 2),
    cqsa.segments,
    cqsa.lengths,
    cqsa.gaussian,
    cqsa.table,
)


def refusals(strings):
    def refusal(call):
        def check():
            with pytest.raises(cqsa.ArgumentError):
                call(strings)

        return check

    return [refusal(call) for call in REFUSED]


def check_conversion():
    assert "strings" in command("convert", "x.nc:/band", "--out", "converted.h5")


def check_call():
    np.testing.assert_allclose(cqsa.attention(*["x.nc:/x"] * 3), cqsa.attention(X, X, X))


def check_output():
    cqsa.attention(*["x.nc:/x"] * 3, out="out.h5")
    assert cqsa.verify("out.h5").passed
    with h5py.File("out.h5") as file:
        assert list(file["owner"].asstr()) == STATIONS
        assert list(file["unwritten"].asstr()) == [""] * 6
        assert list(file["band"].asstr()) == ["red", "green", "blue"]


def forbid_reads_of_strings():
    """Whether freed memory crashes a process is a matter of chance, so also watch the reads."""
    read = h5py.Dataset.__getitem__

    def read_numbers(dataset, *arguments, **keywords):
        assert dataset.dtype != object, dataset.name
        return read(dataset, *arguments, **keywords)

    h5py.Dataset.__getitem__ = read_numbers


def run(mode, holder):
    write()
    held = hold(holder)
    # h5netcdf keeps no dataset open by itself.
    beside = hold("h5py") if holder == "h5netcdf" else None  # noqa: F841
    checks = [check_description, check_info, check_conversion]
    for name in ("x.nc:/owner", "x.nc:/band", "x.nc:/band.T", "x*.nc:/station"):
        checks += refusals(name)
    if mode == "without a read":
        forbid_reads_of_strings()
        for check in checks:
            check()
        with h5py.File("x.nc") as file, h5netcdf.File("x.nc", "r") as variables:
            for strings in (file["band"], file["band"].asstr(), variables["band"]):
                for check in refusals(strings):
                    check()
        with h5py.File("x.nc") as file:
            assert [file[name].fillvalue for name in STRINGS] == [b"", b"", b"?", b"", b""]
        with xarray.open_dataset("x.nc", drop_variables=["owner", "unwritten"]) as dataset:
            np.testing.assert_array_equal(dataset["x"], X)
        return

    checks += refusals(held["band"])
    checks.append(lambda: cqsa.attention(held["x"], held["x"], X, out="open.h5"))
    for check in [*checks, check_call, check_output]:
        read_through_another_handle()
        check()
    for check in (check_call, check_description, check_call):
        check()


if __name__ == "__main__":
    run(*sys.argv[1:])
