"""The probe of a self-test passes a sound kernel, here the CPU's, whatever the score, and notices a small fault."""

from dataclasses import replace

import numpy as np
import pytest
from support.requests import attention_request

import cqsa_arrays as cqsa
from cqsa_arrays.calls.prepare import prepared
from cqsa_arrays.calls.run import compute
from cqsa_arrays.kernels.cuda.probe import make_probe
from cqsa_arrays.kernels.cuda.score import hook_of
from cqsa_arrays.kernels.cuda.variants import variant_for
from cqsa_arrays.operations.attention.reduction import Statistics
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.block_statistics import BlockStatistics
from cqsa_arrays.scoring.expressions.tree import tables_of
from cqsa_arrays.scoring.masking.condition import FIRST_ARRAY, Condition
from cqsa_arrays.scoring.masking.intervals import Full
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.scoring.scores.score import DotProduct

BY_KEY = cqsa.table([0.5, -1.0, 2.0])
SCORES = {
    "product": {},
    "large scale": {"scale": 1e4},
    "no scale": {"scale": 0.0},
    "softcap": {"softcap": 0.5},
    "equal constants": {"softcap": 2.0, "scale": 4.0},
    "far slopes": {"bias": cqsa.alibi([0.5, 2.0, 0.1], offset=10**6)},
    "narrow formula": {"score": lambda squared_distance: -1e4 * squared_distance},
    "narrow gaussian": {"score": cqsa.gaussian(1e-3)},
    "wide laplacian": {"score": cqsa.laplacian(1e9)},
    "ties and a short table": {"score": lambda product, key: np.where(key / 10 < 0.7, product, BY_KEY[key])},
    "root and step": {"score": lambda product: np.where(product > 9, np.sqrt(product), np.log(product))},
}


def on_the_cpu(probe, visible):
    attention = replace(probe.attention, mask=Condition(FIRST_ARRAY))
    request = attention_request(q=probe.q, k=probe.k, v=probe.v, attention=attention, device="cpu")
    request = request.with_arrays({"mask1": visible})
    with prepared(replace(request, reduction=Statistics())) as job:
        statistics = BlockStatistics(**compute(job)[0])
    return statistics.output(probe.q.dtype), statistics.lse()


@pytest.mark.parametrize("dtype", ["bfloat16", "float32"])
@pytest.mark.parametrize("name", SCORES)
def test_a_sound_kernel_passes_and_a_shifted_mask_fails(name, dtype):
    x = np.ones((3, 3, 24), dtype)
    attention = cqsa.plan(x, x, x, **SCORES[name]).problem.attention
    variant = variant_for(dtype, 24, 24, (8, 0), attention, rows=100)
    probe, expected = make_probe(variant, 24, 24, attention, None, divided=False)
    visible = probe.visible(Range(0, probe.q.shape[2]))
    assert hook_of(probe.attention, None) == variant.hook
    assert expected.is_conclusive
    assert expected.mismatch(*on_the_cpu(probe, visible)) == ""
    assert "rows differ" in expected.mismatch(*on_the_cpu(probe, np.roll(visible, 1, 1)))


def test_a_tie_at_the_edge_of_a_formulas_support_is_no_failure():
    """7 * 0.1 > 0.7 holds in float64, but not in float32."""
    x = np.ones((3, 24), "f4")
    plan = cqsa.plan(
        x, x, x, score=lambda product, query, key: product + np.log(np.where(abs(key - query) * 0.1 > 0.7, 0, 1))
    )
    attention = plan.problem.attention
    probe, expected = make_probe(
        variant_for("float32", 24, 24, (8, 0), attention), 24, 24, attention, None, divided=False
    )
    assert expected.mismatch(*on_the_cpu(probe, probe.visible(Range(0, probe.q.shape[2])))) == ""


def test_a_probe_has_short_tables_and_the_same_code():
    numbers = np.ones(70_000)
    numbers[3] = np.nan
    tables = cqsa.table(numbers), cqsa.table(np.ones(70_000))
    formula = "add", ("multiply", "product", ("table", "key", tables[0])), ("table", "query", tables[1])
    attention = Attention(Full(), DotProduct(1.0, formula=formula))
    variant = variant_for("float32", 8, 8, (9, 0), attention)
    probe, expected = make_probe(variant, 8, 8, attention, None, divided=False)
    assert [len(table) for table in tables_of(probe.attention.score.formula)] == [8192, 8193]
    assert hook_of(probe.attention, None) == hook_of(attention, None)
    assert expected.is_conclusive
