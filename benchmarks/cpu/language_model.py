"""The last hidden states of SmolLM2 by examples/language_model, beside transformers in float32.

They take turns, each time in a new process, and the run of median time counts. Times leave out imports, and for
transformers also loading the weights. Needs the extra "model", torch and transformers.
"""

import argparse
import multiprocessing
import runpy
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from importlib.metadata import version

import numpy as np

from benchmarks.report import ROOT, machine, peak_mib, store, table

EXAMPLE = runpy.run_path(str(ROOT / "examples" / "language_model" / "surprise.py"))


def ours(folder, ids, work):
    model, start = EXAMPLE["Model"](folder, ids, work), time.perf_counter()
    hidden = model.hidden_states()
    return time.perf_counter() - start, peak_mib(), np.load(hidden)


def transformers(folder, ids, work):
    import torch
    from transformers import AutoModel

    model = AutoModel.from_pretrained(folder, dtype=torch.float32)
    with torch.inference_mode():
        start = time.perf_counter()
        hidden = model(torch.tensor([ids]), use_cache=False).last_hidden_state[0].numpy()
    return time.perf_counter() - start, peak_mib(), hidden


def main():
    from pydoc_data.topics import topics  # Python's language reference

    from reading import Tokenizer  # beside the example

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default=EXAMPLE["MODEL"])
    parser.add_argument("--tokens", type=int, default=4096)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--directory", default=".")
    parser.add_argument("--json")
    folder = EXAMPLE["model_folder"]((args := parser.parse_args()).model)
    ids = Tokenizer(folder).encode(topics["specialnames"])[: args.tokens]
    runs, spawn = {}, multiprocessing.get_context("spawn")
    for name, run in [("transformers", transformers), ("cqsa_arrays", ours)] * args.turns:
        with tempfile.TemporaryDirectory(dir=args.directory) as work, ProcessPoolExecutor(1, spawn) as pool:
            runs.setdefault(name, []).append(pool.submit(run, folder, ids, work).result())
    results = {name: sorted(own, key=lambda run: run[0])[args.turns // 2] for name, own in runs.items()}
    peer_s, _, expected = results["transformers"]
    rows = table(
        {
            "program": name, "N": len(ids), "s": seconds, "relative speed": peer_s / seconds, "peak MiB": peak,
            "relative difference": float(np.linalg.norm(hidden - expected) / np.linalg.norm(expected)),
        }
        for name, (seconds, peak, hidden) in results.items()
    )  # fmt: skip
    if args.json:
        peer = f"transformers {version('transformers')}, PyTorch {version('torch')}"
        store(args.json, {"machine": machine(), "peer": peer, "rows": rows})


if __name__ == "__main__":
    main()
