"""Under the limit of Windows on the length of paths, a call works or is refused before any work."""

import builtins
import errno
import os
from functools import partial

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.calls import run
from cqsa_arrays.durable.workers import free_lanes
from cqsa_arrays.system.platforms import host

X = np.random.default_rng(0).standard_normal((96, 8), "float32")
CALLS = {"one pass": partial(cqsa.attention, X, X, X), "passes": partial(cqsa.column_sums, X, X)}


class LimitedSystem:
    """Refuses long paths as Windows does. Counts the ``runs`` of lanes."""

    def __init__(self, monkeypatch):
        self.runs = 0
        for module, name in ((builtins, "open"), (host, "open_file"), (os, "stat"), (os, "remove")):
            monkeypatch.setattr(module, name, partial(self._limited, getattr(module, name), 1, 259))
        for name in ("rename", "replace", "link"):
            monkeypatch.setattr(os, name, partial(self._limited, getattr(os, name), 2, 259))
        monkeypatch.setattr(os, "mkdir", partial(self._limited, os.mkdir, 1, 247))
        monkeypatch.setattr(free_lanes, "run", partial(self._counted, free_lanes.run))
        monkeypatch.setattr(run, "run_lanes", partial(self._counted, run.run_lanes))

    def _limited(self, usual, path_count, max_length, *arguments, **keywords):
        for path in arguments[:path_count]:
            if isinstance(path, str) and len(os.path.abspath(path)) > max_length:
                raise FileNotFoundError(errno.ENOENT, "The system cannot find the path specified", path)
        return usual(*arguments, **keywords)

    def _counted(self, usual, *arguments):
        self.runs += 1
        return usual(*arguments)


@pytest.fixture
def folder_of_length(tmp_path_factory):
    def make(length):
        top = str(tmp_path_factory.mktemp("p"))
        if len(top) + 2 > length:
            pytest.skip("the temporary folder has too long a path")
        folder = os.path.join(top, "d" * (length - len(top) - 1))
        os.mkdir(folder)
        return folder

    return make


def options(durable, **more):
    return cqsa.Options(durable=durable, lanes=3, chunks=3, checkpoint=0, **more) if durable else cqsa.Options(**more)


@pytest.mark.parametrize("name", ["out.npy", "out.h5", "out.zarr"])
@pytest.mark.parametrize(
    ("call", "durable", "max_length"), [("one pass", True, 195), ("passes", True, 156), ("one pass", False, 254)]
)
def test_the_longest_output_works_and_a_longer_one_is_refused(
    name, call, durable, max_length, folder_of_length, monkeypatch
):
    if name == "out.zarr" and not durable:
        max_length = 211
    longest, too_long = (folder_of_length(length - len(name) - 1) for length in (max_length, max_length + 1))
    expected = CALLS[call]()
    system = LimitedSystem(monkeypatch)
    with pytest.raises(cqsa.ArgumentError, match=f"^out: .*{name} .* at most {max_length}, .*LongPathsEnabled"):
        CALLS[call](out=os.path.join(too_long, name), options=options(durable))
    assert (system.runs, os.listdir(too_long)) == (0, [])
    result = CALLS[call](out=os.path.join(longest, name), options=options(durable))
    np.testing.assert_allclose(result[...], expected, atol=1e-5)
    assert os.listdir(longest) == [name]


@pytest.mark.parametrize(("call", "durable"), [("one pass", True), ("passes", True), ("passes", False)])
def test_a_long_scratch_directory_is_refused(call, durable, folder_of_length, tmp_path, monkeypatch):
    scratch = folder_of_length(230)
    system = LimitedSystem(monkeypatch)
    with pytest.raises(cqsa.ArgumentError, match=r"^scratch: .* 230 characters"):
        CALLS[call](out=tmp_path / "out.npy", options=options(durable, scratch=scratch))
    assert (system.runs, os.listdir(scratch), os.listdir(tmp_path)) == (0, [], [])


def test_a_job_that_has_begun_goes_on_if_its_names_fit(folder_of_length, monkeypatch):
    out = os.path.join(folder_of_length(190), "out.npy")
    with monkeypatch.context() as patch:
        patch.setattr("cqsa_arrays.durable.records.folder.check_path_length", lambda *arguments: None)
        with pytest.raises(cqsa.JobStopped):
            CALLS["one pass"](out=out, options=options(durable=True, max_time=0))
    LimitedSystem(monkeypatch)
    result = CALLS["one pass"](out=out, options=options(durable=True))
    np.testing.assert_allclose(result[...], CALLS["one pass"](), atol=1e-5)


def test_a_job_of_one_lane_works_up_to_200_characters(folder_of_length, monkeypatch):
    folder = folder_of_length(192)
    LimitedSystem(monkeypatch)
    CALLS["one pass"](out=os.path.join(folder, "out.npy"), options=cqsa.Options(durable=True, chunks=3, checkpoint=0))
    assert os.listdir(folder) == ["out.npy"]


def test_a_system_without_the_limit_takes_long_paths(folder_of_length):
    folder = folder_of_length(230)
    long_path = os.path.join(folder, "x" * 50)
    try:
        open(long_path, "xb").close()
        os.path.realpath(long_path)  # Wine 8 has the limit only here
    except OSError:
        pytest.skip("this system has the limit")
    CALLS["passes"](out=os.path.join(folder, "out.npy"), options=options(durable=True))
    assert sorted(os.listdir(folder)) == ["out.npy", "x" * 50]
