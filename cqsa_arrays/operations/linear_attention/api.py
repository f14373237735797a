"""The public function."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from numbers import Real
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from ...calls.arguments import checked_flag, shown
from ...calls.batches import merged_batches
from ...calls.cached.call_cache import cached_check
from ...calls.inputs.open_inputs import open_inputs
from ...calls.masks import checked_mask
from ...calls.options import DEFAULTS, Options
from ...calls.prepare import checked_request
from ...calls.request import Request, describe_arguments
from ...scoring.masking.condition import causal_offsets
from ...storage import describe_argument
from ...storage.arguments.matching import compare_head_labels
from ...storage.arguments.meanings import is_stored
from ...system.errors import ArgumentError
from ...system.wording import Choice, Phrase
from ..entry import Array, Call, operation
from .command import FEATURE_MAPS
from .entries import entries_of
from .products import SUMMED_KEYS
from .reduction import LinearAttention
from .segments import diagonal_offset

# The usual size of a chunk of one head, which is large enough to repay the NumPy calls.
CHUNK_ELEMENTS = 1 << 16
# Chunks of up to four times that size are faster. They are used if that still leaves this many chunks.
MANY_CHUNKS = 128


@operation
def linear_attention(
    q: Any,
    k: Any,
    v: Any,
    *,
    causal: bool = False,
    feature_map: str = "elu",
    decay: ArrayLike | None = None,
    normalize: bool = True,
    mask: Any = None,
    layout: str | None = None,
    memory: float | str | None = None,
    device: str | Sequence[str] = "auto",
    dtype: Any = None,
    out: Any = None,
    options: Options = DEFAULTS,
) -> Call[Array]:
    """Compute attention with the weights ``phi(q[i]) @ phi(k[j])``, in time proportional to the number of tokens.

    .. versionadded:: 0.2.0

    Parameters
    ----------
    q, k, v : array_like
        Queries, keys and values, as for `attention`. No scale is applied.
    causal : bool, default False
        If True, query i sees only the keys ``j <= i``.
    feature_map : {"elu", "relu", "identity"}, default "elu"
        The function ``phi``, which is applied to each element. "elu" means ``elu(x) + 1``.
    decay : float or array_like, optional
        Multiplies each weight by ``decay ** (i - j)``. Pass numbers in (0, 1]: one for all heads, one for each head, or
        one for each key head. It requires ``causal=True`` or a causal mask. If that mask has a positive offset, the
        offset is added to i.
    normalize : bool, default True
        Whether to divide each row of the result by the sum of its weights. If that sum is 0, the row is 0.
    mask : Mask, optional
        A mask from `causal`, `lengths` or `segments`, or several of these combined with ``&``. The keys of each segment
        must be consecutive.
    layout, memory, device : optional
        As for `attention`.
    dtype : dtype_like, optional
        The dtype of the result. The default is the dtype of the inputs. The arithmetic is float64 if the inputs or
        ``dtype`` are, and otherwise float32.
    out : array or path, optional
        An array to fill, or the path of a new file, as for `attention`. A file contains the result as /out.
    options : Options, optional
        Less common settings, such as whether the call is a job that can be resumed.

    Returns
    -------
    array, shape (batch, heads, Nq, Dv)
        The result, in the layout and array library of ``q``. A feature or value that is not finite gives NaN for the
        queries that see it.

    Raises
    ------
    ArgumentError
        If an argument is invalid. This includes a decay outside (0, 1], a decay without a causal mask, and an
        unsupported mask such as a window.
    BudgetError, DeviceError, StorageError
        As for `attention`.

    References
    ----------
    Katharopoulos, Vyas, Pappas and Fleuret, "Transformers are RNNs: Fast Autoregressive Transformers with Linear
    Attention", arXiv 2006.16236.

    For the decay: Sun et al., "Retentive Network: A Successor to Transformer for Large Language Models", arXiv
    2307.08621.

    Examples
    --------
    If all queries and keys are equal, a decay gives an exponential moving sum of the values:

    >>> import numpy as np, cqsa_arrays as cqsa
    >>> q = k = np.zeros((4, 1))
    >>> v = np.array([[8.0], [0.0], [0.0], [2.0]])
    >>> cqsa.linear_attention(q, k, v, causal=True, decay=0.5, normalize=False).ravel()
    array([8., 4., 2., 3.])
    """
    if not isinstance(feature_map, str) or feature_map not in FEATURE_MAPS:
        remedy = "For another function, apply it to q and k first and choose 'identity'."
        raise ArgumentError("feature_map", shown(feature_map), f"one of {', '.join(FEATURE_MAPS)}", remedy)
    normalize = checked_flag(normalize, "normalize", "Leave it out for weighted means.")
    request = Request(
        arguments=describe_arguments(q=q, k=k, v=v), causal=causal, mask=mask, layout=layout, memory=memory,
        device=device, dtype=dtype, out=out, options=options,
    )  # fmt: skip
    facts = cached_check(_checked_facts, request, decay is not None)  # the passes depend on the shapes
    decays = _decays(decay, facts.heads, facts.key_heads)
    if is_stored(decay) or (describe_argument(decay).has_indexes and getattr(decay, "ndim", 0) > 0):
        compare_head_labels(decay, "decay", request.opened_qkv(), layout)
    offsets = _known_offsets(facts.offsets)
    _, keys, dim, value_dim = facts.shape
    chunk = chunk_tokens(keys, dim, value_dim)
    reduction = LinearAttention(feature_map, decays, normalize, chunk, facts.shape, offsets)
    return Call(replace(request, reduction=reduction))


class _Facts(NamedTuple):
    """What the reduction needs to know of the inputs and the mask."""

    heads: int
    key_heads: int
    shape: tuple[int, int, int, int]  # queries, keys, dim and value_dim
    offsets: tuple[int | None, ...]  # the token of the first query, for all batch entries or each; None if unknown


def _checked_facts(request: Request, has_decay: bool) -> _Facts:
    """Open and check the inputs. Raises ArgumentError, also for a mask that linear attention cannot have."""
    with ExitStack() as stack:
        merged_request, _ = merged_batches(request)
        opened, inputs, attention = open_inputs(checked_request(merged_request), stack)
    batch, heads, queries, dim = inputs.q.shape
    _, key_heads, keys, value_dim = inputs.v.shape
    mask = attention.mask
    entries_of(mask, queries, keys)  # refuses other masks
    # For the decay, query i counts as token i + offset. Without a decay, the offset does not matter.
    offsets: tuple[int | None, ...] = (0,)
    if has_decay and not request.causal:
        offsets = causal_offsets(checked_mask(opened.mask))
    if not offsets:
        offsets = tuple(diagonal_offset(mask.of(b, 0), queries) for b in range(batch if mask.by_batch else 1))
    return _Facts(heads, key_heads, (queries, keys, dim, value_dim), offsets)


def chunk_tokens(keys: int, dim: int, width: int) -> int:
    """Return the length of a chunk, a power of two.

    It is long enough that the sums are small beside the keys, and that the pairs of chunks grow linearly with the keys.
    """
    usual = CHUNK_ELEMENTS // max(8, dim, width)
    tokens = max(SUMMED_KEYS, usual, min(4 * usual, keys // MANY_CHUNKS), 4 * min(dim, width), math.isqrt(keys) // 2)
    return 1 << (tokens - 1).bit_length()


def _known_offsets(offsets: tuple[int | None, ...]) -> tuple[int, ...]:
    """Return the ``offsets`` of ``_Facts``, none of them negative. Raises ArgumentError if one is unknown."""
    if None in offsets:
        advice = Phrase.of(
            "Pass ", Choice("causal", True), ", intersect the mask with causal(offset), or omit the decay."
        )
        sentence = "it needs a causal mask"
        raise ArgumentError("decay", "a decay without a causal mask", "causal attention", advice, sentence=sentence)
    return tuple(np.maximum(np.array(offsets), 0).tolist())


def _decays(decay: Any, heads: int, key_heads: int) -> tuple[float, ...]:
    """Return one decay for all heads, one for each key head, or one for each head. Raises ArgumentError.

    The shortest of these forms is chosen, because each decay needs its own sums.
    """
    if decay is None:
        decay = 1.0
    decays = np.asarray(decay if isinstance(decay, Real) else describe_argument(decay, "decay").values())
    if decays.ndim > 1 or decays.size not in (1, heads, key_heads):
        expected = "a number" if heads == 1 else f"a number, or one for each of the {heads} heads"
        raise ArgumentError("decay", f"an array of shape {decays.shape}", expected, "Leave it out for no decay.")
    for value in decays.ravel().tolist():
        if type(value) not in (int, float) or not 0 < value <= 1:
            remedy = "It is the factor from one token to the next, such as 0.99, not its logarithm."
            raise ArgumentError("decay", shown(value), "a number above 0 and at most 1", remedy)
    groupings = (decays.astype(np.float64).reshape(count, -1) for count in (1, key_heads, heads))
    return next(tuple(groups[:, 0].tolist()) for groups in groupings if (groups == groups[:, :1]).all())
