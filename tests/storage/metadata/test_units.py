"""Points and bandwidths have one unit, and a netCDF dimension without data is no input."""

import logging
import pickle

import dask.array
import h5py
import netCDF4
import numpy as np
import pandas as pd
import pytest
import xarray
import zarr
from support.wrappers import BATCHES, Forwarding, Holder, X, subclass

import cqsa_arrays as cqsa
from cqsa_arrays.cli.main import main
from cqsa_arrays.storage.metadata.quantities import agreement, stated_unit

SCORE = cqsa.gaussian(0.5)


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    caplog.set_level(logging.WARNING)


@pytest.mark.parametrize(
    ("unit", "other", "of_points", "of_bandwidth"),
    [
        ("km", "m", "different", "different"),
        ("Mm", "mm", "different", "different"),
        ("Kilometres", "meters", "different", "different"),
        ("m", "s", "different", "different"),
        ("degrees_east", "radian", "different", "different"),
        ("m s-1", "km/h", "different", "different"),
        ("m2", "m", "different", "different"),
        ("hPa", "Pa", "different", "different"),
        ("V", "mV", "different", "different"),
        ("MW", "mW", "different", "different"),
        ("Jy", "mJy", "different", "different"),
        ("millivolts", "V", "different", "different"),
        ("mol m-3", "mmol/m3", "different", "different"),
        ("mW m-2 sr-1", "W sr-1 m-2", "different", "different"),
        ("mg/l", "ug/L", "different", "different"),
        ("ppmv", "ppb", "different", "different"),
        ("V", "W", "unknown", "unknown"),
        ("uV", "\u00b5V", "unknown", "unknown"),
        ("mV", "millivolt", "unknown", "unknown"),
        ("mg/L", "ug/mL", "unknown", "unknown"),
        ("Psu", "psu", "unknown", "unknown"),
        ("m asl", "m msl", "unknown", "unknown"),
        ("m amsl", "m msl", "unknown", "unknown"),
        ("mum", "um", "unknown", "unknown"),
        ("ppm", "ppmv", "unknown", "unknown"),
        ("ppt", "permille", "unknown", "unknown"),
        ("m", "meters", "unknown", "unknown"),
        ("hPa", "mbar", "unknown", "unknown"),
        ("m/s", "m s**-1", "unknown", "unknown"),
        ("degrees_north", "degrees_east", "unknown", "unknown"),
        ("degrees K", "K", "unknown", "unknown"),
        ("px", "mm", "unknown", "unknown"),
        ("degC", "K", "different", "same"),
        ("delta_degree_Celsius", "degree_Celsius", "unknown", "same"),
        ("days", "days since 2000-01-01", "unknown", "same"),
        ("hours since 2000-01-01", "days since 2000-01-01", "different", "different"),
        ("days since 2000-01-02", "days since 2000-01-01", "different", "same"),
        ("day since 2000-01-01T01:30:00+01:30", "days since 2000-1-1", "same", "same"),
        ("days since 1999-12-31 23:00:00 -1:00", "days since 2000-1-1 0:0:0.0", "same", "same"),
        ("days since the start", "days since 2000-01-01", "different", "same"),
        ("%", "1", "different", "different"),
        ("m/km", "dimensionless", "different", "different"),
        ("1", "km", "same", "same"),
        ("km, s", "m, s", "different", "different"),
        ("meters, s", "m, s", "unknown", "unknown"),
        (None, "km", "same", "same"),
    ],
)
def test_units_in_text(unit, other, of_points, of_bandwidth):
    for pair in ((unit, other), (other, unit)):
        assert (agreement(*pair).value, agreement(*pair, is_length=True).value) == (of_points, of_bandwidth)


def test_any_unit_with_another_prefix_is_refused():
    volts = xarray.DataArray(np.ones((4, 1)), attrs={"units": "V"})
    with pytest.raises(cqsa.ArgumentError, match="'V', but k has 'mV'"):
        cqsa.top_k(volts, volts.assign_attrs(units="mV"), 1, score=SCORE)
    widths = cqsa.table(xarray.DataArray(np.ones(4), attrs={"units": "mV2"}))
    with pytest.raises(cqsa.ArgumentError, match="a table of the function has the unit 'mV2'"):
        cqsa.top_k(volts, volts, 1, score=lambda squared_distance, key: -squared_distance / widths[key])


def test_calendars():
    def unit(calendar, year=2000):
        return stated_unit({"units": f"days since {year}-01-01", "calendar": calendar})

    assert agreement(unit("standard"), unit("proleptic_gregorian")).value == "same"
    assert agreement(unit("standard"), unit("noleap")).value == "different"
    assert agreement(unit("365_day"), unit("noleap")).value == "same"
    assert agreement(unit("noleap", 2001), unit("noleap")).value == "different"


@pytest.mark.parametrize(("module", "name"), [("astropy.units", "Unit"), ("pint", "Unit")])
def test_a_library_decides_about_its_own_units(module, name):
    unit = getattr(pytest.importorskip(module), name)
    pairs = [("liter", "dm**3"), ("liter", "m**3"), ("liter", "T"), ("km/s", "km")]
    assert [agreement(unit(a), unit(b)).value for a, b in pairs] == ["same", "different", "different", "different"]


def in_hdf5(values, unit):
    name = f"{unit}{values.ndim}"
    with h5py.File(f"{name}.h5", "w") as file:
        file.create_dataset("x", data=values).attrs["units"] = np.bytes_(unit)
    return f"{name}.h5:/x"


def in_zarr(values, unit):
    zarr.create_array(f"{unit}{values.ndim}.zarr", data=values, attributes={"units": unit}, overwrite=True)
    return f"{unit}{values.ndim}.zarr"


def in_pandas(values, unit):
    frame = pd.DataFrame(values) if values.ndim == 2 else pd.Series(values)
    frame.attrs["units"] = unit
    return frame


CARRIERS = {
    "subclass": lambda values, unit: subclass(values, unit=unit),
    "forwarding": Forwarding,
    "holder": lambda values, unit: Holder(values, units=unit),
    "xarray": lambda values, unit: xarray.DataArray(values, attrs={"units": unit}),
    "pandas": in_pandas,
    "hdf5": in_hdf5,
    "zarr": in_zarr,
    "open zarr": lambda values, unit: zarr.open_array(in_zarr(values, unit)),
    "astropy": lambda values, unit: pytest.importorskip("astropy.units").Quantity(values, unit),
    "pint": lambda values, unit: pytest.importorskip("pint").Quantity(values, unit),
}


@pytest.mark.parametrize("carrier", CARRIERS)
def test_each_carrier_of_a_unit(carrier, caplog):
    make = CARRIERS[carrier]
    widths = np.full(4, 0.5)
    km, m = make(X, "km"), make(X, "m")
    expected = cqsa.attention(X, X, X, score=SCORE)
    for q, bandwidth in ((km, make(widths, "km")), (km, 0.5), (X, 0.5)) * 2:  # the second time from the cache
        np.testing.assert_allclose(cqsa.attention(q, km, m, score=cqsa.gaussian(bandwidth)), expected)
    np.testing.assert_allclose(cqsa.attention(m, km, m), cqsa.attention(X, X, X))
    assert not caplog.text
    with pytest.raises(cqsa.ArgumentError, match=r"^q: it has the unit 'm\w*', but k has 'k\w+'"):
        cqsa.attention(m, km, X, score=SCORE)
    for q, k in ((X, km), (km, X)):
        with pytest.raises(cqsa.ArgumentError, match=r"^bandwidth: it has the unit 'm"):
            cqsa.attention(q, k, X, score=cqsa.laplacian(make(widths, "m")))


CALLS = {
    "log_sum_exp": lambda q, k: cqsa.log_sum_exp(q, k, score=SCORE),
    "statistics": lambda q, k: cqsa.statistics(q, k, X, score=SCORE),
    "plan": lambda q, k: cqsa.plan(q, k, X, score=SCORE),
    "top_k": lambda q, k: cqsa.top_k(q, k, 2, score=SCORE),
    "column_sums": lambda q, k: cqsa.column_sums(q, k, score=SCORE, out="out.h5"),
    "backward": lambda q, k: cqsa.attention_backward(q, k, X, X, score=SCORE),
    "verify": lambda q, k: cqsa.verify(X, q, k, X, score=SCORE),
    "formula": lambda q, k: cqsa.attention(q, k, X, score=lambda squared_distance: -squared_distance),
    "durable": lambda q, k: cqsa.attention(q, k, X, score=SCORE, out="out.h5", options=cqsa.Options(durable=True)),
    "rows": lambda q, k: cqsa.attention([subclass(row, unit=q.unit) for row in X], k, X, score=SCORE),
    "batches": lambda q, k: cqsa.log_sum_exp(*(subclass(BATCHES, unit=x.unit) for x in (q, k)), score=SCORE),
}


@pytest.mark.parametrize("name", CALLS)
def test_each_call_refuses_or_remarks_once(name, caplog):
    caplog.set_level(logging.INFO, "cqsa_arrays")
    with pytest.raises(cqsa.ArgumentError, match="it has the unit 'km'"):
        CALLS[name](subclass(X, unit="km"), subclass(X, unit="m"))
    CALLS[name](subclass(X, unit="meters"), subclass(X, unit="m"))
    assert caplog.text.count("q has the unit 'meters', and k has 'm'") == 1
    assert {record.levelname for record in caplog.records} == {"INFO"}


def test_a_score_keeps_its_unit_in_a_pickle_and_beside_labels():
    k = xarray.DataArray(X, {"axis": list("abcd")}, ("point", "axis"), attrs={"units": "km"})
    widths = xarray.DataArray(X[0], {"axis": list("dcba")}, attrs={"units": "m"})
    for score in (cqsa.gaussian(widths), pickle.loads(pickle.dumps(cqsa.gaussian(subclass(0.5, unit="m"))))):
        with pytest.raises(cqsa.ArgumentError, match=r"^bandwidth: it has the unit 'm'"):
            cqsa.log_sum_exp(k, k, score=score)


def test_a_table_in_another_unit_is_refused_with_advice_that_works():
    def call(widths):
        table = cqsa.table(widths)
        keys = subclass(X, unit="km")
        return cqsa.log_sum_exp(X, keys, score=lambda squared_distance, key: -squared_distance / table[key] ** 2 / 2)

    metres = np.full(len(X), 500.0)
    with pytest.raises(cqsa.ArgumentError, match=r"a table of the function has the unit 'm', but k has 'km'.*plain"):
        call(subclass(metres, unit="m"))
    np.testing.assert_allclose(call(metres / 1000), cqsa.log_sum_exp(X, X, score=SCORE))


@pytest.mark.parametrize("unit", ["m", "m**2", "m-2", "km", "km**2", "kilometres", "s", "%", "px"])
def test_a_constant_is_refused_in_another_unit_of_the_same_dimension(unit, caplog):
    def call(width):
        return cqsa.log_sum_exp(X, subclass(X, unit="km"), score=lambda squared_distance: -squared_distance / width)

    expected = call(2.0)
    if unit.startswith("m"):
        with pytest.raises(cqsa.ArgumentError, match="a constant of the function has the unit"):
            call(subclass(2.0, unit=unit))
    else:
        np.testing.assert_allclose(call(subclass(2.0, unit=unit)), expected)
    assert not caplog.text


@pytest.mark.parametrize("carrier", ["xarray", "hdf5", "astropy", "pint"])
def test_a_ratio_differs_only_from_its_fractions(carrier):
    make = CARRIERS[carrier]
    ratios = make(X, "" if carrier in ("astropy", "pint") else "1")
    with pytest.raises(cqsa.ArgumentError, match=r"^bandwidth: it has the unit '(%|percent)'"):
        cqsa.log_sum_exp(ratios, ratios, score=cqsa.gaussian(make(X[0], "percent")))
    cqsa.log_sum_exp(make(X, "km"), ratios, score=SCORE)
    with pytest.raises(cqsa.ArgumentError, match=r"^bandwidth: it has the unit 'm"):
        cqsa.log_sum_exp(make(X, "km"), ratios, score=cqsa.gaussian(make(X[0], "m")))


def test_dask_shows_the_unit_of_its_data_set():
    with h5py.File(in_hdf5(X, "m").removesuffix(":/x")) as file, pytest.raises(cqsa.ArgumentError, match="unit 'm'"):
        cqsa.log_sum_exp(dask.array.from_array(file["x"]), subclass(X, unit="km"), score=SCORE)


def test_the_remedy_for_times_works():
    dates = pd.date_range("2024-01-01", periods=40, freq="D")
    values = np.sin(np.arange(40.0))
    xarray.Dataset(coords={"time": dates}).to_netcdf("k.nc")
    xarray.Dataset(coords={"time": dates[10:20]}).to_netcdf("q.nc")
    with netCDF4.Dataset("q.nc") as file:
        for q in ("q.nc:/time", file["time"]):
            with pytest.raises(cqsa.ArgumentError, match=r"'days since 2024-01-11.*\(times.values - origin\)"):
                cqsa.attention(q, "k.nc:/time", values, score=SCORE)
    origin = np.datetime64("2024-01-01")
    q, k = ((xarray.load_dataset(name)["time"].values - origin) / np.timedelta64(1, "D") for name in ("q.nc", "k.nc"))
    expected = cqsa.attention(np.arange(10.0, 20), np.arange(40.0), values, score=SCORE)
    np.testing.assert_allclose(cqsa.attention(q, k, values, score=SCORE), expected)


def test_the_command_line_names_its_options(capsys):
    km, m, widths = in_hdf5(X, "km"), in_hdf5(X, "m"), in_hdf5(X[0], "m")
    for option, q, bandwidth in (("--q", m, "1"), ("--laplacian", km, widths)):
        assert main(["attend", "--q", q, "--k", km, "--v", m, "--laplacian", bandwidth, "-o", "out.h5"]) == 2
        assert f"{option}: it has the unit 'm', but k has 'km'" in capsys.readouterr().err


def test_convert_keeps_units(capsys):
    km, m = in_hdf5(X, "km"), in_hdf5(X, "m")
    assert main(["convert", "--q", m, "--k", km, "--v", m, "-o", "qkv.h5"]) == 0
    assert main(["attend", "qkv.h5", "--gaussian", "1", "-o", "out.h5"]) == 2
    assert "it has the unit 'm', but k has 'km'" in capsys.readouterr().err


def test_a_dimension_without_a_variable_is_refused_in_each_argument():
    xarray.Dataset({"y": ("time", X[:, 0])}).to_netcdf("x.nc")
    calls = [
        lambda time: cqsa.attention(time, X[:, 0], X, score=SCORE),
        lambda time: cqsa.attention(X, X, X, bias=time),
        cqsa.rms_norm,
        cqsa.segments,
        cqsa.table,
    ]
    with h5py.File("x.nc") as file:
        for time in ("x.nc:/time", file["time"]):
            for call in calls:
                with pytest.raises(cqsa.ArgumentError, match=r"x.nc:/time is a netCDF dimension .* np.arange\(12\)"):
                    call(time)
        for call in (*calls, lambda time: cqsa.compare(time, X[:, 0])):
            with pytest.raises(cqsa.ArgumentError, match="a netCDF dimension"):
                call(file["time"].astype("f8"))


def test_a_stored_call_that_took_prefixes_as_equal_is_refused(monkeypatch):
    q, k = (in_hdf5(np.ones((4, 1)), unit) for unit in ("V", "mV"))
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("cqsa_arrays.storage.metadata.quantities.differ_by_prefixes", lambda *units: False)
        cqsa.log_sum_exp(q, k, score=SCORE, out="done.h5")
        with pytest.raises(cqsa.JobStopped):
            cqsa.log_sum_exp(q, k, score=SCORE, out="out.h5", options=cqsa.Options(durable=True, max_time=0, lanes=2))
    with pytest.raises(cqsa.StorageError, match=r"'mV'.*Compute it again"):
        cqsa.verify("done.h5")
    with pytest.raises(cqsa.StorageError, match=r"'mV'.*restart=True"):
        cqsa.resume("out.h5")
