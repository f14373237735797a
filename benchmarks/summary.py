"""The summary tables of docs/benchmarks.md: one stored row for each question, which ``readme.py`` formats."""

from typing import NamedTuple


class Figure(NamedTuple):
    """The first row of the stored ``result`` that has the values ``where``. The texts name its columns in braces."""

    result: str
    where: dict
    what: str
    answer: str


SUMMARIES = {
    "variants": [
        Figure("masks_cpu", {"mask": "window of 1024, causal"}, "a window of 1024", "{ratio to causal}"),
        Figure("masks_cpu", {"mask": "16 documents, causal"}, "16 packed documents", "{ratio to causal}"),
        Figure("masks_cpu", {"mask": "BigBird, blocks of 128"}, "BigBird, blocks of 128", "{ratio to causal}"),
        Figure("masks_cpu", {"mask": "ALiBi, causal"}, "ALiBi", "{ratio to causal}"),
        Figure("masks_cpu", {"mask": "bias of each pair, causal"}, "a bias for each pair", "{ratio to causal}"),
        Figure("scores_cpu", {"score": "softcap, D = 64"}, "softcap", "{ratio}"),
        Figure("scores_cpu", {"score": "gaussian, D = 3"}, "Gaussian kernel, D = 3", "{ratio}"),
        Figure("scores_cpu", {"score": "gaussian, D = 64"}, "Gaussian kernel", "{ratio}"),
    ],
    "operations": [
        Figure(
            "backward", {"N": 8192, "D": 64, "causal": True}, "gradients, causal, N = {N}, one head for each core",
            "{ours, ms} ms, error {error}; PyTorch {torch, ms} ms, error {PyTorch error}",
        ),
        Figure(
            "backward_files", {"call": "the same as a durable job"},
            "gradients as a durable job, N = {N}, in a tenth of the inputs' size", "{of ours} times the time in memory",
        ),
        Figure(
            "top_k", {"score": "distance", "data": "normal", "queries": 2048},
            "{count} exact neighbours of {queries} points among {keys}",
            "{ms} ms; faiss {faiss ms} ms and scikit-learn {scikit-learn ms} ms, without their set-up",
        ),
        *(
            Figure(
                "top_k_wide", {"score": "distance", "queries": queries, "count": count},
                "{count} neighbours of {queries} among {keys} points, D = {D}, one thread",
                "{ratio} times the speed of faiss, by processor time",
            )
            for queries, count in ((1, 10), (1000, 100), (1000, 1000))
        ),
        Figure(
            "scores_cpu", {"score": "log density of 50,000 points, 200,000 samples, float64, beside SciPy"},
            "log density of 200,000 samples at 50,000 points, float64",
            "{ratio} times the speed of SciPy, which uses one core",
        ),
        Figure(
            "linear_attention", {"by": "cqsa_arrays"}, "causal linear attention, N = {N}, from file to file",
            "{s} s in {added MiB} MiB; {of NumPy} times the time of NumPy in memory",
        ),
        Figure(
            "layers", {"layer": "layer_norm"}, "layer norm of {N} x {D}, from file to file",
            "{s} s; Dask {Dask s} s; a copy {copy s} s",
        ),
        Figure(
            "layers", {"layer": "feed_forward"}, "feed-forward layer, likewise",
            "{s} s; Dask {Dask s} s; NumPy in memory {NumPy s} s",
        ),
        Figure(
            "model", {"program": "cqsa_arrays"}, "[SmolLM2-135M](guide/language-model.md), N = {N}, with its loading",
            "{s} s in {peak MiB} MiB; {relative speed} of the speed of `transformers`, within {relative difference}",
        ),
    ],
    "files": [
        Figure("formats", {"format": "HDF5"}, "contiguous HDF5 from a cold disk; flat files alike", "{GB/s} GB/s"),
        Figure("formats", {"format": "HDF5 in chunks"}, "HDF5 in chunks of 8192 tokens", "{GB/s} GB/s"),
        Figure("formats", {"format": "Zarr in chunks"}, "Zarr in such chunks", "{GB/s} GB/s"),
        Figure("compressed", {"shuffle": True}, "HDF5 with gzip, cached", "{MB/s} MB/s; h5py {h5py MB/s} MB/s"),
        Figure(
            "reads", {"default": "mapped"}, "a memory map: {job}",
            "{mapped / positioned} times the time with positioned reads",
        ),
        Figure(
            "reads", {"job": "16 queries, 2^20 keys, float16"}, "a memory map: {job}",
            "{mapped / positioned} times, so the planner does not map",
        ),
        Figure("tools", {"step": "attend"}, "`attend`: 16 queries, D = 8, float16", "{wall ns} ns per pair"),
        Figure("tools", {"step": "verify"}, "`verify` of the same", "{wall ns} ns per pair"),
    ],
    "jobs": [
        Figure(
            "durability_cpu", {}, "a causal job, N = {N}, with {commits} commits",
            "{ratio} times the time without commits",
        ),
        *(
            Figure(
                "covers", {"mask": "causal", "budget": "10MiB", "cover": cover},
                "the {cover} cover, causal, N = {N}, in {budget}",
                "{seconds} s; reads {read}, moves {states moved} of states",
            )
            for cover in ("cqs", "rectangular")
        ),
        Figure("lanes_cpu", {}, "two workers of one thread", "{ratio} times the speed of one, within noise"),
        Figure("lanes_cpu", {}, "{lanes} lanes instead of one", "{cost} more time"),
        Figure("durable_cluster", {}, "2 to 6 workers, killed or paused {times} times", "{wrong} of {jobs} jobs wrong"),
        Figure(
            "durable_nfs", {}, "such faults on a simulated network file system, in {runs} runs",
            "{wrong} of {jobs} jobs wrong, {lost} lost",
        ),
    ],
}  # fmt: skip
