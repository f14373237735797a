"""A command warns of options that it accepts, but does not apply."""

import os

import numpy as np
import pytest
from support.command_line import run_without_trial

import cqsa_arrays as cqsa

PREPARE = "attend in.h5 -o out.h5 --device cpu --prepare --quiet"
SETTINGS = "--memory 1G --host-memory 2G --threads 1 --scratch first --checkpoint 1h"


@pytest.fixture
def command(capsys, monkeypatch, tmp_path):
    """Return a function that runs a line, which must succeed, and returns the lines of its standard error."""

    def run(line):
        outcome = run_without_trial(capsys, *line.split())
        assert outcome.code == 0, outcome.err
        return [text for text in outcome.err.splitlines() if "original plan" not in text]

    monkeypatch.chdir(tmp_path)
    os.mkdir("first")
    os.mkdir("second")
    run("make in.h5 --tokens 41 --head-dim 4 --layout nd")
    return run


@pytest.mark.parametrize("first", ["", SETTINGS])
@pytest.mark.parametrize(
    "new",
    [
        "--memory 2G",
        "--host-memory 3G",
        "--threads 2",
        "--scratch second",
        "--checkpoint 0",
        "--reads mapped",
        "--no-skip",
    ],
)
def test_a_second_prepare_warns_of_a_new_setting(command, first, new):
    assert not command(f"{PREPARE} {first}")
    [warning] = command(f"{PREPARE} {first} {new}")
    assert f"the new {new.split()[0]}. " in warning
    assert "--restart, which discards finished work" in warning
    assert not command(f"{PREPARE} {first} {new} --restart")


def test_the_default_is_no_new_setting(command):
    changed = f"{PREPARE} --reads positioned --no-skip"
    command(changed)
    assert not command(changed)
    assert not command(PREPARE)


def test_a_call_of_several_passes_warns_once_of_all_settings(command):
    prepare = PREPARE.replace("attend", "column-sums")
    command(prepare)
    [warning] = command(f"{prepare} --memory 1G --checkpoint 1h")
    assert "--memory and --checkpoint" in warning


def test_the_same_settings_other_runs_and_finished_jobs_stay_quiet(command):
    command(f"{PREPARE} {SETTINGS}")
    assert not command(PREPARE)
    assert not command(f"{PREPARE} --memory 1024MiB --scratch second/../first/ --checkpoint 60min")
    assert not command("lane out.h5 --memory 2G --quiet")
    assert not command(f"{PREPARE} --memory 2G")


def save_two(flag):
    rng = np.random.default_rng(0)
    shape = (41, 41) if flag in ("--mask", "--bias") else (41,)
    for name in ("a.npy", "b.npy"):
        array = rng.integers(0, 2, shape)
        np.save(name, array.astype("f4") if "bias" in flag else array)


@pytest.mark.parametrize("flag", ["--mask", "--bias", "--segments", "--key-segments", "--relative-bias"])
def test_a_second_array_replaces_the_first_with_a_warning(command, flag):
    save_two(flag)
    attend = "attend in.h5 --quiet" + (" --segments b.npy" if flag == "--key-segments" else "")
    assert not command(f"{attend} -o last.h5 {flag} b.npy {flag} b.npy")
    [warning] = command(f"{attend} -o both.h5 {flag} a.npy {flag}=b.npy")
    assert warning.startswith(f"cqsa: the command ignores {flag} a.npy, because")
    np.testing.assert_array_equal(cqsa.open("both.h5:/out"), cqsa.open("last.h5:/out"))


def test_a_moved_bias_is_single_but_moved_masks_are_not(command):
    save_two("--mask")
    np.save("bias.npy", np.zeros((41, 41), "f4"))
    q = "in.h5:/q"
    cqsa.attention(q, q, q, mask=cqsa.causal() & "a.npy" & "b.npy", bias="bias.npy", out="out.h5")
    assert not command("verify out.h5 --mask a.npy --mask b.npy")
    [warning] = command("verify out.h5 --bias old.npy --bias bias.npy")
    assert "ignores --bias old.npy" in warning
