"""A durable ``map_rows`` warns if it is repeated with other plain values in its function."""

import subprocess
import sys
import weakref
from decimal import Decimal
from fractions import Fraction
from functools import partial
from pathlib import Path

import h5py
import ml_dtypes
import numpy as np
import pytest
from support.command_line import environment

import cqsa_arrays as cqsa
from cqsa_arrays.calls.run import work_on
from cqsa_arrays.durable import JobFolder, Share
from cqsa_arrays.durable.records.record_file import read_record, write_record
from cqsa_arrays.operations.layers.held_values import held_values_hash

# Both limits of the tests, 2.5 and 3, leave the first rows as they are.
X = np.random.default_rng(0).standard_normal((3000, 8), dtype="f4")
REMEDY = "Options(restart=True, overwrite=True)"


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
}


def options(**more):
    return cqsa.Options(durable=True, lanes=3, **more)


def run(function, out="o.h5", **more):
    return cqsa.map_rows(function, "x.npy", out=out, options=options(**more))[...]


def one_lane(function):
    work_on(cqsa.map_rows.request(function, "x.npy", out="o.h5", options=options()), Share(1))


@pytest.mark.parametrize("holder", HOLDERS.values(), ids=HOLDERS)
def test_each_place_of_a_value_counts(holder):
    assert held_values_hash(holder(2.5)) == held_values_hash(holder(2.5))
    assert held_values_hash(holder(2.5)) != held_values_hash(holder(3.0))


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


def test_what_is_not_plain_or_not_loaded_does_not_count():
    source = "def function(rows): return rows.size + TABLE"
    first = defined(source, TABLE=[1], size=1, UNUSED=1)
    second = defined(source, TABLE=np.ones(2), size=2, UNUSED=2)
    assert held_values_hash(first) == held_values_hash(second)
    assert held_values_hash(partial(clip, a=1, b=2)) == held_values_hash(partial(clip, b=2, a=1))


def test_odd_values_raise_no_error():
    nested = ()
    for _ in range(5000):
        nested = (nested,)
    unset = in_closure(0)
    del unset.__closure__[0].cell_contents
    dead_proxy = weakref.proxy(in_closure(0))
    for function in (unset, np.tanh, float, *map(in_closure, (nested, dead_proxy, np.timedelta64(1, "s")))):
        assert len(held_values_hash(function)) == 64


def test_the_hash_is_the_same_in_every_process():
    script = (
        "from cqsa_arrays.operations.layers.held_values import held_values_hash\n"
        "A, B, C, D, E = 1, 'b', (2.5, object()), 4, object()\n"
        "print(held_values_hash(lambda: (A, B, C, D, E)))"
    )
    command = [sys.executable, "-c", script]
    assert len({subprocess.check_output(command, env=environment(PYTHONHASHSEED=seed)) for seed in "12"}) == 1


@pytest.mark.parametrize("out", ["o.h5", "o.nc", "o.npy", "o.safetensors", "o.zarr"])
def test_a_finished_output_warns_until_the_call_starts_over(out, caplog):
    run(in_closure(2.5), out)
    run(in_closure(2.5), out)
    assert not caplog.messages
    np.testing.assert_array_equal(run(in_closure(3.0), out), clip(X, 2.5))
    assert len(caplog.messages) == 1
    assert REMEDY in caplog.text
    caplog.clear()
    np.testing.assert_array_equal(run(in_closure(3.0), out, restart=True, overwrite=True), clip(X, 3))
    run(in_closure(3.0), out)
    assert not caplog.messages


def test_a_stopped_job_warns_before_it_continues_and_keeps_its_first_hash(caplog):
    one_lane(in_closure(2.5))
    with pytest.raises(cqsa.JobStopped):
        run(in_closure(3.0), max_time=0, checkpoint=0)
    assert caplog.text.count(REMEDY) == 1
    run(in_closure(3.0))
    assert caplog.text.count(REMEDY) == 2
    run(in_closure(2.5))
    assert len(caplog.messages) == 2


def test_workers_restarts_and_refused_calls_stay_quiet(caplog):
    one_lane(in_closure(2.5))
    one_lane(in_closure(3.0))
    with pytest.raises(cqsa.ArgumentError, match="fingerprint"):
        run(in_closure(-1.0))
    run(in_closure(3.0), restart=True)
    run(in_closure(2.5), overwrite=True)
    assert not caplog.messages


def test_jobs_and_outputs_without_a_hash_stay_quiet(caplog):
    one_lane(in_closure(2.5))
    path = JobFolder("o.h5").record
    fields = dict(read_record(path).found)
    del fields["held_values_hash"]
    write_record(path, fields)
    with pytest.raises(cqsa.JobStopped):
        run(in_closure(3.0), max_time=0, checkpoint=0)
    run(in_closure(2.5))
    with h5py.File("o.h5", "r+") as file:
        del file.attrs["held_values_hash"]
    run(in_closure(3.0))
    assert not caplog.messages


def test_neither_values_nor_names_are_stored():
    one_lane(defined("def function(rows): return rows * len(SECRET_NAME)", SECRET_NAME="secret value"))
    stored = b"".join(path.read_bytes() for path in Path().rglob("*") if path.is_file())
    assert b"held_values_hash" in stored
    assert b"secret" not in stored.lower()
