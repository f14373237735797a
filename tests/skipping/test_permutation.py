"""Sorting inputs and restoring outputs moves each byte a bounded number of times, however small the budget is."""

import json
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import h5py
import numpy as np
import pytest
from support.cases.skipping_cases import cloud, skipped
from support.command_line import run_without_trial

import cqsa_arrays as cqsa
from cqsa_arrays.skipping.inputs.scratch import ScratchFile
from cqsa_arrays.skipping.sort import restoring
from cqsa_arrays.skipping.sort.permutation import PLACE_BYTES, PlacedRows, new_permutation, permuted


@pytest.mark.parametrize("room_bytes", [1, 1000, 30_000, 120_000])
def test_rows_reach_their_places_and_are_read_back_at_most_once(tmp_path, room_bytes):
    rng = np.random.default_rng(0)
    vectors = rng.integers(256, size=(3000, 40), dtype=np.uint8)
    places = rng.permutation(3000)
    blocks = (PlacedRows(places[start : start + 700], vectors[start : start + 700]) for start in range(0, 3000, 700))
    file = ScratchFile(str(tmp_path))
    for rows, moved in permuted(blocks, 3000, 40, room_bytes, file, offset=80):
        assert moved.nbytes <= max(40, room_bytes)
        file.write(moved, 80 + 40 * rows.start)
    assert file.bytes_read == (0 if room_bytes >= vectors.nbytes else 3000 * (40 + PLACE_BYTES))
    np.testing.assert_array_equal(file.read(vectors.size, vectors.dtype, 80).reshape(-1, 40)[places], vectors)


@pytest.mark.parametrize("room_bytes", [3000, 30_000, 120_000])
def test_threads_share_a_permutation(room_bytes):
    rng = np.random.default_rng(0)
    vectors = rng.integers(256, size=(3000, 40), dtype=np.uint8)
    places = rng.permutation(3000)
    permutation = new_permutation(3000, 40, room_bytes, 3, ScratchFile(None))
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(permutation.add, [[PlacedRows(places[start::3], vectors[start::3])] for start in range(3)]))
        shares = pool.map(list, map(permutation.in_order, range(3)))
        pieces = {rows.start: moved for share in shares for rows, moved in share}
    np.testing.assert_array_equal(np.concatenate([pieces[start] for start in sorted(pieces)])[places], vectors)


@pytest.mark.parametrize("in_file", [False, True])
def test_threads_restore_the_order_of_a_call(verdicts, monkeypatch, tmp_path, in_file):
    x, v = np.random.default_rng(0).random((2, 5000, 2))
    call = partial(cqsa.attention, x, x, v, score=cqsa.gaussian(0.003))
    expected = call(options=cqsa.Options(threads=1))
    monkeypatch.setattr(restoring, "THREAD_BYTES", 1000)
    if in_file:
        monkeypatch.setattr(restoring, "_room_bytes", lambda *_: 20_000)
    found = call(out=tmp_path / "out.h5" if in_file else None, options=cqsa.Options(threads=3))
    assert skipped(verdicts, "sorted", passes=2)
    np.testing.assert_allclose(found[...], expected, rtol=1e-12)


def test_a_missing_scratch_directory_is_named(tmp_path):
    with pytest.raises(cqsa.StorageError, match="scratch"):
        ScratchFile(str(tmp_path / "missing")).write(np.zeros(3), 0)


@pytest.mark.slow
@pytest.mark.parametrize(("points", "heads", "columns"), [(32_000, 1, 256), (96_000, 1, 256), (16_000, 4, 256)])
def test_the_reads_of_a_sorted_job_are_a_fixed_multiple_of_its_values(
    verdicts, tmp_path, capsys, points, heads, columns
):
    """The values are 3 to 8 times the budget. Search, permutations and run read them at least 6 times."""
    rng = np.random.default_rng(1)
    x = cloud("uniform", rng, points * heads, 2).reshape(points, heads, 2)
    with h5py.File(path := tmp_path / "x.h5", "w") as file:
        file["q"] = x
        file["k"] = file["q"]
        file["v"] = x[..., :1] + np.arange(columns, dtype="f")
    out = tmp_path / "out.h5"
    flags = "--gaussian", f"{0.2 * points**-0.5}", "--layout", "nhd", "--memory", "12MiB", "--json", "--quiet"
    summary = json.loads(run_without_trial(capsys, "attend", str(path), "-o", str(out), *flags).out)
    assert summary["plan"]["skipped"]["method"] == "sorted"
    assert 6 <= summary["input_read_bytes"] / (4 * points * heads * columns) < 12
    assert cqsa.verify(out, rows=4).passed
    path.unlink()
    out.unlink()
