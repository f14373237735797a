"""Check that the shapes of q, k and v agree. Errors show the shapes as the caller has passed them."""

from __future__ import annotations

from collections.abc import Mapping

from ...engine import Inputs
from ...storage import LAYOUTS, Layout, Shape4
from ...storage.kinds.memory import joining_advice
from ...system.errors import ArgumentError
from ...system.units import counted
from ...system.wording import Choice, Phrase, joined_words
from ..advice.fields import field_advice
from ..advice.refused_arguments import indexable, shape_advice, shared_axis_advice, transposing_hint
from ..request import Request

BATCH, HEADS, TOKENS, DIM = range(4)
# (input, reference, axes): on these axes, the input's lengths must match those of the reference.
_SHARED_AXES = (("k", "q", (BATCH, HEADS, DIM)), ("v", "k", (BATCH, HEADS, TOKENS)))


def check_shapes(request: Request, inputs: Inputs, max_dim: int) -> None:
    """Raise ArgumentError unless the shapes of q, k and v match, and no vector is longer than ``max_dim``."""
    q = inputs.q.shape
    k = inputs.k.shape
    v = inputs.named.get("v", inputs.k).shape  # without values, the keys stand in
    # Most calls are valid, so test everything at once before looking for the error.
    if 0 not in q + k + v and q[DIM] <= max_dim and v[DIM] <= max_dim and _agree(q, k, v):
        return
    given = {name: inputs.given_shape(name) for name in "qkv" if name in inputs.named}
    for name, shape in given.items():
        _check_lengths(request, inputs, name, shape, max_dim)
    _refuse_single_vector(request, inputs)
    _check_shared_axes(request, inputs, given)


def _agree(q: Shape4, k: Shape4, v: Shape4) -> bool:
    return k[BATCH] == q[BATCH] and k[DIM] == q[DIM] and k[:DIM] == v[:DIM] and q[HEADS] % k[HEADS] == 0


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


def _check_lengths(request: Request, inputs: Inputs, name: str, given_shape: tuple[int, ...], max_dim: int) -> None:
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
        is_list = request.argument(name).is_list  # it has no .T
        remedy += f" {joining_advice(name)}" if is_list else transposing_hint(source, name)
    sentence = f"its vectors have length {dim}, but the limit is {max_dim} (shape {given_shape})"
    raise ArgumentError(name, _length_text(DIM, dim), f"a length of at most {max_dim}", remedy, sentence=sentence)


def _refuse_single_vector(request: Request, inputs: Inputs) -> None:
    """Raise ArgumentError if q or k is one vector, which was read as many tokens of one element."""
    for name, other in (("q", "k"), ("k", "q")):
        tokens = inputs[name].shape[TOKENS]
        if "d" not in inputs[name].layout.name and tokens == inputs[other].shape[DIM] and tokens > 1:
            sentence = (
                f"its shape ({tokens},) is read as {tokens} tokens of one element,"
                f" but the vectors of {other} have length {tokens}"
            )
            remedy = f"For a single vector, pass {indexable(request.argument(name))}[None]."
            raise ArgumentError(name, "1 dimension", "the axes (..., tokens, head_dim)", remedy, sentence=sentence)


def _check_shared_axes(request: Request, inputs: Inputs, given: Mapping[str, tuple[int, ...]]) -> None:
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
            raise ArgumentError(name, found, expected, _remedy(request, inputs, name), sentence=sentence)


def _remedy(request: Request, inputs: Inputs, name: str) -> Phrase:
    """Return the changes that would make the shapes agree."""
    joining = ""
    if name == "v" and len(inputs.given_shape("k")) <= 2:
        joining = field_advice(request, keys=inputs.k.shape[TOKENS])
    if not joining:
        return _axes_remedy(request, inputs, name)
    # Names have matched the axes of v. After a broadcast of both q and k, v would be read in another order.
    if inputs.v.layout.name[-2] != "n" and len(inputs.given_shape("q")) <= 2:
        return Phrase.of("Axes of length 1 are not broadcast. ", joining)
    return Phrase.of(_axes_remedy(request, inputs, name), " ", joining)


def _axes_remedy(request: Request, inputs: Inputs, name: str) -> Phrase:
    """Return how to exchange or broadcast axes so that the shapes agree. If nothing fits, say how they were read."""
    hints = shape_advice(request, inputs, name) + shared_axis_advice(request, inputs)
    order = order_advice(request, inputs)
    if order is not None:
        return Phrase.of(order, ".", hints)
    if hints or len(inputs.given_shape(name)) == 1:
        return Phrase.of(hints.lstrip())
    if inputs.batch_axes:
        return Phrase.of("All but its last three axes are read as the batch.")
    return Phrase.of(f"Its axes are read as {inputs[name].layout.axes}.")


def order_advice(request: Request, inputs: Inputs) -> Phrase | None:
    """Return how to have heads and tokens read in the other order, if the shapes would then agree and look plausible.

    The phrase has no full stop.
    """
    layouts = {name: inputs[name].layout for name in "qkv" if name in inputs.named}
    with_heads = [name for name in layouts if "h" in layouts[name].name]
    for tokens_first in (True, False):
        names = [name for name in with_heads if layouts[name].tokens_outside_heads != tokens_first]
        if not _agree_if_swapped(inputs, names):
            continue
        order = "tokens come before the heads" if tokens_first else "heads come before the tokens"
        # The layout of a call applies to all inputs, and has at most one batch axis.
        if len(set(layouts.values())) == 1 and not inputs.batch_axes:
            return Phrase.of(f"If the {order}, pass ", Choice("layout", _swapped(inputs.q.layout)))
        code = _swapping_code(request, inputs, names)
        if code:
            return Phrase.of(f"If the {order}, pass {code}")
    return None


def query_order_advice(request: Request, inputs: Inputs) -> str:
    """Return how to exchange the heads and tokens of q alone, if the shapes would then agree; else ""."""
    if not _agree_if_swapped(inputs, ["q"]):
        return ""
    code = _swapping_code(request, inputs, ["q"])
    return f"If only q has these two axes in the other order, pass {code}" if code else ""


def _swapped(layout: Layout) -> str:
    return layout.name.translate(str.maketrans("hn", "nh"))


def _agree_if_swapped(inputs: Inputs, names: list[str]) -> bool:
    """Whether the shapes agree and look plausible if the inputs ``names`` exchange their heads and tokens."""
    if not names or "k" not in inputs.named or any(_swapped(inputs[name].layout) not in LAYOUTS for name in names):
        return False
    shapes = {name: source.shape for name, source in inputs.named.items()}
    for name in names:
        batch, heads, tokens, dim = shapes[name]
        shapes[name] = (batch, tokens, heads, dim)
    k = shapes["k"]
    return _agree(shapes["q"], k, shapes.get("v", k)) and k[HEADS] <= k[TOKENS]


def _swapping_code(request: Request, inputs: Inputs, names: list[str]) -> str:
    """Return the arguments that exchange the heads and tokens of the inputs ``names``; "" if one cannot do so."""
    if request.layout is not None:  # it would take precedence over that of a file
        return ""
    layouts = {name: _swapped(inputs[name].layout) for name in names}
    if "q" in names and "grad_output" in request.arguments:  # it is not an input of the forward pass
        layouts["grad_output"] = layouts["q"]
    arguments = []
    for name, layout in layouts.items():
        array = request.argument(name)
        if array.has_attribute("swapaxes"):
            arguments.append(f"{name}.swapaxes(-3, -2)")
        elif array.is_name or array.stored is not None:
            arguments.append(f"cqsa.open(name, {Choice('layout', layout)}) as {name}")
        else:
            return ""
    code = joined_words(arguments)
    if "cqsa.open" in code:  # --layout applies to all inputs
        code += ". For a command, store such an array with these two axes exchanged"
    if "q" in names and request.argument("q").has_attribute("swapaxes"):
        code += ". The result then has its heads before its tokens"
    return code
