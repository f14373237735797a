"""Errors about a name on the command line speak of what the user has typed."""

import shlex

import h5py
import numpy as np
import pytest
from support.command_line import run_without_trial

X = np.ones((5, 3))


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with h5py.File("qkv.h5", "w") as file:
        file.update({"q": X, "k": X, "v": X, "layer/x": X})
    np.savez("qkv.npz", q=X, k=X, v=X)


@pytest.mark.parametrize(
    ("command", "name", "says"),
    [
        ("attend -o out.h5", "qkv.h5:/qq", "qkv.h5 has no dataset /qq. It has /k,"),
        ("top-k --count 1 -o out.h5", "qkv.h5:/qq", "qkv.h5 has no dataset /qq. It has /k,"),
        ("plan", "qkv.h5:/layer", "/layer in qkv.h5 is a group"),
        ("plan", "qkv.npz:/qq", "qkv.npz has no array qq. It has k,"),
    ],
)
def test_an_input_file_that_is_followed_by_a_wrong_name(command, name, says, capsys):
    done = run_without_trial(capsys, *command.split(), name)
    assert done.code == 2
    assert f": input: {says}" in done.err
    assert "pass the file alone" in done.err
    option = shlex.split(done.err.partition("such as ")[2].replace("NAME", "k"))
    assert run_without_trial(capsys, "plan", name.partition(":")[0], *option).code == 0


@pytest.mark.parametrize("command", ["resume", "lane", "status", "verify --partial"])
def test_a_job_at_a_path_where_nothing_exists(command, capsys):
    done = run_without_trial(capsys, *command.split(), "none.h5")
    assert done.code == 2
    assert done.err.endswith("out: none.h5 does not exist, and has no unfinished job. Check the path.\n")


def test_a_file_of_one_array_that_is_followed_by_a_name(capsys):
    np.save("x.npy", X)
    done = run_without_trial(capsys, "plan", "x.npy:/qq")
    assert done.code == 2
    assert "--q x.npy --k x.npy --v x.npy" in done.err
    assert "NAME" not in done.err
