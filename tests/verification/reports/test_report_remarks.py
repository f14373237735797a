"""What a check says beside its verdict: how much it has compared, and what it has ignored."""

import json
import os
import pickle
import shutil

import h5py
import numpy as np
import pytest
import zarr
from support.cases.damaged_outputs import FORMATS, edit_in_place
from support.command_line import run_without_trial
from support.systems import needs_posix

import cqsa_arrays as cqsa
from cqsa_arrays.cli import commands
from cqsa_arrays.diagnostics.doctor import MachineReport
from cqsa_arrays.storage import describe
from cqsa_arrays.system.platforms import host
from cqsa_arrays.verification.device_check import DeviceReport
from cqsa_arrays.verification.files import changed_inputs
from cqsa_arrays.verification.partial import verify_partial
from cqsa_arrays.verification.recomputation import compare_with_device

X = np.random.default_rng(0).standard_normal((2, 600, 4), "float32")
FILES = ("x.npy",) * 3
ATTEND = "attend --q x.npy --k x.npy --v x.npy -o out.h5 --device cpu --quiet"
OVERWRITE = cqsa.Options(overwrite=True)


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("x.npy", X)
    np.save("m.npy", np.arange(600) % 3 > 0)
    np.save("b.npy", X[0, :, 0])


@pytest.fixture
def command(capsys):
    return lambda line: run_without_trial(capsys, *line.split())


@pytest.fixture
def warnings_of(caplog):
    """Return a function that returns the warnings of a check, which must pass."""

    def run(check, *arguments, **keywords):
        caplog.clear()
        assert check(*arguments, **keywords).passed
        return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]

    return run


def test_a_report_that_has_not_passed_is_false_and_logs_its_first_line(caplog, command):
    cqsa.attention(*FILES, out="bad.h5")
    edit_in_place("bad.h5", "out", np.zeros_like)
    command(f"{ATTEND} --lanes 2 --prepare")
    command("lane out.h5")
    reports = [
        cqsa.verify("bad.h5"),
        cqsa.verify(X, cqsa.rms_norm, X),
        cqsa.compare((X, X), (X.copy(), 2 * X)),
        cqsa.compare(X * np.nan, X * np.nan),
        compare_with_device("bad.h5", "cpu"),
        verify_partial("out.h5", tolerance=0),
        DeviceReport(MachineReport(()), (), gpu_unusable=True),
    ]
    for report in reports:
        caplog.clear()
        assert not report.passed
        assert not caplog.records
        assert bool(report) is False
        [warning] = caplog.messages
        assert warning.endswith(str(report).splitlines()[0])
    caplog.clear()
    assert cqsa.compare(X, X.copy())
    assert DeviceReport(MachineReport(()), (), gpu_unusable=False)
    assert not caplog.records


def test_each_report_says_how_much_it_has_compared(command):
    q = X.copy()
    q[0, 0] = np.nan
    np.save("q.npy", q)
    for path in ("a.h5", "b.h5"):
        cqsa.attention("q.npy", "x.npy", "x.npy", out=path)
    cqsa.top_k("x.npy", "x.npy", 2, out="top.h5")
    lines = {
        "compared a sample of 20 of 1,200 rows; 4 elements are NaN on both sides": cqsa.verify("a.h5", rows=10),
        "compared 1,200 of 1,200 rows; 4 elements are NaN on both sides": cqsa.verify("a.h5", rows=None),
        "compared a sample of 6 of 1,200 rows": compare_with_device("a.h5", "cpu", rows=3),
        "compared 1,200 of 1,200 rows of /lse; 1 element is NaN on both sides": cqsa.compare("a.h5", "b.h5"),
        "compared 1,200 of 1,200 rows": cqsa.compare(X, X.copy()),
        "compared a sample of 512 of 1,200 rows of each of /scores and /indices": cqsa.verify("top.h5"),
        "compared a sample of 8 of 1,200 rows of each of /scores and /indices": compare_with_device(
            "top.h5", "cpu", rows=4
        ),
    }
    for line, report in lines.items():
        assert f"  {line}" in str(report).splitlines()
    coverage = {"rows": 20, "total_rows": 1200, "shared_nans": 4, "only_nan": False, "is_sample": True}
    assert json.loads(cqsa.verify("a.h5", rows=10).to_json())["coverage"] == coverage
    assert json.loads(cqsa.verify("top.h5", rows=10).to_json())["outputs"][1]["coverage"] == coverage | {
        "shared_nans": 0
    }


def test_a_partial_check_says_that_it_takes_a_sample(command, warnings_of):
    command(f"{ATTEND} --lanes 2 --cover rectangular --prepare")
    command("lane out.h5")
    report = verify_partial("out.h5", rows=8)
    rows = sum(place.report.rows for place in report.places)
    assert f"compared a sample of {rows} of 1,200 rows in all places together" in str(report)
    assert not warnings_of(verify_partial, "out.h5")
    outcome = command("verify out.h5 --partial --rows all --quiet")
    assert (outcome.code, "only a sample" in outcome.err) == (2, True)


@pytest.mark.parametrize("begin", [ATTEND, "column-sums --q x.npy --k x.npy -o out.h5 --device cpu --quiet"])
def test_an_older_result_is_checked_with_a_remark(begin, command):
    command(begin)
    shutil.copy("out.h5", "cpu.h5")
    name = describe("out.h5").datasets[0].name
    lines = [
        "verify out.h5 --quiet",
        "compare cpu.h5 out.h5",
        "compare out.h5 --against cpu",
        f"compare out.h5:{name} cpu.h5:{name}",
    ]
    assert command(f"{begin} --causal --overwrite --lanes 2 --prepare").code == 0
    for line in lines:
        outcome = command(line)
        assert (outcome.code, outcome.err.count("is an older result")) == (0, 1), line
    command("resume out.h5")
    assert command(lines[0]).err == ""


def test_that_remark_is_a_warning(command, caplog):
    command(ATTEND)
    command(f"{ATTEND} --causal --overwrite --prepare")
    caplog.clear()
    assert cqsa.verify("out.h5", rows=4).passed
    assert [record.levelname for record in caplog.records if "is an older result" in record.message] == ["WARNING"]


# The keywords of a call, those of its check, and what the refusal says that the call has lacked.
UNUSED = [
    ({}, {"mask": cqsa.causal()}, "no mask,"),
    ({}, {"mask": "missing.npy"}, "no mask,"),
    ({}, {"bias": cqsa.alibi(0.5)}, "no bias,"),
    ({}, {"bias": "b.npy"}, "no bias,"),
    ({"causal": True}, {"mask": ["m.npy"]}, "no mask array"),
    ({"causal": True}, {"bias": "m.npy"}, "no bias,"),
    ({"bias": "b.npy"}, {"mask": "m.npy"}, "no mask,"),
    ({"mask": "m.npy"}, {"mask": "m.npy", "bias": "b.npy"}, "no bias,"),
    ({"bias": cqsa.alibi(0.5)}, {"bias": "b.npy"}, "no bias array"),
    ({"causal": True}, {"mask": cqsa.window(3, 3)}, None),
    ({"bias": cqsa.alibi(0.5)}, {"bias": cqsa.alibi(0.1)}, None),
    ({"mask": "m.npy"}, {"mask": "m.npy"}, None),
    ({"mask": "m.npy"}, {"bias": "m.npy"}, None),
    ({"bias": "b.npy"}, {"bias": "b.npy"}, None),
    ({}, {"mask": []}, None),
]


@pytest.mark.parametrize(("call", "given", "lack"), UNUSED)
def test_a_mask_or_bias_that_the_call_never_had_is_refused(call, given, lack):
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*FILES, **call, out="out.h5", options=cqsa.Options(durable=True, lanes=3, max_time=0))
    for function in (cqsa.run_lane, verify_partial, cqsa.resume, cqsa.resume, cqsa.run_lane, cqsa.verify):
        if lack:
            with pytest.raises(cqsa.ArgumentError, match=f"had {lack}.*Leave it out"):
                function("out.h5", **given)
        outcome = function("out.h5", **({} if lack else given))
    assert outcome.passed


def test_commands_refuse_a_mask_too(command):
    command(f"{ATTEND} --lanes 2 --prepare")
    for name in ("lane", "resume", "resume", "verify"):
        outcome = command(f"{name} out.h5 --mask m.npy --quiet")
        assert (outcome.code, outcome.err.count("had no mask")) == (2, 1)
        assert command(f"{name} out.h5 --quiet").code == 0


def test_the_cells_that_a_fill_hides_are_no_mask_of_the_call():
    np.save("map.npy", np.where(np.eye(12) > 0, np.nan, 1.0))
    patches = cqsa.patches("map.npy", 3, fill=0)
    cqsa.attention(patches, patches, cqsa.patches("map.npy", 1), out="out.h5")
    with pytest.raises(cqsa.ArgumentError, match="had no mask,"):
        cqsa.verify("out.h5", mask=None, bias=None, inputs={"mask": "map.npy"})


def assert_is_not_compared(pair):
    with pytest.raises(cqsa.ArgumentError, match="with itself"):
        cqsa.compare(*pair)


@pytest.mark.parametrize("extension", FORMATS)
def test_an_output_is_not_compared_with_itself(extension, warnings_of):
    path = f"a.{extension}"
    first = cqsa.attention_backward(*FILES, "x.npy", out=path)
    second = cqsa.attention_backward(*FILES, "x.npy", out=f"other.{extension}")
    for pair in ((path, f"./{path}"), (first[0], f"{path}:/dq"), (first, tuple(pickle.loads(pickle.dumps(first))))):
        assert_is_not_compared(pair)
    assert not warnings_of(cqsa.compare, path, f"other.{extension}")
    assert not warnings_of(cqsa.compare, first, second)


def test_an_array_is_not_compared_with_itself(warnings_of):
    statistics = cqsa.statistics(X, X, X)
    with h5py.File("two.h5", "w") as file:
        file["a"] = file["b"] = np.ones((4, 4))
    zarr.create_array("x.zarr", data=X)
    same = [(X, X), (X, X[...]), (statistics, statistics), ("x.npy", cqsa.open("./x.npy")), ("x.zarr", "./x.zarr")]
    for pair in same:
        assert_is_not_compared(pair)
    ones = np.ones((4, 4))
    stored = cqsa.open("two.h5:/a")
    for pair in (("two.h5:/a", "two.h5:/b"), (stored, stored.T), (X, X.copy()), (ones, ones.T), (ones[:2], ones[2:])):
        assert not warnings_of(cqsa.compare, *pair)


def test_a_report_names_no_errors_if_no_row_could_be_judged():
    x = X[0, :32]
    huge = 1e6 + x[:, 0]
    wrong = np.full_like(x, 1e6)
    report = cqsa.verify(wrong, x, x, x, bias=huge)
    heading, *others = str(report).splitlines()
    assert heading == "UNDETERMINED: no row could be judged; checked 32 rows, sampled with seed 0"
    assert [line.split()[0] for line in others] == ["not", "undetermined", "compared"]
    assert json.loads(report.to_json())["worst_element"]["got"] == 1e6

    one_small_row = np.vstack([0 * huge, *[huge] * 31])
    assert "over 1 row" in str(cqsa.verify(cqsa.attention(x, x, x, bias=one_small_row), x, x, x, bias=one_small_row))
    wrong[3, 1] = np.nan
    assert "worst element (0, 0, 3, 1): off by inf" in str(cqsa.verify(wrong, x, x, x, bias=huge))


@needs_posix("replacing a file that is mapped")
@pytest.mark.parametrize("extension", ["npy", "h5", "safetensors"])
def test_an_old_result_and_its_replacement_are_two_arrays(extension, warnings_of):
    old = np.asarray(cqsa.attention(*FILES, out=f"out.{extension}"))
    new = cqsa.attention(*FILES, out=f"out.{extension}", options=OVERWRITE)
    assert not warnings_of(cqsa.compare, np.asarray(new), old)
    assert not warnings_of(cqsa.compare, new, old)


def test_tiles_are_compared_without_a_search_of_the_maps_of_the_process(monkeypatch):
    searches = []
    monkeypatch.setattr(host, "mapped_file", searches.append)
    first, second = (np.load("x.npy", mmap_mode="r") for _ in range(2))
    assert cqsa.compare(first[0, :8], second[0, :8]).passed
    assert searches == []


@pytest.mark.parametrize("extension", FORMATS)
def test_verify_checks_only_the_results_of_one_call(extension):
    path = f"out.{extension}"
    scores, indices = cqsa.top_k("x.npy", "x.npy", 2, out=path)
    other = cqsa.top_k("x.npy", "x.npy", 2, out=f"other.{extension}")
    for result in (
        scores,
        indices,
        (scores, indices),
        cqsa.open(f"{path}:/indices"),
        pickle.loads(pickle.dumps(scores)),
    ):
        assert cqsa.verify(result).passed
    for mixed in ((scores, other[1]), (scores, np.array(indices))):
        with pytest.raises(cqsa.ArgumentError, match="one call"):
            cqsa.verify(mixed)
    edit_in_place(path, "indices", np.zeros_like)
    assert cqsa.verify(scores).verdict == "failed"


def test_verify_refuses_a_dataset_that_the_call_did_not_write():
    cqsa.attention(*FILES, out="out.h5")
    with h5py.File("out.h5", "r+") as file:
        file["mine"] = X
    assert cqsa.verify(cqsa.open("out.h5:/lse")).passed
    with pytest.raises(cqsa.ArgumentError, match="/mine is no result"):
        cqsa.verify(cqsa.open("out.h5:/mine"))


@pytest.mark.parametrize("extension", FORMATS)
def test_verify_refuses_a_result_whose_name_another_file_has_taken(extension):
    path = f"out.{extension}"
    first = cqsa.attention(*FILES, causal=True, out=path)
    opened = cqsa.open(f"{path}:/out")
    cqsa.attention(*FILES, out=path, options=OVERWRITE)
    os.utime(first.stored.path, (1, 1))  # it may have the time of the first
    for stale in (first, opened):
        with pytest.raises(cqsa.StorageError, match="another file has taken"):
            cqsa.verify(stale)


def test_a_zarr_result_may_get_attributes():
    result = cqsa.attention(*FILES, out="out.zarr")
    zarr.open_array("out.zarr/out", mode="r+").attrs["units"] = "m"
    assert cqsa.verify(result).passed


def test_another_result_is_noticed_in_the_same_inode():
    first = cqsa.attention(*FILES, causal=True, out="out.h5")
    cqsa.attention(*FILES, out="other.h5")
    shutil.copyfile("other.h5", "out.h5")
    with pytest.raises(cqsa.StorageError, match="another file has taken"):
        cqsa.verify(first)


def test_the_advice_for_an_input_that_was_in_memory_works():
    result = cqsa.attention(X, "x.npy", "x.npy", out="out.h5")
    with pytest.raises(cqsa.ArgumentError, match=r"save it to a file and name that.*verify\(result, q, k, v\)"):
        cqsa.verify("out.h5", q=X)
    assert cqsa.verify("out.h5", q="x.npy").passed
    assert cqsa.verify(result, X, "x.npy", "x.npy").passed
    with pytest.raises(cqsa.ArgumentError, match="Leave it out"):
        cqsa.verify("out.h5", q="x.npy", k=X)


def attend_long(**options):
    return cqsa.attention(*FILES, mask=cqsa.window(3, 0), out="out.h5", options=cqsa.Options(**options))


@pytest.mark.parametrize(("is_durable", "age_s", "hashes"), [(True, 5, 1), (True, -5, 0), (False, 5, 0)])
def test_a_pass_hashes_only_newer_inputs(is_durable, age_s, hashes, warnings_of, monkeypatch):
    attend_long(durable=is_durable)
    os.utime("out.h5", (os.stat("x.npy").st_ctime - age_s,) * 2)
    described = []
    original = changed_inputs._describe
    monkeypatch.setattr(changed_inputs, "_describe", lambda *one: described.append(one) or original(*one))
    assert not warnings_of(cqsa.verify, "out.h5", rows=4)
    assert len(described) == hashes


@pytest.mark.parametrize("age_s", [5, -5])  # a file that is moved into place keeps its older time
def test_a_sample_does_not_pass_a_result_whose_input_has_another_hash(age_s):
    np.save("x.npy", np.random.default_rng(0).standard_normal((100_000, 4), "float32"))
    attend_long(durable=True)
    np.load("x.npy", "r+")[15_100, 0] += 1
    os.utime("out.h5", (os.stat("x.npy").st_ctime - 1,) * 2)
    os.utime("x.npy", (os.stat("out.h5").st_mtime + age_s,) * 2)
    with pytest.raises(cqsa.StorageError, match=r"has another hash.*Compute the result again"):
        cqsa.verify("out.h5", rows=4)
    attend_long(durable=True, overwrite=True)
    assert cqsa.verify("out.h5", rows=4).passed


def test_an_interrupted_watch_exits_with_130(command, monkeypatch):
    def interrupt(seconds):
        raise KeyboardInterrupt

    command(f"{ATTEND} --prepare")
    monkeypatch.setattr(commands.time, "sleep", interrupt)
    outcome = command("status out.h5 --watch")
    assert (outcome.code, outcome.err) == (130, "")


@pytest.mark.parametrize("fault", [None, "moved", "NaN"])
def test_a_quiet_command_warns_if_the_output_of_a_gpu_is_not_checked(fault, command):
    if fault == "NaN":
        np.save("x.npy", X * np.nan)
    command(ATTEND)
    with h5py.File("out.h5", "r+") as file:
        file.attrs["plan"] = json.dumps(json.loads(file.attrs["plan"]) | {"device": "cuda:0"})
    if fault == "moved":
        os.rename("x.npy", "moved.npy")
    outcome = command("resume out.h5 --quiet")
    assert (outcome.code, outcome.out) == (0, "")
    assert outcome.err.count("check it: cqsa verify out.h5") == (fault is not None)
    assert command("resume out.h5 --quiet --no-verify").err == ""
    assert command("resume out.h5").err == ""
