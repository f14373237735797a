"""A job keeps the list of its parts, notices each one that changes, and gives the same bits after a kill."""

import json
import os
import shutil
import signal
from pathlib import Path

import h5py
import numpy as np
import pytest
from support.cases.durable_cases import AtCommit, KilledAtCommit, await_next_file_time, digest, log, run
from support.cases.part_files import join_virtually, save, save_parts
from support.command_line import run_without_trial
from support.systems import needs_posix

import cqsa_arrays as cqsa
from cqsa_arrays import Options, StorageError
from cqsa_arrays.durable.provenance.inputs import read_inputs

X = np.random.default_rng(0).standard_normal((2000, 16), "f4")
LENGTHS = [20, 20, 20, 20, 1500, 420]
OPTIONS = ("--causal", "--chunks", "7", "--threads", "1", "--checkpoint", "0", "--quiet", "--device", "cpu")
forks = needs_posix("fork")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def attend(name, *more):
    return ["attend", "--q", name, "--k", name, "--v", name, "-o", "out.h5", *OPTIONS, *more]


def inputs(kind, folder="."):
    os.makedirs(folder, exist_ok=True)
    if kind == "transposed":
        name = save_parts(X.T, (900, 1100), "gzip", f"{folder}/part", axis=1) + ".T"
    elif kind == "one transposed file":
        name = save(f"{folder}/part-0", X.T) + ".T"
    else:
        name = save_parts(X, LENGTHS, stem=f"{folder}/part")
    if kind == "virtual":
        name = join_virtually(f"{folder}/all.h5", X, LENGTHS)
    await_next_file_time()
    return name


def edit(path="part-2.h5"):
    """Change one element, and neither the size nor the modification time."""
    before = os.stat(path)
    with h5py.File(path, "r+") as file:
        file["x"][11, 3] += 1
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


FAULTS = {
    "edited": edit,
    "removed": lambda: os.remove("part-2.h5"),
    "replaced": lambda: shutil.copy("part-3.h5", "part-2.h5"),
    "shortened": lambda: save("part-2", X[:5]),
}


@pytest.mark.slow
@forks
@pytest.mark.parametrize("kind", ["pattern", "virtual", "transposed", "one transposed file"])
def test_a_killed_job_gives_the_same_bytes(kind):
    name = inputs(kind)
    assert run(attend(name)) == 0, log()
    expected = digest()
    for again in (attend(name), ["resume", "out.h5"]):
        os.remove("out.h5")
        assert run(attend(name), KilledAtCommit(3)) == -signal.SIGKILL, log()
        assert json.loads(Path("out.h5.job/job").read_text().splitlines()[0])["format"] == 6
        assert run(["verify", "out.h5", "--partial"]) == 0, log()
        assert run(again) == 0, log()
        assert digest() == expected


@pytest.mark.parametrize("kind", ["pattern", "virtual"])
@pytest.mark.parametrize("fault", FAULTS)
def test_a_part_that_changes_between_runs_is_named(kind, fault, capsys):
    name = inputs(kind)
    cqsa.attention(name, name, name, out="done.h5")
    assert run_without_trial(capsys, *attend(name, "--prepare")).code == 0
    FAULTS[fault]()
    for command in (attend(name), ["resume", "out.h5"], ["verify", "done.h5"]):
        outcome = run_without_trial(capsys, *command)
        assert outcome.code == 2
        assert "part-2.h5" in outcome.err


@forks
@pytest.mark.parametrize("fault", FAULTS)
def test_a_part_that_changes_during_a_run_is_named(fault):
    name = inputs("pattern")
    shutil.copy("part-2.h5", "kept")
    assert run(attend(name), AtCommit(2, FAULTS[fault])) == 2
    assert "part-2.h5" in log()
    os.replace("kept", "part-2.h5")
    assert run(["resume", "out.h5"]) == 0, log()
    assert cqsa.verify("out.h5").passed


@forks
@pytest.mark.parametrize("depth", ["sampled", "full"])
def test_new_times_alone_do_not_stop_a_run(depth):
    def touch():
        for path in Path().glob("part-*"):
            path.touch()

    assert run(attend(inputs("pattern"), "--check-inputs", depth), AtCommit(2, touch)) == 0, log()


def test_a_full_check_notices_what_samples_miss(capsys):
    long = np.zeros((80_000, 16), "f4")
    name = save_parts(long, (40_000, 40_000), "npy")
    assert run_without_trial(capsys, *attend(name, "--check-inputs", "full", "--window", "1,0", "--prepare")).code == 0
    long[300] = 1
    np.save("part-1.npy", long[:40_000])
    with pytest.raises(StorageError, match=r"the part part-1\.npy"):
        cqsa.resume("out.h5")


def test_a_job_keeps_its_list_and_a_repeated_command_notices_other_files(capsys):
    name = inputs("pattern")
    assert run_without_trial(capsys, *attend(name, "--prepare", "--lanes", "2")).code == 0
    save("part-100", X[:20])
    assert "part-100.h5 is new" in run_without_trial(capsys, *attend(name)).err
    for _ in range(2):
        cqsa.run_lane("out.h5")
    assert cqsa.open("out.h5:/out").shape == X.shape
    assert cqsa.verify("out.h5").passed
    assert run_without_trial(capsys, *attend(name)).code == 2
    os.remove("part-100.h5")
    assert run_without_trial(capsys, *attend(name)).code == 0
    os.rename("part-5.h5", "part-101.h5")
    assert run_without_trial(capsys, *attend(name)).code == 2


@pytest.mark.parametrize("kind", ["pattern", "transposed"])
@pytest.mark.parametrize("how", ["folder", "pattern", "array", "renamed"])
def test_a_job_is_told_where_its_parts_have_moved(kind, how, capsys):
    assert run_without_trial(capsys, *attend(inputs(kind, "old"), "--prepare")).code == 0
    os.rename("old", "new")
    with pytest.raises(StorageError, match=r"part-0\.h5.*cqsa\.resume\('out\.h5', q='FOLDER/\*\.h5'\)"):
        cqsa.resume("out.h5")
    place = {"folder": "new", "array": cqsa.open("new/part-*.h5:/x")}.get(how, "new/*.h5")
    if how == "renamed":
        for path in Path("new").iterdir():
            path.rename(str(path).replace("part", "day"))
    else:
        save("new/part-500", X)
    named = dict.fromkeys("qkv", place)
    cqsa.resume("out.h5", **named)
    assert cqsa.verify("out.h5", **named).passed


@pytest.mark.parametrize("operation", [cqsa.attention, cqsa.attention_backward])
def test_a_finished_output_names_the_files_that_its_pattern_matches_now(operation):
    name = save_parts(X[:60], (20, 20, 20))
    arrays = [name] * (3 if operation is cqsa.attention else 4)

    def refusal():
        with pytest.raises(cqsa.ArgumentError, match=r"already exists.* had other files.*overwrite=True") as caught:
            operation(*arrays, out="out.h5", options=Options(durable=True))
        return str(caught.value)

    operation(*arrays, out="out.h5", options=Options(durable=True))
    save("part-100", X[:20])
    assert "part-100.h5 is new" in refusal()
    os.remove("part-100.h5")
    os.rename("part-2.h5", "part-7.h5")
    assert "part-7.h5 is new" in refusal()
    os.remove("part-7.h5")
    assert "part-2.h5 is missing" in refusal()


def test_a_slice_of_very_many_parts_never_returns_a_rewritten_one():
    for number in range(300):
        np.save(f"part-{number}.npy", X[2 * number : 2 * number + 2])
    array = cqsa.open("part-*.npy")
    np.save("part-150.npy", X[:1])
    np.testing.assert_array_equal(array[:300], X[:300])
    for key in (..., 300, slice(299, 301), slice(None, None, -1), [0, 301], (slice(None), 3), np.arange(600) == 300):
        with pytest.raises(StorageError, match=r"part-150\.npy"):
            array[key]
    with pytest.raises(StorageError, match=r"part-150\.npy"):
        array.T[150 * 16]  # each reversed part has 16 tokens


def test_a_list_is_found_again_after_its_folder_has_moved():
    os.makedirs("old/deeper")
    x = cqsa.open([save("old/deeper/b", X[:100], "zarr"), save("old/a", X[100:300], "npy")])
    cqsa.attention_backward(x, x, x, x, out="old/out.h5", options=Options(durable=True))
    os.rename("old", "new")
    assert cqsa.verify("new/out.h5").passed


@pytest.mark.parametrize("parts", [[], "x", [["a", "/x", 1]], [["a", "/x", -1, "0" * 16]], [["\0", "/", 1, "0" * 16]]])
def test_damaged_lists_of_parts_are_refused(parts):
    record = {"layout": "nd", "shape": [2, 2], "dtype": "float32", "sample": "0" * 64}
    assert read_inputs({"q": record | {"parts": [["a", "/x", 1, "0" * 16]]}})["q"].parts
    with pytest.raises(ValueError, match="parts is"):
        read_inputs({"q": record | {"parts": parts}})
