"""A command applies each option, or refuses it. It only warns of settings that do not change the result."""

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


@pytest.mark.parametrize("flag", ["--bias", "--segments", "--key-segments", "--relative-bias"])
def test_a_second_array_is_refused(command, capsys, flag):
    save_two(flag)
    attend = "attend in.h5 --quiet" + (" --segments b.npy" if flag == "--key-segments" else "")
    assert not command(f"{attend} -o last.h5 {flag} b.npy {flag} b.npy")
    outcome = run_without_trial(capsys, *f"{attend} -o both.h5 {flag} a.npy {flag}=b.npy".split())
    assert (outcome.code, f"{flag}: given twice" in outcome.err) == (2, True)
    assert not os.path.exists("both.h5")


@pytest.mark.parametrize(
    "options",
    ["--window 1,1 --window 9,0", "--lengths 3 --lengths 9", "--alibi 1 --alibi 2", "--grid-window 1 --grid-window 2"],
)
def test_a_second_mask_or_bias_of_numbers_is_refused(command, capsys, options):
    outcome = run_without_trial(capsys, *f"attend in.h5 -o out.h5 {options}".split())
    assert (outcome.code, "given twice" in outcome.err) == (2, True)


@pytest.mark.parametrize("shapes", [[(41,), (41,)], [(41, 41), (41,)], [(41, 41), (41, 41)]])
@pytest.mark.parametrize("steps", [[""], ["--prepare", "resume out.h5 --quiet"]])
def test_every_mask_applies(command, shapes, steps):
    rng = np.random.default_rng(0)
    a, b = (rng.random(shape) < 0.7 for shape in shapes)
    np.save("a.npy", a)
    np.save("b.npy", b)
    assert not command(f"attend in.h5 -o out.h5 --quiet --mask a.npy --mask b.npy --mask a.npy {steps[0]}")
    for line in (*steps[1:], "verify out.h5"):
        assert not command(line)
    expected = cqsa.attention("in.h5:/q", "in.h5:/k", "in.h5:/v", mask=a & b)
    np.testing.assert_allclose(cqsa.open("out.h5:/out"), expected, atol=1e-5)


def test_every_mask_of_a_grid_applies(command):
    rng = np.random.default_rng(0)
    a, b = rng.random((2, 6, 7)) < 0.8
    for name, array in {"a": a, "b": b, "both": a & b, "image": rng.random((6, 7))}.items():
        np.save(name, array)
    attend = "attend image.npy --patch 3 --grid-window 2 --quiet"
    command(f"{attend} --mask a.npy --mask b.npy -o two.npy")
    command(f"{attend} --mask both.npy -o one.npy")
    np.testing.assert_allclose(np.load("two.npy"), np.load("one.npy"), atol=1e-12)


def test_a_moved_bias_is_single_but_moved_masks_are_not(command, capsys):
    save_two("--mask")
    np.save("bias.npy", np.zeros((41, 41), "f4"))
    q = "in.h5:/q"
    cqsa.attention(q, q, q, mask=cqsa.causal() & "a.npy" & "b.npy", bias="bias.npy", out="out.h5")
    assert not command("verify out.h5 --mask a.npy --mask b.npy")
    assert run_without_trial(capsys, "verify", "out.h5", "--bias", "old.npy", "--bias", "bias.npy").code == 2


def test_an_offset_leaves_open_which_key_is_the_query_itself(command, capsys):
    points = np.random.default_rng(0).standard_normal((40, 3))
    np.save("k.npy", points)
    np.save("q.npy", points[20:])
    np.save("others.npy", ~np.eye(20, 40, 20, bool))
    top_k = "top-k --k k.npy --count 1 --laplacian 1 --offset 20 --window all,all --quiet"
    outcome = run_without_trial(capsys, *f"{top_k} --q q.npy --exclude-self -o near.h5".split())
    assert (outcome.code, "with --mask" in outcome.err) == (2, True)
    command(f"{top_k} --q q.npy --mask others.npy -o near.h5")
    command(f"{top_k} --q k.npy --exclude-self -o all.h5")
    nearest = np.argsort(np.linalg.norm(points[:, None] - points, axis=2))[:, 1:2]
    np.testing.assert_array_equal(cqsa.open("near.h5:/indices"), nearest[20:])
    np.testing.assert_array_equal(cqsa.open("all.h5:/indices"), nearest)
