"""Calls on patches agree with plain NumPy, and their results keep the grid."""

import operator
import pickle
from collections import Counter
from itertools import permutations

import dask.array as da
import h5py
import netCDF4
import numpy as np
import pytest
import xarray as xr
import zarr
from scipy.special import logsumexp
from support.cases.patch_cases import (
    gaussian_scores,
    near_pairs,
    nonlocal_means,
    random_patches,
    rows_by_numpy,
    weighted_means,
)

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.masking.diagonals import diagonals_of

SCORE = cqsa.gaussian(1.5)


@pytest.fixture(autouse=True)
def in_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def volume_of(*shape):
    return np.random.default_rng(0).random(shape)


def denoise(array, *, axes=None, **arguments):
    rows = cqsa.patches(array, 3, axes=axes)
    values = cqsa.patches(array, 1, axes=axes)
    return cqsa.attention(rows, rows, values, score=SCORE, mask=cqsa.grid_window(rows.grid, 2), **arguments)


def smallest_budget(operation, *arrays, **arguments):
    with pytest.raises(cqsa.BudgetError) as refusal:
        operation(*arrays, memory=1, **arguments)
    return refusal.value.needed_bytes


@pytest.mark.parametrize("seed", range(4))
def test_random_calls(seed):
    rng = np.random.default_rng(seed)
    reached = Counter()
    for number in range(16):
        case = random_patches(rng, lengths=(1, 2, 4, 7, 11), sizes=(1, 3, 3, 5), max_elements=12_000)
        if np.prod(case.grid) > 1400:
            continue
        array = rng.random(case.shape).astype(rng.choice(["f4", "f8"]))
        values = rng.standard_normal(case.shape).astype(array.dtype)
        radius = int(rng.choice([0, 1, 2, 9]))
        wraps = [edge == "wrap" for edge in case.edges]
        mask = cqsa.grid_window(case.grid, radius, edges=["wrap" if wrap else "clip" for wrap in wraps])
        shown = near_pairs(case.grid, radius, wraps)
        value_rows = rows_by_numpy(values, 1, case.axes)
        if rng.random() < 0.5:  # NaN behind a mask
            sea = rng.random(case.grid) < 0.7
            sea.flat[0] = True
            mask = mask & cqsa.patches(sea.astype(rng.choice(["bool", "u1"])), 1)
            shown = shown & sea.ravel()
            np.moveaxis(values, case.axes, range(len(case.axes)))[~sea] = np.nan
            reached["mask"] += 1
        bandwidth = 0.4 * (np.prod(case.size) * np.prod(case.channels)) ** 0.5
        scores = gaussian_scores(rows_by_numpy(array, **case.arguments), bandwidth, shown)
        arguments = {"mask": mask, "score": cqsa.gaussian(bandwidth), "device": "cpu"}
        if rng.random() < 0.3:
            bias = rng.standard_normal(case.grid).astype(array.dtype)
            arguments["bias"] = cqsa.patches(bias, 1)
            scores = scores + bias.ravel()
            reached["bias"] += 1
        stored = array
        if rng.random() < 0.5:
            with h5py.File(f"{number}.h5", "w") as file:
                file.create_dataset("x", data=array, chunks=tuple(int(rng.integers(1, n + 1)) for n in case.shape))
            stored = f"{number}.h5:/x"
            reached["chunks"] += 1
        rows = cqsa.patches(stored, **case.arguments)
        cells = cqsa.patches(values, 1, axes=case.axes)
        arguments["options"] = cqsa.Options(kernel="numba" if rng.random() < 0.2 else "auto")
        if rng.random() < 0.5:
            arguments["memory"] = smallest_budget(cqsa.attention, rows, rows, cells, **arguments)
            reached["smallest budget"] += 1

        out = cqsa.attention(rows, rows, cells, **arguments)

        assert (out.shape, out.dtype) == (case.grid + case.channels, array.dtype), case
        tolerance = 2e-5 if array.dtype == "f4" else 1e-12
        expected = weighted_means(scores, value_rows, empty=np.nan)
        np.testing.assert_allclose(out.reshape(expected.shape), expected, atol=tolerance, err_msg=str(case))
        assert cqsa.verify(out, rows, rows, cells, rows=8, **arguments).passed
        arguments.pop("memory", None)
        lse = cqsa.log_sum_exp(rows, rows, **arguments)
        np.testing.assert_allclose(lse, logsumexp(scores, axis=1).reshape(case.grid), atol=tolerance, strict=False)
        assert lse.shape == case.grid
        del arguments["options"]
        best, indices = cqsa.top_k(rows, rows, 2, **arguments)
        assert best.shape == indices.shape == (*case.grid, 2)
        np.testing.assert_allclose(best[..., 0].ravel(), scores.max(axis=1), atol=tolerance)
        chosen = np.take_along_axis(scores, indices.reshape(-1, 2), axis=1)
        np.testing.assert_allclose(np.where(indices < 0, -np.inf, chosen.reshape(best.shape)), best, atol=tolerance)
    assert len(reached) == 4, reached


def test_the_axes_after_the_grid():
    image = volume_of(3, 6, 7)
    rows = cqsa.patches(image, 3, axes=(1, 2))
    for values, shape in [
        (cqsa.patches(image, 1, axes=(1, 2)), (6, 7, 3)),
        (cqsa.patches(image[0], 1), (6, 7)),
        (rows, (6, 7, 27)),
        (np.ones((42, 5)), (6, 7, 5)),
        (np.ones(42), (6, 7, 1)),
    ]:
        assert cqsa.attention(rows, rows, values).shape == shape
    assert cqsa.attention(np.ones((4, 27)), rows, cqsa.patches(image[0], 1)).shape == (4, 1)
    assert cqsa.attention(rows, np.ones((4, 27)), np.ones((4, 2))).shape == (6, 7, 2)
    maps = cqsa.patches(image, 1, axes=0)
    assert cqsa.attention(maps, maps, maps).shape == image.shape


def test_integers_are_computed_in_float64_unless_a_dtype_is_given():
    image = (volume_of(9, 8) * 5).astype("u2")
    out = denoise(image)
    assert out.dtype == "f8"
    np.testing.assert_allclose(out, nonlocal_means(image, 3, 2, 1.5), atol=1e-12)
    rows = cqsa.patches(image, 3, dtype="float32")
    assert cqsa.attention(rows, rows, rows).dtype == "f4"


def labelled_field():
    coordinates = {
        "time": np.datetime64("2001-01-01", "ns") + np.arange(5) * np.timedelta64(1, "D"),
        "lat": [50.0, 40.0, 30.0, 20.0],
        "lon": np.arange(6) * 60.0,
        "area": (("lat", "lon"), volume_of(4, 6)),
        "height": 2.0,
    }
    return xr.DataArray(volume_of(5, 4, 6), coordinates, ("time", "lat", "lon"), name="t")


@pytest.mark.parametrize("out", [None, "out.nc", "out.h5", "out.zarr"])
@pytest.mark.parametrize(
    ("axes", "order"),
    [(None, ("time", "lat", "lon")), ("time", ("time", "lat", "lon")), (("lat", "lon"), ("lat", "lon", "time"))],
)
def test_names_and_coordinates_are_kept(out, axes, order):
    field = labelled_field()
    field.to_netcdf("field.nc")
    numbers = None if axes is None else field.get_axis_num(axes)
    expected = field.transpose(*order).copy(data=denoise(field.values, axes=numbers))
    if out is None:
        xr.testing.assert_allclose(denoise(field, axes=axes), expected)
        return
    denoise("field.nc:/t", axes=axes, out=out)
    reading = {"engine": "zarr"} if out.endswith("zarr") else {"engine": "netcdf4"}
    with xr.open_dataset(out, **reading) as file:
        xr.testing.assert_allclose(file["out"], expected)
        assert file["lse"].dims == order[: 3 if axes is None else len(np.atleast_1d(axes))]
        assert "layout" not in file["out"].attrs | file["lse"].attrs
    assert cqsa.verify(out).passed


@pytest.mark.parametrize("out", ["out.h5", "out.nc", "out.zarr", "out.npy", "out.safetensors"])
def test_an_output_is_a_grid_and_an_input_of_patches(out):
    volume = volume_of(4, 9, 8)
    np.save("volume.npy", volume)
    result = denoise("volume.npy", out=out)
    expected = nonlocal_means(volume, 3, 2, 1.5)
    np.testing.assert_allclose(result, expected, atol=1e-12)
    assert cqsa.open(f"{out}:/lse").shape == volume.shape
    assert cqsa.verify(out, rows=None).passed
    np.testing.assert_allclose(denoise(f"{out}:/out"), nonlocal_means(expected, 3, 2, 1.5), atol=1e-12)


def test_top_k_and_log_sum_exp_in_files():
    labelled_field().to_netcdf("field.nc")
    rows = cqsa.patches("field.nc:/t", 3)
    arguments = {"score": SCORE, "mask": cqsa.grid_window(rows.grid, 1)}
    _, indices = cqsa.top_k(rows, rows, 3, out="best.nc", **arguments)
    np.testing.assert_array_equal(indices[..., 0], np.arange(120).reshape(rows.grid))
    assert cqsa.log_sum_exp(rows, rows, out="lse.nc", **arguments).shape == rows.grid
    with xr.open_dataset("best.nc") as file:
        assert file["scores"].dims[:3] == ("time", "lat", "lon")
        xr.testing.assert_equal(file["area"], labelled_field()["area"])
    assert cqsa.verify("best.nc").passed
    assert cqsa.verify("lse.nc").passed


@pytest.mark.parametrize("axes", [None, (0, 1), (0,)])
@pytest.mark.parametrize("kind", ["numpy", "view", "map", "h5py", "chunks", "netcdf", "zarr"])
def test_out_takes_the_grid(kind, axes):
    volume = volume_of(30, 11, 13)
    expected = denoise(volume, axes=axes)
    with h5py.File("out.h5", "w") as file, netCDF4.Dataset("out.nc", "w") as netcdf:
        names = [netcdf.createDimension(name, n).name for name, n in zip("zyx", (None, 11, 13), strict=True)]
        out = {
            "numpy": lambda: np.empty(volume.shape),
            "view": lambda: np.empty((13, 32, 11)).transpose(1, 2, 0)[1:-1],
            "map": lambda: np.lib.format.open_memmap("out.npy", "w+", "f8", volume.shape),
            "h5py": lambda: file.create_dataset("x", volume.shape, "f8"),
            "chunks": lambda: file.create_dataset("x", volume.shape, "f8", chunks=(7, 4, 5), compression="gzip"),
            "netcdf": lambda: netcdf.createVariable("clean", "f8", names),
            "zarr": lambda: zarr.create_array("out.zarr", shape=volume.shape, dtype="f8", chunks=(8, 8, 8)),
        }[kind]()
        assert denoise(volume, axes=axes, out=out, options=cqsa.Options(chunks=7)) is out
        np.testing.assert_allclose(out[...], expected, atol=1e-12)


def test_out_is_never_the_array_of_the_patches():
    volume = volume_of(5, 6)
    with h5py.File("x.h5", "w") as file:
        film = file.create_dataset("film", data=volume_of(2, 3, 2, 2, 3))
        with pytest.raises(cqsa.ArgumentError, match="never overwritten"):
            denoise(da.from_array(film), out=film)
        for array in (volume, file.create_dataset("x", data=volume), volume_of(2, 3, 2, 2, 3).T):
            with pytest.raises(cqsa.ArgumentError, match="never overwritten"):
                denoise(array, out=array)
    with pytest.raises(cqsa.ArgumentError, match="input"):
        denoise("x.h5:/x", out="x.h5", options=cqsa.Options(overwrite=True))


def test_a_result_of_five_axes_needs_an_array_or_hdf5():
    film = volume_of(3, 2, 4, 3, 2)
    np.testing.assert_allclose(denoise(film), nonlocal_means(film, 3, 2, 1.5), atol=1e-12)
    with pytest.raises(cqsa.ArgumentError, match="at most 4 dimensions"):
        denoise(film, out="out.npy")


@pytest.mark.parametrize("chunks", [None, 7])
@pytest.mark.parametrize("edges", ["clip", "wrap"])
@pytest.mark.parametrize(("shape", "inner_radius"), [((5, 9, 20), 0), ((700,), 1)])
def test_a_window_without_its_centre_runs_along_the_diagonals(shape, inner_radius, edges, chunks):
    volume = volume_of(*shape)
    rows = cqsa.patches(volume, 3)
    mask = cqsa.grid_window(shape, 3, edges=edges) & ~cqsa.grid_window(shape, inner_radius, edges=edges)
    assert diagonals_of(mask) is not None
    out = cqsa.log_sum_exp(rows, rows, score=SCORE, mask=mask, options=cqsa.Options(chunks=chunks))
    wraps = edges == "wrap"
    shown = near_pairs(shape, 3, wraps) & ~near_pairs(shape, inner_radius, wraps)
    expected = logsumexp(gaussian_scores(rows_by_numpy(volume, 3), 1.5, shown), axis=1)
    np.testing.assert_allclose(out.ravel(), expected, atol=1e-12)


def test_an_inverted_mask_of_patches():
    image = volume_of(6, 7)
    land = image > 0.8
    rows = cqsa.patches(image, 3)
    out = cqsa.attention(rows, rows, cqsa.patches(image, 1), score=SCORE, mask=~cqsa.patches(land, 1))
    expected = weighted_means(gaussian_scores(rows_by_numpy(image, 3), 1.5, ~land.ravel()), image.reshape(-1, 1))
    np.testing.assert_allclose(out.reshape(-1, 1), expected, atol=1e-12)


@pytest.mark.parametrize("combine", [operator.and_, operator.or_])
@pytest.mark.parametrize("kind", [np.asarray, list])
def test_patches_hide_keys_on_both_sides_of_an_operator(combine, kind):
    image = volume_of(6, 7)
    sea = cqsa.patches(image < 0.6, 1)
    is_even = np.arange(42) % 2 == 0
    rows = cqsa.patches(image, 3)
    scores = gaussian_scores(rows_by_numpy(image, 3), 1.5, combine(is_even, image.ravel() < 0.6))
    for mask in (combine(kind(is_even), sea), combine(sea, kind(is_even))):
        out = cqsa.log_sum_exp(rows, rows, score=SCORE, mask=mask)
        np.testing.assert_allclose(out.ravel(), logsumexp(scores, axis=1), atol=1e-12)
    np.testing.assert_array_equal(np.ones(9) - np.sqrt(rows), 1 - np.sqrt(rows_by_numpy(image, 3)))


@pytest.mark.parametrize(
    ("argument", "spelling"),
    [
        ("mask", lambda cells: np.isfinite(cells)),
        ("mask", lambda cells: ~np.isnan(cells)),
        ("mask", lambda cells: np.greater(cells, 0.5) & cqsa.grid_window((6, 7), 1)),
        ("mask", lambda cells: cqsa.patches(np.ones((6, 7), bool), 1) | np.isfinite(cells)),
        ("bias", lambda cells: np.log(cells)),
        ("bias", lambda cells: np.modf(cells)[0]),
        ("bias", lambda cells: (0.5 * np.log(cells)).astype("f4")),
        ("bias", lambda cells: cqsa.alibi(1) + np.log(cells)),
    ],
)
@pytest.mark.parametrize("operation", [cqsa.log_sum_exp, cqsa.column_sums])
def test_a_ufunc_of_patches_is_refused_as_a_mask_or_bias(operation, argument, spelling):
    image = volume_of(6, 7)
    rows = rows_by_numpy(image, 3)
    with pytest.raises(cqsa.ArgumentError, match=rf"{argument}: .*ufunc on patches.*For the keys.*For the queries"):
        operation(rows, rows, score=SCORE, **{argument: spelling(cqsa.patches(image, 1))})


def test_a_ufunc_of_patches_is_an_ordinary_array_in_other_uses():
    image = volume_of(6, 7)
    rows = cqsa.patches(image, 3)
    cells = cqsa.patches(image, 1)
    column = np.log(cells)
    plain = np.log(image).reshape(-1, 1)
    for change in (np.transpose, np.ravel, np.asarray, np.zeros_like, lambda x: x.reshape(-1, 1), lambda x: x + x.T):
        expected = cqsa.log_sum_exp(rows, rows, bias=change(plain))
        np.testing.assert_array_equal(cqsa.log_sum_exp(rows, rows, bias=change(column)), expected)
    np.testing.assert_array_equal(cqsa.attention(column, column, column), cqsa.attention(plain, plain, plain))
    assert type(cqsa.attention(column, column, column)) is np.ndarray
    assert (repr(column), pickle.dumps(column)) == (repr(plain), pickle.dumps(plain))
    assert (type(column.sum()), column.sum()) == (np.float64, plain.sum())
    assert np.log(cells, out=plain) is plain


IMAGE = np.ones((6, 4))
ROWS = cqsa.patches(IMAGE, 3)
CELLS = cqsa.patches(IMAGE, 1)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"v": IMAGE}, r"v: .*shape \(6, 4\).*Pass cqsa.patches\(v, 1\)"),
        ({"v": cqsa.patches(IMAGE.T, 1)}, r"v: .*grid 4 x 6.*6 x 4"),
        ({"mask": cqsa.grid_window((4, 6), 1)}, r"mask: .*4 x 6.*Pass cqsa.grid_window\(\(6, 4\), radius\)"),
        ({"mask": cqsa.grid_window((6, 5), 1)}, r"Pass cqsa.grid_window\(\(6, 4\), radius\)"),
        ({"mask": cqsa.grid_window((4, 6), 1) & cqsa.causal()}, r"Pass cqsa.grid_window\(\(6, 4\), radius\)"),
        ({"mask": ~cqsa.grid_window((4, 6), 1)}, r"Pass cqsa.grid_window\(\(6, 4\), radius\)"),
        ({"mask": IMAGE > 0}, r"Pass cqsa.patches\(mask, 1\)"),
        ({"bias": IMAGE}, r"Pass cqsa.patches\(bias, 1\)"),
        ({"mask": cqsa.patches(IMAGE.T > 0, 1)}, r"mask: .*grid 4 x 6"),
        ({"mask": cqsa.patches(IMAGE[0] > 0, 1)}, r"np.broadcast_to\(array, \(6, 4\)\)"),
        ({"bias": ROWS}, "size 1 without channels"),
        ({"mask": CELLS}, "booleans"),
        ({"q": IMAGE}, "head_dim"),
        ({"q": cqsa.patches(IMAGE > 0, 3)}, "Make the patches with dtype"),
        ({"out": np.empty((24, 1))}, r"\(6, 4\), with the axes of the grid"),
    ],
)
def test_mistakes_say_what_to_write(arguments, message):
    with pytest.raises(cqsa.ArgumentError, match=message):
        cqsa.attention(**{"q": ROWS, "k": ROWS, "v": CELLS, **arguments})


@pytest.mark.parametrize(
    "call",
    [
        lambda: cqsa.statistics(ROWS, ROWS, CELLS),
        lambda: cqsa.attention_backward(ROWS, ROWS, CELLS, IMAGE),
        lambda: cqsa.column_sums(ROWS, ROWS),
        lambda: cqsa.linear_attention(ROWS, ROWS, CELLS),
        lambda: cqsa.linear(ROWS, np.ones((2, 9))),
        lambda: cqsa.kernel_matrix(ROWS, score=SCORE) @ np.ones(24),
        lambda: cqsa.map_rows(np.sin, ROWS),
    ],
)
def test_other_operations_refuse_patches(call):
    with pytest.raises(cqsa.ArgumentError, match=r"does not take patches. Only attention, log_sum_exp and top_k do"):
        call()


@pytest.mark.parametrize("argument", ["mask", "bias"])
def test_the_remedy_for_refused_patches_still_applies_to_the_keys(argument):
    rows = rows_by_numpy(volume_of(6, 4), 3)
    cells = volume_of(6, 4) < 0.5 if argument == "mask" else volume_of(6, 4)
    of_keys = cqsa.patches(cells, 1)
    with pytest.raises(cqsa.ArgumentError, match=rf"pass np\.ravel\({argument}\)"):
        cqsa.column_sums(rows, rows, **{argument: of_keys})
    np.testing.assert_array_equal(np.ravel(of_keys), cells.ravel(), strict=True)


def test_grids_are_compared_by_their_labels(caplog):
    field = labelled_field()
    rows = cqsa.patches(field, 3)
    cqsa.attention(rows, rows, cqsa.patches(field + 1, 1))
    assert not caplog.messages
    with pytest.raises(cqsa.ArgumentError, match=r"v: .*labels \[20.0.*reindex"):
        cqsa.attention(rows, rows, cqsa.patches(field[:, ::-1], 1))
    square = field[0, :, :4]
    pixels = cqsa.patches(square, 1)
    with pytest.raises(cqsa.ArgumentError, match=r"mask: .*\('lon', 'lat'\).*Transpose"):
        cqsa.attention(pixels, pixels, pixels, mask=cqsa.patches(square.T > 0, 1))
    field[:, ::-1].to_netcdf("reversed.nc")
    with netCDF4.Dataset("reversed.nc", "a") as file:
        with pytest.raises(cqsa.ArgumentError, match=r"out: its labels \[20.0.*same order"):
            denoise(field, out=file["t"])
        denoise(field[:, ::-1], out=file["t"])
        np.testing.assert_allclose(file["t"][:], denoise(field)[:, ::-1], atol=1e-6)


@pytest.mark.parametrize("in_files", [False, True])
def test_channels_are_compared_by_their_labels(in_files, caplog):
    def maps(field, name):
        if in_files:
            field.to_netcdf(name)
        return cqsa.patches(f"{name}:/t" if in_files else field, 1, axes="time")

    field = labelled_field()
    keys = maps(field, "k.nc")
    cqsa.top_k(maps(field[3:], "later.nc"), keys, 1)
    assert not caplog.messages
    with pytest.raises(cqsa.ArgumentError, match=r"q: .*labels \[20.0.*channel by channel"):
        cqsa.top_k(maps(field[:, ::-1], "reversed.nc"), keys, 1)
    with pytest.raises(cqsa.ArgumentError, match=r"q: the axes of its channels are \('lon', 'lat'\).*Transpose"):
        cqsa.top_k(maps(field.transpose("time", "lon", "lat"), "transposed.nc"), keys, 1)
    caplog.set_level("INFO", "cqsa_arrays")
    cqsa.top_k(maps(field.assign_coords(lat=field.lat - 100), "south.nc"), keys, 1)
    assert "q has the labels [-50.0" in caplog.text


def test_the_labels_of_queries_count_only_under_a_window(caplog):
    field = labelled_field()
    keys = cqsa.patches(field, 3)
    window = cqsa.grid_window(keys.grid, 1)
    cqsa.log_sum_exp(cqsa.patches(field.assign_coords(lat=field.lat - 100), 3), keys, mask=window)
    rolled = cqsa.patches(field.roll(lon=2, roll_coords=True), 3)
    cqsa.log_sum_exp(rolled, keys)
    assert not caplog.messages
    with pytest.raises(cqsa.ArgumentError, match="q: its labels"):
        cqsa.log_sum_exp(rolled, keys, mask=window)


def test_mirrored_or_transposed_patches_are_refused(caplog):
    field = labelled_field()
    field.to_netcdf("field.nc")
    keys = cqsa.patches("field.nc:/t", 3)
    cqsa.top_k(cqsa.patches(field[2:, 1:], 3), keys, 1)
    cqsa.top_k(cqsa.patches(field[:, ::-1], 1), cqsa.patches(field, 1), 1)
    cqsa.top_k(cqsa.patches(field[::-1], (1, 3, 3)), cqsa.patches(field, (1, 3, 3)), 1)
    assert not caplog.messages
    mirrored = field[:, :0:-1]
    with pytest.raises(cqsa.ArgumentError, match=r"'lat' run in opposite directions.*\.values"):
        cqsa.top_k(cqsa.patches(mirrored, 3), keys, 1)
    with pytest.raises(cqsa.ArgumentError, match=r"q: it has the dimensions \('time', 'lon', 'lat'\)"):
        cqsa.top_k(cqsa.patches(field.transpose("time", "lon", "lat"), 3), keys, 1)
    expected = cqsa.log_sum_exp(cqsa.patches(mirrored.values, 3), cqsa.patches(field.values, 3))
    np.testing.assert_array_equal(cqsa.log_sum_exp(cqsa.patches(mirrored.values, 3), keys), expected)


def test_channel_axes_of_length_one_do_not_change_the_pairing(caplog):
    field = labelled_field()
    forms = [field, field.expand_dims("level", 1), field.expand_dims("level", 3)]
    expected = cqsa.log_sum_exp(*[cqsa.patches(field, 1, axes="time")] * 2)
    for q, k in permutations(forms, 2):
        keys = cqsa.patches(k, 1, axes="time")
        np.testing.assert_array_equal(cqsa.log_sum_exp(cqsa.patches(q, 1, axes="time"), keys), expected)
        with pytest.raises(cqsa.ArgumentError, match=r"q: .*labels \[20.0"):
            cqsa.log_sum_exp(cqsa.patches(q.isel(lat=slice(None, None, -1)), 1, axes="time"), keys)
    flat = xr.DataArray(field.values.reshape(len(field), -1), dims=("time", "lon"))
    np.testing.assert_array_equal(cqsa.log_sum_exp(flat, keys), expected)
    assert not caplog.messages


def test_channels_are_compared_with_the_labels_of_plain_vectors():
    series = labelled_field()[:, :, 0]
    rows = cqsa.patches(series, 1, axes="time")
    assert cqsa.log_sum_exp(series, rows).shape == (5,)
    for q, k in [(rows, series[:, ::-1]), (series[:, ::-1], rows)]:
        with pytest.raises(cqsa.ArgumentError, match="channel by channel"):
            cqsa.log_sum_exp(q, k)


def test_missing_values_are_explained(caplog):
    field = labelled_field()
    field[2, 1, 1] = np.nan
    field.to_netcdf("field.nc", encoding={"t": {"_FillValue": -999.0}})
    assert np.isnan(denoise("field.nc:/t")).any()
    assert "field.nc:/t has" in caplog.text
