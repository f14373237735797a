"""The warning about missing values advises what works. Each test follows the advice, and checks the values."""

import dask.array
import netCDF4
import numpy as np
import pandas
import pytest
import xarray
from support.command_line import run_command
from support.fresh_process import in_fresh_process
from support.peak import added_by, cache_kernels

import cqsa_arrays as cqsa
from cqsa_arrays.calls.advice import missing_values

TOKENS = 60
TIMES = np.arange(float(TOKENS))[:, None]
SCORE = cqsa.gaussian(3)

MASK = "To leave them out, hide their keys with a mask"
NO_KEY = "A query that then sees no key gets 0, or NaN with a score of distances"
UNEVEN = "The gaps in v differ from column to column, so one mask would also hide valid values, or all keys"
AS_HEADS = (
    "Make the columns heads: pass v with the shape (columns, keys, 1), broadcast q and k to (columns, tokens,"
    " dimensions), and pass a mask of the shape (columns, 1, keys) that is false in the gaps"
)
SHAPE = "The result then has the shape (columns, queries, 1)"
ONE_BY_ONE = "Pass one column of v at a time, and hide its own gaps with a mask"
QUERIES = "A mask of the keys does not help the queries with gaps: drop them, or replace their gaps with numbers"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    caplog.set_level("WARNING", "cqsa_arrays")  # an earlier command may have enabled notices of compiling


def normal(*shape):
    return np.random.default_rng(0).standard_normal(shape)


def with_gaps(values, index):
    values = values.copy()
    values[index] = np.nan
    return values


def stations(*leading):
    """Three columns, in which every token of every head has one gap."""
    values = normal(*leading, TOKENS, 3)
    column = np.random.default_rng(1).integers(3, size=(*leading, TOKENS, 1))
    return np.where(column == np.arange(3), np.nan, values)


def smoothed(q, k, v):
    """The weighted mean of the valid values of each column at the complete keys; NaN if there are none."""
    squares = ((q[..., :, None, :] - k[..., None, :, :]) ** 2).sum(axis=-1)
    weights = np.nan_to_num(np.exp(-squares / 18))
    totals = weights @ np.isfinite(v)
    return weights @ np.nan_to_num(v) / np.where(totals == 0, np.nan, totals)


def assert_right(actual, expected):
    np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-12, equal_nan=True)


def advice(caplog):
    """Return the sentences of advice in the only warning, and forget it."""
    [warning] = caplog.messages
    caplog.clear()
    return warning.split("). ", 1)[1].split(". ")


def in_file(values, fill=np.nan, path="x.nc"):
    xarray.DataArray(values, name="x").to_netcdf(path, encoding={"x": {"_FillValue": fill}})
    return f"{path}:/x"


def in_parts(values):
    in_file(values[:25], -999.0, "part-0.nc")
    in_file(values[25:], np.nan, "part-1.nc")
    return "part-*.nc:/x"


def in_zarr(values):
    xarray.DataArray(values, name="x").to_zarr("x.zarr", consolidated=False)
    return "x.zarr/x"


masked = np.ma.masked_invalid
FORMS = {
    "masked": masked,
    "Dask": lambda values: dask.array.from_array(masked(values), chunks=(7, 2)),
    "pandas": lambda values: pandas.DataFrame(values).astype("Float64"),
    "fill of NaN": in_file,
    "fill of -999": lambda values: in_file(values, -999.0),
    "transposed": lambda values: cqsa.open(in_file(values.T)).T,
    "parts": in_parts,
    "Zarr": in_zarr,
}
UNEVEN_GAPS = {
    "in every token": stations(),
    "in one column": with_gaps(normal(TOKENS, 3), np.s_[40:50, 2]),
    "after a common gap": with_gaps(with_gaps(normal(TOKENS, 3), 3), (59, 0)),
    "a whole column": with_gaps(normal(TOKENS, 3), np.s_[:, 1]),
}


def columns_as_heads(values):
    """Return the arguments that the advice asks for."""
    times = np.broadcast_to(TIMES, (3, TOKENS, 1))
    return {"q": times, "k": times, "v": values.T[:, :, None], "mask": np.isfinite(values).T[:, None, :]}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("gaps", UNEVEN_GAPS)
def test_gaps_that_differ_between_columns(gaps, form, caplog):
    values = UNEVEN_GAPS[gaps]
    cqsa.attention(TIMES, TIMES, FORMS[form](values), score=SCORE)
    assert advice(caplog) == [UNEVEN, AS_HEADS, SHAPE, NO_KEY]
    arguments = columns_as_heads(values)
    arguments["v"] = masked(arguments["v"])
    out = cqsa.attention(**arguments, score=SCORE)
    assert_right(out[:, :, 0].T, smoothed(TIMES, TIMES, values))
    assert not caplog.messages


def test_an_open_variable_of_netcdf(caplog):
    in_file(stations(), -999.0)
    with netCDF4.Dataset("x.nc") as file:
        cqsa.attention(TIMES, TIMES, file["x"], score=SCORE)
    assert advice(caplog) == [UNEVEN, AS_HEADS, SHAPE, NO_KEY]


def test_the_command(caplog, capsys):
    np.save("t.npy", TIMES)
    command = ["attend", "--q", "t.npy", "--k", "t.npy", "--gaussian", "3"]
    done = run_command(capsys, *command, "--v", in_file(stations(), -999.0), "-o", "spoiled.npy")
    assert AS_HEADS in done.err + caplog.text
    arguments = columns_as_heads(stations())
    np.save("t.npy", arguments["q"])
    np.save("mask.npy", arguments["mask"])
    run_command(capsys, *command, "--v", in_file(arguments["v"], -999.0, "v.nc"), "--mask", "mask.npy", "-o", "out.npy")
    assert_right(np.load("out.npy")[:, :, 0].T, smoothed(TIMES, TIMES, stations()))


@pytest.mark.parametrize("form", FORMS)
def test_gaps_in_all_columns_at_once(form, caplog):
    values = with_gaps(normal(TOKENS, 3), np.s_[20:30])
    given = FORMS[form](values)
    cqsa.attention(TIMES, TIMES, given, score=SCORE)
    assert advice(caplog) == [MASK, NO_KEY]
    out = cqsa.attention(TIMES, TIMES, given, score=SCORE, mask=np.isfinite(values).all(axis=1))
    assert_right(out, smoothed(TIMES, TIMES, values))


def test_an_uneven_gap_is_found_in_the_last_block(caplog):
    values = with_gaps(np.ones((100_000, 4)), 0)
    keys = np.zeros((100_000, 1))
    cqsa.attention(keys[:2], keys, in_file(with_gaps(values, (-1, 3))))
    assert advice(caplog)[0] == UNEVEN


def test_a_complete_key_is_found_in_the_last_block(caplog):
    keys = with_gaps(np.ones((100_000, 4)), np.s_[:-1, 0])
    cqsa.log_sum_exp(keys[-1:], in_file(keys))
    assert advice(caplog) == [MASK]


SHAPES = {(2,): " of the shape (heads, 1, keys)", (2, 2): " of the shape (batch, heads, 1, keys)"}


@pytest.mark.parametrize("leading", SHAPES)
def test_heads_whose_gaps_differ_between_columns(leading, caplog):
    values = stations(*leading)
    times = np.broadcast_to(TIMES, (*leading, TOKENS, 1))
    cqsa.attention(times, times, in_file(values), score=SCORE)
    assert advice(caplog) == [UNEVEN, ONE_BY_ONE + SHAPES[leading], NO_KEY]
    for column in np.split(values, 3, axis=-1):
        out = cqsa.attention(times, times, masked(column), score=SCORE, mask=np.isfinite(column).swapaxes(-1, -2))
        assert_right(out, smoothed(times, times, column))


@pytest.mark.parametrize("layout", ["hnd", "nhd"])
def test_gaps_that_differ_only_between_heads(layout, caplog):
    values = np.repeat(stations().T[:, :, None], 2, axis=2)
    times = np.broadcast_to(TIMES, (3, TOKENS, 1))
    axes = ["hnd".index(axis) for axis in layout]
    inputs = times.transpose(axes), times.transpose(axes), in_file(values.transpose(axes))
    cqsa.attention(*inputs, score=SCORE, layout=layout)
    assert advice(caplog) == [MASK + SHAPES[2,], NO_KEY]
    out = cqsa.attention(*inputs, score=SCORE, layout=layout, mask=np.isfinite(values).all(axis=-1)[:, None, :])
    assert_right(out.transpose(axes), smoothed(times, times, values))


@pytest.mark.parametrize("are_values_too", [False, True])
def test_a_gap_in_one_column_of_k_needs_only_a_mask(are_values_too, caplog):
    q = normal(5, 3)
    k = with_gaps(normal(TOKENS, 3), np.s_[20:30, 1])
    is_complete = np.isfinite(k).all(axis=1)
    name = in_file(k)
    v = name if are_values_too else normal(TOKENS, 2)
    cqsa.attention(q, name, v, score=SCORE)
    assert advice(caplog) == [MASK]
    out = cqsa.attention(q, name, v, score=SCORE, mask=is_complete)
    assert_right(out, smoothed(q, k, k if are_values_too else v))


def test_gaps_in_k_and_other_gaps_in_v(caplog):
    k = with_gaps(TIMES, 7)
    cqsa.attention(TIMES, masked(k), masked(stations()), score=SCORE)
    assert advice(caplog) == [UNEVEN, AS_HEADS, SHAPE, NO_KEY, "Each mask must also hide the keys with gaps in k"]
    arguments = columns_as_heads(stations())
    arguments["k"] = np.broadcast_to(k, (3, TOKENS, 1))
    arguments["mask"] &= np.isfinite(k[:, 0])
    assert_right(cqsa.attention(**arguments, score=SCORE)[:, :, 0].T, smoothed(TIMES, k, stations()))


def test_no_mask_is_advised_if_every_key_has_a_gap(caplog):
    x = with_gaps(normal(TOKENS, 3), np.s_[:, 2])
    name = in_file(x)
    cqsa.attention(name, name, name, score=SCORE)
    reason, remedy = advice(caplog)
    assert reason == "Every key has a gap in k, so a mask would hide them all"
    assert remedy.startswith("Drop the columns of q and k that have the most gaps")
    kept = masked(x[:, :2])
    assert_right(cqsa.attention(kept, kept, kept, score=SCORE), smoothed(x[:, :2], x[:, :2], x[:, :2]))


def test_no_mask_is_advised_if_all_values_are_missing(caplog):
    cqsa.attention(TIMES, TIMES, in_file(np.full((TOKENS, 3), np.nan)))
    assert advice(caplog) == ["All of v is missing, so no mask can help"]


def test_gaps_in_q_alone(caplog):
    cqsa.attention(masked(with_gaps(TIMES, 7)), TIMES, TIMES, score=SCORE)
    assert advice(caplog) == [QUERIES]


def test_the_same_gaps_in_q_k_and_v(caplog):
    x = with_gaps(normal(TOKENS, 3), (7, 1))
    name = in_file(x)
    cqsa.attention(name, name, name, score=SCORE)
    assert advice(caplog) == [MASK, QUERIES]
    is_complete = np.isfinite(x).all(axis=1)
    out = cqsa.attention(x[is_complete], name, name, score=SCORE, mask=is_complete)
    assert_right(out, smoothed(x[is_complete], x, x))
    assert not caplog.messages


def test_a_bias_with_a_gap_for_every_key(caplog):
    bias = masked(np.where(np.eye(TOKENS), np.nan, 0))
    values = normal(TOKENS, 1)
    cqsa.attention(TIMES, TIMES, values, score=SCORE, bias=bias)
    assert advice(caplog) == ["Replace the gaps in the bias with -inf to hide their pairs, or with 0 to keep them"]
    out = cqsa.attention(TIMES, TIMES, values, score=SCORE, bias=bias.filled(-np.inf))
    others = [smoothed(TIMES[[token]], TIMES, with_gaps(values, token))[0] for token in range(TOKENS)]
    assert_right(out, others)


def test_gaps_in_a_gradient(caplog):
    cqsa.attention_backward(TIMES, TIMES, TIMES, masked(with_gaps(TIMES, 7)))
    assert advice(caplog) == ["Replace the gaps in grad_output with numbers"]


@pytest.mark.parametrize("call", [cqsa.rms_norm, lambda x: cqsa.linear_attention(TIMES, TIMES, x)])
def test_no_mask_is_advised_to_an_operation_that_refuses_it(call, caplog):
    call(masked(stations()))
    assert advice(caplog) == ["Replace them with numbers"]


def test_the_channels_of_cells_cannot_become_heads(caplog):
    values = stations()
    cells = cqsa.patches(TIMES, 1, axes=(0,))
    cqsa.attention(cells, cells, cqsa.patches(values, 1, axes=(0,)), score=SCORE)
    assert advice(caplog) == [UNEVEN, ONE_BY_ONE, NO_KEY]
    column = values[:, :1]
    is_valid = cqsa.patches(np.isfinite(column[:, 0]), 1)
    out = cqsa.attention(cells, cells, cqsa.patches(column, 1, axes=(0,)), score=SCORE, mask=is_valid)
    assert_right(out, smoothed(TIMES, TIMES, column))


def peak_of_call(short, long):
    q = np.ones((8, 1), "f4")
    keys = np.ones((100_000, 1), "f4")
    cqsa.attention(q, keys[:1000], short, device="cpu")
    return added_by(cqsa.attention, q, keys, long, memory="8MiB", device="cpu")


@pytest.mark.slow
def test_choosing_the_advice_stays_in_the_budget(tmp_path):
    values = with_gaps(np.ones((100_000, 128), "f4"), -1)  # 49 MiB, all of which must be read
    short = in_file(values[-1000:], -999.0, tmp_path / "short.nc")
    long = in_file(values, -999.0, tmp_path / "long.nc")
    cache_kernels()
    assert in_fresh_process(peak_of_call, short, long, steady_heap=False) <= 8 << 20


def counts_with_gap():
    counts = np.arange(TOKENS * 3, dtype="int16").reshape(TOKENS, 3)
    counts[-1] = -999
    return xarray.DataArray(counts, dims=("time", "site"), name="x", attrs={"_FillValue": -999})


@pytest.mark.parametrize("role", ["k", "v"])
@pytest.mark.parametrize("is_stored", [False, True])
def test_gaps_in_integers_get_the_warning_and_its_advice(role, is_stored, caplog):
    counts = counts_with_gap()
    counts.to_zarr("x.zarr", consolidated=False)
    inputs = dict.fromkeys("qkv", normal(TOKENS, 3)) | {role: "x.zarr/x" if is_stored else counts}
    assert np.isnan(cqsa.attention(*inputs.values())).all()
    [message] = caplog.messages
    assert f"_FillValue = -999 in token {TOKENS - 1}" in message
    assert MASK in message


@pytest.mark.parametrize(
    ("step", "error", "words"),
    [
        ("_key_gaps", cqsa.StorageError, "_FillValue = -999"),
        ("_key_gaps", RuntimeError, "_FillValue = -999"),
        ("_first_missing", cqsa.StorageError, "has failed: gone"),
    ],
)
def test_a_failure_of_the_advice_keeps_the_warning_and_the_result(step, error, words, monkeypatch, caplog):
    def fail(*_):
        raise error("gone")

    monkeypatch.setattr(missing_values, step, fail)
    assert np.isnan(cqsa.attention(TIMES, TIMES, counts_with_gap(), score=SCORE)).all()
    [message] = caplog.messages
    assert message.startswith("the result has NaN")
    assert words in message
