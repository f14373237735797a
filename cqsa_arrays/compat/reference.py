"""The names of ``cqsa_arrays.reference``: the float64 reference for a mask and a scale."""

import numpy as np

from ..operations.attention.reference import rows as reference
from ..operations.attention.reference.rows import ReferenceRows, TokenBlocks, sample_rows
from ..scoring.attention import Attention
from ..scoring.masking.base import Mask

__all__ = ["ReferenceRows", "TokenBlocks", "reference_rows", "sample_rows"]


def reference_rows(
    q: TokenBlocks,
    k: TokenBlocks,
    v: TokenBlocks,
    rows: np.ndarray,
    *,
    mask: Mask,
    scale: float,
    block_tokens: int = 4096,
) -> ReferenceRows:
    """Return the attention of ``rows`` in float64; see the function that it calls."""
    attention = Attention.from_dict({"mask": mask.to_dict(), "scale": float(scale)})
    return reference.reference_rows(q, k, v, rows, attention=attention, block_tokens=block_tokens)
