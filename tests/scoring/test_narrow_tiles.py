"""A computed mask over few keys has tiles of many rows."""

from unittest import mock

import numpy as np
import pytest
from support.whole_calls import arrays_of

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.selection import LEAN_TILE_BYTES
from cqsa_arrays.operations import panels

QUERIES = 2000


@pytest.mark.parametrize("operation", ["attention", "attention_backward", "top_k", "column_sums"])
@pytest.mark.parametrize("keys", [7, 90])
def test_few_keys_take_few_tiles_with_the_results_of_an_array(operation, keys):
    rng = np.random.default_rng(keys)
    q, grad = rng.standard_normal((2, 2, QUERIES, 8))
    k, v = rng.standard_normal((2, 2, keys, 8))
    further = {"attention": [v], "attention_backward": [v, grad], "top_k": [2]}.get(operation, [])

    def condition(query, key):
        return (query - key) % 3 == 0

    def call(mask, threads):
        options = cqsa.Options(threads=threads)
        return arrays_of(getattr(cqsa, operation)(q, k, *further, mask=mask, device="cpu", options=options))

    with mock.patch.object(panels, "computed_tiles", wraps=panels.computed_tiles) as tiles:
        results = call(cqsa.visible(condition), threads=1)
    tile_rows = [len(tile.args[1]) for tile in tiles.call_args_list]
    assert max(tile_rows) > 192
    assert max(tile_rows) * keys <= LEAN_TILE_BYTES
    expected = call(condition(np.arange(QUERIES)[:, None], np.arange(keys)), threads=1)
    for result, of_array, of_threads in zip(results, expected, call(cqsa.visible(condition), threads=3), strict=True):
        np.testing.assert_allclose(result, of_array, rtol=1e-12, atol=1e-12)
        assert np.array_equal(result, of_threads)
