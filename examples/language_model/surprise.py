"""Run a pretrained Llama model over a text without PyTorch, and plot what surprises it and what it attends to.

    pip install '.[model]'
    python examples/language_model/surprise.py book.txt

Weights and activations stay on disk. You can stop the script at any time, and run the same command to continue.
"""

import argparse
import hashlib
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np
from tqdm import trange

import cqsa_arrays as cqsa

sys.path.insert(0, str(Path(__file__).parent))  # runpy and notebooks do not add this folder
from checkpoint import ACTIVATIONS, Weights, read_config, rotary_keywords

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LONG_TEXT = 16_384  # tokens; a layer of a shorter text takes seconds, and is simply repeated after a kill


class Model:
    """The model in ``folder``, applied to the token ``ids``. Its activations are files below ``work``."""

    def __init__(self, folder, ids, work, memory=None):
        self.config = config = read_config(folder)
        self.weights, self.rotary, self.ids = Weights(folder, config), rotary_keywords(config), np.asarray(ids)
        words, width = self.weights.shapes["embed_tokens.weight"]
        if self.ids.max() >= words:
            raise SystemExit(
                f"{folder}: tokenizer.json gives the id {self.ids.max()}, but the model has {words} tokens"
            )
        if len(ids) > config.get("sliding_window", len(ids)):
            raise SystemExit(f"{folder}: sliding_window is not supported. Pass --tokens {config['sliding_window']}.")
        mlp = {name: self.weights[f"layers.0.mlp.{name}_proj.weight"] for name in ("up", "down", "gate")}
        mlp_bytes = 3 * 4 * width * self.weights.shapes["layers.0.mlp.up_proj.weight"][0]
        self.memory = memory or max(96 << 20, 2 * mlp_bytes)
        cqsa.feed_forward.plan(np.zeros((1, width), "float32"), **mlp, memory=self.memory)  # refuses a small budget now
        files = [(file.resolve(), file.stat().st_mtime_ns) for file in self.weights.files]
        self.work = Path(work, hashlib.sha256(repr((config, files)).encode() + self.ids.tobytes()).hexdigest()[:12])

    def job(self, name, operation, *arguments, **keywords):
        """Run or continue a job, and return its output file, which exists only once it is complete."""
        durable, out = len(self.ids) >= LONG_TEXT, self.work / f"{name}.npy"
        is_kept = durable or out.stem == "x" or out.parent == self.work
        if not (is_kept and out.exists()):
            options = cqsa.Options(durable=durable, sync=is_kept, overwrite=not is_kept)
            out.parent.mkdir(parents=True, exist_ok=True)
            operation(*arguments, **keywords, out=out, memory=self.memory, options=options)
        return out

    def layer(self, n, x, *, watched):
        """Compute the hidden states n + 1 from the states ``x``."""
        job, config, tensor = self.job, self.config, lambda name: self.weights[f"layers.{n}.{name}"]
        heads, key_heads = config["num_attention_heads"], config["num_key_value_heads"]
        affine = {name: [tensor(f"self_attn.{name}_proj.{part}") for part in ("weight", "bias")] for name in "qkvo"}
        norm = {"norm": "rms", "eps": config["rms_norm_eps"]}
        project = partial(cqsa.linear, x, **norm, norm_weight=tensor("input_layernorm.weight"))
        q = job(f"{n}/q", project, *affine["q"], split_heads=heads, rotary=self.rotary)
        k = job(f"{n}/k", project, *affine["k"], split_heads=key_heads, rotary=self.rotary)
        v = job(f"{n}/v", project, *affine["v"], split_heads=key_heads)
        if watched:
            job("received", cqsa.column_sums, q, k, causal=True)
        y = job(f"{n}/attended", cqsa.attention, q, k, v, causal=True)
        x = job(f"{n}/mixed", cqsa.linear, y, *affine["o"], join_heads=True, residual=x)
        mlp = {
            "activation": ACTIVATIONS[config["hidden_act"]],
            "norm_weight": tensor("post_attention_layernorm.weight"),
        }
        for name in "up", "down", "gate":
            mlp |= {name: tensor(f"mlp.{name}_proj.weight"), f"{name}_bias": tensor(f"mlp.{name}_proj.bias")}
        return job(f"{n + 1}/x", cqsa.feed_forward, x, **mlp, **norm, residual=x)

    def hidden_states(self, watched_layer=None):
        """Return the file of the last hidden states. The files of a layer are removed after it."""
        done = max((int(path.parent.name) for path in self.work.glob("*/x.npy")), default=0)
        table, layers = self.weights["embed_tokens.weight"], self.config["num_hidden_layers"]
        x = self.job(f"{done}/x", cqsa.map_rows, lambda ids: cqsa.open(table)[ids], self.ids, dtype="float32")
        for n in trange(done, layers + 1, initial=done, total=layers + 1, disable=None):
            with ThreadPoolExecutor(1) as background:  # removing files waits for the disk
                background.submit(shutil.rmtree, self.work / str(n - 1), ignore_errors=True)
                x = self.layer(n, x, watched=n == watched_layer) if n < layers else x
        return self.job("hidden", cqsa.rms_norm, x, self.weights["norm.weight"], eps=self.config["rms_norm_eps"])

    def surprise(self, hidden):
        """Return -log2 of the probability of each token after the first. The logits are never all stored."""
        table = self.weights["lm_head.weight"]
        total, following = self.job("total", cqsa.log_sum_exp, hidden, table, scale=1.0), np.roll(self.ids, -1)
        logit = self.job("logit", cqsa.map_rows, lambda h, ids: (h * cqsa.open(table)[ids]).sum(-1), hidden, following)
        return (np.load(total) - np.load(logit))[:-1] / np.log(2)


def plot(words, surprise, received, layer, path):
    """Plot the surprise and the received attention, and label the highest token in each of 12 sections."""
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


def model_folder(name):
    """Return the folder ``name``, or else download that model from the hub. A refused model is not downloaded."""
    if Path(name).is_dir():
        return name
    from huggingface_hub import snapshot_download

    try:
        read_config(snapshot_download(name, allow_patterns=["*config.json", "tokenizer.json", "added_tokens.json"]))
        return snapshot_download(name, allow_patterns=["model.safetensors*", "model-*.safetensors"])
    except (OSError, ValueError) as error:
        raise SystemExit(f"{name} is no folder, and cannot be downloaded: {error}") from None


def main(argv=None):
    """Run the command."""
    from reading import Tokenizer, read_tokens

    add = (parser := argparse.ArgumentParser(description=__doc__.splitlines()[0])).add_argument
    add("text", type=Path, help="a text file")
    add("--encoding", help="encoding of the text (default: UTF-8, or as its byte order mark indicates)")
    add("--model", default=MODEL, help="a folder, or a name on the hub (default: %(default)s)")
    add(
        "--tokens", type=int, help="number of tokens to read (default: 8192, or the model's context if that is shorter)"
    )
    add("--memory", help="budget of each job (default: 96MiB, or twice a feed-forward layer if that is more)")
    add("--work", default="activations", help="folder for the activations (default: %(default)s)")
    add("--plot", type=Path, default="surprise.png", help="picture to write (default: %(default)s)")
    if not (args := parser.parse_args(argv)).plot.parent.is_dir():
        parser.error(f"--plot: {args.plot.parent} is no folder")
    context = read_config(folder := model_folder(args.model))["max_position_embeddings"]
    count, tokenizer = min(8192, context) if args.tokens is None else args.tokens, Tokenizer(folder)
    if count < 2 or len(ids := read_tokens(args.text, tokenizer, count, args.encoding)) < 2:
        parser.error(f"{args.text}: expected a text of at least two tokens")
    if len(ids) > context:
        print(f"warning: the model is made for {context} tokens (max_position_embeddings)", file=sys.stderr)
    try:
        model = Model(folder, ids, args.work, args.memory)
        bits = model.surprise(model.hidden_states(middle := model.config["num_hidden_layers"] // 2))
    except cqsa.BudgetError as error:
        raise SystemExit(
            f"--memory: a job needs a budget of {error.needed_bytes} bytes. Raise it, or leave it out."
        ) from None
    except (cqsa.CqsaError, OSError) as error:
        raise SystemExit(str(error)) from None
    plot(list(map(tokenizer.word, ids)), bits, np.load(model.work / "received.npy").mean(0), middle, args.plot)
    print(f"{len(ids)} tokens, perplexity {2 ** bits.mean():.2f}; wrote {args.plot} and {model.work}/hidden.npy")


if __name__ == "__main__":
    main()
