"""Run a pretrained Llama model over a text without PyTorch, and plot what surprises it and what it attends to.

    pip install '.[model]'
    python examples/language_model/surprise.py book.txt

Weights and activations stay on disk. Kill it at any time: the same command continues.
"""

import argparse
import hashlib
import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np
from tqdm import trange

import cqsa_arrays as cqsa

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LONG_TEXT = 16_384  # tokens; a layer of a shorter text takes seconds, and is simply repeated after a kill


class Model:
    """The model in ``folder``, applied to the token ``ids``. Its activations are files below ``work``."""

    def __init__(self, folder, ids, work, memory="96MiB"):
        self.config = config = json.loads(Path(folder, "config.json").read_text())
        rope = config.get("rope_scaling") or config.get("rope_parameters") or {"rope_type": "default", **config}
        kind = config["model_type"], config.get("hidden_act"), rope.get("rope_type")
        if kind != ("llama", "silu", "default") or config.get("attention_bias") or config.get("mlp_bias"):
            raise SystemExit(f"{folder}: expected a Llama model with SiLU, no biases and plain rotary embedding")
        self.rotary = {"base": rope.get("rope_theta", 10000), "angle_dtype": "float32"}
        self.file, self.ids, self.memory = next(Path(folder).glob("model.safetensors*")), np.asarray(ids), memory
        identity = repr((config, self.file.resolve(), self.file.stat().st_mtime_ns)).encode() + self.ids.tobytes()
        self.work = Path(work, hashlib.sha256(identity).hexdigest()[:12])

    def job(self, name, operation, *arguments, **keywords):
        """Run or continue a job, and return its file. That has its name only once it is complete."""
        durable, out = len(self.ids) >= LONG_TEXT, self.work / f"{name}.npy"
        is_kept = durable or out.stem == "x" or out.parent == self.work
        if not (is_kept and out.exists()):
            options = cqsa.Options(durable=durable, sync=is_kept, overwrite=not is_kept)
            out.parent.mkdir(parents=True, exist_ok=True)
            operation(*arguments, **keywords, out=out, memory=self.memory, options=options)
        return out

    def layer(self, n, x, *, watched):
        """Compute the hidden states n + 1 from the states ``x``."""
        job, config, weight = self.job, self.config, lambda name: f"{self.file}:model.layers.{n}.{name}.weight"
        heads, key_heads = config["num_attention_heads"], config["num_key_value_heads"]
        norm = {"norm": "rms", "eps": config["rms_norm_eps"]}
        project = partial(cqsa.linear, x, **norm, norm_weight=weight("input_layernorm"))
        q = job(f"{n}/q", project, weight("self_attn.q_proj"), split_heads=heads, rotary=self.rotary)
        k = job(f"{n}/k", project, weight("self_attn.k_proj"), split_heads=key_heads, rotary=self.rotary)
        v = job(f"{n}/v", project, weight("self_attn.v_proj"), split_heads=key_heads)
        if watched:
            job("received", cqsa.column_sums, q, k, causal=True)
        y = job(f"{n}/attended", cqsa.attention, q, k, v, causal=True)
        x = job(f"{n}/mixed", cqsa.linear, y, weight("self_attn.o_proj"), join_heads=True, residual=x)
        mlp = {name: weight(f"mlp.{name}_proj") for name in ("up", "down", "gate")}
        norm["norm_weight"] = weight("post_attention_layernorm")
        return job(f"{n + 1}/x", cqsa.feed_forward, x, **mlp, **norm, activation="silu", residual=x)

    def hidden_states(self, watched_layer=None):
        """Return the file of the last hidden states. The files of a layer are removed after it."""
        done = max((int(path.parent.name) for path in self.work.glob("*/x.npy")), default=0)
        table, layers = f"{self.file}:model.embed_tokens.weight", self.config["num_hidden_layers"]
        x = self.job(f"{done}/x", cqsa.map_rows, lambda ids: cqsa.open(table)[ids], self.ids, dtype="float32")
        for n in trange(done, layers + 1, initial=done, total=layers + 1, disable=None):
            with ThreadPoolExecutor(1) as background:  # removing files waits for the disk
                background.submit(shutil.rmtree, self.work / str(n - 1), ignore_errors=True)
                x = self.layer(n, x, watched=n == watched_layer) if n < layers else x
        return self.job("hidden", cqsa.rms_norm, x, f"{self.file}:model.norm.weight", eps=self.config["rms_norm_eps"])

    def surprise(self, hidden):
        """Return -log2 of the probability of each token after the first. The logits never exist whole."""
        table = f"{self.file}:{'model.embed_tokens' if self.config.get('tie_word_embeddings') else 'lm_head'}.weight"
        total, following = self.job("total", cqsa.log_sum_exp, hidden, table, scale=1.0), np.roll(self.ids, -1)
        logit = self.job("logit", cqsa.map_rows, lambda h, ids: (h * cqsa.open(table)[ids]).sum(-1), hidden, following)
        return (np.load(total) - np.load(logit))[:-1] / np.log(2)


def plot(words, surprise, received, layer, path):
    """Draw both for each token, and name the highest token in each of 12 sections."""
    from matplotlib.figure import Figure

    top, bottom = (figure := Figure((11, 6), layout="constrained")).subplots(2, sharex=True)
    for axes, values in ((top, np.r_[0, surprise]), (bottom, received)):
        axes.plot(values, ".", markersize=2)
        axes.margins(0.03, 0.25)
        for section in np.array_split(np.arange(len(words)), min(12, len(words))):
            i = section[values[section].argmax()]
            axes.plot(i, values[i], "C3.")
            axes.text(i, values[i], f" {words[i].strip()!a}", size=8, rotation=45, parse_math=False)
    top.set(ylim=(0, None), ylabel="surprise, bits", title=f"Perplexity {2 ** surprise.mean():.1f}")
    bottom.set(xlabel="token", ylabel=f"attention received in layer {layer},\nmean of heads", yscale="log")
    figure.savefig(path)


if __name__ == "__main__":
    from huggingface_hub import snapshot_download
    from tokenizers import Tokenizer

    add = (parser := argparse.ArgumentParser(description=__doc__.splitlines()[0])).add_argument
    add("text", type=Path, help="a file in UTF-8")
    add("--model", default=MODEL, help="a folder, or a name on the hub (default: %(default)s)")
    add("--tokens", type=int, default=8192, help="read at most so many (default: %(default)s)")
    add("--memory", default="96MiB", help="budget of each job (default: %(default)s)")
    add("--work", default="activations", help="folder for the activations (default: %(default)s)")
    add("--plot", default="surprise.png", help="picture to write (default: %(default)s)")
    args, files = parser.parse_args(), ["config.json", "tokenizer.json", "model*.safetensors*"]
    folder = args.model if Path(args.model).is_dir() else snapshot_download(args.model, allow_patterns=files)
    tokenizer = Tokenizer.from_file(f"{folder}/tokenizer.json")
    if not args.text.is_file() or len(ids := tokenizer.encode(args.text.read_text("utf-8")).ids[: args.tokens]) < 2:
        parser.error(f"{args.text}: expected a text of at least two tokens")
    model = Model(folder, ids, args.work, args.memory)
    bits = model.surprise(model.hidden_states(middle := model.config["num_hidden_layers"] // 2))
    plot([tokenizer.decode([i]) for i in ids], bits, np.load(model.work / "received.npy").mean(0), middle, args.plot)
    print(f"{len(ids)} tokens, perplexity {2 ** bits.mean():.2f}; wrote {args.plot} and {model.work}/hidden.npy")
