"""A file of the forward pass is not used in silence after an edit that the sampled hashes miss."""

import os

import numpy as np
import pytest
from support.cases.edited_inputs import (
    FILES,
    in_memory,
    in_memory_map,
    in_npy,
    make_newer,
    unsampled_token,
    values,
)

import cqsa_arrays as cqsa
from cqsa_arrays.durable.provenance import inputs

TOKEN = unsampled_token()
MASK = cqsa.window(4, 0)
DURABLE = cqsa.Options(durable=True)  # records full hashes of small inputs


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def forward(x, options=DURABLE, out="forward.h5", **keywords):
    cqsa.attention(x, x, x, mask=MASK, out=out, options=options, **keywords)


def backward(x, file="forward.h5", grad=None, **options):
    grad = values() if grad is None else grad
    return cqsa.attention_backward(x, x, x, grad, mask=MASK, forward=file, options=cqsa.Options(**options))


def count_full_hashes(monkeypatch):
    hashed = []
    full_hash = inputs.full_hash
    monkeypatch.setattr(inputs, "full_hash", lambda *arguments: hashed.append(1) or full_hash(*arguments))
    return hashed


@pytest.mark.parametrize("store", FILES)
def test_an_edited_file_is_refused_until_the_edit_is_undone(store, caplog):
    x = store(values())
    forward(x.argument)
    x.edit(TOKEN, 3)
    with pytest.raises(cqsa.ArgumentError, match="was computed with another q, k and v than this call"):
        backward(x.argument)
    x.edit(TOKEN, values()[TOKEN])
    np.testing.assert_allclose(backward(x.argument), backward(values(), None), atol=1e-5)
    assert not caplog.messages


def test_the_file_of_a_memory_map_counts_as_an_input_file():
    x = in_memory_map(values())
    forward(x.argument)
    x.edit(TOKEN, 3)
    make_newer("x.npy")
    with pytest.raises(cqsa.ArgumentError, match="another q"):
        backward(x.argument)


@pytest.mark.parametrize("out", ["forward.h5", "forward.zarr"])
def test_a_replacement_with_an_old_modification_time_is_refused(out):
    x = in_npy(values())
    forward(x.argument, out=out)
    x.store(TOKEN, 3)
    os.utime("x.npy", (1e9, 1e9))
    os.utime("forward.zarr/zarr.json" if os.path.isdir(out) else out, (1.1e9, 1.1e9))
    with pytest.raises(cqsa.ArgumentError, match="another q"):
        backward(x.argument, out)


def test_only_newer_files_are_hashed_and_each_only_once(monkeypatch, caplog):
    x = in_npy(values())
    forward(x.argument)
    hashed = count_full_hashes(monkeypatch)
    make_newer("forward.h5")
    backward(x.argument)
    backward(in_memory(values()).argument)
    assert not hashed
    os.utime("forward.h5", (1e9, 1e9))
    backward(x.argument)
    backward(x.argument)
    assert len(hashed) == 1
    assert not caplog.messages


def test_inputs_that_are_read_in_a_wider_type_keep_their_hash(caplog):
    x = in_npy(values().astype("f2"))
    forward(x.argument, dtype="float32")
    make_newer("x.npy")
    backward(x.argument, grad=values())
    assert not caplog.messages


def test_an_edit_does_not_matter_if_the_forward_pass_runs_again(caplog):
    x = in_npy(values())
    forward(x.argument, dtype="float16")
    x.edit(TOKEN, 3)
    np.testing.assert_array_equal(backward(x.argument), backward(x.argument, None))
    assert len(caplog.messages) == 1
    assert "the forward pass runs again" in caplog.text


@pytest.mark.parametrize(
    ("written", "asked", "warnings"), [("sampled", "full", 1), ("sampled", "sampled", 0), ("full", "full", 0)]
)
def test_a_full_check_warns_if_the_file_has_only_samples(written, asked, warnings, caplog):
    x = in_npy(values())
    forward(x.argument, cqsa.Options(check_inputs=written))
    make_newer("x.npy")
    backward(x.argument, check_inputs=asked)
    assert len(caplog.messages) == warnings
    assert caplog.text.count("forward.h5 records only sampled hashes of q, k and v") == warnings
