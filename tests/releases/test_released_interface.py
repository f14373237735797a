"""Programs that were written against a release keep working."""

import json
import runpy
import subprocess
import sys
from dataclasses import dataclass
from importlib import import_module
from operator import attrgetter
from pkgutil import resolve_name

import h5py
import numpy as np
import pytest
from store_release import (
    INPUTS,
    JOBS,
    RELEASES,
    RELEASES_WITH_JOBS,
    STORED,
    command_flags,
    definitions,
    interface,
    parameters,
)
from support.api_reference import resolve
from support.command_line import environment
from support.release_marks import by_release

import cqsa_arrays as cqsa
from cqsa_arrays.cli.parser import build_parser
from cqsa_arrays.cover import Cover, RectangularCover, check_cover
from cqsa_arrays.scoring.ranges import Cut, Range
from cqsa_arrays.storage import Layout, describe

pytestmark = pytest.mark.filterwarnings("ignore:cqsa_arrays.* is deprecated:DeprecationWarning")
# The two first releases disagree on the order of later fields. The number of leading ones on which they agree:
COMMON_POSITIONS = {("dc534db", "Plan"): 7, ("dc534db", "storage.InputSpec"): 5}


def positional(parameters):
    return [name.rstrip("=") for name in parameters if not name.startswith("*")]


def required(parameters):
    return {name.lstrip("*") for name in parameters if not name.endswith("=")}


def check_still_offered(released, release):
    flags = command_flags()
    for name, then in released.items():
        if name.startswith("cqsa "):
            assert set(then) <= set(flags[name]), name
            continue
        now = parameters(resolve(name))
        if then is None:  # only the name is public, not the constructor
            continue
        assert {parameter.strip("*=") for parameter in then} <= {parameter.strip("*=") for parameter in now}, name
        leading = positional(then)[: COMMON_POSITIONS.get((release, name))]
        assert positional(now)[: len(leading)] == leading, name
        assert required(now) <= required(then), name


@pytest.mark.parametrize("release", RELEASES)
def test_names_arguments_and_flags_are_still_offered(release):
    check_still_offered(json.loads((STORED / f"{release}.json").read_text()), release)


@pytest.mark.parametrize(
    "released",
    [{"gone": []}, {"Plan.gone": []}, {"storage.gone": []}, {"resume": ["out", "*gone="]}, {"cqsa plan": ["--gone"]}],
    ids=str,
)
def test_a_missing_name_would_be_noticed(released):
    with pytest.raises((AssertionError, AttributeError, ImportError)):
        check_still_offered(released, "next")


def test_the_next_release_pins_only_what_the_reference_lists():
    pinned = interface()
    check_still_offered(pinned, "next")
    assert {"attention", "top_k.plan", "Plan.memory_bytes", "JobStatus.left_s", "distributed.run"} <= pinned.keys()
    assert not {"Plan.build_cover", "Mask.layers", "DiskArray.source", "storage.as_source"} & pinned.keys()
    assert pinned["Plan"] is None
    assert all(callable(resolve_name(path)) for path in definitions())  # no module is pinned as such


@pytest.mark.parametrize("release", RELEASES)
def test_abbreviated_flags_keep_their_meaning(release):
    released, parser = json.loads((STORED / f"{release}.json").read_text()), build_parser()
    assert parser.parse_args(["resume", "out.h5", "--ma=9"]) == parser.parse_args(["resume", "out.h5", "--max-time=9"])
    for name, command in parser.commands.items():
        flags = [one for one in released.get(f"cqsa {name}", ()) if one.startswith("--")]
        for prefix in {flag[:length] for flag in flags for length in range(3, len(flag))}:
            meant = [flag for flag in flags if flag.startswith(prefix)]
            if len(meant) == 1 and (name, prefix) != ("resume", "--q"):  # the releases disagree on that
                assert [match[1] for match in command._get_option_tuples(prefix)] == meant, (name, prefix)


@pytest.mark.slow
def test_the_example_of_the_old_reference_runs(unpack, capsys):
    unpack("dc534db", "examples")
    runpy.run_path("compare.py", run_name="__main__")
    printed = capsys.readouterr().out
    assert (printed.count("PASSED"), printed.count("FAILED")) == (3, 1)


@pytest.mark.parametrize("lanes", [1, 3])
def test_lanes_meet(lanes):
    x = np.ones((2000, 8), "float32")
    plan = cqsa.plan(x, x, x, options=cqsa.Options(chunks=7, lanes=lanes))
    with pytest.deprecated_call(match="use Plan.lanes_share_rows"):
        assert plan.lanes_meet == (lanes > 1)


@pytest.mark.slow
def test_the_old_module_draws_the_cover(tmp_path):
    command = [sys.executable, "-W", "default", "-m", "cqsa_arrays.plots", tmp_path / "cover.svg"]
    child = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, text=True, check=True)
    assert "use cqsa_arrays.plotting.cover" in child.stderr
    assert "<svg" in (tmp_path / "cover.svg").read_text()


def key_paths(tree, prefix=""):
    children = tree.items() if isinstance(tree, dict) else ()
    return {prefix}.union(*(key_paths(child, f"{prefix}/{key}") for key, child in children))


@pytest.mark.parametrize("release", RELEASES_WITH_JOBS)
def test_plans_keep_their_json_keys(unpack, release):
    unpack(release, "cqs-3")
    plan = cqsa.plan(*INPUTS, causal=True, device="cpu", out="new.h5", options=cqsa.Options(durable=True))
    assert key_paths(json.loads(describe("finished.h5").attributes["plan"])) - key_paths(plan.to_dict()) == set()


@by_release(
    "2f2028e",
    "68f75de",
    "e334379",
    "9495188",
    "07f6aac",
    "52b292f",
    "d7eaeb2",
    "389a88d",
    "299b0d4",
    "ccb3ea6",
    "ebf2623",
    "07c8cddf",
)
@pytest.mark.parametrize("name", JOBS)
def test_the_smallest_budgets_of_releases_are_still_enough(unpack, release, name):
    unpack(release, name)
    memory = json.loads(describe("finished.h5").attributes["plan"])["budget"]["memory_bytes"]
    options = cqsa.Options(threads=1, **JOBS[name])
    cqsa.attention(*INPUTS, causal=True, device="cpu", memory=memory, out="new.h5", options=options)
    assert cqsa.verify("new.h5").passed


def test_attributes_of_options_and_problems():
    x = np.ones((3, 10, 4), "float32")
    problem = cqsa.plan(x, x, x, causal=True).problem
    assert cqsa.Options().lanes == 1
    with pytest.deprecated_call():
        assert (problem.heads, problem.mask, problem.scale) == (3, cqsa.causal(), 0.5)


@pytest.mark.parametrize("release", RELEASES)
def test_classes_and_functions_are_found_in_their_released_modules(release):
    """If this fails after a move, add the module to ``compat.moved.MOVED``, or import the name in its old module."""
    never_documented = {"cqsa_arrays.api:causal", "cqsa_arrays.api:open"}
    for path in set((STORED / f"{release}.names").read_text().split()) - never_documented:
        value, name = resolve_name(path), path.partition(":")[2]
        assert getattr(cqsa, name) is value if name in cqsa.__all__ else value is not None, path


@pytest.mark.parametrize("release", sorted(path.stem for path in STORED.glob("*.exports")))
def test_modules_export_their_released_names(release):
    """If this fails after a change of an ``__init__.py``, add the name to ``compat.moved.NAMES``.

    Only the releases up to 0.3.0 have such a list. Of later ones, the documented names are kept.
    """
    for path in (STORED / f"{release}.exports").read_text().split():
        module, name = path.split(":")
        exec(f"from {module} import *", imported := {})
        assert imported.get(name) is resolve_name(path), path


def test_retired_functions_still_compute():
    from cqsa_arrays.calls.direct import run_directly

    from cqsa_arrays import planner, storage

    q = np.random.default_rng(0).standard_normal((2, 10, 4))
    rest = None, 0.3, None, None, None, None, None, "cpu", None, None, cqsa.Options()
    [result] = run_directly("attention", q, q, q, True, *rest)
    assert np.array_equal(result, cqsa.attention(q, q, q, causal=True, scale=0.3))
    assert len(run_directly("attention.statistics", q, q, q, True, *rest)) == 3
    assert planner.mask_from_dict(planner.mask_to_dict(cqsa.causal(3))) == cqsa.causal(3)
    assert planner.output_piece_rows(cqsa.plan(q, q, q).problem, 2) > 10
    assert storage.output_staging_bytes((1, 2, 10, 4), q.dtype, Layout("bhnd")) > 0
    pairs = storage.ComputedPairs((1, 1, 4, 4), lambda batch, head, rows: np.tri(4, dtype=bool)[rows.slice], "tri")
    pairs.read(Range(0, 1), Range(0, 1), Range(1, 3), out := np.empty((1, 1, 2, 4), bool))
    assert np.array_equal(out[0, 0], np.tri(4)[1:3])


def test_part_files_are_created_and_reopened_as_released(tmp_path):
    from cqsa_arrays.storage import NewDataset, PartFile

    path, datasets = str(tmp_path / "x.h5"), [NewDataset("/x", (3, 2), np.dtype("f4"), {"unit": "m"})]
    PartFile.create(path, datasets, attributes={"mark": "a"}, links={"/y": "/x"}, overwrite=False).keep()
    with PartFile.reopen(path, datasets, {"mark": "a"}, f"{path}.part", write=True) as part:
        part.file.write_from(np.ones(6, "f4"), part.offsets[0])
        part.finish()
    assert np.array_equal(cqsa.open(path).y, np.ones((3, 2)))
    with h5py.File(path) as file:
        assert (file["x"].attrs["unit"], datasets[0].shape, datasets[0].nbytes) == ("m", (3, 2), 24)


def test_properties_of_covers_and_layouts():
    x = np.ones((2, 70, 4), "float32")
    cover = cqsa.plan(x, x, x, options=cqsa.Options(cover="cqs", chunks=7)).build_cover()
    with pytest.deprecated_call():
        assert (cover.quorum_size, cover.longest_query_range) == (3, cover.queries.longest)
    assert Layout("nhd").lse_shape((1, 2, 10, 64)) == (2, 10)


def test_a_subclass_of_cover_chooses_its_own_fields():
    @dataclass
    class Wrapped(Cover):
        inner: RectangularCover
        name = "wrapped"
        queries, keys, mask, task_count, tasks, finished_by = (
            property(attrgetter(f"inner.{name}"))
            for name in ("queries", "keys", "mask", "task_count", "tasks", "finished_by")
        )

    cover = Wrapped(RectangularCover(Cut(6, 3, 1), Cut(6, 2, 1), cqsa.causal()))
    assert check_cover(cover).counted_pairs == 21


def test_a_moved_module_is_one_object_under_both_names():
    assert import_module("cqsa_arrays.scoring.masks") is import_module("cqsa_arrays.scoring.masking.intervals")
    with pytest.raises(ModuleNotFoundError):
        import_module("cqsa_arrays.scoring.nothing")


def test_a_moved_package_does_not_load_its_modules_a_second_time():
    with pytest.raises(ModuleNotFoundError, match=r"cqsa_arrays\.proof\.ties"):
        import_module("cqsa_arrays.proof.ties")


@pytest.mark.parametrize("name", ["plots", "demo.plots", "reference"])
def test_a_deprecated_module_warns_whoever_imports_it(name, monkeypatch):
    monkeypatch.delitem(sys.modules, f"cqsa_arrays.{name}", raising=False)
    with pytest.deprecated_call(match=f"cqsa_arrays.{name} is deprecated; use") as warned:
        __import__(f"cqsa_arrays.{name}")
    assert warned[0].filename == __file__
