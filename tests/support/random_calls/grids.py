"""Random calls with a window in a grid, and with patches as inputs. It imports CuPy."""

import numpy as np

import cqsa_arrays as cqsa
from support.cases import patch_cases
from support.cases.grid_windows import Grid, random_grid
from support.cases.random_attention import pick
from support.random_calls.call import RandomCall
from support.random_calls.operations import SMALLEST, assert_within

COMBINATIONS = ("alone", "& causal", "& lengths", "& keys", "| global", "inverted", "& grid")
# Each line of a window is a launch, which the mock takes long to emulate.
MAX_CELLS = 200
MAX_LAYERS = 12


class GridCall(RandomCall):
    """Its tokens are the cells of a grid, and its mask is one of the ``COMBINATIONS`` of a window in that grid."""

    def __init__(self, combination, *arguments):
        super().__init__(*arguments)
        self.combination = combination
        self.grid = random_grid(self.rng, MAX_CELLS)
        while len(self.grid.mask.layers) > MAX_LAYERS or self.grid.cells < 2:
            self.grid = random_grid(self.rng, MAX_CELLS)
        self.notes["grid"] = self.grid

    def draw_sizes(self):
        batch, key_heads, group = (int(pick(self.rng, [1, 1, 2])) for _ in range(3))
        self.notes["sizes"] = batch, key_heads * group, key_heads, self.grid.cells, self.grid.cells
        return self.notes["sizes"]

    def draw_mask(self, batch, queries, keys):
        i = np.arange(queries)[:, None]
        j = np.arange(keys)
        mask = self.grid.mask
        shown = self.grid.shown
        if self.combination == "& causal":
            return mask & cqsa.causal(), shown & (j <= i)
        if self.combination == "& lengths":
            lengths = self.rng.integers(1, keys + 1, batch)
            return mask & cqsa.lengths(lengths), shown & (j < lengths[:, None, None, None])
        if self.combination == "& keys":
            is_land = self.rng.random((batch, 1, 1, keys)) < 0.7
            return mask & self.put("land", is_land), shown & is_land
        if self.combination == "| global":
            return mask | cqsa.global_tokens(1), shown | (i < 1) | (j < 1)
        if self.combination == "inverted":
            return ~mask | cqsa.window(0, 0), ~shown | (i == j)
        if self.combination == "& grid":
            rank = len(self.grid.shape)
            other = Grid(self.grid.shape, [(1, 2)] * rank, ["wrap"] * rank)
            return mask & other.mask, shown & other.shown
        return mask, shown


def check_patches(call):
    """Compute non-local means of a random array, wherever it lies, and raise AssertionError unless they are right."""
    rng = call.rng
    case = patch_cases.random_patches(rng, max_rank=3, lengths=(1, 2, 3, 5, 8), sizes=(1, 3, 3), max_elements=2000)
    array = call.normal(*case.shape)
    rank = len(case.grid)
    grid = Grid(case.grid, [(1, 1)] * rank, rng.choice(["clip", "wrap"], rank).tolist())
    call.notes |= {"patches": case, "grid": grid}
    rows = patch_cases.rows_by_numpy(array, **case.arguments)
    bandwidth = rows.shape[1] ** 0.5
    scores = patch_cases.gaussian_scores(rows, bandwidth, grid.shown)
    keywords = {"score": cqsa.gaussian(bandwidth), "mask": grid.mask}

    of_keys = call.notes["patches of the keys"] = pick(rng, ["none", "mask", "bias"])
    if of_keys == "mask":
        is_land = rng.random(case.grid) < 0.7
        keywords["mask"] &= cqsa.patches(call.put("land", is_land), 1)
        scores = np.where(is_land.ravel(), scores, -np.inf)
    elif of_keys == "bias":
        bias = call.normal(*case.grid)
        keywords["bias"] = cqsa.patches(call.put("bias", bias), 1)
        scores = scores + bias.ravel()

    placed = call.put("array", array)
    patches = cqsa.patches(placed, **case.arguments)
    values = patch_cases.rows_by_numpy(array, 1, case.axes)
    shape = *case.grid, *case.channels
    out = call.draw_out((shape, call.setup.dtype))
    result = call.run(cqsa.attention, patches, patches, cqsa.patches(placed, 1, axes=case.axes), **keywords, **out)
    expected = patch_cases.weighted_means(scores, values, empty=np.nan).reshape(shape)
    magnitudes = patch_cases.weighted_means(scores, abs(values)).reshape(shape)
    allowed = call.tolerance * magnitudes + SMALLEST.get(call.setup.dtype, 0)
    assert_within("out", call.received(result, placed), expected, allowed)
