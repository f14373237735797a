"""A layer refuses an ``eps`` that no norm would use."""

import numpy as np
import pytest
from support.cases.dense import assert_close

import cqsa_arrays as cqsa

Q, K, V = np.random.default_rng(0).standard_normal((3, 9, 4))


def test_eps_needs_a_norm():
    for layer, weights in ((cqsa.linear, [K[:4]]), (cqsa.feed_forward, [K[:4], V[:4]])):
        with pytest.raises(cqsa.ArgumentError, match=r'eps: it has no effect without norm\. Pass norm="layer"'):
            layer(Q, *weights, eps=0.1)
        assert_close(layer(Q, *weights, norm="layer", eps=0.1), layer(cqsa.layer_norm(Q, eps=0.1), *weights))
