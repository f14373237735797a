"""A cell with a gap in one channel is missing. The warning counts the lost values, and its spelling keeps them."""

import re

import numpy as np
import pytest
from support.cases.patch_cases import missing_by_numpy
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.storage.grids import source

SCORE = cqsa.gaussian(2.0)
rng = np.random.default_rng(0)
# Of (depth, lat, lon). The sea is shallow in most places, and the last depth lies below its floor everywhere.
OCEAN = np.where(np.arange(6)[:, None, None] < rng.integers(0, 6, (7, 9)), rng.random((6, 7, 9)), np.nan)
CLOUDY_MAPS = np.where(rng.random((8, 5, 6)) < 0.2, np.nan, rng.random((8, 5, 6)))
CASES = {
    "ocean": (OCEAN, {"size": (3, 5), "axes": (1, 2), "edges": ("reflect", "wrap"), "dtype": "float32"}),
    "maps": (CLOUDY_MAPS, {"size": 1, "axes": (0,)}),
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def loss_text(array, axes):
    valid = np.moveaxis(np.isfinite(array), axes, range(len(axes)))
    lost_count = valid.reshape(-1, valid[(0,) * len(axes)].size)[missing_by_numpy(array, axes)].sum()
    return f"{100 * lost_count / valid.sum():.3g} % of the valid values are lost ({lost_count} of {valid.sum()})"


def advised_radii(message, rank):
    channel_axes = re.search(r"radius 0 along the ax[ie]s (.*)", message)[1].split(" and ")
    return [0 if str(axis) in channel_axes else 2 for axis in range(rank)]


@pytest.mark.parametrize("name", CASES)
@pytest.mark.parametrize("filled", ["q", "k", "qk"])
def test_the_warning_has_the_share_and_a_spelling_that_keeps_the_values(name, filled, caplog, monkeypatch):
    monkeypatch.setattr(source, "BOX_ELEMENTS", 40)
    array, arguments = CASES[name]
    q, k = (cqsa.patches(array if own in filled else np.ones_like(array), **arguments, fill=0.5) for own in "qk")
    cqsa.attention(q, k, k, score=SCORE, options=cqsa.Options(lanes=3))
    [message] = caplog.messages
    assert loss_text(array, arguments["axes"]) in message
    caplog.clear()

    spellings = re.search(r"pass (patches.*) as q and k, and (patches.*) as v", message).groups()
    rows, values = (eval(spelling, {"patches": cqsa.patches, "array": array}) for spelling in spellings)
    window = cqsa.grid_window(array.shape, advised_radii(message, array.ndim))
    result = cqsa.attention(rows, rows, values, score=SCORE, mask=window)
    assert not caplog.messages
    np.testing.assert_array_equal(np.isnan(result), np.isnan(array))

    # Each channel is smoothed by itself, with the patches that the caller had chosen.
    first_channel = tuple(slice(None) if axis in arguments["axes"] else 0 for axis in range(array.ndim))
    plane = array[first_channel]
    rows = cqsa.patches(plane, **arguments | {"axes": None}, fill=0.5)
    expected = cqsa.attention(rows, rows, cqsa.patches(plane, 1), score=SCORE, mask=cqsa.grid_window(plane.shape, 2))
    np.testing.assert_allclose(result[first_channel], expected, atol=1e-6)


def test_the_spelling_for_the_command_keeps_the_values(capsys):
    np.save("ocean.npy", OCEAN)
    command = ["attend", "ocean.npy", "--gaussian", "2", "--fill", "0.5", "--device", "cpu"]
    first = run_command(capsys, *command, "--patch", "3", "--grid-axes", "1,2", "--grid-window", "2", "-o", "lost.npy")
    assert first.err.count(loss_text(OCEAN, (1, 2))) == 1
    size = re.search(r"--patch (\S+) without --grid-axes", first.err)[1]
    radii = ",".join(map(str, advised_radii(first.err, OCEAN.ndim)))
    second = run_command(capsys, *command, "--patch", size, "--grid-window", radii, "-o", "kept.npy")
    assert (second.code, "lost" in second.err) == (0, False)
    np.testing.assert_array_equal(np.isnan(np.load("kept.npy")), np.isnan(OCEAN))


@pytest.mark.parametrize("gaps", [np.s_[:, 2, 3], np.s_[1], np.s_[...]], ids=["cell", "channel", "all"])
def test_gaps_that_lose_no_value_get_no_warning(gaps, caplog):
    array = np.ones((3, 4, 5))
    array[gaps] = np.nan
    rows = cqsa.patches(array, 3, axes=(1, 2), fill=0)
    cqsa.log_sum_exp(rows, rows)
    assert not caplog.messages
