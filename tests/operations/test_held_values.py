"""A durable ``map_rows`` is refused if it is repeated with other values in its function."""

import subprocess
import sys
import weakref
from decimal import Decimal
from fractions import Fraction
from functools import cached_property, partial
from pathlib import Path
from types import SimpleNamespace

import h5py
import ml_dtypes
import numpy as np
import pandas as pd
import pytest
from support.command_line import environment

import cqsa_arrays as cqsa
from cqsa_arrays.calls.run import work_on
from cqsa_arrays.durable import JobFolder, Share
from cqsa_arrays.durable.records.record_file import read_record, write_record
from cqsa_arrays.operations.layers import held_values
from cqsa_arrays.operations.layers.held_values import held_values_hash, plain_values_hash

# Both limits of the tests, 2.5 and 3, leave the first rows as they are.
X = np.random.default_rng(0).standard_normal((3000, 8), dtype="f4")
REFUSAL = "other numbers, text or arrays"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("x.npy", X)


def clip(rows, top):
    return np.minimum(rows, top)


def in_closure(top):
    return lambda rows: np.minimum(rows, top)


def defined(source, name="function", **names):
    names["np"] = np
    exec(source, names)
    return names[name]


class Clipper:
    def __init__(self, top):
        self.top = top
        self.calls = 0

    def clip(self, rows):
        self.calls += 1
        return np.minimum(rows, self.top)

    def apply(self, rows):
        return self.clip(rows)


class Limits:
    __slots__ = ("__dict__", "slot")

    def __init__(self, top):
        self.slot = self._top = top

    @property
    def top(self):
        return self._top

    @cached_property
    def tops(self):
        return np.full(8, self._top, "f4")

    def __call__(self, rows):
        return np.minimum(rows, self._top)


HOLDERS = {
    "closure": in_closure,
    "default": lambda top: lambda rows, top=top: np.minimum(rows, top),
    "keyword default": lambda top: lambda rows, *, top=top: np.minimum(rows, top),
    "keyword of a partial": lambda top: partial(clip, top=top),
    "argument of a partial": lambda top: partial(np.minimum, top),
    "function of a partial": lambda top: partial(in_closure(top)),
    "global": lambda top: defined("def function(rows): return np.minimum(rows, TOP)", TOP=top),
    "inner code": lambda top: defined("def function(rows): return (lambda: np.minimum(rows, TOP))()", TOP=top),
    "method": lambda top: defined("class C:\n def f(self, rows): return np.minimum(rows, TOP)", "C", TOP=top)().f,
    "object": lambda top: defined("class C:\n def __call__(self, x): return np.minimum(x, TOP)", "C", TOP=top)(),
    "array": lambda top: in_closure(np.full(8, top, "f4")),
    "list": lambda top: in_closure([top] * 8),
    "dict": lambda top: defined("def function(rows): return np.minimum(rows, D['top'])", D={"top": top}),
    "series": lambda top: defined("def function(rows): return np.minimum(rows, S.values)", S=pd.Series([top] * 8)),
    "attribute": lambda top: defined("def function(rows): return np.minimum(rows, A.top)", A=SimpleNamespace(top=top)),
    "attribute of self": lambda top: Clipper(top).apply,
    "slot": lambda top: defined("def function(rows): return np.minimum(rows, L.slot)", L=Limits(top)),
    "property": lambda top: defined("def function(rows): return np.minimum(rows, L.top)", L=Limits(top)),
    "cached property": lambda top: defined("def function(rows): return np.minimum(rows, L.tops)", L=Limits(top)),
    "called object": lambda top: defined("def function(rows): return L(rows)", L=Limits(top)),
    "long list": lambda top: defined("def function(rows): return np.minimum(rows, L[-1])", L=[*range(2000), top]),
    "long dict": lambda top: defined("function = lambda x: np.minimum(x, D[0])", D=dict.fromkeys(range(2000), top)),
    "helper": lambda top: defined("def function(rows): return helper(rows)", helper=in_closure(top)),
    "code of a helper": lambda top: defined(f"def f(x): return np.minimum(x, {top})\nfunction = lambda x: f(x)"),
}


def options(**more):
    return cqsa.Options(durable=True, lanes=3, **more)


def run(function, out="o.h5", **more):
    return cqsa.map_rows(function, "x.npy", out=out, options=options(**more))[...]


def one_lane(function, **more):
    work_on(cqsa.map_rows.request(function, "x.npy", out="o.h5", options=options(**more)), Share(1))


@pytest.mark.parametrize("holder", HOLDERS.values(), ids=HOLDERS)
def test_each_place_of_a_value_counts(holder):
    assert held_values_hash(holder(2.5)) == held_values_hash(holder(2.5))
    run(holder(2.5))
    np.testing.assert_array_equal(run(holder(2.5)), clip(X, 2.5))
    with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
        run(holder(3.0))


@pytest.mark.parametrize(
    "step",
    [
        "global COUNT; COUNT += int((rows > 3).sum())",
        "LOG.append(len(rows))",
        "if rows.max() > 3: STATE.log.append(1)",
        "STATE.largest = max(STATE.largest, float(rows.max()))",
        "if 'ones' not in CACHE: CACHE['ones'] = np.ones(8)",
        "rows = np.add(rows, 0, out=BUFFER[: len(rows)])",
    ],
)
def test_what_the_function_changes_itself_does_not_count(step):
    state = {"COUNT": 0, "LOG": [], "STATE": SimpleNamespace(log=[], largest=0), "CACHE": {}, "BUFFER": 0 * X}
    function = defined(f"def function(rows):\n {step}\n return np.minimum(rows, 2.5)", **state)
    one_lane(function, threads=1)
    for _ in range(2):
        np.testing.assert_array_equal(run(function, threads=1), clip(X, 2.5))


@pytest.mark.parametrize(
    "source",
    [
        "W = None\ndef load():\n global W; W = np.ones(8, 'f4')\ndef weight():\n W is None and load(); return W",
        "CACHE = {}\ndef find(table): return table.setdefault(8, np.ones(8, 'f4'))\nweight = lambda: find(CACHE)",
        "class C:\n w = None\n def load(self): self.w = np.ones(8, 'f4')\n"
        "M = C()\ndef weight():\n M.w is None and M.load(); return M.w",
    ],
    ids=["global", "dict", "attribute"],
)
def test_a_value_that_a_helper_loads_once_does_not_count(source):
    source += "\ndef function(rows): return np.minimum(rows * weight(), TOP)"
    function = defined(source, TOP=2.5)
    one_lane(function)
    with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
        one_lane(defined(source, TOP=3.0))
    for _ in range(2):
        np.testing.assert_array_equal(run(function), clip(X, 2.5))


def test_different_values_have_different_hashes():
    values = [
        None, 0, 1, 2**53, 2**53 + 1, 10**5000, 0.1, np.float32(0.1), np.inf, -np.inf, np.nan, 1j, 2j, Fraction(1, 3),
        Decimal("0.1"), np.longdouble(7), ml_dtypes.bfloat16(5), "1", "other", "\udc80", (), (1,), (1, 2), (2, 1),
        ((1,), 2), ((1, 2),), (None, 1), (None, 2),
    ]  # fmt: skip
    assert len({held_values_hash(in_closure(value)) for value in values}) == len(values)


@pytest.mark.parametrize(
    ("first", "second"),
    [(np.nan, -np.float32("nan")), ((np.nan,), (float("nan"),)), (3, 3.0), (np.int8(3), 3), (np.str_("a"), "a")],
)
def test_equal_values_have_one_hash(first, second):
    assert held_values_hash(in_closure(first)) == held_values_hash(in_closure(second))


def test_what_the_code_does_not_name_does_not_count():
    source = "def function(rows): return rows.size + TABLE['top'] + ARGS.top"
    first = defined(source, TABLE={"top": 1, "hours": 1}, ARGS=SimpleNamespace(top=1, hours=1), size=1, UNUSED=1)
    second = defined(source, TABLE={"top": 1, "hours": 2}, ARGS=SimpleNamespace(top=1, hours=2), size=2, UNUSED=2)
    assert held_values_hash(first) == held_values_hash(second)
    assert held_values_hash(partial(clip, a=1, b=2)) == held_values_hash(partial(clip, b=2, a=1))


def test_odd_values_raise_no_error():
    nested = ()
    for _ in range(5000):
        nested = (nested,)
    unset = in_closure(0)
    del unset.__closure__[0].cell_contents
    dead_proxy = weakref.proxy(in_closure(0))
    cycle = [np.array([None, "a"]), np.empty((0, 3)), np.array(1), np.broadcast_to(0.0, 2**40), X[::2, 1], {1, "a"}]
    cycle.append(cycle)
    recursive = defined("def function(rows): return function(rows)")
    values = (nested, dead_proxy, np.timedelta64(1, "s"), cycle, recursive)
    for function in (unset, np.tanh, float, *map(in_closure, values)):
        assert held_values_hash(function)


def test_a_long_table_is_not_hashed_item_by_item(monkeypatch):
    texts = []
    monkeypatch.setattr(held_values, "_real_text", lambda number: texts.append(number) or "")
    held_values_hash(in_closure(({str(number): number for number in range(5000)}, list(range(5000)))))
    assert not texts


def test_the_hash_is_the_same_in_every_process():
    script = (
        "from cqsa_arrays.operations.layers.held_values import held_values_hash\n"
        "A, B, C, D, E = 1, 'b', (2.5, object()), dict.fromkeys({'x', 'y', 'z'}), [{'a', 'b'}, lambda: A]\n"
        "print(held_values_hash(lambda: (A, B, C, D, E)))"
    )
    command = [sys.executable, "-c", script]
    assert len({subprocess.check_output(command, env=environment(PYTHONHASHSEED=seed)) for seed in "12"}) == 1


@pytest.mark.parametrize("out", ["o.h5", "o.nc", "o.npy", "o.safetensors", "o.zarr"])
def test_a_finished_output_is_refused_until_it_may_be_replaced(out):
    run(in_closure(2.5), out)
    with pytest.raises(cqsa.ArgumentError, match=f"{REFUSAL}.*overwrite=True"):
        run(in_closure(3.0), out)
    np.testing.assert_array_equal(run(in_closure(2.5), out), clip(X, 2.5))
    np.testing.assert_array_equal(run(in_closure(3.0), out, overwrite=True), clip(X, 3))


@pytest.mark.parametrize(("top", "more"), [(2.5, {}), (3.0, {"restart": True})])
def test_a_stopped_job_is_refused_until_the_values_are_restored_or_it_starts_over(top, more):
    tops = np.full(8, 2.5, "f4")
    function = in_closure(tops)
    one_lane(function)
    tops[:] = 3
    for call in (run, one_lane):
        with pytest.raises(cqsa.ArgumentError, match=f"{REFUSAL}.*restart=True"):
            call(function)
    tops[:] = top
    np.testing.assert_array_equal(run(function, **more), clip(X, top))


def change_record(**changes):
    path = JobFolder("o.h5").record
    fields = dict(read_record(path).found) | changes
    write_record(path, {name: value for name, value in fields.items() if value is not None})


def test_a_job_of_an_earlier_release_is_held_to_its_plain_values():
    function = partial(lambda rows, table, top: np.minimum(rows * table, top), table=np.ones(8, "f4"), top=2.5)
    one_lane(function)
    change_record(package="0.10.9", held_values_hash=plain_values_hash(function))
    with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
        one_lane(partial(function, top=3.0))
    one_lane(function)


def test_a_job_of_an_earlier_release_keeps_the_types_of_its_arguments(monkeypatch):
    def function(rows, _):
        return rows / 3

    arguments = (function, "x.npy", X.astype("f8"))
    keywords = {"dtype": "float64", "out": "o.h5", "options": options()}
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("cqsa_arrays.operations.layers.function.asks_for_float64", lambda request: False)
        work_on(cqsa.map_rows.request(*arguments, **keywords), Share(1))
    change_record(package="0.10.9", held_values_hash=plain_values_hash(function))
    np.testing.assert_array_equal(cqsa.map_rows(*arguments, **keywords), X / 3)


def test_jobs_and_outputs_without_a_hash_are_not_refused():
    one_lane(in_closure(2.5))
    change_record(held_values_hash=None)
    run(in_closure(2.5))
    with h5py.File("o.h5", "r+") as file:
        del file.attrs["held_values_hash"]
    np.testing.assert_array_equal(run(in_closure(2.5)), clip(X, 2.5))


def test_neither_values_nor_names_are_stored():
    one_lane(defined("def function(rows): return rows * len(SECRET_NAME)", SECRET_NAME="secret value"))
    stored = b"".join(path.read_bytes() for path in Path().rglob("*") if path.is_file())
    assert b"held_values_hash" in stored
    assert b"secret" not in stored.lower()
