"""The record that says which arrays of a search lie in memory and which in files. ``accounting.py`` fills it in."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

from ..inputs.file_arrays import Store
from ..inputs.reading import Resources

# The names of the terms that the sort looks up. The term of a sorted input has the name of its ``Copy``.
ORDERS = "orders"
WEIGHTS = "weights of the keys"


class Term(NamedTuple):
    """An array, or several of one kind."""

    name: str
    size_bytes: int
    in_file: bool


def bytes_in_memory(terms: Iterable[Term]) -> int:
    """Return the size of those ``terms`` that lie in memory."""
    return sum(term.size_bytes for term in terms if not term.in_file)


def bytes_in_files(terms: Iterable[Term]) -> int:
    """Return the size of those ``terms`` that lie in files."""
    return sum(term.size_bytes for term in terms if term.in_file)


@dataclass(frozen=True, kw_only=True)
class MemoryTable:
    """Where the arrays of one search lie, and how much memory each of its steps may take."""

    terms: tuple[Term, ...]  # the arrays that stay while the call computes; none in stored order
    planned_bytes: int  # the part of the terms that a plan counts by itself: the tables that its kernel reads
    tree: Term  # of one head, with the classes of its tokens, while it is searched
    scratch: str | None  # the folder of the files
    sorting_bytes: int  # the working memory of the sort, beside the terms
    search_resources: Resources
    key_cache_bytes: int  # the pages that each thread keeps of the keys in a file, and of their weights
    tree_cache_bytes: int  # the same for each array of a tree in a file; its boxes get a multiple
    mask_room_bytes: int  # what the terms leave to the mask, or to a strip
    min_restoring_bytes: int  # taken from the share of the plan, which has ended by then
    run_bytes: int  # what a run takes in a mask
    max_runs: int  # in memory
    may_spill: bool  # whether further runs go to files, so that the call computes in strips
    strip_rows: int  # the most rows of these

    @property
    def held_bytes(self) -> int:
        """The memory that a verdict reports to the plan, besides its mask."""
        return bytes_in_memory(self.terms) - self.planned_bytes

    @property
    def disk_bytes(self) -> int:
        return bytes_in_files(self.terms)

    def with_terms(self, terms: Iterable[Term]) -> MemoryTable:
        """Return the table with further ``terms``, which lie in the room of the mask."""
        return replace(self, terms=(*self.terms, *terms))

    def in_file(self, name: str) -> bool:
        return any(term.in_file for term in self.terms if term.name == name)

    @property
    def spills_points(self) -> bool:
        """Whether even the points lie in files, with their orders."""
        return self.in_file(ORDERS)

    def restoring_bytes(self, mask_bytes: int) -> int:
        """Return the memory in which results return to the caller's order, beside a mask of this size."""
        spare_bytes = self.mask_room_bytes - mask_bytes
        if self.spills_points:  # the heap keeps some of what the sort has used
            spare_bytes //= 2
        return max(spare_bytes, self.min_restoring_bytes)

    def order_store(self) -> Store:
        """Return a store for the order of the queries or of the keys."""
        return Store(self.scratch, cache_bytes=0) if self.in_file(ORDERS) else Store()

    def tree_store(self) -> Store:
        """Return a store for the tree of one head."""
        return Store(self.scratch, self.tree_cache_bytes) if self.tree.in_file else Store()
