"""For each operation: draw the arguments of a ``RandomCall``, and compare its results with the formula in float64."""

import math

import numpy as np

import cqsa_arrays as cqsa
from support.cases.random_attention import pick

ACTIVATIONS = {
    "gelu": lambda x: x * (1 + np.vectorize(math.erf)(x / 2**0.5)) / 2,
    "gelu_tanh": lambda x: x * (1 + np.tanh((2 / np.pi) ** 0.5 * (x + 0.044715 * x**3))) / 2,
    "relu": lambda x: np.maximum(x, 0),
    "silu": lambda x: x / (1 + np.exp(-x)),
}
# Results of 16 bits lose their last digits below this size.
SMALLEST = {"float16": 2.0**-24}


def check(call):
    """Make the call, and raise AssertionError unless its results are right."""
    operations = {
        "attention": attention, "attention_backward": attention_backward, "column_sums": column_sums, "top_k": top_k,
        "linear_attention": linear_attention,
    }  # fmt: skip
    operations.get(call.setup.operation, layer)(call)


def assert_within(name, found, expected, allowed):
    assert found.shape == expected.shape, name
    with np.errstate(invalid="ignore"):
        is_right = (found == expected) | (abs(found - expected) <= allowed) | (np.isnan(found) & np.isnan(expected))
    if not is_right.all():
        index = tuple(np.argwhere(~is_right)[0].tolist())
        raise AssertionError(f"{name}: {(~is_right).sum()} are wrong; {found[index]} at {index} for {expected[index]}")


class Softmax:
    """Random q, k and v, placed for a call, and their attention in float64 with a key head for each query head."""

    def __init__(self, call):
        setup = call.setup
        batch, heads, key_heads, queries, keys = call.draw_sizes()
        q = call.normal(batch, heads, queries, setup.head_dim)
        k = call.normal(batch, key_heads, keys, setup.head_dim)
        v = call.normal(batch, key_heads, keys, setup.value_dim)
        self.placed = [call.put("q", q), call.put("k", k)]
        if setup.value_dim:
            self.placed.append(call.put("v", v))
        self.group = heads // key_heads
        self.q = q.astype("f8")
        self.k, self.v = (array.astype("f8").repeat(self.group, 1) for array in (k, v))
        self.scores = call.draw_scores(self.q, self.k)
        self.keywords = self.scores.keywords
        self.lse = np.logaddexp.reduce(self.scores.values, 3)
        self.weights = np.exp(self.scores.values - np.where(self.lse == -np.inf, 0, self.lse)[..., None])
        self.real = "f8" if setup.dtype == "float64" else "f4"

    def by_key_head(self, array):
        batch, heads, *others = array.shape
        return array.reshape(batch, heads // self.group, self.group, *others).sum(2)


def attention(call):
    problem = Softmax(call)
    q = problem.placed[0]
    lse_error = call.fine_tolerance * (1 + abs(np.nan_to_num(problem.lse, neginf=0)))
    if call.setup.dtype in ("float16", "bfloat16"):  # tensor cores may also sum the weights, rounded to that type
        lse_error = call.tolerance
    if not call.setup.value_dim:
        out = call.draw_out((problem.lse.shape, problem.real))
        lse = call.run(cqsa.log_sum_exp, *problem.placed, **problem.keywords, **out)
        assert_within("lse", call.received(lse, q), problem.lse, lse_error)
        return
    expected = problem.weights @ problem.v
    if call.rng.random() < 0.3:
        statistics = call.run(cqsa.statistics, *problem.placed, **problem.keywords)
        assert_within("lse", call.received(statistics.lse(), q), problem.lse, lse_error)
        result = statistics.output()
    else:
        out = call.draw_out((expected.shape, call.setup.dtype))
        result = call.run(cqsa.attention, *problem.placed, **problem.keywords, **out)
        if problem.scores.is_distance:
            expected[problem.lse == -np.inf] = np.nan
    allowed = call.tolerance * (problem.weights @ abs(problem.v)) + SMALLEST.get(call.setup.dtype, 0)
    assert_within("out", call.received(result, q), expected, allowed)


def column_sums(call):
    problem = Softmax(call)
    expected = problem.weights.sum(2)
    out = call.draw_out((expected.shape, problem.real))
    sums = call.run(cqsa.column_sums, *problem.placed, **problem.keywords, **out)
    assert_within("sums", call.received(sums, problem.placed[1]), expected, call.tolerance * expected)


def attention_backward(call):
    problem = Softmax(call)
    weights = problem.weights
    grad_output = call.normal(*weights.shape[:3], call.setup.value_dim)
    gradient = grad_output.astype("f8")
    by_weights = gradient @ problem.v.mT
    by_pairs = weights * (by_weights - (weights * by_weights).sum(3, keepdims=True)) * problem.scores.slopes
    # The same sums of the magnitudes of all terms.
    sizes = abs(gradient) @ abs(problem.v).mT
    sizes = weights * (sizes + (weights * sizes).sum(3, keepdims=True)) * abs(problem.scores.slopes)

    def along(pairs, own, other, sign):
        if problem.scores.is_distance:
            return 2 * (pairs.sum(3, keepdims=True) * own + sign * pairs @ other)
        return pairs @ other

    def gradients(pairs, q, k, gradient, sign):
        dk = problem.by_key_head(along(pairs.mT, k, q, sign))
        return along(pairs, q, k, sign), dk, problem.by_key_head(weights.mT @ gradient)

    expected = gradients(by_pairs, problem.q, problem.k, gradient, -1)
    magnitudes = gradients(sizes, abs(problem.q), abs(problem.k), abs(gradient), 1)
    out = call.draw_out(*((array.shape, call.setup.dtype) for array in expected))
    arguments = *problem.placed, call.put("grad_output", grad_output)
    results = call.run(cqsa.attention_backward, *arguments, **problem.keywords, **out)
    for number, name in enumerate(("dq", "dk", "dv")):
        found = call.received(results[number], arguments[number], number)
        allowed = call.tolerance * magnitudes[number] + SMALLEST.get(call.setup.dtype, 0)
        assert_within(name, found, expected[number], allowed)


def top_k(call):
    problem = Softmax(call)
    count = call.notes["count"] = int(pick(call.rng, [1, 3, 10, 40]))
    scores = np.concatenate([problem.scores.values, np.full((*problem.lse.shape, count), -np.inf)], 3)
    expected = -np.sort(-scores)[..., :count]
    out = call.draw_out((expected.shape, problem.real), (expected.shape, "i8"))
    results = call.run(cqsa.top_k, *problem.placed, count, **problem.keywords, **out)
    best, indices = (call.received(result, problem.placed[0], number) for number, result in enumerate(results))
    allowed = call.fine_tolerance * (1 + abs(np.nan_to_num(expected, neginf=0)))
    assert_within("scores", best, expected, allowed)
    # The index -1, of a place without a key, finds a score of -inf too.
    assert_within("scores of the indices", np.take_along_axis(scores, indices.astype(int), 3), expected, 2 * allowed)
    ordered = np.sort(indices)
    assert not ((ordered[..., 1:] == ordered[..., :-1]) & (ordered[..., 1:] >= 0)).any(), "a key is listed twice"


def linear_attention(call):
    setup = call.setup
    batch, heads, key_heads, _, tokens = call.draw_sizes()
    q = call.normal(batch, heads, tokens, setup.head_dim)
    k = call.normal(batch, key_heads, tokens, setup.head_dim)
    v = call.normal(batch, key_heads, tokens, setup.value_dim)
    keywords = pick(call.rng, [{}, {"causal": True}, {"causal": True, "decay": 0.95}])
    call.notes |= keywords

    def features(x):
        return np.where(x > 0, x + 1, np.exp(x))

    keys, values = (array.astype("f8").repeat(heads // key_heads, 1) for array in (k, v))
    weights = features(q.astype("f8")) @ features(keys).mT
    if keywords:
        ages = np.arange(tokens)[:, None] - np.arange(tokens)
        weights *= (ages >= 0) * keywords.get("decay", 1.0) ** abs(ages)
    weights /= weights.sum(3, keepdims=True)
    arguments = [call.put(name, array) for name, array in zip("qkv", (q, k, v), strict=True)]
    out = call.draw_out(((*q.shape[:3], setup.value_dim), setup.dtype))
    result = call.run(cqsa.linear_attention, *arguments, **keywords, **out)
    allowed = 3 * call.tolerance * (weights @ abs(values))  # features and sums are rounded, too
    assert_within("out", call.received(result, arguments[0]), weights @ values, allowed)


def layer(call):
    name = call.setup.operation
    width = call.setup.head_dim + call.setup.head_dim % 2  # rotary turns pairs
    hidden = call.setup.value_dim
    x = call.normal(int(pick(call.rng, [1, 3])), 2, int(pick(call.rng, [1, 33, 200])), width)
    wide = x.astype("f8")
    arguments = [call.put("x", x)]
    keywords = {}

    def parameter(keyword, *shape):
        array = call.normal(*shape, factor=shape[-1] ** -0.5 if len(shape) == 2 else 1)
        keywords[keyword] = call.put(keyword, array)
        return array.astype("f8")

    if name == "linear":
        expected = wide @ parameter("weight", hidden, width).T + parameter("bias", hidden)
    elif name in ACTIVATIONS:
        keywords["activation"] = name
        expected = ACTIVATIONS[name](wide @ parameter("up", hidden, width).T) @ parameter("down", width, hidden).T
    elif name == "rotary":
        keywords["offset"] = int(call.rng.integers(5000))
        angles = (keywords["offset"] + np.arange(x.shape[2]))[:, None] * 1e4 ** (-np.arange(0, width, 2) / width)
        turned = (wide[..., : width // 2] + 1j * wide[..., width // 2 :]) * np.exp(1j * angles)
        expected = np.concatenate([turned.real, turned.imag], 3)
    else:
        if name == "layer_norm":
            wide = wide - wide.mean(3, keepdims=True)
        expected = wide / np.sqrt((wide**2).mean(3, keepdims=True) + 1e-5) * parameter("weight", width)
    if call.rng.random() < 0.5:
        expected = expected + parameter("residual", *expected.shape)
    function = cqsa.feed_forward if name in ACTIVATIONS else getattr(cqsa, name)
    result = call.run(function, *arguments, **keywords, **call.draw_out((expected.shape, call.setup.dtype)))
    allowed = max(call.tolerance, 1e-11) * (1 + abs(expected).max())  # angles of thousands lose digits in float64
    assert_within("out", call.received(result, arguments[0]), expected, allowed)
