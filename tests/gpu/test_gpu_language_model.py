"""The example of a language model gives on a GPU what it gives on the CPU. Its layers have the shape of SmolLM2's."""

import json
import runpy
from pathlib import Path

import numpy as np
import pytest
from support.cases.gpu_cases import normal, sized
from support.cases.layer_cases import assert_close

from cqsa_arrays.system import devices

SCRIPT = Path(__file__).parents[2] / "examples" / "language_model" / "surprise.py"
TOKENS, WORDS, DIM, HIDDEN = sized((2000, 5000, 64, 1536), (40, 50, 4, 24))
CONFIG = {
    "model_type": "llama", "hidden_act": "silu", "hidden_size": 9 * DIM, "num_hidden_layers": 2,
    "num_attention_heads": 9, "num_key_value_heads": 3, "rms_norm_eps": 1e-5, "tie_word_embeddings": True,
}  # fmt: skip
LAYER = {
    "input_layernorm": [], "self_attn.q_proj": [9 * DIM], "self_attn.k_proj": [3 * DIM], "self_attn.v_proj": [3 * DIM],
    "self_attn.o_proj": [9 * DIM], "post_attention_layernorm": [], "mlp.gate_proj": [HIDDEN], "mlp.up_proj": [HIDDEN],
    "mlp.down_proj": [9 * DIM],
}  # fmt: skip


@pytest.mark.mock_ci
def test_the_gpu_agrees_with_the_cpu(gpu, tmp_path, monkeypatch):
    from safetensors.numpy import save_file

    from cqsa_arrays.engine.cuda.resident import DeviceResident

    shapes = {"embed_tokens": [WORDS], "norm": []} | {f"layers.{n}.{a}": LAYER[a] for n in range(2) for a in LAYER}
    weights = {}
    for seed, (name, rows) in enumerate(shapes.items()):
        weight = normal(*rows, width := HIDDEN if "down" in name else 9 * DIM, seed=seed)
        weights[f"model.{name}.weight"] = (weight / width ** (len(rows) / 2)).astype("bfloat16")
    save_file(weights, tmp_path / "model.safetensors")
    (tmp_path / "config.json").write_text(json.dumps(CONFIG))
    runs, finish, results = [], DeviceResident.finish, []
    monkeypatch.setattr(DeviceResident, "finish", lambda resident: runs.append(1) or finish(resident))
    for device, least_flops in ("gpu", 0), ("cpu", 1 << 62):
        monkeypatch.setattr(devices, "MIN_GPU_FLOPS", least_flops)
        model = runpy.run_path(str(SCRIPT))["Model"](tmp_path, np.arange(TOKENS) ** 2 % WORDS, tmp_path / device)
        surprise = model.surprise(hidden := model.hidden_states(1))
        results.append((np.load(hidden), surprise, np.load(model.work / "received.npy")))
    assert len(runs) == 2 * 6 + 4  # the layers, two passes of column sums, the last norm and the logits
    for on_gpu, on_cpu in zip(*results, strict=True):
        assert_close(on_gpu, on_cpu, 1e-5)
