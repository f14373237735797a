"""Problems, machines and every way to run them, which the planner's tests share."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from hypothesis import strategies as st

from cqsa_arrays.operations.attention.reduction import SoftmaxAttention, Statistics
from cqsa_arrays.planner import Budget, Candidate, Machine, Operand, Plan, Problem, Rates, Result, choose, paging
from cqsa_arrays.planner.candidates import cqs_candidate, rectangular_candidate
from cqsa_arrays.planner.enumeration import KEY_BLOCK_TOKENS, chunk_counts, head_groups
from cqsa_arrays.planner.machine import TILE_TOKENS
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.masking.intervals import Causal, Full
from cqsa_arrays.scoring.scores.score import DotProduct
from cqsa_arrays.scoring.state_layout import Field
from cqsa_arrays.system.caches import clear_plan_caches
from support.effort import examples
from support.python_calls import python_calls

THOROUGH, BRIEF = examples(300), examples(100)
MACHINE = Machine(2, 16 << 30, Rates())
LEAN = replace(MACHINE, lean_scratch=True)
ITEMSIZE = {"float16": 2, "bfloat16": 2, "float32": 4, "float64": 8}


def problem(
    *,
    batch=1,
    heads=1,
    heads_per_key=1,
    queries=1000,
    keys=None,
    dim=64,
    value_dim=None,
    dtype="float32",
    mask=None,
    in_place=False,
    token_major=False,
    staging=0,
    held=0,
    touched=0,
    place="file",
    row_scalars=None,
    result_dtype=None,
    result_staging=0,
    holds_states=False,
) -> Problem:
    """Self-attention over float32 data in a file, result in a file, but for what is named; ``heads`` are of keys."""
    keys = queries if keys is None else keys
    value_dim = dim if value_dim is None else value_dim
    result_dtype = result_dtype or dtype
    row_scalars = int(place == "file") if row_scalars is None else row_scalars

    def operand(name: str, heads: int, tokens: int, width: int) -> Operand:
        shape, size = (batch, heads, tokens, width), ITEMSIZE[dtype]
        where = f"qkv.h5:/{name}"
        return Operand(shape, dtype, size, in_place, token_major, staging, held, where, touched_bytes=touched)

    compute = "float64" if dtype == "float64" else "float32"
    outputs = (Field("out", value_dim, result_dtype), *[Field("lse", None, compute)] * row_scalars)
    reduction = Statistics() if row_scalars == 2 else SoftmaxAttention()
    result = Result(result_dtype, ITEMSIZE[result_dtype], place, outputs, result_staging, "out.h5:/out", holds_states)
    q = operand("q", heads * heads_per_key, queries, dim)
    k, v = operand("k", heads, keys, dim), operand("v", heads, keys, value_dim)
    return Problem(
        reduction,
        (("q", q), ("k", k), ("v", v)),
        result,
        compute,
        Attention(Full() if mask is None else mask, DotProduct(dim**-0.5)),
    )


def budget(size_bytes: int) -> Budget:
    return Budget(size_bytes, f"memory={size_bytes}", "/scratch")


def plan_for(one: Problem, size_bytes: int, *, cover="auto", chunks=None, machine=MACHINE) -> Plan:
    return choose(one, budget(size_bytes), machine, cover=cover, chunks=chunks, device="cpu")


def calls_to_plan(one: Problem, size_bytes: int) -> int:
    """Return the calls of Python functions that find and describe the plan of ``one``, with empty caches."""

    def work() -> None:
        plan = plan_for(one, size_bytes)
        str(plan)
        plan.to_json()

    clear_plan_caches()
    return python_calls(work)


# From one token to about 10,000 tiles, small numbers more often than large ones.
token_counts = st.one_of(st.integers(1, 200), st.integers(1, 5000), st.integers(1, 1_000_000))
covers = st.sampled_from(["auto", "cqs", "rectangular"])


@st.composite
def problems(draw) -> Problem:
    queries = draw(token_counts)
    keys = draw(st.one_of(st.just(queries), token_counts))
    dtype = draw(st.sampled_from(sorted(ITEMSIZE)))
    place = draw(st.sampled_from(["file", "array", "new array"]))
    wide = dtype in ("float32", "float64")
    return problem(
        batch=draw(st.integers(1, 4)),
        heads=draw(st.integers(1, 9)),
        heads_per_key=draw(st.sampled_from([1, 1, 2, 8])),
        queries=queries,
        keys=keys,
        dim=draw(st.sampled_from([1, 8, 64, 128])),
        value_dim=draw(st.sampled_from([1, 8, 64, 100])),
        dtype=dtype,
        mask=draw(st.one_of(st.just(Full()), st.builds(Causal, st.integers(-queries, keys)))),
        in_place=wide and draw(st.booleans()),
        token_major=draw(st.booleans()),
        staging=draw(st.sampled_from([0, 1 << 20])),
        held=draw(st.sampled_from([0, 1 << 20])),
        touched=draw(st.sampled_from([0, 1 << 19])),
        place=place,
        result_staging=1 << 20 if place == "file" else 0,
        holds_states=place != "file" and wide and draw(st.booleans()),
    )


def tiles(tokens: int) -> int:
    return -(-tokens // TILE_TOKENS)


def every_candidate(one: Problem, cover: str, machine: Machine = MACHINE) -> Iterator[Candidate]:
    """Every way to run ``one`` with ``cover`` that the planner may consider, whatever it needs; not just a few."""
    for group in head_groups(one):
        if cover != "rectangular":
            for chunks in chunk_counts(one, machine):
                for states in ("memory", "disk"):
                    yield cqs_candidate(one, machine, group, states, chunks)
        if cover != "cqs":
            for block in key_blocks(one):
                for parts in {1, 2, 3, max(1, tiles(one.query_tokens) // 2), tiles(one.query_tokens)}:
                    yield rectangular_candidate(one, machine, group, block, parts)


def key_blocks(one: Problem) -> list[int]:
    """Lengths of key blocks: all keys where they are used in place, else halvings of the longest."""
    longest = tiles(one.key_tokens)
    if one.k.in_place and one.v.in_place:
        return [longest * TILE_TOKENS]
    longest = min(longest, KEY_BLOCK_TOKENS // TILE_TOKENS)
    return sorted({(longest >> shift) * TILE_TOKENS for shift in range(longest.bit_length())})


def keep_first_choice(monkeypatch) -> None:
    """Let a test force a plan on a GPU by the candidates of ``choose``: no second choice replaces or caches it."""
    monkeypatch.setattr(paging, "MIN_RUN_S", float("inf"))
    monkeypatch.setattr("cqsa_arrays.calls.plans.choose_on", paging.choose_on.__wrapped__)
