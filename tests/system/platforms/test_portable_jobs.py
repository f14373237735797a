"""Jobs in real processes, by means that every operating system has."""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from support.campaigns.portable_kills import committed_pairs, prepare, run
from support.cases.durable_cases import CASES, command, digest, make
from support.systems import IS_WINDOWS

import cqsa_arrays as cqsa
from cqsa_arrays.storage import split_reference
from cqsa_arrays.system.platforms import host

# Does something at the third commit of the job.
AT_COMMIT = """
import os, signal, sys
from support.cases.durable_cases import AtCommit
from cqsa_arrays.cli import main
AtCommit(3, lambda: {action})()
sys.exit(main(sys.argv[1:]))
"""


@pytest.fixture(autouse=True)
def awkward_folder(tmp_path, monkeypatch):
    folder = tmp_path / "mes données 数"
    folder.mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, sys.path)))


def unbroken(case):
    make(case)
    run(command(case))
    expected = digest()
    os.remove("out.h5")
    return expected


@pytest.mark.parametrize(
    ("action", "code"),
    [("os._exit(9)", 9), ("signal.raise_signal(signal.SIGINT)", 130), ("signal.raise_signal(signal.SIGTERM)", 143)],
)
def test_a_job_that_was_ended_goes_on_to_the_same_bytes(action, code):
    case = CASES[1]
    expected = unbroken(case)
    os.mkdir("scratch")
    argv = command(case, "--scratch", os.path.abspath("scratch"))
    ended = subprocess.run([sys.executable, "-c", AT_COMMIT.format(action=action), *argv], capture_output=True)
    assert ended.returncode == code, ended.stderr
    assert committed_pairs() > 0
    run(["resume", "out.h5", "--quiet"])
    assert digest() == expected
    assert sorted(os.listdir()) == ["out.h5", "qkv.h5", "scratch"]
    assert os.listdir("scratch") == []


def test_several_workers_share_a_job():
    case = CASES[4]
    expected = unbroken(case)
    workers = [prepare(command(case)) for _ in range(3)]
    for worker in workers:
        worker.stdin.write(b"\n")
        worker.stdin.flush()
    printed = [worker.communicate()[0] for worker in workers]
    assert [worker.returncode for worker in workers] == [0, 0, 0], printed
    assert digest() == expected
    assert sorted(os.listdir()) == ["out.h5", "qkv.h5"]


def test_absolute_paths_are_read_and_printed_to_a_console_of_one_byte():
    make(CASES[0])
    inputs = [text for name in "qkv" for text in (f"--{name}", f"{os.path.abspath('qkv.h5')}:/{name}")]
    out = os.path.abspath("résultat.h5")
    environment = os.environ | {"PYTHONIOENCODING": "cp437"}
    for argv in (["attend", *inputs, "-o", out, "--device", "cpu"], ["verify", out], ["info", out]):
        done = subprocess.run([sys.executable, "-m", "cqsa_arrays", *argv], env=environment, capture_output=True)
        assert done.returncode == 0, done.stderr


def test_the_colon_of_a_drive_names_no_data_set():
    missing = os.path.abspath("missing.h5")
    assert split_reference(missing) == (missing, None)
    assert split_reference(f"{missing}:/q") == (missing, "/q")


def test_an_input_is_not_overwritten_under_a_name_in_other_case():
    make(CASES[0])
    if not os.path.exists("QKV.H5"):
        pytest.skip("this file system tells upper from lower case")
    before = digest("qkv.h5")
    with pytest.raises(cqsa.ArgumentError, match="input"):
        cqsa.attention("qkv.h5:/q", "qkv.h5:/k", "qkv.h5:/v", out="QKV.H5", options=cqsa.Options(overwrite=True))
    assert digest("qkv.h5") == before


@pytest.mark.skipif(not IS_WINDOWS, reason="only Windows refuses to replace an open file")
@pytest.mark.parametrize("durable", [False, True])
def test_a_result_is_kept_if_the_old_output_is_open(durable, monkeypatch):
    monkeypatch.setattr(host, "OPEN_FILE_WAIT_S", 0.0)
    x = np.random.default_rng(0).standard_normal((300, 8))
    Path("out.npy").touch()
    options = cqsa.Options(overwrite=True, durable=durable)
    with open("out.npy"), pytest.raises(cqsa.StorageError, match="has the file open"):
        cqsa.attention(x, x, x, out="out.npy", options=options)
    if durable:
        cqsa.attention(x, x, x, out="out.npy", options=options)
    else:
        os.replace("out.npy.part", "out.npy")
    np.testing.assert_allclose(np.load("out.npy"), cqsa.attention(x, x, x), atol=1e-12)


@pytest.mark.parametrize("out", ["out.h5", "out.zarr"])
def test_a_job_that_sorts_its_points_is_published_and_leaves_nothing(out):
    x = np.random.default_rng(0).random((60_000, 2))
    call = {"score": cqsa.gaussian(0.001), "out": out, "options": cqsa.Options(durable=True)}
    result = cqsa.log_sum_exp(x, x, **call)
    np.testing.assert_allclose(result[:5], cqsa.log_sum_exp(x[:5], x, score=call["score"]), atol=1e-9)
    assert os.listdir() == [out]
