"""A .nc output is an ordinary netCDF file, as netCDF4, both engines of xarray, ncdump, nccopy and NCO see it."""

import shutil
import subprocess
from collections import Counter

import h5py
import netCDF4
import numpy as np
import pytest
import xarray
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.storage.writing.amend import attribute_patch

pytestmark = pytest.mark.filterwarnings("ignore:.*Zarr (V3|format 3) specification")
ENGINES = ["netcdf4", "h5netcdf"]
OUTS = ["out.h5", "out.nc", "out.zarr"]
needs_tools = pytest.mark.skipif(
    not all(map(shutil.which, ("ncdump", "nccopy", "ncks"))), reason="needs netCDF's programs and NCO"
)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def field(dims=("time", "y", "x"), shape=(6, 3, 4), **coordinates):
    return xarray.DataArray(np.random.default_rng(0).standard_normal(shape), coordinates, dims, name="x_in")


def load(path, engine="netcdf4", **options):
    return xarray.load_dataset(path, engine="zarr" if path.endswith(".zarr") else engine, **options)


def by_name(data, path="in.nc"):
    (data.to_zarr if path.endswith(".zarr") else data.to_netcdf)(path)
    return f"{path}:/{data.name}"


def smooth(x, out=None, **options):
    return cqsa.attention(x, x, x, out=out, **options)


def run(*command):
    done = subprocess.run(command, capture_output=True, encoding="utf-8", check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(params=[False, True], ids=["plain", "durable"])
def sea(request):
    """Smooth temperatures into out.nc. The second site is on land, and the third record has no depth."""
    time = "time", np.arange(6.0) * 100, {"units": "days since 2006-01-01", "calendar": "360_day", "comment": ""}
    depth = "time", [1, 2, np.nan, 4, 5, 6], {"long_name": "Tiefe unter Zürich", "-odd": "no name of netCDF"}
    data = field(("time", "site"), (6, 3), time=time, depth=depth, height=2.0)
    data[:, 1] = np.nan
    days = by_name(data.time.rename("day").drop_vars("depth"))
    np.save("v.npy", data)
    options = cqsa.Options(durable=request.param)
    cqsa.attention(days, days, "v.npy", score=cqsa.gaussian(90), out="named.nc", options=options)
    cqsa.attention(data.time, data.time, data, score=cqsa.gaussian(90), out="out.nc", options=options)
    return load("out.nc")


def test_texts_are_characters_and_gaps_are_declared(sea):
    with h5py.File("out.nc") as file:
        for node in (file, *file.values()):
            types = [node.attrs.get_id(name).get_type() for name in node.attrs]
            assert not any(kind.is_variable_str() for kind in types if isinstance(kind, h5py.h5t.TypeStringID))
    with netCDF4.Dataset("out.nc") as file:
        assert np.ma.getmaskarray(file["out"][:]).tolist() == [[False, True, False]] * 6
        assert np.ma.getmaskarray(file["depth"][:]).tolist() == [False, False, True, False, False, False]
        assert "_FillValue" not in file["time"].ncattrs()  # CF allows none in the coordinate of a dimension
    assert sea.depth.attrs == {"long_name": "Tiefe unter Zürich"}
    xarray.testing.assert_identical(load("out.nc", "h5netcdf").out, sea.out)
    assert cqsa.open("out.nc").out.stored.offset is not None  # it can still be mapped
    assert cqsa.verify("named.nc").passed


@pytest.mark.parametrize("engine", ENGINES)
def test_missing_times_are_declared(engine):
    times = np.array(["2021-01-01T00:00:00.000000001", "NaT", "1900-01-01"], "M8[ns]")
    smooth(field(("obs", "x"), (3, 2), time=("obs", times)), "out.nc")
    with netCDF4.Dataset("out.nc") as file:
        assert file["time"][:].mask.tolist() == [False, True, False]
    np.testing.assert_array_equal(load("out.nc", engine).time, times)


def test_a_gathered_coordinate_names_no_dimension_that_the_output_lacks():
    land = "land", [3, 7, 8], {"compress": "lat lon", "long_name": "land points"}
    smooth(by_name(field(("time", "land"), (6, 3), land=land)), "out.nc")
    assert load("out.nc").land.attrs == {"long_name": "land points"}


def test_a_pattern_recognises_a_result_among_its_matches():
    for number in range(2):
        by_name(field(("time", "x"), (6, 3)).rename("out"), f"part-{number}.nc")
    smooth("part-*.nc:/out", "part-result.nc")
    with pytest.raises(cqsa.ArgumentError, match="a result that was computed from other parts"):
        smooth("part-*.nc:/out")


def test_a_conversion_has_dimensions_and_says_that_it_lacks_the_labels(capsys):
    data = field(time=np.arange(6))
    assert (
        "without the dimension names and coordinates" in run_command(capsys, "convert", by_name(data), "-o", "c.nc").err
    )
    for engine in ENGINES:
        copy = load("c.nc", engine).x_in
        assert copy.dims == ("head", "token", "value_dim")
        np.testing.assert_array_equal(copy, data)


def test_an_hdf5_output_keeps_the_types_of_its_attributes():
    smooth(field(time=("time", np.arange(6), {"units": "s"})), "out.h5")
    with h5py.File("out.h5") as file:
        texts = file.attrs["creator"], file["out"].attrs["layout"], file["time"].attrs["units"]
        assert all(type(text) is str for text in texts)
        assert "_FillValue" not in file["out"].attrs


@pytest.mark.parametrize(("out", "kind"), [("out.nc", np.bytes_), ("out.h5", str)])
def test_a_later_version_amends_attributes_in_their_form(out, kind):
    smooth(field(), out)
    for versions in (["1.0"], ["1.0", "1.1"]):
        patch = attribute_patch(out, {"creator": "cqsa_arrays 1.1", "versions": versions})
        with open(out, "r+b") as file:
            for position, data in patch:
                file.seek(position)
                file.write(data)
    with h5py.File(out) as file:
        assert type(file.attrs["creator"]) is type(file.attrs["versions"]) is kind
    assert load(out).versions == '["1.0", "1.1"]'


@pytest.mark.parametrize("engines", [ENGINES, ENGINES[::-1]], ids=" then ".join)
@pytest.mark.parametrize("x", [field(time=np.arange(6)), field().values], ids=["labelled", "plain"])
def test_variables_and_dimensions_can_be_added(engines, x):
    smooth(x, "out.nc")
    expected = load("out.nc")
    for length, engine in enumerate(engines, 7):
        dims = (f"level_{engine}", expected.out.dims[0])
        extra = xarray.Dataset({engine: (dims, np.ones((length, 6)))}, {dims[0]: np.arange(length)})
        extra.to_netcdf("out.nc", mode="a", engine=engine)
        expected = expected.merge(extra)
        for reader in ENGINES:
            xarray.testing.assert_equal(load("out.nc", reader), expected)


@pytest.mark.parametrize("name", ["out", "lse", "depth", "time", "height"])
def test_variables_can_be_renamed(sea, name):
    with netCDF4.Dataset("out.nc", "a") as file:
        file.renameVariable(name, "renamed")
        file["renamed"].note = "added"
        file.renameAttribute("creator", "source")
    for engine in ENGINES:
        renamed = load("out.nc", engine)["renamed"]
        assert renamed.note == "added"
        xarray.testing.assert_equal(renamed.variable.to_base_variable(), sea[name].variable.to_base_variable())


@needs_tools
def test_the_programs_of_netcdf_read_and_copy_it(sea):
    text = run("ncdump", "out.nc")
    assert "string " not in text
    assert "depth = 1, 2, _, 4, 5, 6" in text
    for kind in ("classic", "nc4", "nc7"):
        run("nccopy", "-k", kind, "out.nc", f"{kind}.nc")
        xarray.testing.assert_equal(load(f"{kind}.nc"), sea)
    run("nccopy", "-d1", "named.nc", "packed.nc")
    assert cqsa.verify("packed.nc").passed


@needs_tools
def test_nco_selects_dates_and_edits_it(sea):
    run("ncks", "-d", "time,2006-02-01,2007-01-01", "out.nc", "year.nc")
    xarray.testing.assert_equal(load("year.nc"), sea.isel(time=slice(1, 4)))
    run("ncatted", "-a", "_FillValue,out,m,d,1e20", "out.nc", "marked.nc")  # NCO does no arithmetic with NaN
    run("ncwa", "-a", "site", "-v", "out", "marked.nc", "mean.nc")
    np.testing.assert_allclose(load("mean.nc").out, sea.out.mean("site"))
    run("ncrename", "-v", "out,sst", "-d", "site,station", "out.nc")
    run("ncks", "-A", "-v", "out", "mean.nc", "out.nc")
    xarray.testing.assert_equal(load("out.nc").sst, sea.out.rename(site="station"))


@needs_tools
def test_a_layout_lapses_when_nco_permutes_the_dimensions():
    smooth(field(), "out.nc", layout="nhd")
    run("ncpdq", "-a", "y,time", "out.nc", "turned.nc")
    assert cqsa.open("turned.nc").out.layout.name == "hnd"


# Changes to an output of (time, y, x) in the layout nhd, each with the new layout and whether a warning is due.
CHANGES = {
    "none": (lambda out: out, "nhd", False),
    "selected": (lambda out: out[:3], "nhd", False),
    "renamed": (lambda out: out.rename(time="t", y="lat", x="lon"), "nhd", False),
    "transposed": (lambda out: out.transpose("y", "time", "x"), "hnd", True),
    "selected and transposed": (lambda out: out[:3].transpose("y", "time", "x"), "hnd", True),
    "renamed and transposed": (lambda out: out.rename(time="t", y="lat", x="lon").T, "hnd", True),
    "one axis less": (lambda out: out[:, 0], "nd", False),
    "one axis more": (lambda out: out.expand_dims("run"), "bhnd", False),
    "set by the user": (lambda out: out.expand_dims("run").assign_attrs(layout="bnhd"), "bnhd", False),
    "all set by the user": (lambda out: out.T.drop_attrs().assign_attrs(layout="nhd"), "nhd", False),
    "a foreign record": (lambda out: out.T.assign_attrs(layout="nhd", cqsa_layout="survey"), "nhd", False),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("out", OUTS)
def test_our_layout_holds_only_for_the_axes_that_it_was_written_for(out, change, caplog):
    edit, layout, warns = CHANGES[change]
    assert smooth(field(), out, layout="nhd").layout.name == "nhd"
    name = by_name(edit(load(out).out).drop_encoding(), "copy.zarr" if out.endswith(".zarr") else "copy.nc")
    assert cqsa.open(name).layout.name == layout
    assert ("was transposed after" in caplog.text) == warns


@pytest.mark.parametrize(
    ("order", "names"), [(("time", "x", "y"), {}), (("x", "y", "time"), {}), (("time", "x", "y"), {"time": "t"})]
)
@pytest.mark.parametrize("out", OUTS)
def test_a_transposed_output_needs_a_layout_if_other_tokens_would_be_read(out, names, order):
    smooth(field(), out, layout="nhd")
    turned = load(out).out.transpose(*order).rename(names)
    name = by_name(turned.drop_encoding(), "copy.zarr" if out.endswith(".zarr") else "copy.nc")
    expected = cqsa.attention(*[turned.values] * 3, layout="nhd")
    for given in (name, cqsa.open(name), cqsa.open([name])):
        with pytest.raises(cqsa.ArgumentError, match=r"was transposed after.*pass layout"):
            cqsa.attention(given, given, given)
        np.testing.assert_allclose(cqsa.attention(given, given, given, layout="nhd"), expected, atol=1e-5)
    np.testing.assert_allclose(cqsa.attention(*[cqsa.open(name, layout="nhd")] * 3), expected, atol=1e-5)
    # Its elements need no layout.
    np.testing.assert_array_equal(cqsa.open(name)[...], turned.values)
    assert cqsa.compare(name, turned.values).passed


@pytest.mark.parametrize("out", ["out.nc", "out.zarr"])
def test_a_user_may_set_the_same_layout_for_other_axes(out, caplog):
    smooth(field(), out, layout="nhd")
    turned = load(out).out.transpose("time", "x", "y").assign_attrs(layout="nhd")
    assert cqsa.open(by_name(turned.drop_encoding())).layout.name == "nhd"
    assert not caplog.text


def test_the_layout_of_an_unnamed_output_lapses_too():
    smooth(field().values, "out.h5", layout="nhd")
    out = load("out.h5").out
    assert cqsa.open(by_name(out, "same.nc")).layout.name == "nhd"
    assert cqsa.open(by_name(out.T, "turned.nc")).layout.name == "hnd"
    with h5py.File("turned.nc") as file:
        np.testing.assert_allclose(smooth(file["out"].astype("f8")), smooth(out.T.values))


@pytest.mark.parametrize("labels", [None, [5.0, 15, 25], ["top", "middle", "bottom"]], ids=str)
@pytest.mark.parametrize("out", OUTS)
def test_a_dimension_may_have_the_name_of_an_input(out, labels, caplog):
    data = field(("q", "k"), (6, 3), q=np.arange(6), depth=("k", [1, 2, 3]), **({"k": labels} if labels else {}))
    smooth(by_name(data), out)
    xarray.testing.assert_allclose(load(out).out, smooth(data))
    np.testing.assert_allclose(cqsa.open(out).out, smooth(data))
    assert not caplog.text


@pytest.mark.parametrize(
    ("name", "in_file"),
    [("out", "out_v"), ("lse", "lse_v"), ("m/s", "value_dim"), ("x ", "value_dim")],
)
def test_a_dimension_that_the_file_cannot_name_is_renamed_alone(name, in_file, caplog):
    data = field(("time", name), (6, 3), time=np.arange(6)).assign_coords(
        {name: [1, 2, 3], "depth": ((name,), [4, 5, 6])}
    )
    smooth(data, "out.nc")
    xarray.testing.assert_allclose(load("out.nc").out, smooth(data).rename({name: in_file}))
    assert caplog.messages == [f"the output cannot have a dimension named {name!r}, so it is renamed to {in_file!r}"]


@pytest.mark.parametrize("out", OUTS)
def test_values_label_their_axes_if_the_queries_have_no_names(out, caplog):
    cell = ("y", "x"), np.arange(12).reshape(3, 4)
    v = field(("y", "time", "x"), (3, 6, 4), y=[1, 2, 3], time=np.arange(6), x=list("abcd"), cell=cell, height=2.0)
    cqsa.attention(v.values, v.values, by_name(v), out=out)
    result = load(out)
    assert (result.out.dims, result.lse.dims) == (("y", "token", "x"), ("y", "token"))
    xarray.testing.assert_equal(result.coords.to_dataset(), v.drop_vars("time").coords.to_dataset())
    assert not caplog.text


@pytest.mark.parametrize("has_labelled_queries", [False, True])
def test_values_that_are_read_in_another_order_give_no_labels_on_that_axis(has_labelled_queries, caplog):
    k = field(("y", "time", "x"), (3, 6, 4), y=[1, 2, 3])
    v = k.assign_coords(area=("y", [10, 20, 30]))[::-1]
    cqsa.attention(k if has_labelled_queries else k.values, k, v, out="out.nc")
    assert set(load("out.nc").coords) == ({"y"} if has_labelled_queries else set())
    assert "lacks the coordinate 'area': v has its labels in another order" in caplog.text


def random_input(rng, name, sizes, labels):
    """Return an array with some of the ``labels`` of its dimensions, and coordinates of one to three axes."""
    data = xarray.DataArray(rng.standard_normal(tuple(sizes.values())), dims=tuple(sizes), name=name)
    data = data.assign_coords({dim: labels[dim] for dim in sizes if rng.random() < 0.8})
    for rank in (1, 2, 2, 3):
        dims = tuple(map(str, rng.permutation(list(sizes))[:rank]))
        data.coords["_".join((name, *dims))] = dims, rng.random([sizes[dim] for dim in dims])
    return data


def test_random_coordinates_are_kept_exactly_if_all_their_dimensions_apply():
    rng = np.random.default_rng(0)
    reached = Counter()
    for case in range(24):
        sizes = {"y": 3, "time": 5, "x": 4}
        labels = {dim: np.arange(length) for dim, length in sizes.items()}
        other = rng.choice(["none", "time", "x"])  # the dimension on which v has other labels
        q = random_input(rng, "a", sizes, labels)
        v = random_input(rng, "b", sizes, {dim: index + 10 * (dim == other) for dim, index in labels.items()})
        both = set(q.indexes) & set(v.indexes)
        applying = {"a": {"y", "time"}, "b": {"y", "x"}}
        if other != "x" or "x" not in both:
            applying["a"].add("x")
        if other != "time" and "time" in both:
            applying["b"].add("time")
        given = [by_name(x, f"{x.name}{case}.nc") if case % 2 else x for x in (q, v)]
        out = f"{case}{OUTS[case % 3]}"
        cqsa.attention(given[0], v.values, given[1], out=out)
        result = load(out, ENGINES[case % 4 // 2]).out
        for x in (q, v):
            for name in x.coords.keys() - set(sizes):
                applies = applying[x.name].issuperset(x[name].dims)
                assert (name in result.coords) == applies, (case, name)
                assert not applies or result[name].variable.equals(x[name].variable)
                reached[x.name, x[name].ndim, applies] += 1
    assert len(reached) >= 11, reached
