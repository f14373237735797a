"""The temporary folders of dead calls are removed by the next call, and no others."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from support.systems import needs_posix

import cqsa_arrays as cqsa
from cqsa_arrays.durable.temporary import remove_abandoned, temporary_folder
from cqsa_arrays.system import disks

X = np.ones((50, 8), "float32")
KILLED = """
import os, numpy as np, cqsa_arrays as cqsa
from cqsa_arrays.calls import run as passes
passes.dataset_in = lambda *_, **__: os._exit(9)
cqsa.column_sums(np.ones((50, 8), "float32"), np.ones((50, 8), "float32"), out="out.h5")
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_any_later_call_removes_the_passes_of_a_killed_one_and_keeps_jobs():
    with pytest.raises(cqsa.JobStopped):
        cqsa.column_sums(X, X, out="job.h5", options=cqsa.Options(durable=True, max_time=0))
    of_job = set(Path().rglob("*"))
    assert subprocess.run([sys.executable, "-c", KILLED], check=False).returncode == 9
    assert len(list(Path().glob("cqsa-*/*/pass-1.h5"))) == 1
    cqsa.layer_norm(X, out="other.h5")
    assert set(Path().rglob("*")) == {*of_job, Path("other.h5")}


def test_the_folder_of_a_live_call_stays():
    with temporary_folder(".") as live:
        cqsa.column_sums(X, X, out="out.h5")
        assert os.path.isdir(live)
    assert os.listdir() == ["out.h5"]


@pytest.mark.parametrize(("is_local", "is_locked"), [(True, False), (True, True), (False, False)])
def test_a_call_in_another_container_is_dead_only_if_its_lock_says_so(is_local, is_locked, monkeypatch):
    monkeypatch.setattr(disks, "is_local", lambda path: is_local)
    with temporary_folder(".") as live:
        other = os.path.join(os.path.dirname(live), "0" * 16)
        process, is_marked = json.loads(Path(f"{live}.owner").read_text())
        shutil.copytree(live, other)
        with open(f"{other}.owner", "w") as owner:
            print(json.dumps([process | {"machine": "other"}, is_marked]), file=owner, flush=True)
            assert not is_locked or disks.mark_in_use(owner.fileno(), other)
            remove_abandoned(".")
        assert os.path.isdir(other) == (is_locked or not is_local)


@needs_posix("symbolic links for ordinary users")
def test_a_link_in_place_of_the_folder_is_not_followed():
    os.mkdir("elsewhere")
    os.symlink("elsewhere", f"cqsa-{os.getuid()}.passes")
    with pytest.raises(cqsa.StorageError, match="not a folder of this user"):
        cqsa.column_sums(X, X, out="out.h5")
    assert not os.listdir("elsewhere")
