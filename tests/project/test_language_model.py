"""The example of a language model: a tiny random one here, and the pretrained one under ``tox -e model``."""

import json
import runpy
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from support.cases.layer_cases import assert_close, rows, silu, split, turned

from cqsa_arrays.engine.resident import HostResident

SCRIPT = Path(__file__).parents[2] / "examples" / "language_model" / "surprise.py"
EXAMPLE = runpy.run_path(str(SCRIPT))
Model, IDS = EXAMPLE["Model"], np.arange(40) ** 2 % 50
CONFIG = {
    "model_type": "llama", "hidden_act": "silu", "num_hidden_layers": 2, "num_attention_heads": 4,
    "num_key_value_heads": 2, "rms_norm_eps": 1e-5, "rope_theta": 10000, "tie_word_embeddings": True,
}  # fmt: skip
LAYER = {
    "input_layernorm": [16], "self_attn.q_proj": [16, 16], "self_attn.k_proj": [8, 16], "self_attn.v_proj": [8, 16],
    "self_attn.o_proj": [16, 16], "post_attention_layernorm": [16], "mlp.gate_proj": [24, 16], "mlp.up_proj": [24, 16],
    "mlp.down_proj": [16, 24],
}  # fmt: skip
SHAPES = {"embed_tokens": [50, 16], "norm": [16]} | {f"layers.{n}.{a}": LAYER[a] for n in range(2) for a in LAYER}
WEIGHTS = {name: (rows(*SHAPES[name], seed=i) / 2).astype("bfloat16") for i, name in enumerate(SHAPES)}


@pytest.fixture
def tiny(tmp_path):
    from safetensors.numpy import save_file

    (tmp_path / "config.json").write_text(json.dumps(CONFIG))
    save_file({f"model.{name}.weight": array for name, array in WEIGHTS.items()}, tmp_path / "model.safetensors")
    return tmp_path


def dense_model():
    """The hidden states, the surprise, and the attention received in the last layer, in float64."""

    def norm(x):
        return x / np.sqrt((x * x).mean(-1, keepdims=True) + 1e-5)

    def softmax(x):
        return np.exp(x) / np.exp(x).sum(-1, keepdims=True)

    weights = {name: array.astype("f8").T for name, array in WEIGHTS.items()}
    x = weights["embed_tokens"].T[IDS]
    for n in range(2):
        first, q, k, v, o, second, gate, up, down = (weights[f"layers.{n}.{name}"] for name in LAYER)
        q, k, v = (split(norm(x) * first @ w, h).repeat(4 // h, axis=0) for w, h in ((q, 4), (k, 2), (v, 2)))
        shares = softmax(np.where(np.tri(len(x)), turned(q) @ turned(k).mT / 2, -np.inf))
        x = x + np.hstack(shares @ v) @ o
        x = x + (silu(norm(x) * second @ gate) * (norm(x) * second @ up)) @ down
    x = norm(x) * weights["norm"]
    return x, -np.log2(softmax(x @ weights["embed_tokens"])[np.arange(39), IDS[1:]]), shares.sum(axis=1)


@pytest.mark.parametrize(("long_text", "repeated"), [(1000, 2), pytest.param(10, 0, marks=pytest.mark.slow)])
def test_a_tiny_model_that_is_interrupted_continues_and_agrees_with_float64(tiny, monkeypatch, long_text, repeated):
    jobs, begin = [], HostResident.begin

    def counted(resident, group):
        jobs.extend([group] * (group.index == 0))
        if len(jobs) == 10:  # the values of the second layer
            raise KeyboardInterrupt
        begin(resident, group)

    monkeypatch.setitem(Model.job.__globals__, "LONG_TEXT", long_text)
    monkeypatch.setattr(HostResident, "begin", counted)
    with pytest.raises(KeyboardInterrupt):
        Model(tiny, IDS, tiny).hidden_states(1)
    for _ in range(2):
        surprise = (model := Model(tiny, IDS, tiny)).surprise(hidden := model.hidden_states(1))
    assert len(jobs) == 18 + 1 + repeated
    received = np.load(model.work / "received.npy")
    for got, expected in zip((np.load(hidden), surprise, received), dense_model(), strict=True):
        assert_close(got, expected, 1e-5)
    assert {path.stem for path in model.work.rglob("*")} == {"2", "x", "hidden", "received", "total", "logit"}
    assert Model(tiny, IDS[::-1], tiny).work != model.work


def test_another_kind_of_model_is_refused(tiny):
    (tiny / "config.json").write_text(json.dumps(CONFIG | {"rope_scaling": {"rope_type": "llama3"}}))
    with pytest.raises(SystemExit, match="plain rotary"):
        Model(tiny, IDS, tiny)


@pytest.mark.campaign
def test_the_pretrained_model_agrees_with_transformers(tmp_path):
    transformers, tokenizers, torch = map(pytest.importorskip, ("transformers", "tokenizers", "torch"))
    text = SCRIPT.parents[2] / "LICENSE"
    printed = subprocess.check_output([sys.executable, SCRIPT, text], cwd=tmp_path, text=True)
    ids = torch.tensor([tokenizers.Tokenizer.from_pretrained(EXAMPLE["MODEL"]).encode(text.read_text()).ids])
    model = transformers.AutoModelForCausalLM.from_pretrained(EXAMPLE["MODEL"], dtype=torch.float32)
    with torch.inference_mode():
        result = model(ids, labels=ids, output_hidden_states=True)
    hidden, expected = np.load(next(tmp_path.rglob("hidden.npy"))), result.hidden_states[-1][0].numpy()
    assert np.linalg.norm(hidden - expected) <= 1e-5 * np.linalg.norm(expected)
    assert f"perplexity {result.loss.exp():.2f}" in printed
    assert (tmp_path / "surprise.png").stat().st_size > 10_000
