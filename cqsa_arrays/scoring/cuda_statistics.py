"""The formulas of ``block_statistics`` for CuPy arrays, each as one kernel in place of a launch for each step."""

from __future__ import annotations

from typing import Any

import cupy

_SAW_NO_KEY = """
template <typename T>
__device__ bool saw_no_key(T m, T l) { return isinf(m) && m < 0 && l >= 0; }
"""

# Products are rounded before they are added: a fused multiply-add would make the order of a and b matter.
_merged_scalars = cupy.ElementwiseKernel(
    "T m_a, T l_a, bool flag_a, T first_a, T m_b, T l_b, bool flag_b, T first_b",
    "T m, T l, float64 weight_a, float64 weight_b, bool flag",
    """
    flag = flag_a || flag_b || isnan(first_a) || isnan(first_b);
    const double top = m_a > m_b || isnan(m_a) ? m_a : m_b;
    weight_a = exp(m_a - top);
    weight_b = exp(m_b - top);
    const double total = __dmul_rn(l_a, weight_a) + __dmul_rn(l_b, weight_b);
    m = top;
    l = total;
    if (saw_no_key(m_a, l_a)) {
        m = m_b;
        l = l_b;
    } else if (saw_no_key(m_b, l_b)) {
        m = m_a;
        l = l_a;
    } else if (total > 0 && isfinite(top)) {
        m = top + log(total);
        l = total * exp(top - m);
        weight_a *= l / total;
        weight_b *= l / total;
    }
    """,
    "cqsa_merged_scalars",
    preamble=_SAW_NO_KEY,
)
_merged_acc = cupy.ElementwiseKernel(
    "T acc_a, T m_a, T l_a, float64 weight_a, T acc_b, T m_b, T l_b, float64 weight_b",
    "T acc",
    """
    if (saw_no_key(m_a, l_a)) acc = saw_no_key(m_b, l_b) ? T(0) : acc_b;
    else if (saw_no_key(m_b, l_b)) acc = acc_a;
    else acc = T(__dmul_rn(acc_a, weight_a)) + T(__dmul_rn(acc_b, weight_b));
    """,
    "cqsa_merged_acc",
    preamble=_SAW_NO_KEY,
)
_output = cupy.ElementwiseKernel(
    "T acc, T m, T l, bool flag, T first",
    "T out",
    "out = !saw_no_key(m, l) ? acc / l : flag || isnan(first) ? T(__int_as_float(0x7fc00000)) : T(0)",
    "cqsa_output",
    preamble=_SAW_NO_KEY,
)
_lse = cupy.ElementwiseKernel("T m, T l", "T lse", "lse = m + log(double(l))", "cqsa_lse")
rounded_lse = cupy.ElementwiseKernel("float64 m, float64 l", "float32 lse", "lse = m + log(l)", "cqsa_rounded_lse")


def merge(a: Any, marks_a: tuple[Any, Any], b: Any, marks_b: tuple[Any, Any]) -> tuple[Any, Any, Any, Any]:
    """Return acc, m, l and the flags of the merge of two ``BlockStatistics`` on the current GPU, with their marks."""
    m, l, weight_a, weight_b, flags = _merged_scalars(a.m, a.l, *marks_a, b.m, b.l, *marks_b)  # noqa: E741
    scalars_a = (part[..., None] for part in (a.m, a.l, weight_a))
    scalars_b = (part[..., None] for part in (b.m, b.l, weight_b))
    return _merged_acc(a.acc, *scalars_a, b.acc, *scalars_b), m, l, flags


def output(state: Any, marks: tuple[Any, Any], out: Any | None) -> Any:
    """Return ``state.output()``, in ``out`` if that is given."""
    of_rows = (part[..., None] if isinstance(part, cupy.ndarray) else part for part in (state.m, state.l, *marks))
    return _apply(_output, (state.acc, *of_rows), out)


def lse(state: Any, out: Any | None) -> Any:
    """Return ``state.lse()``, in ``out`` if that is given."""
    return _apply(_lse, (state.m, state.l), out)


def _apply(kernel: cupy.ElementwiseKernel, arrays: tuple[Any, ...], out: Any | None) -> Any:
    if out is None:
        return kernel(*arrays)
    if out.dtype == arrays[0].dtype:
        return kernel(*arrays, out)
    cupy.copyto(out, kernel(*arrays))
    return out
