"""A fault in any piece of the fast path makes ``verify`` fail, although it is still there while ``verify`` runs."""

from dataclasses import replace

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.kernels import selection
from cqsa_arrays.kernels.cpu import descriptor, finalize
from cqsa_arrays.scoring.expressions import derivative, integers, tree
from cqsa_arrays.scoring.masking import intervals
from cqsa_arrays.scoring.masking.band import Line
from cqsa_arrays.scoring.masking.head_masks import HeadMasks
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.scoring.scores.bias import DistanceBias
from cqsa_arrays.scoring.scores.score import Distance, DotProduct, Score
from cqsa_arrays.storage.base import halves

TOKENS = 300


def wrap(patch, owner, name, change):
    """Replace a function by ``change(function, *arguments)``."""
    function = getattr(owner, name)
    patch.setattr(owner, name, lambda *arguments, **keywords: change(function, *arguments, **keywords))


def conversion(widens):
    def convert(out, block):
        out[...] = block.astype("f8") * (1.1 if (out.itemsize > 2) == widens else 1)
        return True

    return lambda patch: patch.setattr(halves, "convert", convert)


def condition(patch):
    def values(node, rows, keys, arrays=()):
        return right(
            node, Range(rows.start + 1, rows.stop + 1) if str(node).startswith("('less") else rows, keys, arrays
        )

    right = integers.values
    patch.setattr(integers, "values", values)
    patch.setattr(selection, "values", values)


def skewed_output(function, state, **outputs):
    function(state, **outputs)
    for array in outputs.values():
        array *= 1.01


FAULTS = {
    "widening": (conversion(widens=True), {}),
    "narrowing": (conversion(widens=False), {}),
    "bandwidth": (
        lambda patch: wrap(patch, Distance, "factors", lambda right, *a: 1.1 * right(*a)),
        {"score": cqsa.gaussian(3.0)},
    ),
    "scale": (
        lambda patch: wrap(patch, Score, "of", lambda right, *a: replace(one := right(*a), scale=1.1 * one.scale)),
        {},
    ),
    "softcap": (
        lambda patch: wrap(patch, DotProduct, "of", lambda right, *a: replace(right(*a), softcap=1.2)),
        {"softcap": 1.0},
    ),
    "formula": (
        lambda patch: wrap(patch, tree, "_linear", lambda right, node: (0, 2, 0) if node == "key" else right(node)),
        {"score": lambda product, query, key: product - 0.03125 * abs(query - key + 7)},
    ),
    "bias": (
        lambda patch: wrap(patch, DistanceBias, "of", lambda right, *a: right(*a).shifted(1)),
        {"bias": cqsa.alibi([0.5, 0.25])},
    ),
    "causal": (
        lambda patch: patch.setattr(intervals.Causal, "high", property(lambda self: Line(self.offset + 2, 1))),
        {"causal": True},
    ),
    "window": (
        lambda patch: patch.setattr(intervals.Window, "low", property(lambda self: Line(1 - self.left, 1))),
        {"mask": cqsa.window(9, 3)},
    ),
    "masks of heads": (
        lambda patch: wrap(patch, HeadMasks, "among", lambda right, self, b, h: right(self, b, Range(0, 1))),
        {"mask": cqsa.block_sparse(np.stack([np.tri(3, dtype=bool), np.eye(3, dtype=bool)]), 100)},
    ),
    "condition": (condition, {"mask": lambda query, key: (query * key) % 7 < 3}),
    "division": (lambda patch: wrap(patch, finalize, "finalize", skewed_output), {}),
}


@pytest.fixture(scope="module")
def arrays(tmp_path_factory):
    path = tmp_path_factory.mktemp("inputs") / "in.h5"
    with h5py.File(path, "w") as file:
        for name, array in zip("qkvg", np.random.default_rng(0).normal(size=(4, 2, TOKENS, 32)), strict=True):
            file[name] = array.astype("f2")
    return {name: f"{path}:/{name}" for name in "qkvg"}


@pytest.mark.parametrize("fault", FAULTS)
def test_verify_finds_the_fault(fault, arrays, tmp_path, monkeypatch):
    plant, keywords = FAULTS[fault]

    def verdict(name):
        descriptor.program_of.cache_clear()
        cqsa.attention(*map(arrays.get, "qkv"), **keywords, out=tmp_path / name)
        return cqsa.verify(tmp_path / name, rows=None).verdict

    assert verdict("right.h5") == "passed"
    plant(monkeypatch)
    assert verdict("wrong.h5") == "failed"
    descriptor.program_of.cache_clear()


@pytest.mark.parametrize("fault", ["widening", "bandwidth", "causal"])
@pytest.mark.parametrize(
    "call",
    [
        lambda a, **keywords: cqsa.log_sum_exp(a["q"], a["k"], **keywords),
        lambda a, **keywords: cqsa.top_k(a["q"], a["k"], 3, **keywords),
        lambda a, **keywords: cqsa.column_sums(a["q"], a["k"], **keywords),
        lambda a, **keywords: cqsa.attention_backward(*a.values(), **keywords),
    ],
    ids=["log_sum_exp", "top_k", "column_sums", "attention_backward"],
)
def test_verify_finds_the_fault_in_other_operations(call, fault, arrays, tmp_path, monkeypatch):
    plant, keywords = FAULTS[fault]
    call(arrays, **keywords, out=tmp_path / "right.h5")
    plant(monkeypatch)
    call(arrays, **keywords, out=tmp_path / "wrong.h5")
    verdicts = [cqsa.verify(tmp_path / name, rows=None).verdict for name in ("right.h5", "wrong.h5")]
    assert verdicts == ["passed", "failed"]


def test_verify_finds_a_wrong_derivative(arrays, tmp_path, monkeypatch):
    monkeypatch.setattr(derivative, "_sum", lambda a, b: ("add", a, ("multiply", 1.5, b)))
    derivative.derivative.cache_clear()
    cqsa.attention_backward(*arrays.values(), score=lambda product: product + np.tanh(product), out=tmp_path / "out.h5")
    assert cqsa.verify(tmp_path / "out.h5").verdict == "failed"
    derivative.derivative.cache_clear()


@pytest.mark.parametrize("shift", [0, 3, 10, 100])
@pytest.mark.parametrize("name", ["dq", "dk", "dv"])
def test_gradients_that_are_one_percent_wrong_never_pass(shift, name, tmp_path):
    q, k, v, grad = np.random.default_rng(0).normal(size=(4, 200, 64)).astype("f4")
    with h5py.File(tmp_path / "in.h5", "w") as file:
        file.update(q=q + shift, k=k + shift, v=v, g=grad)
    cqsa.attention_backward(*(f"{tmp_path}/in.h5:/{x}" for x in "qkvg"), out=tmp_path / "out.h5")
    assert cqsa.verify(tmp_path / "out.h5").verdict in (("passed",) if shift < 10 else ("passed", "undetermined"))
    with h5py.File(tmp_path / "out.h5", "r+") as file:
        file[name][...] *= 1.01
    [errors] = (one for one in cqsa.verify(tmp_path / "out.h5").outputs if one.name == name)
    assert errors.verdict in (("failed",) if shift == 0 else ("failed", "undetermined"))
