"""A setting has one name in every function and command, and its released spelling keeps working without a warning."""

import dataclasses
import inspect
import pickle

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.cli.parser import build_parser
from cqsa_arrays.distributed import forecast

SETTINGS = pytest.mark.parametrize(("name", "alias"), [("max_time", "max_time_s"), ("checkpoint", "checkpoint_s")])


@SETTINGS
def test_both_spellings_give_the_same_options(name, alias):
    options = cqsa.Options(**{name: "8h"})
    assert options == cqsa.Options(**{alias: "8h"})
    assert getattr(options, name) == getattr(options, alias) == "8h"
    assert repr(options) == f"Options({name}='8h')"
    assert pickle.loads(pickle.dumps(options)) == options
    assert dataclasses.asdict(options)[alias] == "8h"
    with pytest.raises(dataclasses.FrozenInstanceError):
        setattr(options, name, 1)


@SETTINGS
@pytest.mark.parametrize("value", [5, None])
def test_replace_accepts_both_spellings(name, alias, value):
    options = cqsa.Options(threads=2, **{name: "8h"})
    expected = cqsa.Options(threads=2, **{name: value})
    assert dataclasses.replace(options, **{name: value}) == expected
    assert dataclasses.replace(options, **{alias: value}) == expected
    assert getattr(dataclasses.replace(options, threads=3), name) == "8h"


@SETTINGS
def test_options_refuse_both_spellings_at_once(name, alias):
    with pytest.raises(cqsa.ArgumentError, match=f"^{name}: {alias} is an older name for it, and both are given"):
        cqsa.Options(**{name: 1, alias: 2})


@pytest.mark.parametrize("function", [cqsa.resume, cqsa.run_lane])
@pytest.mark.parametrize("spelling", ["max_time", "max_time_s"])
def test_jobs_stop_at_the_limit_in_either_spelling(tmp_path, function, spelling):
    x = tmp_path / "x.npy"
    out = tmp_path / "out.h5"
    np.save(x, np.ones((200, 4), "float32"))
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(x, x, x, out=out, device="cpu", options=cqsa.Options(durable=True, chunks=7, **{spelling: 0}))
    with pytest.raises(cqsa.JobStopped):
        function(out, **{spelling: 0})
    with pytest.raises(cqsa.ArgumentError, match="max_time_s is an older name for it, and both are given"):
        function(out, max_time=1, max_time_s=1)


def test_every_option_has_the_name_of_its_flag():
    flags = build_parser().commands["attend"]._option_string_actions
    # A command is always durable and flushes its output. It has --quiet and --no-skip.
    without_flag = {"durable", "sync", "progress", "skip", "checkpoint_s", "max_time_s"}
    names = inspect.signature(cqsa.Options).parameters.keys() - without_flag
    assert {f"--{name.replace('_', '-')}" for name in names} - flags.keys() == set()


def test_no_function_has_a_unit_in_a_keyword():
    """A time or a size is a number or text such as "8h", so its name has no unit."""
    functions = filter(inspect.isfunction, (getattr(cqsa, name) for name in cqsa.__all__))
    keywords = {keyword for function in functions for keyword in inspect.signature(function).parameters}
    assert [keyword for keyword in keywords if keyword.endswith(("_s", "_bytes"))] == []


def test_a_disk_rate_may_be_text_like_every_size():
    x = np.ones((100, 4), "float32")
    plan = cqsa.plan(x, x, x, device="cpu")
    assert forecast(plan, 2, disk_rate="2GB") == forecast(plan, 2, disk_rate=2e9)
