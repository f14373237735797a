"""A setting has one name in every function and command."""

import inspect

import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.cli.parser import build_parser
from cqsa_arrays.distributed import forecast


def test_every_option_has_the_name_of_its_flag():
    flags = build_parser().commands["attend"]._option_string_actions
    # A command is always durable and flushes its output. It has --quiet and --no-skip.
    without_flag = {"durable", "sync", "progress", "skip"}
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
