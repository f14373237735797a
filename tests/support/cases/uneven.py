"""Seeded calls of every operation on uneven data: labels, sparse values, outliers, wide ranges and huge coordinates."""

from dataclasses import dataclass, field

import ml_dtypes
import numpy as np

import cqsa_arrays as cqsa

DTYPES = {"float16": np.float16, "bfloat16": ml_dtypes.bfloat16, "float32": np.float32, "float64": np.float64}
SOFTMAX = "attention", "statistics", "log_sum_exp", "column_sums", "attention_backward", "top_k"
LAYERS = "linear", "feed_forward", "layer_norm", "rms_norm", "rotary", "map_rows"
OPERATIONS = *SOFTMAX, "linear_attention", *LAYERS
POINTS = "normal", "uniform", "clusters", "grid", "sparse", "offset", "outlier", "fill", "wide", "huge", "tiny"
VALUES = "normal", "labels", "one-hot", "sparse", "constant", "offset", "outlier", "fill", "wide", "huge", "tiny"
SCORES = "product", "steep", "softcap", "gaussian", "narrow", "laplacian", "formula", "cauchy", "alibi", "bias"


@dataclass
class Case:
    """A call, and the kinds of data in its random inputs."""

    operation: str
    dtype: str
    kinds: dict = field(default_factory=dict)
    arguments: tuple = ()
    keywords: dict = field(default_factory=dict)

    @property
    def function(self):
        return getattr(cqsa, self.operation)

    def compute(self, **settings):
        return self.function(*self.arguments, **self.keywords, **settings)

    def verify(self, result):
        return cqsa.verify(result, self.function, *self.arguments, **self.keywords, rows=None)

    def __str__(self):
        return f"{self.operation} in {self.dtype}: " + ", ".join(f"{name} {kind}" for name, kind in self.kinds.items())


def draw_case(number, seed=0):
    """Return a case. Any 52 consecutive numbers have each operation in each element type."""
    rng = np.random.default_rng([seed, number])
    case = Case(OPERATIONS[number % len(OPERATIONS)], list(DTYPES)[number % len(DTYPES)])
    if case.operation in LAYERS:
        _draw_layer(rng, case)
    else:
        _draw_pairs(rng, case)
    if case.operation in ("attention", "linear_attention", "linear") and rng.random() < 0.2:
        case.kinds["output"] = case.keywords["dtype"] = _pick(rng, ("float16", "float32"))
    return case


def _pick(rng, choices):
    return choices[rng.integers(len(choices))]


def _decades(dtype):
    """Return the largest power of ten that the type holds."""
    return int(np.log10(float(ml_dtypes.finfo(DTYPES[dtype]).max)))


def _stored(array, dtype):
    largest = float(ml_dtypes.finfo(DTYPES[dtype]).max)
    return np.clip(array, -largest, largest).astype(DTYPES[dtype])


def _numbers(rng, kind, shape, dtype, position=None, max_decades=None):
    """Return float64 numbers of a ``kind``, and their unit. Labels follow the ``position`` of each row."""
    normal = rng.standard_normal(shape)
    decades = _decades(dtype)
    rank = (rng.random(shape[0]) if position is None else position).argsort().argsort()[:, None] / shape[0]
    match kind:
        case "uniform":
            return rng.random(shape), 1.0
        case "clusters":
            return 0.05 * normal + 3 * rng.standard_normal((4, shape[1]))[rng.integers(4, size=shape[0])], 1.0
        case "grid":
            return 0.1 * rng.integers(0, 8, shape), 1.0
        case "labels":
            return 1.0 * (rank > rng.uniform(0.5, 0.95, shape[1])), 1.0
        case "one-hot":
            return 1.0 * (np.floor(rank * shape[1]) == np.arange(shape[1])), 1.0
        case "sparse":
            return normal * (rng.random(shape) < _pick(rng, (0.02, 0.2))), 1.0
        case "constant":
            return np.full(shape, normal[0]), 1.0
        case "offset":
            return normal + 10 ** rng.uniform(1, min(decades - 1, 7)), 1.0
        case "outlier":
            normal[rng.integers(shape[0], size=_pick(rng, (1, 3)))] *= 10 ** rng.uniform(1, min(decades - 1, 12))
        case "fill":  # as datasets mark missing rows
            normal[rng.integers(shape[0], size=2)] = _pick(rng, (-9999, 1e20, 9.96921e36, 10.0 ** (decades - 1)))
        case "wide":
            normal *= 10 ** (rng.uniform(-1, 1, (shape[0], 1)) * min(decades - 1, _pick(rng, (3, 8, 30))))
        case "huge" | "tiny":
            decades = min(decades, max_decades or decades)
            unit = 10 ** (rng.uniform(0.2, 1) * (decades - 1) * (1 if kind == "huge" else -1))
            return normal * unit, unit
    return normal, 1.0


def _draw_values(rng, case, name, shape, position=None):
    case.kinds[name] = _pick(rng, VALUES if position is None else (*VALUES, "labels", "labels", "one-hot"))
    return _stored(_numbers(rng, case.kinds[name], shape, case.dtype, position)[0], case.dtype)


def _draw_pairs(rng, case):
    queries = _pick(rng, (1, 40, 130))
    keys = _pick(rng, (7, 130, 300))
    if rng.random() < 0.03:  # several blocks of the reference
        queries, keys = 10, 5000
    dim = _pick(rng, (1, 2, 2, 3, 16, 64))
    width = _pick(rng, (1, 3, 16))
    case.kinds["points"] = _pick(rng, POINTS)
    max_decades = 130 if case.operation == "top_k" else None  # it refuses scores that float64 cannot hold
    points, unit = _numbers(rng, case.kinds["points"], (queries + keys, dim), case.dtype, max_decades=max_decades)
    k = _stored(points[queries:], case.dtype)
    q = k if keys <= 130 and rng.random() < 0.3 else _stored(points[:queries], case.dtype)
    v = _draw_values(rng, case, "values", (keys, width), points[queries:, 0])
    if case.operation == "linear_attention":
        case.arguments = q, k, v
        case.keywords = _linear_attention_keywords(rng)
        case.kinds |= case.keywords
        return
    case.keywords = _score_keywords(rng, case, unit, (len(q), keys), dim)
    case.kinds["mask"] = _pick(rng, ("none", "none", "causal", "window"))
    if case.kinds["mask"] != "none":
        case.keywords["mask"] = cqsa.causal() if case.kinds["mask"] == "causal" else cqsa.window(20, 5)
    case.arguments = q, k
    if case.operation == "top_k":
        case.arguments += (_pick(rng, (1, 5, 12)),)
    if case.operation in ("attention", "statistics", "attention_backward"):
        case.arguments += (v,)
    if case.operation == "attention_backward":
        case.arguments += (_draw_values(rng, case, "gradient", (len(q), width)),)
    if case.operation in ("attention", "statistics", "log_sum_exp") and rng.random() < 0.15:
        case.kinds["kernel"] = "numba"
        case.keywords["options"] = cqsa.Options(kernel="numba")


def _linear_attention_keywords(rng):
    keywords = {"feature_map": _pick(rng, ("elu", "relu", "identity")), "normalize": _pick(rng, (True, False))}
    if rng.random() < 0.6:
        keywords |= {"causal": True, "decay": _pick(rng, (None, 0.99, 0.5, 0.01))}
    return keywords


def _score_keywords(rng, case, unit, shape, dim):
    """Return a score for points whose distances are about ``unit``. One in four ignores that unit."""
    case.kinds["score"] = _pick(rng, SCORES)
    max_unit = 1e115 if case.dtype == "float64" else 1e9  # calls refuse bandwidths and scales far beyond it
    unit = float(np.clip(unit, 1 / max_unit, max_unit)) if rng.random() < 0.75 else 1.0
    scale = 1 / unit / unit / dim**0.5
    match case.kinds["score"]:
        case "steep":
            return {"scale": scale * 10 ** rng.uniform(1, 3)}
        case "softcap":
            return {"scale": scale * 10, "softcap": 30.0}
        case "gaussian":
            return {"score": cqsa.gaussian(unit * 10 ** rng.uniform(-1, 0.5))}
        case "narrow":
            return {"score": cqsa.gaussian(unit * 10 ** rng.uniform(-2.5, -1))}
        case "laplacian":
            return {"score": cqsa.laplacian(unit * 10 ** rng.uniform(-2.5, 0.5))}
        case "formula":
            return {"scale": scale, "score": lambda product: np.log(np.exp(product) + np.exp(-abs(product)))}
        case "cauchy":
            return {"score": lambda squared_distance: -3 * np.log(1 + squared_distance)}
        case "alibi":
            return {"scale": scale, "bias": cqsa.alibi(np.array([_pick(rng, (0.05, 2.0))]))}
        case "bias":
            hidden = _pick(rng, (-80, -1e4, -1e9, np.finfo(np.float32).min, -np.inf))
            bias = np.where(rng.random(shape) < _pick(rng, (0.3, 0.9)), hidden, rng.standard_normal(shape))
            return {"scale": scale, "bias": bias.astype(np.float32)}
    return {"scale": scale}


def _draw_layer(rng, case):
    rows = _pick(rng, (1, 40, 130))
    dim = _pick(rng, (2, 16, 64))
    x = _draw_values(rng, case, "rows", (rows, dim))

    def weight(*shape):
        kind = _pick(rng, ("normal", "normal", "sparse", "outlier", "wide"))
        return _stored(_numbers(rng, kind, shape, case.dtype)[0] / shape[-1] ** 0.5, case.dtype)

    case.arguments = (x,)
    match case.operation:
        case "linear":
            case.arguments += weight(8, dim), _pick(rng, (None, weight(8, 1)[:, 0]))
        case "feed_forward":
            case.arguments += weight(24, dim), weight(dim, 24)
            case.kinds["activation"] = _pick(rng, ("gelu", "relu", "silu"))
            case.keywords = {"activation": case.kinds["activation"], "gate": _pick(rng, (None, weight(24, dim)))}
        case "layer_norm" | "rms_norm":
            case.arguments += (_pick(rng, (None, weight(dim, 1)[:, 0])),)
        case "rotary":
            case.keywords = {"offset": _pick(rng, (0, 10**6))}
        case "map_rows":
            case.arguments = _pick(rng, (np.tanh, _centered, _squares)), x
            case.kinds["function"] = case.arguments[0].__name__
    if case.operation in ("linear", "feed_forward"):
        case.kinds["norm"] = case.keywords["norm"] = _pick(rng, (None, None, "layer", "rms"))


def _centered(rows):
    return rows - rows.mean(axis=-1, keepdims=True)


def _squares(rows):
    return rows * rows
