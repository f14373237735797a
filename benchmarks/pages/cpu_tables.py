"""The tables of calls on the CPU. Each mapping leads from the name of a stored row to its label on the page.

Every relative speed is the time of the comparison divided by the time of the call in the first column.
"""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.pages.markup import Row, cell, duration, speed, table
from benchmarks.pages.stored import find

BESIDE_PYTORCH = ("Task", "cqsa_arrays", "PyTorch", "Relative speed")
BESIDE_OTHERS = ("Task", "cqsa_arrays", "Other library", "Its time", "Relative speed")


def large_calls() -> str:
    labels = {
        "4096 tokens, causal, float32": "Causal attention, shape (1, 4, 4096, 64), float32",
        "4096 tokens, causal, float64": "Causal attention, shape (1, 4, 4096, 64), float64",
        "shape (32, 12, 197, 64)": "No mask, shape (32, 12, 197, 64), float32",
        "shape (1, 1, 4096, 768)": "No mask, shape (1, 1, 4096, 768), float32",
        "booleans, lower triangle": "Lower triangle as a boolean mask, shape (1, 4, 4096, 64), float32",
        "documents of 256, causal": "128 packed causal documents, shape (1, 4, 32768, 64), float32 (PyTorch: a batch)",
        "window of 128, D = 64": "Window of 128, shape (524288, 64), float32 (PyTorch: overlapping blocks)",
    }
    rows = []
    for call, label in labels.items():
        found = find("large_calls_cpu", call=call)
        times = (duration(found[column] / 1e3) for column in ("ours, ms", "peer, ms"))
        rows.append(Row("large_calls_cpu", label, *times, speed(found["ratio"])))
    return table(BESIDE_PYTORCH, rows)


def small_calls() -> str:
    labels = {
        "N = 1, float32": "Attention, 8 heads of 1 token",
        "N = 64, float32": "Attention, 8 heads of 64 tokens",
        "another length each call, 20 to 230": "Attention, 8 heads of 20 to 230 tokens, a new length in each call",
        "decoding: one more key each call, from 512": "Decoding, 8 heads, 1 query, 512 to 961 keys, one more per call",
        "the same, forward and backward": "Attention and its gradients, 4 heads of 256 tokens",
        "the same, `top_k` of 5": "`top_k`, the best 5 keys, 4 heads of 256 tokens",
        "Sinkhorn step: `log_sum_exp` of 512 points, D = 3": "Sinkhorn step with `log_sum_exp`, 512 points in 3-D",
    }
    rows = []
    for call, label in labels.items():
        found = find("calls_cpu", call=call)
        times = (duration(found[column] / 1e3) for column in ("ours, ms", "torch, ms"))
        rows.append(Row("calls_cpu", label, *times, speed(found["torch / ours"])))
    return table(BESIDE_PYTORCH, rows)


def drawn_calls() -> str:
    labels = {
        "all": "All",
        "long": "At least 48 queries and 48 keys",
        "ungrouped decoding": "At most 8 queries, without grouped heads",
        "few keys": "At most 16 keys",
        "tight budget": "A budget of 16 MiB besides the results",
        "formula": "A mask from a formula that shows every third key",
        "transposed": "Transposed arrays, including Fortran order",
    }
    rows = []
    for kind, label in labels.items():
        row = find("drawn_calls", kind=kind)
        slow_share = f"{100 * row['slow calls'] / row['calls']:.1f} %"
        rows.append(Row("drawn_calls", label, row["calls"], speed(row["median"]), slow_share, speed(row["worst"])))
    return table(("Kind of call", "Calls", "Median relative speed", "Below 0.5", "Lowest"), rows)


def masks_and_scores() -> str:
    masks = {
        "window of 1024, causal": "Causal window of 1024, 16,384 tokens",
        "BigBird, blocks of 128": "BigBird mask in blocks of 128, 16,384 tokens",
        "bias of each pair, causal": "Bias array with one entry per pair, causal, 16,384 tokens",
        "ALiBi, causal": "ALiBi, causal, 16,384 tokens (most pairs are [skipped](#skipping))",
    }
    scores = {
        "softcap, D = 64": "Soft cap on the scores, causal, 8192 tokens",
        "gaussian, D = 64": "Gaussian kernel, causal, 8192 tokens",
    }
    rows = []
    for mask, label in masks.items():
        rows.append(Row("masks_cpu", label, speed(find("masks_cpu", mask=mask)["ratio to causal"])))
    for score, label in scores.items():
        rows.append(Row("scores_cpu", label, speed(find("scores_cpu", score=score)["ratio"])))
    return table(("Call of cqsa_arrays", "Speed per visible pair, relative to plain causal attention"), rows)


def grids() -> str:
    calls = (
        "1024 x 1024, patches of 5 x 5 within 21 x 21",
        "128 x 128 x 128, patches of 3 x 3 x 3 within 7 x 7 x 7",
        "512 x 512, patches of 5 x 5 within 21 x 21, float64",
        "360 x 720, patches of 5 x 5 within 21 x 21, wrapped, with a land mask",
        "37 x 41, patches of 5 x 5 within 11 x 11",
        "256 x 256, patches of 11 x 11 within 21 x 21",
        "256 x 256, patches of 21 x 21 within 21 x 21",
        "48 x 48 x 48, patches of 7 x 7 x 7 within 7 x 7 x 7",
    )
    rows = []
    for call in calls:
        found = find("grids", call=call)
        times = (duration(found[column]) for column in ("ours, s", "peer, s"))
        rows.append(Row("grids", call, *times, speed(found["ratio"])))
    return table(("Grid", "cqsa_arrays", "scikit-image", "Relative speed"), rows)


def compared(result: str, comparison: str, labels: dict[str, str]) -> Iterator[Row]:
    """Yield rows of ``skipping.py`` or ``kernel_matrix.py`` that share what they are compared with."""
    for call, label in labels.items():
        found = find(result, call=call)
        ours = duration(found["ours, s"])
        yield Row(result, label, ours, comparison, duration(found["peer, s"]), speed(found["ratio"]))


def skipping_beside_trees() -> str:
    gaussian = {
        "density of 200,000 points, D = 2, h = 0.001": "Gaussian density, 200,000 points in 2-D, bandwidth 0.001",
    }
    epanechnikov = {"Epanechnikov density, h = 0.005": "Epanechnikov density, 100,000 points in 2-D, bandwidth 0.005"}
    rows = [
        *compared("skipping", "scikit-learn `KernelDensity`", gaussian),
        *compared("skipping_data", "scikit-learn `KernelDensity`", epanechnikov),
    ]
    return table(BESIDE_OTHERS, rows)


def adaptive_kernels() -> str:
    labels = {
        "clusters, D = 2, radii of neighbours": "30 clusters in 2-D, each point's distance from its 60th neighbour",
        "uniform, D = 3, random radii": "Uniform in 3-D, random radii that span a factor of 10",
    }
    rows = []
    for call, label in labels.items():
        peer = f"{find('adaptive', call=call)['peer']} `KDTree`"
        rows += compared("adaptive", peer, {call: label})
    return table(("Points and radii", *BESIDE_OTHERS[1:]), rows)


def skipping_beside_all_pairs() -> str:
    uneven = {
        "density of log-normal samples on a grid": "Density of 100,000 log-normal points on a 316 by 316 grid",
        "little to skip: density, D = 8, h = 0.025": "Density of 100,000 points in 8-D, bandwidth 0.025",
    }
    copies = {"nearest neighbours of noisy copies, D = 10": "Nearest original of 40,000 noisy copies in 10-D"}
    nothing_to_skip = {
        "nothing to skip: 10 neighbours, 20,000 points, D = 32": "10 nearest neighbours, 20,000 points in 32-D",
    }
    rows = []
    for result, labels in (("kernel_matrix", copies), ("skipping_data", uneven), ("skipping", nothing_to_skip)):
        for call, label in labels.items():
            found = find(result, call=call)
            rows.append(
                Row(result, label, duration(found["ours, s"]), duration(found["peer, s"]), speed(found["ratio"]))
            )
    return table(("Call of cqsa_arrays", "Default", "With `skip=False`", "Relative speed"), rows)


def kernel_matrix() -> str:
    labels = {
        f"60 products, 50,000 points, {near} near each": (
            f"Build the matrix and multiply 60 vectors, 50,000 points in 2-D with {near} neighbours each"
        )
        for near in (400, 50)
    }
    times = table(BESIDE_OTHERS, compared("kernel_matrix", "SciPy `KDTree` and sparse matrix", labels))
    sparse, dense = (find("kernel_matrix_memory", **{"near each": near}) for near in (50, 500))
    return (
        f"{times}\n\nFor {sparse['points']:,} points, building the matrix and one product add "
        f"{sparse['peak, MiB']} MiB to the process with 50 neighbours per point, "
        f"and {dense['peak, MiB']} MiB with 500."
    )


def beside(result: str, task: str, ours_s: float, library: str, library_s: float) -> Row:
    return Row(result, task, duration(ours_s), library, duration(library_s), speed(library_s / ours_s))


def operation_rows() -> Iterator[Row]:
    found = find("backward", N=8192, D=64, causal=True)
    task = "Gradients of causal attention, one head of 8192 tokens per core"
    yield beside("backward", task, found["ours, ms"] / 1e3, "PyTorch", found["torch, ms"] / 1e3)

    found = find("top_k", score="distance", data="normal", queries=2048)
    task = "10 nearest neighbours of 2048 queries among 100,000 points in 64-D"
    yield beside("top_k", task, found["ms"] / 1e3, "Faiss, exact index", found["faiss ms"] / 1e3)

    for queries, count in ((1, 10), (1000, 1000)):
        found = find("top_k_wide", score="distance", queries=queries, count=count)
        whose = "1 query" if queries == 1 else f"{queries} queries"
        task = f"{count} nearest neighbours of {whose} among 20,000 points in 1536-D, one thread"
        yield beside("top_k_wide", task, found["ms"] / 1e3, "Faiss, exact index", found["faiss ms"] / 1e3)

    found = find("scores_cpu", score="log density of 50,000 points, 200,000 samples, float64, beside SciPy")
    task = "Gaussian density of 200,000 samples at 50,000 points in 3-D, float64"
    ours_s = 200_000 * 50_000 / float(found["pairs/s"])
    yield beside("scores_cpu", task, ours_s, "SciPy `gaussian_kde`, scaled from 500 points", ours_s * found["ratio"])

    ours, numpy = (find("linear_attention", by=name) for name in ("cqsa_arrays", "NumPy"))
    task = f"Causal linear attention, {ours['N']:,} tokens, file to file, adding {ours['added MiB']} MiB"
    yield beside("linear_attention", task, ours["s"], f"NumPy in RAM, adding {numpy['added MiB']} MiB", numpy["s"])

    found = find("layers", layer="layer_norm")
    task = f"Layer norm, shape ({found['N']}, {found['D']}), file to file"
    yield beside("layers", task, found["s"], "Dask", found["Dask s"])

    found = find("layers", layer="feed_forward")
    task = f"Feed-forward layer, shape ({found['N']}, {found['D']}), file to file"
    yield beside("layers", task, found["s"], "Dask", found["Dask s"])

    ours, theirs = (find("model", program=name) for name in ("cqsa_arrays", "transformers"))
    model = "[SmolLM2-135M](guide/layers.md#a-language-model-without-pytorch)"
    task = f"{model}, {ours['N']} tokens, with loading, in {ours['peak MiB']} MiB"
    yield beside("model", task, ours["s"], f"`transformers`, already loaded, in {theirs['peak MiB']} MiB", theirs["s"])


def operations() -> str:
    gradients = find("backward", N=8192, D=64, causal=True)
    model = find("model", program="cqsa_arrays")
    return (
        f"{table(BESIDE_OTHERS, operation_rows())}\n\n"
        f"The gradients have a relative error of {cell(gradients['error'])} against float64, and PyTorch's have "
        f"{cell(gradients['PyTorch error'])}. The hidden states of the two language models differ by "
        f"{cell(model['relative difference'])}, relative to their norm."
    )
