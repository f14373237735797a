"""Draw sequences of calls that differ in one thing, and compare each with the same call on an empty cache."""

import logging
import os
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from unittest import mock

import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.calls import run, whole_call
from cqsa_arrays.calls.cached import call_cache
from cqsa_arrays.calls.options import DEFAULTS
from cqsa_arrays.system.caches import clear_plan_caches
from support.whole_calls import arrays_of

BATCH, HEADS, ROWS, DIM = 2, 2, 3, 16
OPERATIONS = (
    "attention", "statistics", "log_sum_exp", "gradients", "gradients with forward", "column_sums", "top_k",
    "linear_attention", "rotary", "linear", "rms_norm",
)  # fmt: skip
MASKS = (
    "none", "causal", "window", "lengths", "segments", "two layers", "array", "lengths and array", "host array",
    "condition", "window or array", "offsets and lengths",
)  # fmt: skip
CHANGES = (
    "nothing", "contents", "address", "alignment", "strides", "dtype", "length", "offset", "thread", "budget", "mask",
    "array of the mask", "new mask", "bias", "out", "sharing", "values", "scale",
)  # fmt: skip
# These move a call within its family, or just out of it. GPUs have no families.
FAMILY_CHANGES = (
    "rows", "rows", "rows", "keys", "keys", "keys", "odd contents", "odd contents", "score", "causal", "options",
    "environment", "key heads", "new bias",
)  # fmt: skip
GPU_CHANGES = "stream", "device"


class Loop:
    """The arguments of a call on arrays of ``xp``. They stay the same objects until a change affects them."""

    def __init__(self, operation, seed, xp, *, masks=MASKS, biases=("none", "alibi", "array"), dtypes=("f4", "f2")):
        self.rng = np.random.default_rng(seed)
        self.operation = operation
        self.xp = xp
        self.choices = {"mask": masks, "bias": biases, "dtype": dtypes}
        if operation == "linear_attention":
            self.choices |= {"mask": ("none", "causal", "lengths", "two layers"), "bias": ("none",)}
        self.rows = ROWS
        self.keys = 20
        self.key_heads = HEADS
        self.score = None
        self.causal = False
        self.options = DEFAULTS
        self.environment = {}
        self.offset = 5
        self.missing_values = 0
        self.dtype = dtypes[0]
        self.mask_kind = self.pick(*self.choices["mask"])
        self.bias_kind = "none"
        self.out_kind = "none"
        self.strides = "contiguous"
        self.first_element = 0
        self.k_is_v = False
        self.memory = None
        self.scale = None
        self.in_thread = False
        self.device = 0
        self.stream = None
        with self.scope():
            self.make_arrays()

    def pick(self, *choices):
        return choices[self.rng.integers(len(choices))]

    @contextmanager
    def scope(self):
        with ExitStack() as stack:
            if self.xp is not np:
                stack.enter_context(self.xp.cuda.Device(self.device))
                if self.stream is not None:
                    stack.enter_context(self.stream)
                stack.callback(self.xp.cuda.get_current_stream().synchronize)
            yield

    def normal(self, *shape):
        return self.rng.standard_normal(shape).astype(self.dtype)

    def vectors(self, tokens, heads=HEADS):
        """Return random (batch, heads, tokens, dim) with the current strides and alignment."""
        width = DIM + 8 * (self.strides == "padded")
        shape = (BATCH, tokens, heads, width) if self.strides == "token major" else (BATCH, heads, tokens, width)
        flat = self.xp.asarray(self.normal(self.first_element + np.prod(shape)))
        array = flat[self.first_element :].reshape(shape)[..., :DIM]
        if self.strides == "reversed":
            return array[::-1]
        return array.swapaxes(1, 2) if self.strides == "token major" else array

    def make_arrays(self):
        self.q = self.vectors(self.rows)
        self.grad_output = self.vectors(self.rows)
        self.k = self.vectors(self.keys, self.key_heads)
        self.v = self.k if self.k_is_v else self.vectors(self.keys, self.key_heads)
        self.weight = self.xp.asarray(self.normal(DIM, DIM))
        self.make_mask()
        self.make_bias()

    def make_mask(self):
        self.lengths = self.rng.integers(1, self.keys + 1, BATCH)
        self.ids = np.sort(self.rng.integers(0, 2, self.keys))
        shown = self.rng.random((BATCH, 1, self.rows, self.keys)) < 0.7
        self.shown = shown if self.mask_kind == "host array" else self.xp.asarray(shown)
        self.mask = {
            "none": lambda: None,
            "causal": lambda: cqsa.causal(self.offset),
            "window": lambda: cqsa.window(4, 1, offset=self.offset),
            "lengths": lambda: cqsa.lengths(self.lengths),
            "offsets and lengths": lambda: cqsa.causal(self.lengths - 1) & cqsa.lengths(self.lengths, self.rows - 1),
            "segments": lambda: cqsa.segments(np.resize(self.ids, self.rows), self.ids),
            "two layers": lambda: cqsa.window(2, 0, offset=self.offset) | cqsa.global_tokens(1),
            "array": lambda: self.shown,
            "host array": lambda: self.shown,
            "lengths and array": lambda: cqsa.lengths(self.lengths) & self.shown,
            "window or array": lambda: cqsa.window(1, 0, offset=self.offset) | self.shown,
            "condition": lambda: cqsa.visible(lambda query, key: (query + key + self.offset) % 3 > 0),
        }[self.mask_kind]()

    def make_bias(self):
        self.bias = None
        if self.bias_kind == "alibi":
            self.bias = cqsa.alibi(self.rng.random(HEADS), offset=self.offset)
        elif self.bias_kind == "array":
            self.bias = self.xp.asarray(self.normal(self.rows, self.keys))
        elif self.bias_kind == "wide array":  # float32 would lose the differences of a large one
            self.bias = self.rng.standard_normal((self.rows, self.keys)) + self.pick(0, 0, 0, 1e9)
        elif self.bias_kind == "table":
            self.bias = cqsa.relative_bias(self.rng.standard_normal((HEADS, 9)) + self.pick(0, 0, 0, 1e9))

    def spoil_contents(self):
        """Write elements for which the checks of a call look."""
        array = self.pick(self.q, self.k, self.k, self.v)
        part = self.pick(array, array[0], array[:, :, -1], array[0, 0, 0, :1])
        with np.errstate(all="ignore"):
            part *= self.pick(np.nan, np.inf, 0.0, 1e-30, 1e-22, 1e25, 9.969209968386869e36)

    def change(self, what):
        """Change one thing. Device work is done afterwards, so the next call may use any stream."""
        if what == "device":
            self.device = self.rng.integers(self.xp.cuda.runtime.getDeviceCount()).item()
            self.stream = None
        with self.scope():
            self._change_setting(what)
            if what in ("address", "alignment", "strides", "dtype", "length", "sharing", "device"):
                self.make_arrays()
            if what in ("rows", "keys", "key heads"):
                self.make_arrays()
            if what == "odd contents":
                self.spoil_contents()
            if what in ("mask", "new mask", "offset"):
                self.make_mask()
            if what in ("bias", "new bias", "offset"):
                self.make_bias()
            if what == "contents":
                for array in (self.q, self.k, self.v, self.weight):
                    array[...] = self.xp.asarray(self.normal(*array.shape))
            if what == "array of the mask":
                self.lengths[:] = 1
                self.ids[:] = 0
                self.shown[...] = ~self.shown

    def _change_setting(self, what):
        if what == "alignment":
            self.first_element = self.pick(0, 1, 8)
        elif what == "strides":
            self.strides = self.pick("contiguous", "padded", "token major", "reversed")
        elif what == "dtype":
            self.dtype = self.pick(*self.choices["dtype"])
        elif what == "length":
            self.keys = self.pick(self.keys + 1, self.keys + 1, 17, 33)
        elif what == "rows":
            self.rows = self.pick(1, 2, 3, 4, 7, 16, 17, 31, self.rows + 1, self.rows | 1, self.keys)
        elif what == "keys":
            self.keys = self.pick(16, 31, 32, 33, 63, 200, self.keys + 1, self.keys | 1)
        elif what == "key heads":
            self.key_heads = self.pick(1, HEADS)
        elif what == "score":
            self.score = self.pick(None, None, cqsa.gaussian(3.0), cqsa.laplacian(2.0))
        elif what == "causal":
            self.causal = self.pick(False, False, True)
        elif what == "options":
            self.options = cqsa.Options(**self.pick({}, {"threads": 1}, {"threads": 3}, {"skip": False}))
        elif what == "environment":
            self.environment = self.pick({}, {"OMP_NUM_THREADS": "1"}, {"OMP_NUM_THREADS": "many"})
        elif what == "offset":
            self.offset = self.pick(self.offset + 1, self.offset + 1, 2, -9)  # -9 hides all keys
        elif what == "thread":
            self.in_thread = not self.in_thread
        elif what == "budget":
            self.memory = self.pick(None, None, "64MiB", 1)
        elif what == "mask":
            self.mask_kind = self.pick(*self.choices["mask"])
        elif what == "bias":
            self.bias_kind = self.pick(*self.choices["bias"])
        elif what == "out":
            self.out_kind = self.pick("none", "given", "given", "an input")
        elif what == "sharing":
            self.k_is_v = not self.k_is_v
        elif what == "values":
            self.missing_values = self.pick(0, 0, 0, 1)
        elif what == "scale":
            self.scale = self.pick(None, None, None, 1, 1.0, 0.0, -0.0, True)
        elif what == "stream":
            self.stream = self.pick(None, self.xp.cuda.Stream(non_blocking=True))

    def out(self, *models):
        """Return the argument ``out`` for results like ``models``."""
        if self.out_kind == "none":
            return None
        arrays = [self.xp.full(model.shape, 7, model.dtype) for model in models]
        if self.out_kind == "an input":
            arrays[0] = models[0]
        return tuple(arrays) if len(arrays) > 1 else arrays[0]

    def call(self):
        q, k = self.q, self.k
        v = self.v[:, :, self.missing_values :]
        common = {"memory": self.memory, "device": "cpu" if self.xp is np else "auto"}
        common["options"] = self.options
        scored = {"mask": self.mask, "bias": self.bias, "scale": self.scale, "score": self.score, **common}

        def gradients(forward=None):
            out = self.out(q, k, v)
            return cqsa.attention_backward(q, k, v, self.grad_output, forward=forward, out=out, **scored)

        decay = 0.9 if self.mask_kind == "causal" else None
        return {
            "attention": lambda: cqsa.attention(q, k, v, causal=self.causal, out=self.out(q), **scored),
            "statistics": lambda: cqsa.statistics(q, k, v, causal=True, **scored),
            "log_sum_exp": lambda: cqsa.log_sum_exp(q, k, **scored),
            "gradients": gradients,
            "gradients with forward": lambda: gradients(cqsa.statistics(q, k, v, **scored)),
            "column_sums": lambda: cqsa.column_sums(q, k[:, :1], **scored),
            "top_k": lambda: cqsa.top_k(q, k, 2, causal=self.causal, **scored),
            "linear_attention": lambda: cqsa.linear_attention(
                q, k, v, mask=self.mask, decay=decay, out=self.out(q), **common
            ),
            "rotary": lambda: cqsa.rotary(k, offset=self.offset, residual=v, out=self.out(k), **common),
            "linear": lambda: cqsa.linear(k, self.weight, self.weight[0], residual=v, out=self.out(k), **common),
            "rms_norm": lambda: cqsa.rms_norm(k, self.weight[1], residual=v, out=self.out(k), **common),
        }[self.operation]()

    def outcome(self):
        """Return the types, shapes and bytes of the results and then the warnings, or else the error."""
        logger = logging.getLogger("cqsa_arrays")
        with mock.patch.dict(os.environ, self.environment), mock.patch.object(logger, "warning") as warning:
            results = self.results()
        if isinstance(results, str) or self.xp is not np:  # a process warns only once of its GPU
            return results
        return [*results, *map(str, warning.call_args_list)]

    def results(self):
        """Like ``outcome``, without the environment and the warnings. Threads may call it at the same time."""

        def attempt():
            with self.scope():
                try:
                    results = arrays_of(self.call())
                except cqsa.CqsaError as error:
                    return f"{type(error).__name__}: {error}"
                return [(x.dtype, x.shape, (x if self.xp is np else x.get()).tobytes()) for x in results]

        if not self.in_thread:
            return attempt()
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(attempt).result()


@contextmanager
def empty_caches():
    """Calls find nothing cached meanwhile, and the cache of calls stays as it was."""
    clear_plan_caches()
    with mock.patch.object(call_cache, "_CALLS", {}), mock.patch.object(whole_call, "_SHORT_CALLS", {}):
        yield


def assert_cache_changes_nothing(loop, steps, further_changes=()):
    """Make ``steps`` changes of ``loop``, and repeat the call after each. Return counts of what the calls reached."""
    reached = Counter()
    changes = CHANGES + (further_changes if loop.xp is np else GPU_CHANGES)
    history = []
    for _ in range(steps):
        with empty_caches():
            expected = loop.outcome()
        for _ in range(loop.pick(1, 2, 3)):  # a GPU records the second call, and replays the third
            with mock.patch.object(run, "check_call", wraps=run.check_call) as checks:
                is_same = loop.outcome() == expected
            assert is_same, (loop.operation, loop.mask_kind, history)
            reached["checked" if checks.called else "cached"] += 1
        is_error = isinstance(expected, str)
        reached["errors"] += is_error
        if is_error:  # return to a valid call, which is cached
            loop.memory = loop.scale = None
            loop.missing_values = 0
            loop.out_kind = "none"
            loop.offset = 5
            loop.mask_kind = loop.pick(*loop.choices["mask"])
            if further_changes:
                loop.change("contents")
            history.append("offset")
        else:
            history.append(loop.pick(*changes))
        loop.change(history[-1])
    return reached
