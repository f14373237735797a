"""Stand-ins for the quantities and masked arrays of astropy and pint, and one call for each kind of argument."""

import numpy as np

import cqsa_arrays as cqsa


class Subclass(np.ndarray):
    """Like astropy's Quantity and Masked: an array with further attributes, which ``view`` does not shed."""

    unit = mask = None

    def view(self, *_):
        return self


def subclass(values, **attributes):
    array = np.asarray(values).view(Subclass)
    vars(array).update(attributes)
    return array


class Forwarding:
    """Like pint's Quantity: it passes unknown attributes on to its array, those of DLPack too."""

    def __init__(self, values, units):
        self._values = values
        self.units = units

    @property
    def magnitude(self):
        return self._values

    def __getattr__(self, name):
        if name.startswith(("__array_", "_values")):
            raise AttributeError(name)
        return getattr(self._values, name)

    def __getitem__(self, key):
        return Forwarding(self._values[key], self.units)

    def __array__(self, dtype=None, copy=None):
        return np.asarray(self._values)


class Holder:
    """An array with DLPack whose further attributes are only in the instance. Its slices lose them."""

    def __init__(self, values, **attributes):
        self._values = values
        vars(self).update(attributes, shape=values.shape, dtype=values.dtype)

    def __getitem__(self, key):
        return self._values[key]

    def __dlpack__(self, **options):
        return self._values.__dlpack__(**options)

    def __dlpack_device__(self):
        return self._values.__dlpack_device__()


X = np.random.default_rng(0).uniform(0.1, 1, (12, 4))
COLUMN = X[:, 0].copy()
BATCHES = np.tile(X, (2, 2, 1, 1, 1))


def _with_table(values):
    table = cqsa.table(values)
    return cqsa.attention(X, X, X, score=lambda product, key: product + table[key])


# A valid array for each kind of argument, and the call that takes it.
ARGUMENTS = {
    "q": (X, lambda a: cqsa.top_k(a, X, 3)[0]),
    "k": (X, lambda a: cqsa.log_sum_exp(X, a, score=cqsa.gaussian(0.5))),
    "v": (COLUMN, lambda a: cqsa.attention(X, X, a, causal=True)),
    "grad_output": (X, lambda a: cqsa.attention_backward(X, X, X, a)[0]),
    "batches": (BATCHES, lambda a: cqsa.attention(BATCHES, BATCHES, a)),
    "bias": (COLUMN, lambda a: cqsa.attention(X, X, X, bias=a, causal=True)),
    "mask": (COLUMN > 0.4, lambda a: cqsa.attention(X, X, X, mask=a)),
    "ids": (np.arange(12) // 4, lambda a: cqsa.attention(X, X, X, mask=cqsa.segments(a))),
    "lengths": (np.array([5]), lambda a: cqsa.attention(X, X, X, mask=cqsa.lengths(a))),
    "bandwidth": (X[0], lambda a: cqsa.attention(X, X, X, score=cqsa.gaussian(a))),
    "scale": (np.array([0.3]), lambda a: cqsa.attention(X, X, X, scale=a)),
    "table": (COLUMN, _with_table),
    "x": (X, cqsa.rms_norm),
    "weight": (X[:4], lambda a: cqsa.linear(X, a)),
    "decay": (np.array([0.5]), lambda a: cqsa.linear_attention(X, X, X, causal=True, decay=a)),
}
