"""The documented interface of the latest release keeps working, and so do the paths in the pickles of all releases."""

import json
from importlib import import_module
from pkgutil import resolve_name

import pytest
from store_release import (
    INPUTS,
    JOBS,
    RELEASES,
    STORED,
    command_flags,
    definitions,
    interface,
    parameters,
)
from support.api_reference import resolve
from support.release_marks import by_release

import cqsa_arrays as cqsa
from cqsa_arrays.storage import describe

# The lists of the first releases also have these internal names, which no result contains.
INTERNAL = {
    "CoverError", "InputSpec", "PlotError", "as_source", "describe", "draw_cover", "main", "make_inputs",
    "reference_rows", "sample_rows",
}  # fmt: skip


def positional(parameters):
    return [name.rstrip("=") for name in parameters if not name.startswith("*")]


def required(parameters):
    return {name.lstrip("*") for name in parameters if not name.endswith("=")}


def check_still_offered(released):
    flags = command_flags()
    for name, then in released.items():
        if name.startswith("cqsa "):
            assert set(then) <= set(flags[name]), name
            continue
        now = parameters(resolve(name))
        if then is None:  # only the name is public, not the constructor
            continue
        assert {parameter.strip("*=") for parameter in then} <= {parameter.strip("*=") for parameter in now}, name
        leading = positional(then)
        assert positional(now)[: len(leading)] == leading, name
        assert required(now) <= required(then), name


def test_names_arguments_and_flags_are_still_offered():
    [latest] = STORED.glob("*.json")
    check_still_offered(json.loads(latest.read_text()))


@pytest.mark.parametrize(
    "released",
    [{"gone": []}, {"Plan.gone": []}, {"storage.gone": []}, {"resume": ["out", "*gone="]}, {"cqsa plan": ["--gone"]}],
    ids=str,
)
def test_a_missing_name_would_be_noticed(released):
    with pytest.raises((AssertionError, AttributeError, ImportError)):
        check_still_offered(released)


def test_the_next_release_pins_only_what_the_reference_lists():
    pinned = interface()
    check_still_offered(pinned)
    assert {"attention", "top_k.plan", "Plan.memory_bytes", "JobStatus.left_s", "distributed.run"} <= pinned.keys()
    assert not {"Plan.build_cover", "Mask.layers", "DiskArray.source", "storage.describe_argument"} & pinned.keys()
    assert pinned["Plan"] is None
    assert all(callable(resolve_name(path)) for path in definitions())  # no module is pinned as such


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
    "28958d4d",
    "f8de3c24",
    "6cca8afd",
)
@pytest.mark.parametrize("name", JOBS)
def test_the_smallest_budgets_of_releases_are_still_enough(unpack, release, name):
    unpack(release, name)
    memory = json.loads(describe("finished.h5").attributes["plan"])["budget"]["memory_bytes"]
    options = cqsa.Options(threads=1, **JOBS[name])
    cqsa.attention(*INPUTS, causal=True, device="cpu", memory=memory, out="new.h5", options=options)
    assert cqsa.verify("new.h5").passed


@pytest.mark.parametrize("release", RELEASES)
def test_classes_and_functions_are_found_in_their_released_modules(release):
    """If this fails after a move, add the module or the name to ``system/earlier_paths.py``."""
    never_documented = {"cqsa_arrays.api:causal", "cqsa_arrays.api:open"}
    namesakes = {"cqsa_arrays.system.errors:ElementError"}  # not the public class of that name
    for path in set((STORED / f"{release}.names").read_text().split()) - never_documented:
        name = path.partition(":")[2]
        if name and name not in INTERNAL:  # the first lists have modules too
            value = resolve_name(path)
            is_public = name in cqsa.__all__ and path not in namesakes
            assert getattr(cqsa, name) is value if is_public else value is not None, path


def test_a_moved_module_is_one_object_under_both_names():
    assert import_module("cqsa_arrays.scoring.masks") is import_module("cqsa_arrays.scoring.masking.intervals")
    with pytest.raises(ModuleNotFoundError):
        import_module("cqsa_arrays.scoring.nothing")


def test_a_moved_package_does_not_load_its_modules_a_second_time():
    with pytest.raises(ModuleNotFoundError, match=r"cqsa_arrays\.proof\.ties"):
        import_module("cqsa_arrays.proof.ties")
