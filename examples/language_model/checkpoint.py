"""Read the folder of a Llama model. What would change the result is applied, or refused by name with SystemExit."""

import json
from pathlib import Path

import numpy as np

# What transformers assumes where config.json is silent.
DEFAULTS = {
    "num_hidden_layers": 32, "num_attention_heads": 32, "hidden_size": 4096, "hidden_act": "silu", "rms_norm_eps": 1e-6,
    "rope_theta": 10000, "max_position_embeddings": 2048,
}  # fmt: skip
ACTIVATIONS = {"silu": "silu", "swish": "silu", "relu": "relu", "gelu": "gelu"}
ACTIVATIONS |= dict.fromkeys(["gelu_new", "gelu_pytorch_tanh"], "gelu_tanh")
# The values with which an entry of config.json, if it is there, means the model that is computed here.
SUPPORTED = {
    "model_type": ["llama"], "architectures": [["LlamaForCausalLM"], ["LLaMAForCausalLM"], ["LlamaModel"]],
    "hidden_act": list(ACTIVATIONS), "rope_type": ["default", "linear", "llama3"], "partial_rotary_factor": [1],
    "rope_interleaved": [False], "is_causal": [True], "quantization_config": [], "auto_map": [], "clip_qkv": [],
    "attn_logit_softcapping": [], "final_logit_softcapping": [],
}  # fmt: skip


def read_json(path):
    """Return the entries of a JSON file that are not null."""
    try:
        return {name: value for name, value in json.loads(Path(path).read_bytes()).items() if value is not None}
    except (OSError, ValueError, AttributeError) as error:
        raise SystemExit(f"{path} cannot be read: {error}") from None


def read_config(folder):
    """Return config.json with its defaults, and with the parameters of the rotary embedding at the top level."""
    if Path(folder, "adapter_config.json").exists():
        raise SystemExit(f"{folder}: adapter_config.json is not supported. Merge the adapter into the weights.")
    config = {"model_type": "unknown", **DEFAULTS, **read_json(Path(folder, "config.json"))}
    rope = config.get("rope_scaling") or config.get("rope_parameters") or {}
    config |= {"rope_type": rope.get("type", "default")}
    config |= {name: value for name, value in rope.items() if value is not None}
    for name, values in SUPPORTED.items():
        if name in config and config[name] not in values:
            expected = " or ".join(map(repr, values)) or "none"
            where = f"{name} of rope_scaling or rope_parameters" if name == "rope_type" else name
            raise SystemExit(f"{folder}/config.json: {where} is {config[name]!a:.80}; this script needs {expected}")
    heads = config["num_attention_heads"]
    return {"num_key_value_heads": heads, "head_dim": config["hidden_size"] // heads} | config


def rotary_keywords(config):
    """Return the keywords of ``cqsa.rotary``. Scaled variants slow down all frequencies, or only the low ones."""
    keywords = {"base": config["rope_theta"], "angle_dtype": "float32"}
    if config["rope_type"] == "default":
        return keywords
    frequencies, kept = config["rope_theta"] ** -np.linspace(0, 1, config["head_dim"] // 2, endpoint=False), 0
    try:
        if config["rope_type"] == "llama3":
            turns = config["original_max_position_embeddings"] * frequencies / (2 * np.pi)
            kept = np.interp(turns, [config["low_freq_factor"], config["high_freq_factor"]], [0, 1])
        return keywords | {"frequencies": frequencies * (kept + (1 - kept) / config["factor"])}
    except KeyError as error:
        raise SystemExit(f"config.json: rope_scaling of the type {config['rope_type']} lacks {error}") from None


class Weights:
    """The tensors of a model, checked against its ``config``. ``weights["norm.weight"]`` names one for cqsa_arrays."""

    def __init__(self, folder, config):
        self.files, self.shapes, self._places = _weight_files(Path(folder)), {}, {}
        for file in self.files:
            for stored, entry in _header(file).items():
                name = stored.removeprefix("model.")
                parts = name.split(".")
                if name.endswith("inv_freq") or (parts[0] == "layers" and int(parts[1]) >= config["num_hidden_layers"]):
                    continue  # transformers ignores these, too
                if entry["dtype"] not in ("F16", "BF16", "F32", "F64"):
                    raise SystemExit(f"{file}: {stored} is quantized as {entry['dtype']}; this script needs floats")
                # A job of map_rows holds this name, so it must not depend on how the folder was typed.
                self._places[name] = f"{file.parent.resolve() / file.name}:{stored}"
                self.shapes[name] = tuple(entry["shape"])
        tied = ["embed_tokens.weight", "lm_head.weight"] if config.get("tie_word_embeddings") else []
        for name, other in zip(tied, reversed(tied), strict=True):
            if name not in self.shapes and other in self.shapes:
                self._places[name], self.shapes[name] = self._places[other], self.shapes[other]
        expected = self._expected_shapes(config)
        for name in expected | self.shapes:
            if self.shapes.get(name) != expected.get(name):
                found, wanted = (shapes.get(name, "none") for shapes in (self.shapes, expected))
                raise SystemExit(f"{folder}: tensor {name}: the weights have {found}, but config.json implies {wanted}")

    def __getitem__(self, name):
        """Return None for a bias that the model does not have."""
        return self._places.get(name)

    def _expected_shapes(self, config):
        width = config["hidden_size"]
        queries, keys = (config[name] * config["head_dim"] for name in ("num_attention_heads", "num_key_value_heads"))
        words, hidden = (
            self.shapes.get(f"{name}.weight", ["any"])[0] for name in ("embed_tokens", "layers.0.mlp.up_proj")
        )
        attention = {"q": (queries, width), "k": (keys, width), "v": (keys, width), "o": (width, queries)}
        mlp = {"up": (hidden, width), "gate": (hidden, width), "down": (width, hidden)}
        layer = dict.fromkeys(["input_layernorm.weight", "post_attention_layernorm.weight"], (width,))
        for part, matrices, flag in ("self_attn", attention, "attention_bias"), ("mlp", mlp, "mlp_bias"):
            layer |= {f"{part}.{name}_proj.weight": shape for name, shape in matrices.items()}
            layer |= {f"{part}.{name}_proj.bias": shape[:1] for name, shape in matrices.items() if config.get(flag)}
        shapes = {"embed_tokens.weight": (words, width), "lm_head.weight": (words, width), "norm.weight": (width,)}
        return shapes | {
            f"layers.{n}.{name}": layer[name] for n in range(config["num_hidden_layers"]) for name in layer
        }


def _weight_files(folder):
    """Return the files that transformers would load. Variants, such as model.fp16.safetensors, are not among them."""
    if (single := folder / "model.safetensors").exists():
        return [single]
    if not (index := folder / "model.safetensors.index.json").exists():
        raise SystemExit(f"{folder} has neither {single.name} nor {index.name}. Convert other formats to safetensors.")
    return [folder / name for name in sorted(set(read_json(index).get("weight_map", {}).values()))]


def _header(file):
    try:
        with open(file, "rb") as opened:
            header = json.loads(opened.read(min(int.from_bytes(opened.read(8), "little"), 10**8)))
        header.pop("__metadata__", None)
        if file.stat().st_size < max(entry["data_offsets"][1] for entry in header.values()):
            raise ValueError("it is truncated")
    except (OSError, ValueError) as error:
        raise SystemExit(f"{file} cannot be read: {error}. Download it again.") from None
    return header
