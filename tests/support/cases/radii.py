"""Points with a radius for each query and each key, and every operation on them, by cqsa and by NumPy."""

from dataclasses import dataclass

import numpy as np

import cqsa_arrays as cqsa

OPERATIONS = ("attention", "log_sum_exp", "statistics", "top_k", "attention_backward", "column_sums", "kernel_matrix")
# Query i sees the keys from i + offset - BEHIND to i + offset.
BEHIND = 5


def score_of(of_queries, of_keys):
    return lambda squared_distance, query, key: -squared_distance / (of_queries[query] * of_keys[key])


@dataclass
class Points:
    """The queries see the last keys, so a wrong index into a long table gives other numbers."""

    x: np.ndarray
    y: np.ndarray
    v: np.ndarray
    grad: np.ndarray
    of_queries: np.ndarray
    of_keys: np.ndarray

    @classmethod
    def drawn(cls, queries, keys, dtype):
        rng = np.random.default_rng(0)
        x, y, v, grad = (rng.random((count, 2)).astype(dtype) for count in (queries, keys, keys, queries))
        return cls(x, y, v, grad, rng.uniform(0.3, 1, queries), rng.uniform(0.3, 1, keys))

    @property
    def offset(self):
        return len(self.y) - len(self.x)

    def tables(self):
        return cqsa.table(self.of_queries), cqsa.table(self.of_keys)

    def computed(self, operation, tables, place=np.asarray, **keywords):
        """Return the results of an operation as a list. ``place`` moves the inputs. Kernel matrices have no mask."""
        x, y, v, grad = map(place, (self.x, self.y, self.v, self.grad))
        keywords["score"] = score_of(*tables)
        if operation == "kernel_matrix":
            return [cqsa.kernel_matrix(x, y, **keywords) @ v]
        arguments = {"attention": [v], "statistics": [v], "top_k": [2], "attention_backward": [v, grad]}
        mask = cqsa.window(BEHIND, 0, offset=self.offset)
        result = getattr(cqsa, operation)(x, y, *arguments.get(operation, []), mask=mask, **keywords)
        if operation == "statistics":
            return [result.output()]
        return list(result) if isinstance(result, tuple) else [result]

    @np.errstate(all="ignore")
    def expected(self, operation):
        """Return the results of ``computed`` in float64."""
        x, y, v, grad = (array.astype(float) for array in (self.x, self.y, self.v, self.grad))
        if operation == "kernel_matrix":
            squares = ((x[:, None] - y) ** 2).sum(axis=2)
            return [np.exp(-squares / np.outer(self.of_queries, self.of_keys)) @ v]
        assert self.offset >= BEHIND
        keys = np.arange(len(x))[:, None] + self.offset + np.arange(-BEHIND, 1)
        differences = x[:, None] - y[keys]
        slopes = -1 / (self.of_queries[:, None] * self.of_keys[keys])
        scores = slopes * (differences**2).sum(axis=2)
        sums = np.exp(scores).sum(axis=1)
        weights = np.exp(scores) / sums[:, None]
        out = (weights[..., None] * v[keys]).sum(axis=1)

        def summed_by_key(terms):
            totals = np.zeros((len(y), *terms.shape[2:]))
            np.add.at(totals, keys, terms)
            return totals

        if operation == "log_sum_exp":
            return [np.log(sums)]
        if operation == "column_sums":
            return [summed_by_key(weights)]
        if operation == "top_k":
            best = np.argsort(-scores, axis=1, kind="stable")[:, :2]
            return [np.take_along_axis(scores, best, 1), np.take_along_axis(keys, best, 1)]
        if operation == "attention_backward":
            by_score = weights * (grad[:, None] * (v[keys] - out[:, None])).sum(axis=2)
            by_x = 2 * (by_score * slopes)[..., None] * differences
            return [by_x.sum(axis=1), -summed_by_key(by_x), summed_by_key(weights[..., None] * grad[:, None])]
        return [out]

    def assert_close(self, operation, results):
        tolerance = 1e-11 if self.x.dtype == np.float64 else 2e-5
        for result, expected in zip(results, self.expected(operation), strict=True):
            if expected.dtype.kind == "f":
                assert result.dtype == self.x.dtype
            np.testing.assert_allclose(result, expected, rtol=tolerance, atol=tolerance)
