"""The open inputs of a call, by name."""

from __future__ import annotations

from ...scoring.masking.condition import MAX_ARRAYS
from .source import TokenSource

MASKS = tuple(f"mask{number + 1}" for number in range(MAX_ARRAYS))
# Inputs with an element for each pair of a query and a key. Each of their axes may also have length 1.
PAIRS = ("bias", *MASKS)

NamedShapes = tuple[tuple[str, tuple[int, ...]], ...]


class Inputs:
    """The sources of one problem, by the names that its reduction, its plan and its records use.

    ``batch_axes`` and ``given_shapes`` serve messages; see the fields of ``Request``.
    """

    def __init__(
        self, batch_axes: tuple[int, ...] = (), given_shapes: NamedShapes = (), /, **sources: TokenSource | None
    ) -> None:
        self.batch_axes = batch_axes
        self.given_shapes = given_shapes
        self.named = {name: source for name, source in sources.items() if source is not None}

    def __getitem__(self, name: str) -> TokenSource:
        return self.named[name]

    def updated(self, **sources: TokenSource | None) -> Inputs:
        """Return the inputs with these sources; None removes one."""
        return Inputs(self.batch_axes, self.given_shapes, **{**self.named, **sources})

    def given_shape(self, name: str) -> tuple[int, ...]:
        """Return the shape of the input ``name`` as the caller has passed it."""
        source = self.named[name]
        return dict(self.given_shapes).get(name, source.layout.order(source.shape))

    def unmerged(self, shape: tuple[int, ...]) -> tuple[int, ...]:
        """Return ``shape`` with the caller's batch axes in place of its first axis, if they were merged."""
        return (*self.batch_axes, *shape[1:]) if self.batch_axes else shape

    def expected_shape(self, source: TokenSource, shape: tuple[int, ...]) -> tuple[int, ...]:
        """Return the merged ``shape`` as the caller must pass it for ``source``. A file has only one batch axis."""
        return shape if "path" in source.identity else self.unmerged(shape)

    def with_masks(self, masks: tuple[TokenSource, ...]) -> Inputs:
        """Return the inputs with ``masks`` in place of all their mask arrays."""
        sources: dict[str, TokenSource | None] = dict.fromkeys(MASKS)
        sources.update(zip(MASKS, masks, strict=False))
        return self.updated(**sources)

    @property
    def q(self) -> TokenSource:
        return self.named["q"]

    @property
    def k(self) -> TokenSource:
        return self.named["k"]

    @property
    def v(self) -> TokenSource:
        return self.named["v"]

    @property
    def bias(self) -> TokenSource | None:
        return self.named.get("bias")

    @property
    def masks(self) -> tuple[TokenSource, ...]:
        return tuple(source for name, source in self.named.items() if name in MASKS)

    @property
    def lengths(self) -> dict[str, int]:
        """The lengths of the axes of all pairs, by the names of their indices."""
        return dict(zip(("batch", "head", "query", "key"), (*self.q.shape[:3], self.k.shape[2]), strict=True))

    @property
    def bytes_read(self) -> int:
        """Bytes read from all sources so far, by all runs that share them."""
        distinct = {id(source): source for source in self.named.values()}
        return sum(source.bytes_read for source in distinct.values())
