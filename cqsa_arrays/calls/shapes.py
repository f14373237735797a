"""Check that the shapes of q, k and v agree. Errors show the shapes as the caller has passed them."""

from __future__ import annotations

from collections.abc import Mapping

from ..engine import Inputs
from ..storage import LAYOUTS, Shape4, TokenSource
from ..system.errors import ArgumentError
from ..system.units import counted
from ..system.wording import Choice, Phrase
from .advice import shape_advice, shared_axis_advice, transposing_hint

BATCH, HEADS, TOKENS, DIM = range(4)
# (input, reference, axes): on these axes, the input's lengths must match those of the reference.
_SHARED_AXES = (("k", "q", (BATCH, HEADS, DIM)), ("v", "k", (BATCH, HEADS, TOKENS)))


def check_shapes(inputs: Inputs, max_dim: int, batch_axes: tuple[int, ...] = ()) -> None:
    """Raise ArgumentError unless the shapes of q, k and v match, and no vector is longer than ``max_dim``.

    ``batch_axes`` are those of the caller's arrays, if the inputs have them merged into one.
    """
    q = inputs.q.shape
    k = inputs.k.shape
    v = inputs.named.get("v", inputs.k).shape  # without values, the keys stand in
    # Most calls are valid, so test everything at once before looking for the error.
    if 0 not in q + k + v and q[DIM] <= max_dim and v[DIM] <= max_dim and _agree(q, k, v):
        return
    given = {name: _given_shape(inputs[name], batch_axes) for name in "qkv" if name in inputs.named}
    for name, shape in given.items():
        _check_lengths(inputs, name, shape, max_dim)
    _refuse_single_vector(inputs)
    _check_shared_axes(inputs, given)


def _agree(q: Shape4, k: Shape4, v: Shape4) -> bool:
    return k[BATCH] == q[BATCH] and k[DIM] == q[DIM] and k[:DIM] == v[:DIM] and q[HEADS] % k[HEADS] == 0


def _given_shape(source: TokenSource, batch_axes: tuple[int, ...]) -> tuple[int, ...]:
    shape = source.layout.order(source.shape)
    return (*batch_axes, *shape[1:]) if batch_axes else shape


def _length_text(axis: int, length: int) -> str:
    """Return the ``length`` of an ``axis`` in words.

    >>> _length_text(BATCH, 2), _length_text(HEADS, 1), _length_text(DIM, 64)
    ('a batch of 2', '1 head', 'vectors of length 64')
    """
    if axis == BATCH:
        return f"a batch of {length}"
    if axis == DIM:
        return f"vectors of length {length}"
    return counted(length, "head" if axis == HEADS else "token")


def _check_lengths(inputs: Inputs, name: str, given_shape: tuple[int, ...], max_dim: int) -> None:
    """Raise ArgumentError if the input ``name`` has an empty axis, or vectors longer than ``max_dim``."""
    source = inputs[name]
    if 0 in source.shape:
        found = _length_text(source.shape.index(0), 0)
        raise ArgumentError(name, found, "no empty axis", sentence=f"it is empty (shape {given_shape})")
    dim = source.shape[DIM]
    if dim <= max_dim:
        return
    remedy = "Project q and k to fewer dimensions."
    if name == "v":
        remedy = "Make a call for each slice of its last axis, and join the results."
    elif "v" in inputs.named:
        remedy = "Split the vectors if they are joined heads, or project q and k to fewer dimensions."
    if len(given_shape) == 2 and source.shape[TOKENS] <= max_dim:
        remedy += transposing_hint(source, name)
    sentence = f"its vectors have length {dim}, but the limit is {max_dim} (shape {given_shape})"
    raise ArgumentError(name, _length_text(DIM, dim), f"a length of at most {max_dim}", remedy, sentence=sentence)


def _refuse_single_vector(inputs: Inputs) -> None:
    """Raise ArgumentError if q or k is one vector, which was read as many tokens of one element."""
    for name, other in (("q", "k"), ("k", "q")):
        tokens = inputs[name].shape[TOKENS]
        if "d" not in inputs[name].layout.name and tokens == inputs[other].shape[DIM] and tokens > 1:
            sentence = (
                f"its shape ({tokens},) is read as {tokens} tokens of one element,"
                f" but the vectors of {other} have length {tokens}"
            )
            remedy = f"For a single vector, pass {name}[None]."
            raise ArgumentError(name, "1 dimension", "the axes (..., tokens, head_dim)", remedy, sentence=sentence)


def _check_shared_axes(inputs: Inputs, given: Mapping[str, tuple[int, ...]]) -> None:
    """Raise ArgumentError for the first axis on which k does not match q, or v does not match k."""
    for name, reference, axes in _SHARED_AXES:
        if name not in given:
            continue
        for axis in axes:
            length = inputs[name].shape[axis]
            reference_length = inputs[reference].shape[axis]
            may_be_shared = name == "k" and axis == HEADS  # several query heads may share a key head
            if length == reference_length or (may_be_shared and reference_length % length == 0):
                continue
            found = _length_text(axis, length)
            reference_text = _length_text(axis, reference_length)
            expected = f"{reference_text}, as {reference} has"
            complaint = f"it has {found}, but {reference} has {reference_text}"
            if may_be_shared:
                expected += ", or a number that divides it"
                complaint += f", which is not a multiple of {length}"
            sentence = f"{complaint} (shapes {given[name]} and {given[reference]})"
            raise ArgumentError(name, found, expected, _remedy(inputs, name, given[name]), sentence=sentence)


def _remedy(inputs: Inputs, name: str, shape: tuple[int, ...]) -> Phrase:
    """Return the changes that would make the shapes agree. If none is known, say how the axes were read."""
    hints = shape_advice(inputs, name) + shared_axis_advice(inputs)
    layout = _swapped_layout(inputs)
    if layout is not None:
        order = "tokens come before the heads" if layout.endswith("nhd") else "heads come before the tokens"
        return Phrase.of(f"If the {order}, pass ", Choice("layout", layout), ".", hints)
    if hints or len(shape) == 1:
        return Phrase.of(hints.lstrip())
    if len(shape) > len(inputs[name].layout.name):
        return Phrase.of("All but its last three axes are read as the batch.")
    return Phrase.of(f"Its axes are read as {inputs[name].layout.axes}.")


def _swapped_layout(inputs: Inputs) -> str | None:
    """Return the layout with heads and tokens exchanged, if the shapes would agree in it and look plausible."""
    sources = inputs.q, inputs.k, inputs.named.get("v", inputs.k)
    layout = inputs.q.layout.name
    swapped = layout.translate(str.maketrans("hn", "nh"))
    if swapped not in LAYOUTS or any(source.layout.name != layout for source in sources):
        return None
    q, k, v = ((batch, tokens, heads, dim) for batch, heads, tokens, dim in (source.shape for source in sources))
    return swapped if _agree(q, k, v) and k[HEADS] <= k[TOKENS] else None
