"""Scores by functions of the user's own: against the same function of NumPy arrays, in float64."""

from __future__ import annotations

import json
import re

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.command_line import run_command
from support.effort import examples

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.attention import Attention

HEADS, QUERIES, KEYS, DIM = 2, 130, 300, 8
SLOPES, OF_QUERY, OF_KEY = (np.random.default_rng(n).uniform(0.1, 1, n) for n in (HEADS, QUERIES, KEYS))
TABLES = {"head": cqsa.table(SLOPES), "query": cqsa.table(OF_QUERY), "key": cqsa.table(OF_KEY)}
ERRORS = {"float32": 2e-6, "float64": 2e-14}


def vectors(dtype: object = "f8") -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    return [rng.standard_normal((HEADS, n, DIM)).astype(dtype) for n in (QUERIES, KEYS, KEYS)]


def pairs(q: np.ndarray, k: np.ndarray) -> dict[str, np.ndarray]:
    """The variables of a formula for all pairs."""
    q, k = q.astype("f8"), k.astype("f8")
    return {
        "product": q @ k.swapaxes(1, 2) / DIM**0.5,
        "squared_distance": np.square(q[:, :, None] - k[:, None]).sum(-1),
        "query": np.arange(QUERIES)[:, None],
        "key": np.arange(KEYS),
        "head": np.arange(HEADS)[:, None, None],
    }


def softmax(scores: np.ndarray, v: np.ndarray) -> np.ndarray:
    weights = np.exp(scores - scores.max(-1, keepdims=True))
    return weights @ v.astype("f8") / weights.sum(-1, keepdims=True)


def relative(found: np.ndarray, wanted: np.ndarray) -> float:
    return float(np.linalg.norm(found - wanted) / np.linalg.norm(wanted))


# As in the guide: what FlexAttention and KeOps are used for.
KNOWN = {
    "ALiBi": lambda product, query, key, head: product - TABLES["head"][head] * abs(key - query),
    "softcap": lambda product: 5 * np.tanh(product / 5),
    "Cauchy kernel": lambda squared_distance: -np.log(1 + squared_distance),
    "inverse multiquadric": lambda squared_distance: -0.5 * np.log(1 + squared_distance / 2),
    "Gaussian": lambda squared_distance: -squared_distance / 2,
    "Laplacian": lambda squared_distance: -np.sqrt(squared_distance),
    "near keys only": lambda product, query, key: np.where(abs(key - query) < 40, product, -1e4),
    "weights of keys": lambda product, key: product + np.log(TABLES["key"][key]),
    "temperature of each head": lambda product, head: product * TABLES["head"][head],
    "polynomial kernel": lambda product: 3 * np.log((product / 20 + 2) ** 2),
}


@pytest.mark.parametrize("dtype", ERRORS)
@pytest.mark.parametrize("name", KNOWN)
def test_known_scores(name, dtype) -> None:
    q, k, v = vectors(dtype)
    variables, function = pairs(q, k), KNOWN[name]
    found = cqsa.attention(q, k, v, score=function)
    scores = function(*(variables[one] for one in function.__code__.co_varnames[: function.__code__.co_argcount]))
    assert relative(found, softmax(np.broadcast_to(scores, variables["product"].shape), v)) <= ERRORS[dtype]


@pytest.mark.parametrize("dtype", ERRORS)
def test_tables_by_difference(dtype) -> None:
    """The same as a bias by relative position; a difference beyond the table has its last entry."""
    q, k, v = vectors(dtype)
    for reach in (0, 1, 70, 500):
        numbers = np.random.default_rng(reach).standard_normal(2 * reach + 1)
        near = cqsa.table(numbers)
        found = cqsa.attention(q, k, v, score=lambda product, query, key, near=near: product + near[key - query])
        expected = cqsa.attention(*(x.astype("f8") for x in (q, k, v)), bias=cqsa.relative_bias(numbers))
        assert relative(found, expected) <= ERRORS[dtype]
    even = cqsa.table([1, 2])
    with pytest.raises(cqsa.ArgumentError, match=r"an even number of entries, instead of 2 r \+ 1 in line"):
        cqsa.attention(q, k, v, score=lambda product, query, key: product + even[key - query])


UNARY = (
    np.negative,
    np.abs,
    np.tanh,
    lambda x: np.exp(-abs(x)),
    lambda x: np.sqrt(abs(x) + 1),
    lambda x: np.log(x * x + 1),
)
BINARY = (np.add, np.subtract, np.multiply, np.minimum, np.maximum, lambda a, b: a / (1 + abs(b)))


def _formulas(leaves):
    """Functions of the variables, a dictionary."""
    return st.one_of(
        st.tuples(st.sampled_from(UNARY), leaves).map(lambda one: lambda x: one[0](one[1](x))),
        st.tuples(st.sampled_from(BINARY), leaves, leaves).map(lambda one: lambda x: one[0](one[1](x), one[2](x))),
        st.tuples(leaves, leaves, leaves).map(lambda one: lambda x: np.where(one[0](x) > 0, one[1](x), one[2](x))),
    )


LEAVES = st.one_of(
    st.sampled_from(["product", "near", "head"]).map(lambda name: lambda x: x[name]),
    st.floats(-3, 3).map(lambda number: lambda _: number),
)


@pytest.mark.slow
@examples(100)
@given(formula=st.recursive(LEAVES, _formulas, max_leaves=8), causal=st.booleans())
def test_any_formula(formula, causal) -> None:
    def tangled(product, query, key, head):
        return 0.5 * product + np.tanh(formula({"product": product, "near": (key - query) / 100, "head": head}))

    q, k, v = vectors()
    scores = tangled(*(pairs(q, k)[name] for name in ("product", "query", "key", "head")))
    scores = np.where((not causal) | (np.arange(KEYS) <= np.arange(QUERIES)[:, None]), scores, -np.inf)
    assert relative(cqsa.attention(q, k, v, score=tangled, causal=causal), softmax(scores, v)) <= 1e-12


@pytest.mark.slow
def test_a_job_goes_on_in_groups_of_heads_and_is_verified(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    x = np.random.default_rng(0).standard_normal((4, 900, 5)).astype("f4")
    np.save("x.npy", x)
    slopes, places = cqsa.table([0.1, 0.2, 0.3, 0.4]), cqsa.table(np.linspace(0, 3, 900))

    def score(product, query, key, head):
        return 3 * np.tanh(product / 3) - slopes[head] * abs(key - query) + places[query] * places[key]

    options = {"durable": True, "chunks": 7, "lanes": 2, "threads": 2}  # more threads would not fit the budget
    whole = cqsa.attention(x, x, x, score=score)
    call = {"score": score, "out": "out.h5", "memory": "8MiB"}
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention("x.npy", "x.npy", "x.npy", **call, options=cqsa.Options(**options, max_time=1e-6))
    assert run_command(capsys, "verify", "out.h5", "--partial").code == 0
    assert relative(np.array(cqsa.resume("out.h5")), whole) < 1e-6
    assert cqsa.verify("out.h5", rows=900).passed


def test_formulas_are_values() -> None:
    q, k, v = vectors()
    functions = (lambda product: product * 2, lambda product: product * 2.0, lambda product: product * 3)
    first, same, other = (cqsa.plan(q, k, v, score=function).problem.attention for function in functions)
    assert first == same != other
    assert hash(first.score) == hash(same.score)
    stored = json.loads(json.dumps(first.to_dict()))
    assert Attention.from_dict(stored) == first
    for node in (
        ["import", "os"],
        ["add", "product"],
        "secret",
        ["table", "key", ["1"]],
        [],
        None,
        True,
        ["log", None],
    ):
        with pytest.raises(ValueError, match="not a formula"):
            Attention.from_dict({**stored, "formula": {**stored["formula"], "node": node}})


def _recursive(product):
    return _recursive(product) + 1


def _doubled(product):
    for _ in range(60):  # written out, it would have 2^60 operations
        product = product * product
    return product


def _branches(product, key, query):
    if key > query:
        return product
    return product * 2


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda product: np.sin(product), r"uses np\.sin in line \d+, .*Formulas can use \+ - \* /"),
        (lambda product: product.round(), r"uses the attribute \.round in line"),
        (lambda product: product & 2, r"uses &, \| or ~ on numbers"),
        (lambda product: np.exp(product, out=product), "uses np.exp"),
        (lambda product: min(product, 1), r"uses a Python condition, such as .* min\(\.\.\.\) in line"),
        (_branches, r"uses a Python condition.* in line \d+, 'if key > query:'"),
        (lambda product: np.sum(product), "uses np.sum"),
        (lambda product: product + OF_KEY, "uses an array that is not a table"),
        (lambda product: float(product), "uses a function that needs a number"),
        (lambda product: 1.0, "returns a constant"),
        (lambda product: OF_KEY, "uses an array"),
        (lambda product: None, "uses None. Check that it returns"),
        (lambda product: product + np.inf, "uses the number inf"),
        (_recursive, "uses recursion"),
        (_doubled, "uses more than 200 operations in line"),
        (lambda dot: dot, "has the parameter dot, but the possible ones are product,"),
        (
            lambda product, squared_distance: product + squared_distance,
            "product or squared_distance, but not both",
        ),
        (
            lambda product, key: TABLES["query"][key] + product,
            "found a table of 130 numbers; expected 300, one for each key",
        ),
        (
            lambda product, key, query: product + TABLES["key"][key * query],
            "uses a table with an index other than head",
        ),
    ],
)
def test_attention_refuses_a_score_function_that_is_no_formula(function, message) -> None:
    with pytest.raises(cqsa.ArgumentError, match=re.compile(f"^score: .*{message}")):
        cqsa.attention(*vectors(), score=function)


def test_other_arguments_beside_a_formula() -> None:
    for options, message in (
        ({"softcap": 3}, "softcap: it cannot be combined with a score function"),
        (
            {"scale": 3, "score": lambda squared_distance: -squared_distance},
            "scale: it does not apply to a function of squared_distance",
        ),
    ):
        with pytest.raises(cqsa.ArgumentError, match=message):
            cqsa.attention(*vectors(), **{"score": lambda product: product, **options})
    with pytest.raises(cqsa.ArgumentError, match=r"values: found an array of shape \(2, 2\)"):
        cqsa.table([[1, 2], [3, 4]])
