"""A pattern drops nothing and adds nothing in silence, and is refused if its order is in doubt."""

import hashlib
import os
import re
from pathlib import Path

import h5py
import numpy as np
import pandas as pd
import pytest
import zarr
from support.cases.part_files import join_virtually, save, save_parts
from support.command_line import run_without_trial

import cqsa_arrays as cqsa
from cqsa_arrays import ArgumentError
from cqsa_arrays.storage.opening import named
from cqsa_arrays.storage.parts import agreement
from cqsa_arrays.storage.parts.patterns import natural_order, other_order

X = np.random.default_rng(0).standard_normal((24, 4))


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("names", "reading"),
    [
        ([f"shard-{n:02x}-of-14.npy" for n in range(20)], "hexadecimal"),
        ([f"shard-{n:X}.npy" for n in range(20)], "hexadecimal"),
        ([f"{n:02x}/part-{n:02x}.npy" for n in range(20)], "hexadecimal"),
        (["t0.25_run1.npy", "t0.5_run2.npy"], "decimals"),
        (["run_1.2.h5", "run_1.10.h5"], "decimals"),
        (["lat_-10_lon_5.nc", "lat_-5_lon_6.nc"], "signs"),
        (["15jan2020.nc", "01feb2020.nc"], "months"),
        (["sstJan.nc", "sstFeb.nc"], "months"),
        (["t-0.25.h5", "t-0.5.h5", "t-1.0.h5"], "decimals"),
        (["lat_-10.nc", "lat_-5.nc"], "signs"),
        (["t-1.npy", "t0.npy", "t1.npy"], "signs"),
        (["site_jan.nc", "site_feb.nc"], "months"),
        (["April-2021.nc", "December-2020.nc"], "months"),
        (["d_31-01-2024.nc", "d_01-02-2024.nc"], "day first"),
        (["d_12-31-2023.nc", "d_01-01-2024.nc"], "month first"),
        (["1.12.2023.nc", "1.1.2024.nc"], "day first"),
        (["31012024_1200.nc", "01022024_0000.nc"], "day first"),
        (["31/01/2024/x.nc", "01/02/2024/x.nc"], "day first"),
        (["a_01_01_2024.nc", "b_31_01_2024.nc", "b_01_02_2024.nc", "notes.nc"], "day first"),
        (["sst_12-2023.nc", "sst_01-2024.nc"], "months"),
        (["sst_122023.nc", "sst_012024.nc"], "months"),
        (["Q4_2023.nc", "Q1_2024.nc"], "months"),
        (["4Q2023.nc", "1Q2024.nc"], "months"),
        (["31Dec23.nc", "01Jan24.nc"], "months"),
        (["30-Jan-99.nc", "01-Jan-00.nc"], "months"),
        (["Mar23.nc", "Jan24.nc"], "months"),
        (["Jan30.nc", "Feb01.nc"], "months"),
        (["dec_jan.nc", "dec_feb.nc"], "months"),
        (["2023/d_31-01-2023.nc", "2023/d_01-02-2023.nc", "2024/d_01-01-2024.nc"], "day first"),
        ([f"station_0{number}_{year}.nc" for number in (1, 2) for year in (2023, 2024)], "months"),
        ([f"station_01_{year}.nc" for year in (2023, 2024)], None),
        ([f"station_{number}_{year}.nc" for number in (1, 2, 13) for year in (2023, 2024)], None),
        ([f"run_{number}_{step}.nc" for number in (1, 2) for step in (500, 2000, 2050)], None),
        ([f"obs_01_{day}_{hour}00.nc" for day in (11, 12) for hour in (18, 21)], None),
        ([f"2024_obs_01_{day}_18{minute}0.nc" for day in (11, 12) for minute in (0, 3)], None),
        ([f"20240131_{site}_18{minute}0.nc" for site in (1, 2) for minute in (0, 3)], None),
        ([f"{day}_{hour}00.nc" for day in ("Apr30", "May01") for hour in (18, 21)], None),
        ([f"{day:%b%d}.nc" for day in pd.date_range("2024-04-20", "2024-05-31")], None),
        (["Apr_20_2024.nc", "May_10_2024.nc"], None),
        (["Dec2023.nc", "Jan2024.nc"], None),
        (["run2020_Dec2023.nc", "run2020_Jan2024.nc"], None),
        (["run2020_May2023.nc", "run2020_Jan2024.nc"], "months"),
        ([f"Jan0{day}_18{minute}0.nc" for day in (1, 2) for minute in (0, 3)], None),
        ([f"24-01-0{day}_18{minute}0.nc" for day in (1, 2) for minute in (0, 3)], None),
        ([f"mar_{site}_{year}.nc" for site in "ab" for year in (2020, 2021)], None),
        (["d_01-02-2024.nc", "d_02-01-2024.nc"], None),
        (["d_01-31-2024.nc", "d_02-01-2024.nc"], None),
        ([f"{site}_{day}-01-2024.nc" for site in "ab" for day in (30, 31)], None),
        (["1_31-01-2024.nc", "2_01-02-2024.nc"], None),
        (["2023/31-12-2023.nc", "2024/01-01-2024.nc"], None),
        ([f"2024_01_{day:02}_{hour}00.nc" for day in (1, 2) for hour in (18, 21)], None),
        ([f"tile_{row}_{column}_{year}.nc" for row in (0, 1) for column in (0, 1) for year in (2020, 2021)], None),
        ([f"{day:%Y%m%d}.nc" for day in pd.date_range("2012-12-20", periods=50)], None),
        ([f"shard-{n}.npy" for n in range(120)], None),
        ([f"shard-{n:05}-of-00120.npy" for n in range(120)], None),
        ([f"snap.{n}.h5" for n in range(12)], None),
        ([f"run-{n}/{n}.npy" for n in range(12)], None),
        ([f"{day:%Y-%m-%d}.nc" for day in pd.date_range("2020-12-20", periods=50)], None),
        (["2020-dec.nc", "2021-jan.nc"], None),
        (["a.npy", "b.npy", "c.npy"], None),
        (["only-0a.npy"], None),
        ([f"run_1.{n}.h5" for n in range(13)], None),
        ([f"v1.{n}.0.h5" for n in range(8, 13)], None),
        ([f"{day:%Y.%m.%d}.nc" for day in pd.date_range("2020-12-20", periods=50)], None),
        ([f"tas_ESM1.2_r{run}i1p1f1_{year}01-{year + 9}12.nc" for run in (2, 10) for year in (1990, 2000)], None),
        (["jan/01_dec.nc", "jan/02_jan.nc"], None),
        (["a_2020_jan.nc", "a_2021_mar.nc", "b_2020_feb.nc"], None),
        ([f"jan/step-{n}.npy" for n in (8000, 9000, 10000)], None),
        ([f"dec_step{n}.npy" for n in (1500, 2000, 2500)], None),
        ([f"well-{row}{n}.npy" for row in "AB" for n in range(1, 13)], None),
    ],
)
def test_names_with_a_second_order_are_recognized(names, reading):
    other = other_order(sorted(names, key=natural_order))
    assert reading in other.reading and other.is_likely if reading else other is None


@pytest.mark.parametrize(
    "names",
    [
        ["0.25", "0.5", "0.75"],
        ["-2", "-1", "0", "1"],
        ["jan", "feb", "mar"],
        ["30-01-2024", "31-01-2024", "01-02-2024"],
        [f"{number:02x}" for number in range(8, 12)],
    ],
)
def test_a_doubtful_order_is_refused_with_the_list_that_is_meant(names):
    for name, part in zip(names, np.split(X, len(names)), strict=True):
        np.save(f"x_{name}.npy", part)
        np.save(f"keep_{name}.npy", part[:, 0] > 0)
    np.save("first.npy", X)
    calls = (
        lambda: cqsa.attention(X, X, X, mask="keep_*.npy"),
        lambda: cqsa.segments("keep_*.npy"),
        lambda: cqsa.patches("x_*.npy", 3)[0],
        lambda: cqsa.open(["first.npy", "x_*.npy"])[0],
        lambda: cqsa.layer_norm("x_*.npy"),
    )
    for call in calls:
        with pytest.raises(ArgumentError, match="the order of the files is unclear") as refusal:
            call()
    advised = eval(re.search(r"cqsa\.open\(.*\)", str(refusal.value))[0])
    assert np.array_equal(advised, X)


@pytest.mark.parametrize("form", ["%d-%m-%Y", "%m_%d_%Y", "%d.%m.%Y", "%d%m%Y", "%m%d%Y", "%d%b%y", "%d-%B-%Y"])
def test_random_dates_with_the_year_last_are_refused_only_if_they_are_out_of_order(form):
    rng = np.random.default_rng(0)
    verdicts = set()
    for _ in range(100):
        offsets = np.unique([0, *rng.integers(0, rng.choice([15, 100, 800]), 3)])
        days = pd.Timestamp("2023-01-13") + pd.to_timedelta(offsets, "D")  # only one reading has a 13th
        in_time = [f"d_{day:{form}}.npy" for day in days]
        by_name = sorted(in_time, key=natural_order)
        other = other_order(by_name)
        assert (by_name if other is None else other.files) == in_time
        verdicts.add(other is None)
    assert verdicts == {False, True}


@pytest.mark.parametrize("form", ["%m-%Y", "%m%Y", "%m/%Y/x", "%b_%Y", "01%b%y"])
def test_random_months_before_their_year_are_refused_only_if_they_are_out_of_order(form):
    rng = np.random.default_rng(0)
    verdicts = set()
    for _ in range(100):
        months = pd.date_range("2019-11", periods=60, freq="MS")[np.unique(rng.integers(0, 60, 3))]
        in_time = [f"sst_{month:{form}}.npy" for month in months]
        by_name = sorted(in_time, key=natural_order)
        other = other_order(by_name)
        assert (by_name if other is None else other.files) == in_time
        verdicts.add(other is None)
    assert verdicts == {False, True}


def test_names_that_are_hashes_are_joined(caplog):
    names = sorted((f"{hashlib.sha256(bytes(size)).hexdigest()[:12]}.npy" for size in range(8)), key=natural_order)
    assert not other_order(names).is_likely
    for name, part in zip(names, np.split(X, 8), strict=True):
        np.save(name, part)
    assert np.array_equal(cqsa.open("*.npy"), X)
    assert not caplog.text


@pytest.mark.parametrize("cause", ["order", "shard", "link", "result", "no array", "no folder"])
def test_a_command_takes_a_refused_pattern_as_matched(cause, capsys):
    expected = X
    if cause == "order":
        np.save("part-1.2.npy", X[:10])
        np.save("part-1.10.npy", X[10:])
        pattern = "part-*.npy"
    elif cause == "shard":
        np.save("part-1-of-3.npy", X[:10])
        np.save("part-3-of-3.npy", X[10:])
        pattern = "part-*.npy"
    elif cause in ("link", "result"):
        pattern = save_parts(X, (10, 14), "npy")
        if cause == "link":
            os.link("part-0.npy", "part-2.npy")
        else:
            cqsa.layer_norm("part-0.npy", out="part-2.npy")
        expected = np.concatenate([X, np.load("part-2.npy")])
    else:
        for number, (name, rows) in enumerate(zip("xyx", (X[:10], X, X[10:]), strict=True)):
            zarr.create_array(f"day-{number}.zarr", name=name, data=rows)
        pattern = "day-*.zarr:/x" if cause == "no array" else "day-*.zarr/x"
    attend = ["attend", "--q", pattern, "--k", pattern, "--v", pattern, "--causal", "-o", "out.npy"]
    for command in (attend, ["convert", pattern, "-o", "copy.npy"], ["compare", pattern, "copy.npy"]):
        refused = run_without_trial(capsys, *command)
        assert (refused.code, "pass --as-matched" in refused.err) == (2, True)
        assert run_without_trial(capsys, *command, "--as-matched").code == 0
    assert np.array_equal(np.load("copy.npy"), expected)
    assert np.load("out.npy") == pytest.approx(cqsa.attention(expected, expected, expected, causal=True))
    with pytest.raises(ArgumentError):  # the option has ended with its command
        cqsa.open(pattern)[0]


@pytest.mark.parametrize("names", [["x_1.2.npy", "x_1.10.npy"], ["x_1-of-3.npy", "x_3-of-3.npy"]])
@pytest.mark.parametrize("way", ["resume", "list", "command"])
def test_a_job_that_has_begun_with_doubtful_names_goes_on(way, names, monkeypatch, capsys):
    for name, part in zip(names, np.split(X, 2), strict=True):
        np.save(name, part)
    command = ["attend", "--q", "x_*.npy", "--k", "x_*.npy", "--v", "x_*.npy", "-o", "out.h5"]
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(agreement, "other_order", lambda names: None)
        earlier_release.setattr(named, "missing_shard", lambda pattern, files: None)
        assert run_without_trial(capsys, *command, "--prepare").code == 0
    if way == "resume":
        cqsa.resume("out.h5")
    elif way == "list":
        x = cqsa.open(names)
        cqsa.attention(x, x, x, out="out.h5", options=cqsa.Options(durable=True))
    else:
        assert run_without_trial(capsys, *command, "--as-matched").code == 0
    assert cqsa.open("out.h5").out[...] == pytest.approx(cqsa.attention(X, X, X))
    assert cqsa.verify("out.h5").passed


@pytest.mark.parametrize("writer", ["layer_norm", "convert"])
def test_a_result_among_its_parts_is_refused_unless_it_is_listed(writer, capsys):
    save_parts(X, (10, 14), "npy")
    if writer == "convert":
        assert run_without_trial(capsys, "convert", "*.npy", "-o", "first.npy").code == 0
    else:
        cqsa.layer_norm("*.npy", out="first.npy")
    for pattern in ("*.npy", ["first*", "part-*"]):
        with pytest.raises(ArgumentError, match=r"first\.npy.*computed from other parts, such as .*part-0"):
            cqsa.open(pattern)[0]
    assert len(cqsa.open(["first.npy", "part-*"])[...]) == 2 * len(X)


def test_a_pattern_of_results_is_read(caplog):
    os.mkdir("results")
    for number, part in enumerate(np.split(X, 2)):
        cqsa.layer_norm(save(f"shard-{number}", part, "npy"), out=f"results/{number}.npy")
    assert cqsa.open("results/*.npy")[...] == pytest.approx(cqsa.layer_norm(X))
    assert not caplog.text
    cqsa.layer_norm("results/*.npy", out="results/all.npy")
    with pytest.raises(ArgumentError, match=r"all\.npy:out, a result that was computed from other parts"):
        cqsa.open("results/*.npy")[...]


def test_a_series_of_results_is_read_but_not_with_the_data_that_began_it(caplog):
    np.save("step-0.npy", X)
    steps = [cqsa.layer_norm(f"step-{number}.npy", out=f"step-{number + 1}.npy")[...] for number in range(3)]
    assert np.array_equal(cqsa.open("step-[1-9].npy"), np.concatenate(steps))
    with pytest.raises(ArgumentError, match=r"step-1\.npy:out, a result .* pass a list"):
        cqsa.open("step-*.npy")[...]
    assert np.array_equal(cqsa.open(["step-0.npy", "step-[1-9].npy"]), np.concatenate([X, *steps]))
    assert not caplog.text


@pytest.mark.parametrize("extra", ["copy", "result", "virtual", "link"])
def test_other_repeats_are_refused_unless_they_are_listed(extra, caplog, capsys):
    pattern = save_parts(X, (10, 14), "npy" if extra == "result" else "h5")
    if extra == "copy":
        assert run_without_trial(capsys, "convert", "part-0.h5:/x", "-o", "part-more.h5").code == 0
    elif extra == "result":
        cqsa.layer_norm("part-0.npy", out="part-more.npy")
    elif extra == "virtual":
        join_virtually("part-more.h5", X, (10, 14))
    else:
        os.link("part-0.h5", "part-more.h5")
    with pytest.raises(ArgumentError, match=r"part-more.* use a pattern that does not match it"):
        cqsa.layer_norm(pattern)
    assert np.array_equal(cqsa.open(pattern.replace("*", "?")), X)
    listed = cqsa.open([pattern.replace("*", "?"), pattern.replace("*", "more")])
    assert len(listed[...]) == len(X) + (len(X) if extra == "virtual" else 10)
    assert not caplog.text


def test_stores_and_folders_without_the_array_are_named(caplog):
    for number, name in enumerate("xyx"):
        zarr.create_array(f"day-{number}.zarr", name=name, data=X)
    os.mkdir("logs")
    for pattern in ("day-*.zarr/x", "*/x"):
        with pytest.raises(ArgumentError, match=r"day-1\.zarr without a match .*pass a list"):
            cqsa.layer_norm(pattern)
    assert np.array_equal(cqsa.open(["day-0.zarr/x", "day-2.zarr/x"]), np.concatenate([X, X]))
    with pytest.raises(ArgumentError, match=r"the part day-1\.zarr has no /x.*pass a list"):
        cqsa.open("day-*.zarr:/x")
    for _ in range(2):
        cqsa.layer_norm("*[02t].zarr/x", out="out.zarr", options=cqsa.Options(overwrite=True))
    cqsa.layer_norm("day-0.zarr/x", out="day-0-result.zarr")
    assert np.array_equal(cqsa.open("*[02t].zarr/x"), np.concatenate([X, X]))
    assert not caplog.text


@pytest.mark.parametrize("pattern", ["run-*/x.npy", "*/x.npy"])
def test_a_folder_without_the_file_counts_if_its_name_is_like_the_others(pattern):
    for folder, rows in (("run-0", X[:10]), ("run-2", X[10:])):
        os.mkdir(folder)
        np.save(f"{folder}/x.npy", rows)
    os.mkdir("run-logs")
    assert np.array_equal(cqsa.open(pattern), X)
    os.mkdir("run-1")
    with pytest.raises(ArgumentError, match="run-1 without a match"):
        cqsa.open(pattern)[0]


@pytest.mark.parametrize("combine", [lambda ids, keep: ids & keep, lambda ids, keep: ~(cqsa.causal() & keep | ids)])
def test_the_pattern_of_a_mask_beside_labelled_ids_leaves_out_the_old_output(combine):
    keep = np.arange(len(X)) % 3 > 0
    for number, flags in enumerate(np.split(keep, 2)):
        np.save(f"keep-{number}.npy", flags)
    ids = np.arange(len(X)) // 6
    shuffled = pd.Series(ids).sample(frac=1, random_state=0)
    x = pd.DataFrame(X)
    for _ in range(2):
        mask = combine(cqsa.segments(shuffled), "keep-*.npy")
        result = cqsa.attention(x, x, x, mask=mask, out="keep-result.npy", options=cqsa.Options(overwrite=True))
    assert result[...] == pytest.approx(cqsa.attention(X, X, X, mask=combine(cqsa.segments(ids), keep)))


def test_a_pattern_skips_the_scripts_of_its_own_job():
    os.mkdir("data")
    np.save("data/part.npy", X)
    for suffix in ("sbatch", "sbatch.1", "sbatch.12"):
        Path(f"data/out.npy.{suffix}").write_text("#!/bin/bash\n")
    np.save("data/out.npy.sbatch.1.npy", X)  # not one of our names
    assert cqsa.layer_norm("data/*", out="data/out.npy").shape == (2 * len(X), 4)


def test_a_name_that_no_part_has_lists_those_that_are_present():
    with pytest.raises(ArgumentError, match=r"It has /x"):
        cqsa.open(save_parts(X, (10, 14)).replace("/x", "/y"))


def test_a_conversion_names_an_array_that_only_later_parts_have(capsys):
    for number, names in enumerate(("qk", "qkv")):
        with h5py.File(f"part-{number}.h5", "w") as file:
            file.update(dict.fromkeys(names, X))
    refused = run_without_trial(capsys, "convert", "part-*.h5", "-o", "all.h5")
    assert refused.code == 2
    assert "has /v, but the first part lacks it" in refused.err
    advised = ["--q", "part-*.h5:/q", "--k", "part-*.h5:/k"]
    assert run_without_trial(capsys, "convert", *advised, "-o", "all.h5").code == 0
    assert np.array_equal(cqsa.open("all.h5").k[...], np.concatenate([X, X]))


def test_a_name_that_the_shell_has_expanded_is_not_dropped(capsys):
    save_parts(X, (10, 14), "npy")
    command = ["log-sum-exp", "--q", "part-0.npy", "--k", "part-0.npy"]
    outcome = run_without_trial(capsys, *command, "part-1.npy", "-o", "out.h5")
    assert (outcome.code, "part-1.npy follows part-0.npy" in outcome.err) == (2, True)
    outcome = run_without_trial(capsys, *command, "part-1.npy", "part-0.npy", "-o", "out.h5")
    assert (outcome.code, "put the pattern in quotes" in outcome.err) == (2, True)
    # The same words do not continue a job either.
    assert run_without_trial(capsys, *command, "-o", "out.h5", "--prepare").code == 0
    outcome = run_without_trial(capsys, *command, "part-1.npy", "-o", "out.h5")
    assert (outcome.code, "part-1.npy follows part-0.npy" in outcome.err) == (2, True)


@pytest.mark.parametrize("kind", [list, tuple])
def test_names_in_place_of_an_array_lead_to_open(kind):
    names = kind([save(f"part-{number}", part) for number, part in enumerate(np.split(X, 2))])
    calls = (
        lambda: cqsa.attention(X, names, X),
        lambda: cqsa.layer_norm(names),
        lambda: cqsa.segments(names),
        lambda: cqsa.kernel_matrix(names, score=cqsa.gaussian(1)),
        lambda: cqsa.kernel_matrix(X, score=cqsa.gaussian(1)) @ names,
        lambda: cqsa.compare(names, X),
    )
    for call in calls:
        with pytest.raises(ArgumentError, match=r"a list of file names.*cqsa\.open\("):
            call()
    assert np.array_equal(cqsa.open(names), X)
    assert np.array_equal(cqsa.open(pd.Series(names)), X)
    with pytest.raises(ArgumentError, match="the name of a file"):
        cqsa.open(X)


@pytest.mark.parametrize("item", [str, cqsa.open], ids=["names", "arrays"])
@pytest.mark.parametrize(("function", "argument"), [(cqsa.log_sum_exp, "q"), (cqsa.kernel_matrix, "x")])
def test_the_advice_for_separate_columns_joins_them(function, argument, item):
    points = np.random.default_rng(0).random((40_000, 3))  # too many for the length of a vector
    with h5py.File("cloud.h5", "w") as file:
        file["x"], file["y"], file["z"] = points.T
    columns = [item(f"cloud.h5:/{axis}") for axis in "xyz"]
    with pytest.raises(ArgumentError, match="is a column") as refusal:
        function(columns, columns, score=cqsa.gaussian(1))
    code = re.search(r"cqsa\.map_rows\(.*\)", str(refusal.value))[0]
    assert np.array_equal(eval(code, {"cqsa": cqsa, "np": np, argument: columns}), points)


def truncate(path):
    os.truncate(path, os.path.getsize(path) - 8)


@pytest.mark.parametrize(
    ("form", "damage"),
    [
        ("h5", truncate),
        ("npy", truncate),
        ("safetensors", truncate),
        ("npy", lambda path: np.save(path, np.array(["a", "b"]))),
        ("h5", lambda path: save("part-2", np.array([b"a", b"b"]))),
    ],
)
def test_a_part_that_cannot_be_opened_is_no_old_output(form, damage):
    pattern = save_parts(X, [8, 8, 8], form)
    opened_before = cqsa.open(pattern)
    out = f"part-2.{form}"
    damage(out)
    before = Path(out).read_bytes()
    for x in (pattern, opened_before):
        with pytest.raises(cqsa.CqsaError, match=out):
            cqsa.layer_norm(x, out=out, options=cqsa.Options(overwrite=True))
    assert Path(out).read_bytes() == before


def test_a_short_raw_part_is_no_old_output():
    for number, part in enumerate(np.split(X, 3)):
        part.tofile(f"part-{number}.dat")
    truncate("part-2.dat")
    with pytest.raises(cqsa.CqsaError, match=r"part-2\.dat"):
        cqsa.layer_norm("part-*.dat:8x4:float64", out="part-2.dat", options=cqsa.Options(overwrite=True))


@pytest.mark.parametrize("form", ["h5", "safetensors"])
@pytest.mark.parametrize("old", ["empty", "of other inputs", "of the parts"])
def test_an_old_output_among_the_matches_is_replaced(old, form):
    pattern = save_parts(X, [8, 8, 8], form)
    out = f"part-out.{form}"
    if old == "empty":
        Path(out).touch()
    else:
        x = pattern if old == "of the parts" else X
        cqsa.attention(x, x, x, out=out)
    names = [pattern] if form == "h5" else [pattern, pattern.removesuffix(":x")]
    for name in names:
        result = cqsa.attention(name, name, name, out=out, options=cqsa.Options(overwrite=True))
        np.testing.assert_allclose(result, cqsa.attention(X, X, X), atol=1e-12)
