"""A check that has met only NaN looks for numbers, and does not pass without any."""

import json
import shutil
from argparse import Namespace

import h5py
import numpy as np
import pytest
from support.cases.damaged_outputs import FORMATS, edit_in_place
from support.command_line import run_without_trial

import cqsa_arrays as cqsa
from cqsa_arrays.calls.run import work_on
from cqsa_arrays.durable import Share, Stop
from cqsa_arrays.operations.attention.reference.rows import sample_rows
from cqsa_arrays.verification import spot_check
from cqsa_arrays.verification.partial import verify_partial
from cqsa_arrays.verification.recomputation import compare_with_device
from cqsa_arrays.verification.sampling import row_search
from cqsa_arrays.verification.unfinished.lane_sampler import PLACES_PER_LANE, LaneSampler

ADVICE = "Look for NaN or infinities in the inputs"
TOKENS = 6000
# Each takes the name of q, whose NaN rows give NaN results.
CALLS = {
    "attention": lambda q: (cqsa.attention, q, "k.npy", "k.npy"),
    "log_sum_exp": lambda q: (cqsa.log_sum_exp, q, "k.npy"),
    "top_k": lambda q: (cqsa.top_k, q, "k.npy", 2),
    "rms_norm": lambda q: (cqsa.rms_norm, q),
}


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_queries(valid, heads=2, tokens=TOKENS):
    """Write queries that are NaN except for the rows ``valid`` of the last head."""
    rng = np.random.default_rng(0)
    q = np.full((heads, tokens, 4), np.nan, "f4")
    q[-1, valid] = rng.standard_normal((len(valid), 4))
    np.save("q.npy", q)
    np.save("k.npy", rng.standard_normal((heads, 20, 4), "f4"))


def unsampled_rows(seed, count=8):
    """Return consecutive rows that neither ``verify`` nor ``--against`` samples."""
    run_start = np.random.default_rng(0).integers(0, TOKENS - 255)
    sampled = np.union1d(sample_rows(TOKENS, 256, 0), run_start + np.arange(256))
    for start in np.random.default_rng(seed).permutation(TOKENS - count):
        if not np.isin(start + np.arange(count), sampled).any():
            return start + np.arange(count)


def pretend_gpu(path):
    with h5py.File(path, "r+") as file:
        file.attrs["plan"] = json.dumps(json.loads(file.attrs["plan"]) | {"device": "cuda:0"})


def automatic_check(path, stop=None):
    return spot_check.spot_check(path, {}, stop or Stop(), locking=None, progress=False).report


@pytest.mark.parametrize("name", CALLS)
def test_nothing_but_nan_is_undetermined(name, capsys):
    write_queries([], tokens=500)
    function, *arguments = CALLS[name]("q.npy")
    function(*arguments, out="a.h5")
    shutil.copy("a.h5", "b.h5")
    pretend_gpu("b.h5")
    reports = [
        cqsa.verify("a.h5"),
        cqsa.verify("a.h5", rows=None, tolerance=1),
        cqsa.verify(function(*arguments), function, *arguments),
        cqsa.compare("a.h5", "b.h5"),
        cqsa.compare(function(*arguments), function(*arguments)),
        compare_with_device("a.h5", "cpu"),
        automatic_check("b.h5"),
    ]
    for report in reports:
        assert report.verdict == "undetermined", report
        assert ADVICE in str(report)
        assert "Rounding" not in str(report)
    assert run_without_trial(capsys, "verify", "a.h5").code == 4
    edit_in_place("a.h5", function.request(*arguments).reduction.returns[0], np.nan_to_num)
    assert cqsa.verify("a.h5").verdict == cqsa.compare("a.h5", "b.h5").verdict == "failed"


def test_one_array_of_nan_is_enough():
    q, k, v = np.random.default_rng(0).standard_normal((3, 30, 4))
    v[7] = np.nan  # the log-sum-exp and dv keep their numbers
    assert cqsa.verify(cqsa.statistics(q, k, v), q, k, v).verdict == "undetermined"
    report = cqsa.verify(cqsa.attention_backward(q, k, v, q), cqsa.attention_backward, q, k, v, q)
    assert {errors.name for errors in report.outputs if errors.verdict == "passed"} >= {"dv"}
    assert report.verdict == "undetermined"


def test_a_whole_head_of_nan_and_minus_infinity_pass():
    write_queries(np.arange(TOKENS))
    report = cqsa.verify(cqsa.attention("q.npy", "k.npy", "k.npy"), "q.npy", "k.npy", "k.npy")
    assert report.passed
    assert report.coverage == cqsa.Coverage(512, 2 * TOKENS, shared_nans=256 * 4, only_nan=False)
    x = np.ones((9, 2))
    hidden = np.zeros(9, bool)
    for function, arguments in ((cqsa.log_sum_exp, (x, x)), (cqsa.top_k, (x, x, 2))):
        assert cqsa.verify(function(*arguments, mask=hidden), function, *arguments, mask=hidden).passed


@pytest.mark.parametrize(
    ("seed", "name", "extension"),
    [
        (seed, *case)
        for seed, case in enumerate([*((name, "h5") for name in CALLS), *(("attention", one) for one in FORMATS[1:])])
    ],
)
def test_rows_with_numbers_are_found_in_the_output(seed, name, extension):
    valid = unsampled_rows(seed)
    write_queries(valid)
    function, *arguments = CALLS[name]("q.npy")
    path = f"out.{extension}"
    function(*arguments, out=path)
    checks = [lambda: cqsa.verify(path), lambda: cqsa.verify(path, rows=1), lambda: compare_with_device(path, "cpu")]
    assert [check().verdict for check in checks] == ["passed"] * 3
    edit_in_place(path, function.request(*arguments).reduction.returns[0], lambda array: array + 1)
    assert [check().verdict for check in checks] == ["failed"] * 3


def test_the_rows_are_added_to_the_sample_in_memory_too():
    write_queries(unsampled_rows(0))
    _, *arguments = CALLS["attention"]("q.npy")
    out = cqsa.attention(*arguments)
    report = cqsa.verify(out, *arguments)
    assert (report.verdict, report.rows) == ("passed", 2 * (256 + 8))
    assert cqsa.verify(out + 1, *arguments).verdict == "failed"


@pytest.mark.parametrize("keys", [100, 300])
@pytest.mark.parametrize(
    ("name", "output"), [("attention_backward", "dq"), ("attention_backward", "dk"), ("column_sums", "sums")]
)
def test_the_runs_of_queries_and_keys_move_separately(name, output, keys):
    write_queries(range(288, 292), heads=1, tokens=300)
    np.save("k.npy", np.random.default_rng(0).standard_normal((1, keys, 4), "f4"))
    np.save("grad.npy", np.ones((1, 300, 4), "f4"))
    mask = cqsa.segments(np.where(np.arange(300) // 4 == 72, 1, 0), np.where(np.arange(keys) < 8, 1, 0))
    arguments = ("q.npy", "k.npy", "k.npy", "grad.npy")[: 2 if name == "column_sums" else 4]
    getattr(cqsa, name)(*arguments, mask=mask, out="out.h5")
    assert compare_with_device("out.h5", "cpu", rows=16).passed
    edit_in_place("out.h5", output, lambda array: array + 1)
    assert compare_with_device("out.h5", "cpu", rows=16).verdict == "failed"


def test_a_run_that_fails_does_not_move():
    write_queries(unsampled_rows(0))
    cqsa.attention("q.npy", "k.npy", "k.npy", out="out.h5")
    edit_in_place("out.h5", "lse", np.nan_to_num)
    report = compare_with_device("out.h5", "cpu")
    assert (report.verdict, report.stored.coverage.only_nan) == ("failed", True)


def write_lake():
    """Write a map that has a few valid cells near its start, and return the arguments of a call that smooths it."""
    field = np.full(TOKENS, np.nan)
    field[min(map(unsampled_rows, range(9)), key=min)] = np.arange(8)
    np.save("field.npy", field.reshape(60, 100))
    patches = cqsa.patches("field.npy", 3, fill=0)
    return patches, patches, cqsa.patches("field.npy", 1)


@pytest.mark.parametrize("change", [None, lambda out: out + 1, lambda out: out * np.nan], ids=["right", "wrong", "NaN"])
def test_patches_with_a_fill_tell_where_numbers_must_be(change):
    cqsa.attention(*write_lake(), out="out.h5")
    pretend_gpu("out.h5")
    if change is not None:
        edit_in_place("out.h5", "out", change)
        edit_in_place("out.h5", "lse", change)
    reports = cqsa.verify("out.h5"), compare_with_device("out.h5", "cpu"), automatic_check("out.h5")
    assert [report.verdict for report in reports] == ["passed" if change is None else "failed"] * 3


@pytest.fixture
def searched_rows(monkeypatch):
    """The number of rows in each read of a search."""
    counts = []
    has_numbers = row_search.has_numbers

    def counting(rows):
        counts.append(np.prod(rows.shape[:3]))
        return has_numbers(rows)

    monkeypatch.setattr(row_search, "has_numbers", counting)
    return counts


@pytest.mark.parametrize(("valid", "tokens", "expected"), [([], 3000, 9000), ([], 9000, 16_384), ([0], 9000, 0)])
def test_the_search_is_limited(valid, tokens, expected, searched_rows):
    write_queries(valid, heads=3, tokens=tokens)
    cqsa.rms_norm("q.npy", out="out.h5")
    cqsa.verify("out.h5")
    assert sum(searched_rows) == expected


def test_the_search_counts_towards_the_time_of_the_automatic_check(searched_rows, monkeypatch):
    write_queries([])
    cqsa.rms_norm("q.npy", out="out.h5")
    pretend_gpu("out.h5")
    monkeypatch.setattr(spot_check, "PLACE_S", spot_check.MAX_CHECK_S / 600)
    assert automatic_check("out.h5").verdict == "undetermined"
    assert sum(searched_rows) == 512
    searched_rows.clear()
    stop = Namespace(reason_within=lambda ahead_s: ahead_s > 100 * spot_check.PLACE_S)
    assert automatic_check("out.h5", stop).verdict == "undetermined"
    assert sum(searched_rows) == 64


def stop_job(function, *arguments, cover="rectangular"):
    options = cqsa.Options(durable=True, lanes=3, cover=cover, chunks=7 if cover == "cqs" else None)
    work_on(function.request(*arguments, out="out.h5", device="cpu", options=options), Share(2))
    assert not cqsa.status("out.h5").finished


@pytest.mark.parametrize(
    ("name", "cover"), [("attention", "cqs"), ("attention", "rectangular"), ("top_k", "rectangular")]
)
@pytest.mark.parametrize("valid", [[], [100, 101], range(1000)], ids=["none", "two", "a range"])
def test_a_partial_check_judges_its_places_together(name, cover, valid):
    write_queries(valid, heads=1)
    np.save("k.npy", np.random.default_rng(0).standard_normal((1, 2000, 4), "f4"))
    stop_job(*CALLS[name]("q.npy"), cover=cover)
    report = verify_partial("out.h5", rows=32)
    assert report.verdict == ("passed" if valid else "undetermined")
    assert (ADVICE in str(report)) == (not valid)
    if name == "attention":
        assert report.verdict.upper() in repr(report)


def test_a_partial_check_looks_beyond_the_states_of_missing_cells():
    stop_job(cqsa.attention, *write_lake(), cover="cqs")
    assert len(verify_partial("out.h5", rows=4).places) > 2 * PLACES_PER_LANE


def test_a_partial_check_fails_if_valid_cells_are_nan(monkeypatch):
    stop_job(cqsa.attention, *write_lake())
    assert verify_partial("out.h5", rows=4).passed
    finished_rows = LaneSampler.finished_rows
    monkeypatch.setattr(LaneSampler, "finished_rows", lambda *place: [rows * np.nan for rows in finished_rows(*place)])
    assert verify_partial("out.h5", rows=4).verdict == "failed"
