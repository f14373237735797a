"""What a kernel matrix and its transpose share: the points, the budget, and the searches that have been made."""

from __future__ import annotations

import logging
import math
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from ...calls.advice.missing_values import is_finite
from ...calls.advice.score_faults import nan_score_advice
from ...calls.arguments import compute_dtype, resolve_budget
from ...calls.placement import may_leave_gpu
from ...calls.prepare import wait_for_inputs
from ...calls.request import LongCall, Pass
from ...calls.whole_call import allows_whole
from ...kernels.cuda.failures import warn_of_substitute
from ...scoring.expressions.formula import adds_large_table
from ...skipping.inputs.scratch import closing_files_on_error
from ...storage import converted
from ...storage.sources.inputs import Inputs
from ...system.cupy_internals import is_out_of_memory
from ...system.devices import Gpu, resolve_device
from ...system.errors import BudgetError, CopyThreadError, DeviceError, DeviceMemoryError, GpuKernelError, KernelError
from ...system.gpu_capture import is_capturing, refuse_in_capture
from ...system.gpu_scope import gpu_scope, is_cupy, scope_of, to_host
from ...system.wording import Choice
from .accuracy import Accuracy, Doubts, is_wide, relevance_for
from .multiplier import Multiplier
from .points import POINTS_SHARE, are_equal, copy_of, part_of
from .term_products import TermProducts
from .vectors import Vectors

logger = logging.getLogger("cqsa_arrays")
# If more than this share of the rows is in doubt, one more product to check them is faster than computing them again.
MAX_UNCHECKED_SHARE = 1 / 64
MIB = 1 << 20


class _Variant(NamedTuple):
    """A way to use the matrix that needs a search of its own."""

    is_transposed: bool
    dtype: np.dtype


def _is_widened_for_distances(checked: Pass) -> bool:
    """Whether only the distances of its points need float64. A large term would overflow in a product of float32."""
    formula = checked.attention.score.formula
    return checked.request.state.keeps_float32_results and formula is not None and not adds_large_table(formula)


class Products:
    """The products of the matrix of a ``checked`` pass, whose inputs q and k are copied. Any thread may call it.

    Raises BudgetError, DeviceError or StorageError.
    """

    @closing_files_on_error()
    def __init__(self, checked: Pass) -> None:
        request = checked.request
        budget = resolve_budget(request.memory, request.options, None, checked.gpus)
        self._budget_bytes = budget.host_bytes or budget.memory_bytes
        self._scratch = budget.scratch
        self._may_leave_gpu = may_leave_gpu(request, checked)

        dtype = compute_dtype(checked.rows.dtype)
        room_bytes = int(self._budget_bytes * POINTS_SHARE)
        wait_for_inputs(checked)
        x = copy_of(checked.inputs.q, dtype, "x", room_bytes, budget.scratch)
        y = x
        if not are_equal(checked.inputs.q, checked.inputs.k, dtype):
            y = copy_of(checked.inputs.k, dtype, "y", room_bytes, budget.scratch)
        request = replace(request, arguments={}, score=None)  # so that the caller's arrays can be freed
        self._checked = replace(checked, request=request, inputs=Inputs(q=x, k=y), rows=x)

        self._arithmetic = np.dtype(dtype)
        self.dtype = np.dtype(np.float32) if _is_widened_for_distances(checked) else self._arithmetic
        self.shape = x.shape[2], y.shape[2]
        self.is_symmetric = x is y and checked.attention.transposed() == checked.attention
        # If more than one variant can occur, the two that were used last share the budget.
        self._max_multipliers = 1 if self.is_symmetric and dtype == "float64" else 2
        self._long_call = LongCall(budget_share=self._share)
        # Between products, each search by terms may keep part of what the points leave of their shares.
        point_bytes = sum(math.prod(points.shape) for points in (x, y)) * self._arithmetic.itemsize
        self._kept_bytes = (2 * room_bytes - point_bytes) // self._max_multipliers
        self._multipliers: dict[_Variant, Multiplier] = {}
        # Only a formula can make entries infinite. They show in any product, so one of each variant is inspected.
        self._may_have_infinite_entries = checked.attention.score.formula is not None
        self._inspected: set[_Variant] = set()
        self._accuracies: dict[_Variant, Accuracy] = {}
        self._term_products: dict[_Variant, TermProducts] = {}  # for the multipliers that have sorted on the CPU
        self._lock = threading.Lock()
        self._multiplier(_Variant(False, self._arithmetic))

    def multiply(self, vectors: Vectors, axis: int, *, transposed: bool) -> Any:
        """Return the product of the matrix, or of its transpose, with ``vectors.columns(axis)``.

        The product is on the host, unless the GPU of the vectors has computed it without the executor.
        """
        if vectors.dtype == np.float32 and self._needs_float64(vectors, axis):
            wide = self.multiply(vectors._replace(dtype=np.dtype(np.float64)), axis, transposed=transposed)
            with scope_of(wide), np.errstate(over="ignore", under="ignore"):
                return wide.astype(np.float32)
        variant = _Variant(transposed and not self.is_symmetric, vectors.dtype)
        with self._lock:
            multiplier = self._multiplier(variant)
            with scope_of(vectors.array):
                if is_cupy(vectors.array) and is_capturing():
                    self._prepare_capture(multiplier, vectors, axis)
                v = vectors.columns(axis)
            try:
                product = self._accurate_product(variant, multiplier, v)
            except (BudgetError, DeviceError, CopyThreadError) as error:
                if not (self._checked.gpus and self._checked.cpu_may_take_over):
                    raise
                self._move_to_cpu(error)
                product = self._accurate_product(variant, self._multiplier(variant), v)
            if self._may_have_infinite_entries and variant not in self._inspected:
                self._inspect(variant, v, product)
            return product

    def _needs_float64(self, vectors: Vectors, axis: int) -> bool:
        return self._arithmetic == np.float64 or (vectors.gpu is None and is_wide(vectors.columns(axis)))

    def _move_to_cpu(self, error: Exception) -> None:
        """Compute all further products on the CPU. The GPU may have become full since "auto" chose it."""
        logger.warning("the CPU computes the products of this matrix from now on, because the GPU failed: %s", error)
        self._checked = replace(self._checked, gpus=(), device="cpu")
        self._multipliers.clear()

    def _prepare_capture(self, multiplier: Multiplier, vectors: Vectors, axis: int) -> None:
        """Keep what the captured product reads. Raises DeviceError if it would upload or wait. Nothing is queued."""
        gpu = self._gpu_for(vectors.array.data.device_id, multiplier)
        if gpu is None:
            refuse_in_capture("computes block by block, and waits for the GPU")
        else:
            columns = vectors.array.size // vectors.array.shape[axis]
            multiplier.prepare_capture(columns, vectors.dtype, gpu, 1 / self._max_multipliers)

    def _accurate_product(self, variant: _Variant, multiplier: Multiplier, v: Any) -> Any:
        """Return the product, and compute those rows again whose skipped entries may matter for this ``v``."""
        terms = self._term_products.get(variant)
        if terms is not None and not is_cupy(v) and terms.expects_doubts(v):
            all_rows = np.ones(self.shape[variant.is_transposed], bool)
            return self._product_of_rows(variant, all_rows, v.astype(variant.dtype, copy=False))
        product = self._product(multiplier, v)
        if multiplier.verdict is None or not product.size:
            return product
        if variant not in self._accuracies:
            self._accuracies[variant] = Accuracy(self._checked, variant.dtype)
        accuracy = self._accuracies[variant]
        if is_cupy(product):
            with scope_of(product):
                if is_capturing() or not accuracy.may_lack_terms(v, product):  # a capture has no values to check
                    return product
        v = to_host(v).astype(variant.dtype, copy=False)
        host_product = to_host(product)
        doubts = self._doubts(variant, v, host_product, partial(self._product_beside, multiplier, product))
        if doubts is None:
            return product
        host_product[np.ix_(*doubts)] = self._product_of_rows(variant, doubts.rows, v[:, doubts.columns])
        return host_product

    def _doubts(
        self, variant: _Variant, v: np.ndarray, product: np.ndarray, multiply: Callable[[np.ndarray], np.ndarray]
    ) -> Doubts | None:
        """Return what must be computed again. Further products clear rows, if that is faster than computing these."""
        accuracy = self._accuracies[variant]
        doubts = accuracy.doubtful_rows(v, product)
        if doubts is not None and doubts.rows.mean() > MAX_UNCHECKED_SHARE:
            doubts = accuracy.unless_remote(v, product, multiply)
        if doubts is None or doubts.rows.mean() <= MAX_UNCHECKED_SHARE or not (v < 0).any():
            return doubts
        terms = self._term_products.get(variant)
        if terms is not None and not terms.may_have_cancelled(v[:, doubts.columns], doubts.rows):
            return doubts
        return accuracy.doubtful_rows(v, multiply(np.abs(v)))  # the terms of the other rows have only cancelled

    def _product_beside(self, multiplier: Multiplier, earlier: Any, v: np.ndarray) -> np.ndarray:
        """Return a product that is computed where an ``earlier`` one was, so that a GPU keeps the points."""
        with scope_of(earlier):
            placed = sys.modules["cupy"].asarray(v) if is_cupy(earlier) else v
        return to_host(self._product(multiplier, placed))

    @closing_files_on_error()
    def _product_of_rows(self, variant: _Variant, rows: np.ndarray, v: np.ndarray) -> np.ndarray:
        """Return the flagged ``rows`` of the product, without skipping any entry that matters for this ``v``."""
        terms = self._term_products.get(variant)
        product = None if terms is None else terms.multiply(v, rows)
        if product is not None:
            return product
        checked = self._pass_of(variant)
        held_bytes = checked.request.state.earlier_bytes + self._multipliers[variant].held_bytes
        keys = np.asarray(v.any(axis=1))
        if not keys.all():
            v = v[keys]
        checked = part_of(checked, rows, keys, self._budget_bytes, held_bytes, self._scratch)
        if checked.gpus and rows.mean() <= MAX_UNCHECKED_SHARE:  # so the GPU keeps the points for the next product
            checked = replace(checked, request=replace(checked.request, memory=None), gpus=(), device="cpu")
        else:
            self._leave_gpus()
        return Multiplier(checked, relevance_for(v), products=1).multiply(v)

    def _leave_gpus(self) -> None:
        if self._checked.gpus:  # the executor may take the whole budget
            for multiplier in self._multipliers.values():
                multiplier.leave_gpus()

    def _product(self, multiplier: Multiplier, v: Any) -> Any:
        product = self._product_on_gpu(multiplier, v) if is_cupy(v) else None
        if product is not None:
            return product
        v = to_host(v)
        self._leave_gpus()
        return multiplier.multiply(v)

    def _inspect(self, variant: _Variant, v: Any, product: Any) -> None:
        """Warn once if the kernel has made the product of finite points and vectors NaN."""
        with scope_of(product):
            if is_cupy(product) and is_capturing():  # the product has not been computed
                return
        is_nan = np.isnan(to_host(product)).any(axis=1)
        if is_nan.any() and not np.isfinite(to_host(v)).all():  # this product tells nothing about the kernel
            return
        if product.size:
            self._inspected.add(variant)
        if is_nan.any() and all(map(is_finite, self._checked.inputs.named.values())):
            self._may_have_infinite_entries = False
            advice = nan_score_advice(self._checked.attention.score.node, takes_mask=False)
            logger.warning(
                "%d of the %d rows of the product are NaN, although the points and the vector are finite: the score is"
                " +inf or NaN for some pair. %s",
                is_nan.sum(), len(is_nan), advice,
            )  # fmt: skip

    def _product_on_gpu(self, multiplier: Multiplier, v: Any) -> Any | None:
        """Return None if the product needs the executor, which also works around a lack of memory or of a kernel."""
        gpu = self._gpu_for(v.data.device_id, multiplier)
        if gpu is None:
            return None
        try:
            with gpu_scope(gpu.index):
                return multiplier.multiply_on_gpu(v, gpu, 1 / self._max_multipliers)
        except DeviceError as error:
            if not (isinstance(error, (KernelError, DeviceMemoryError)) or is_out_of_memory(error.__cause__)):
                raise
        multiplier.leave_gpus()
        return None

    def _gpu_for(self, index: int, multiplier: Multiplier) -> Gpu | None:
        """Return GPU ``index``, which has the vectors, if the caller's device and options let it compute alone."""
        request = self._checked.request
        if not allows_whole(request):
            return None
        if request.device == "auto":  # as in other calls, an array on a GPU chooses it
            with suppress(DeviceError):
                return resolve_device("auto", index)
            return None
        gpus = multiplier.gpus
        return gpus[0] if [gpu.index for gpu in gpus] == [index] else None

    def _multiplier(self, variant: _Variant) -> Multiplier:
        multiplier = self._multipliers.pop(variant, None)
        if multiplier is None:
            if len(self._multipliers) == self._max_multipliers:
                least_recent = next(iter(self._multipliers))
                del self._multipliers[least_recent]
                self._term_products.pop(least_recent, None)
            multiplier = self._new_multiplier(variant)
            verdict = multiplier.verdict
            if verdict is not None and verdict.order is not None and not multiplier.gpus:
                self._term_products[variant] = TermProducts(
                    self._pass_of(variant), verdict, self._budget_bytes, self._kept_bytes, self._scratch
                )
        self._multipliers[variant] = multiplier
        return multiplier

    def _new_multiplier(self, variant: _Variant) -> Multiplier:
        checked = self._pass_of(variant)
        try:
            return Multiplier(checked)
        except BudgetError as error:
            if not (checked.gpus and checked.cpu_may_take_over):
                raise self._for_whole_matrix(error, checked) from None
        except GpuKernelError as failure:
            if not (checked.gpus and self._may_leave_gpu):
                raise
            warn_of_substitute(failure, "The CPU")
        self._checked = replace(self._checked, gpus=(), device="cpu")
        return self._new_multiplier(variant)

    @property
    def _share(self) -> float:
        """The share of the host's budget for one multiplier."""
        return (1 - 2 * POINTS_SHARE) / self._max_multipliers

    def _pass_of(self, variant: _Variant) -> Pass:
        checked = self._checked
        q = converted(checked.inputs.q, variant.dtype, "x")
        k = converted(checked.inputs.k, variant.dtype, "y")
        attention = checked.attention
        if variant.is_transposed:
            q, k = k, q
            attention = attention.transposed()
        earlier_bytes = int(self._budget_bytes * (1 - self._share))
        request = checked.request.with_state(earlier_bytes=earlier_bytes, long_call=self._long_call)
        return replace(checked, request=request, inputs=Inputs(q=q, k=k), rows=q, attention=attention)

    def _for_whole_matrix(self, error: BudgetError, checked: Pass) -> BudgetError:
        """Return an error that names a budget of the host whose share is enough. That of a GPU is not shared."""
        needed_bytes = error.needed_host_bytes if checked.gpus else error.needed_bytes
        if not needed_bytes:
            return error
        own_bytes = needed_bytes - checked.request.state.earlier_bytes
        total_bytes = math.ceil(own_bytes / self._share / MIB) * MIB
        request = checked.request
        advice: list[object] = []
        if request.memory is not None and not checked.gpus:
            advice += [Choice("memory", total_bytes), " and "]
        if request.options.host_memory is not None or not advice:
            advice += [Choice("host_memory", total_bytes, rare=True), " and "]
        refusal = BudgetError(
            "The budget is too small for the products of this matrix. Pass ", *advice[:-1], " or more."
        )
        if checked.gpus:
            refusal.needed_host_bytes = total_bytes
        else:
            refusal.needed_bytes = total_bytes
        return refusal
