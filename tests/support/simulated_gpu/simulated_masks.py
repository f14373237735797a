"""What fill_mask.cu does, on the simulated GPU: the condition that it is compiled with is one of Python, too."""

import numpy as np

from cqsa_arrays.scoring.masking.base import FAR

NAMES = (
    "add", "subtract", "multiply", "negative", "absolute", "minimum", "maximum", "less", "equal", "logical_and",
    "logical_or", "logical_not", "where", "floor_divide", "power",
)  # fmt: skip


def _in_integers(function):
    return lambda *arguments: np.asarray(function(*arguments), np.int64)


FUNCTIONS = {name: _in_integers(getattr(np, name)) for name in NAMES} | {"remainder_of": np.remainder}


class Fill:
    """A launch, and ``at`` in its condition: all pairs of the tile, (batch, heads, groups, keys) or less."""

    def __init__(self, fill, array_at):
        self._fill = fill
        self._array_at = array_at
        self._shape = tuple(int(fill[name]) for name in ("batches", "heads", "groups", "keys"))
        self._rows = int(fill["first_row"]) + np.arange(int(fill["rows"]))
        self._starts = np.append(self._rows, self._rows[-1] + 1)
        if fill["group_starts"]:
            self._starts = self._read(fill["group_starts"], np.arange(self._shape[2] + 1))
        self.batch, self.head, group, column = np.indices(self._shape, sparse=True)
        self.query = self._starts[group]
        self.key = int(fill["first_key"]) + column

    def _read(self, address, indices, dtype="i8"):
        return self._array_at(address, (int(np.max(indices)) + 1,), (1,), np.dtype(dtype))[indices]

    def _record(self, n, words):
        return self._read(self._fill["operands"], n + np.arange(words)).tolist()

    def _edges(self, address, mask, first_row, last_row):
        """The keys of the edges that these rows share."""
        address = int(address) + 8 * int(self._read(address, mask))
        segments = int(self._read(address, 0))
        segment = np.searchsorted(self._read(address, 1 + np.arange(segments)), first_row, "right") - 1
        first, stop = self._read(address, 1 + segments + segment + np.arange(2))
        edges = self._read(address, np.arange(first - 1, stop))[1:]
        rows = np.full(len(edges), first_row)
        rows[-1:] = last_row
        return (edges >> 1) + (edges & 1) * rows

    def constant(self, n):
        return np.int64(self._record(n, 1)[0])

    def entry(self, n, index):
        place, first, last = self._record(n, 3)
        entries = self._read(int(self._fill["operands"]) + 8 * place, np.clip(index, first, last) - first, "f8")
        return entries.astype(np.int64)

    def array(self, n, number):
        offset, *strides = self._record(n, 5)
        indices = self.batch, self.head, self.query, self.key
        offsets = offset + sum(index * stride for index, stride in zip(indices, strides, strict=True))
        return self._read(self._fill["arrays"][number], offsets, bool).astype(np.int64)

    def within(self, n, row, column, entry, head):
        place, first_entry, first_head, heads = self._record(n, 4)
        mask, row, column = np.broadcast_arrays((entry - first_entry) * heads + head - first_head, row, column)
        shown = np.zeros(row.shape, np.int64)
        for number, token in np.unique([mask.ravel(), row.ravel()], axis=1).T:
            edges = self._edges(int(self._fill["operands"]) + 8 * place, number, token, token)
            pairs = (mask == number) & (row == token)
            shown[pairs] = np.searchsorted(edges, column[pairs], "right") % 2
        return shown

    def run(self, condition):
        fill = self._fill
        grid = int(fill["edge_batches"]), int(fill["edge_heads"])
        *_, groups, keys = self._shape
        inside = np.zeros((*grid, groups, keys), bool)
        bounds = self._written(fill["bounds"], (2, *grid, len(self._rows)), "i8")
        for mask, position in enumerate(np.ndindex(grid)):
            for group in range(groups):
                edges = self._edges(fill["edges"], mask, self._starts[group], self._starts[group + 1] - 1)
                inside[position][group] = np.searchsorted(edges, self.key.ravel(), "right") % 2
            for index, token in enumerate(self._rows):
                edges = self._edges(fill["edges"], mask, token, token)
                bounds[:, *position, index] = edges[[0, -1]] if len(edges) else (FAR, -FAR)
        if fill["mask_rows"]:
            mask_rows = self._written(fill["mask_rows"], self._rows.shape, "i4")
            mask_rows[:] = np.searchsorted(self._starts, self._rows, "right") - 1
        holds = eval(condition, {"__builtins__": {}}, {**FUNCTIONS, "at": self})
        shown = self._written(fill["shown"], (*self._shape[:3], -(-keys // 16) * 16), bool)
        shown[..., :keys] = inside & (holds != 0)

    def _written(self, address, shape, dtype):
        return self._array_at(address, (int(np.prod(shape)),), (1,), np.dtype(dtype)).reshape(shape)
