"""Advice on the order of heads and tokens fits the arrays: following it gives the right result."""

import re
from collections import Counter

import h5py
import numpy as np
import pytest
from support.command_line import run_without_trial

import cqsa_arrays as cqsa

DIM = 8
BATCH_AXES = (), (1,), (2,), (2, 3), (1, 1), (2, 1, 2)


@pytest.fixture(autouse=True)
def log_remarks(caplog):
    caplog.set_level("INFO", "cqsa_arrays")


def remarks(caplog):
    return [message for message in caplog.messages if message.startswith("q is read as")]


def scores_of(q, k):
    """Return the scores in float64. The arrays have their tokens before their heads, and the scores after them."""
    keys = k.repeat(q.shape[-2] // k.shape[-2], -2)
    return np.einsum("...nhd,...mhd->...hnm", q, keys) / DIM**0.5


def reference(q, k, v):
    """Return attention in float64. All arrays have their tokens before their heads."""
    weights = np.exp(scores_of(q, k))
    weights /= weights.sum(-1, keepdims=True)
    return np.einsum("...hnm,...mhd->...nhd", weights, v.repeat(q.shape[-2] // v.shape[-2], -2))


def drawn(rng, batch, queries):
    """Return q, k and v with their tokens before their heads. With a batch of 1, k and v may lack that axis."""
    key_heads = int(rng.integers(1, 3))
    heads = key_heads * int(rng.integers(1, 3))
    # The default layout takes tokens for heads. It accepts many queries, and refuses few.
    keys = int(rng.choice([8, 16, 32]) if queries >= 1024 else queries + rng.integers(1, 9))
    key_batch = () if batch == (1,) and rng.random() < 0.6 else batch
    q = rng.standard_normal((*batch, queries, heads, DIM))
    k, v = rng.standard_normal((2, *key_batch, keys, key_heads, DIM))
    return {"q": q, "k": k, "v": v}


def stored(arrays, path):
    with h5py.File(path, "w") as file:
        file.update(arrays)
    return {name: f"{path}:/{name}" for name in arrays}


def refusal(function, *arguments, **keywords):
    with pytest.raises(cqsa.ArgumentError) as caught:
        function(*arguments, **keywords, device="cpu")
    return str(caught.value)


def followed(message, given):
    """Return the kinds of advice in ``message``, and the arguments that follow it."""
    layout = re.search(r"pass (?:layout='|the layout(?:, such as)? )(\w+)", message)
    if layout:
        return layout[1], given | {"layout": layout[1]}
    changed = dict(given)
    kinds = set()
    for code, name in re.findall(r"((\w+)\.swapaxes\(-3, -2\))", message):
        changed[name] = eval(code, dict(given))
        kinds.add("swapaxes")
    for code, name in re.findall(r"(cqsa\.open\(name, layout='\w+'\)) as (\w+)", message):
        changed[name] = eval(code, {"cqsa": cqsa, "name": given[name]})
        kinds.add("open")
    return " and ".join(sorted(kinds)), changed


def tokens_first(result, message):
    return result.swapaxes(-3, -2) if "The result then has its heads before its tokens" in message else result


def cases(folder, queries):
    """Yield drawn arrays, and the arguments that hold them: in memory, in a file, or only k and v in a file."""
    rng = np.random.default_rng(0)
    for number in range(72):
        batch = BATCH_AXES[number % len(BATCH_AXES)]
        arrays = drawn(rng, batch, int(rng.choice(queries)))
        in_file = ("", "qkv", "kv")[number // len(BATCH_AXES) % 3] if len(batch) < 2 else ""
        yield arrays, arrays | stored({name: arrays[name] for name in in_file}, folder / f"{number}.h5")


def test_the_advice_of_an_error_works(tmp_path):
    reached = Counter()
    for arrays, given in cases(tmp_path, range(4, 12)):
        message = refusal(cqsa.attention, **given)
        kind, arguments = followed(message, given)
        result = cqsa.attention(**arguments, device="cpu")
        np.testing.assert_allclose(tokens_first(result, message), reference(**arrays), atol=1e-12)
        reached[kind] += 1
    assert reached.keys() == {"nhd", "bnhd", "swapaxes", "open", "open and swapaxes"}


@pytest.mark.short_calls
def test_the_advice_of_the_remark_works(tmp_path, caplog):
    reached = Counter()
    for arrays, given in cases(tmp_path, [1024, 1056]):
        caplog.clear()
        cqsa.plan(**given, device="cpu")
        [message] = remarks(caplog)
        kind, arguments = followed(message, given)
        result = cqsa.attention(**arguments, device="cpu")
        assert remarks(caplog) == [message]
        np.testing.assert_allclose(tokens_first(result, message), reference(**arrays), atol=1e-12)
        reached[kind] += 1
    assert reached.keys() == {"nhd", "bnhd", "swapaxes", "open", "open and swapaxes"}


def test_the_remark_if_only_q_has_its_tokens_first(caplog):
    arrays = drawn(np.random.default_rng(0), (), 1024)
    given = {"q": arrays["q"], "k": arrays["k"].swapaxes(0, 1), "v": arrays["v"].swapaxes(0, 1)}
    cqsa.plan(**given, device="cpu")
    [message] = remarks(caplog)
    result = cqsa.attention(**followed(message, given)[1], device="cpu")
    np.testing.assert_allclose(tokens_first(result, message), reference(**arrays), atol=1e-12)


def test_the_remark_has_no_advice_if_no_other_order_fits(caplog):
    k = np.ones((4, 50, DIM))
    cqsa.plan(np.ones((1024, 3, DIM)), k, k, device="cpu")
    assert remarks(caplog) == ["q is read as 1024 heads of 3 tokens"]


@pytest.mark.parametrize("batch", [(), (2,)])
def test_the_advice_replaces_a_wrong_layout(batch):
    arrays = drawn(np.random.default_rng(0), batch, 5)
    given = {name: array.swapaxes(-3, -2) for name, array in arrays.items()} | {"layout": "b" * len(batch) + "nhd"}
    _, arguments = followed(refusal(cqsa.attention, **given), given)
    result = cqsa.attention(**arguments, device="cpu")
    np.testing.assert_allclose(result.swapaxes(-3, -2), reference(**arrays), atol=1e-12)


@pytest.mark.parametrize("layout", ["nhd", "bnhd"])
def test_a_layout_for_several_batch_axes(layout):
    arrays = drawn(np.random.default_rng(0), (2, 3), 5)
    message = refusal(cqsa.attention, **arrays, layout=layout)
    assert "Merge the axes of each kind into one" in message
    merged = {name: array.reshape(6, *array.shape[2:]) for name, array in arrays.items()}
    result = cqsa.attention(**followed(message, merged)[1], device="cpu")
    np.testing.assert_allclose(result.reshape(arrays["q"].shape), reference(**arrays), atol=1e-12)


def test_a_layout_for_groups_of_heads():
    x = np.random.default_rng(0).standard_normal((2, 10, 2, 3, DIM))  # batch, tokens, groups, heads, head_dim
    message = refusal(cqsa.attention, x, x, x, layout="bnhd")
    assert "such as groups with heads, but never the tokens" in message
    merged = dict.fromkeys("qkv", x.reshape(2, 10, 6, DIM))
    result = cqsa.attention(**followed(message, merged)[1], device="cpu").reshape(x.shape)
    np.testing.assert_allclose(result.swapaxes(1, 2), reference(*[x.swapaxes(1, 2)] * 3), atol=1e-12)


def test_a_layout_of_another_rank_names_those_that_fit():
    arrays = drawn(np.random.default_rng(0), (), 5)
    assert "If all inputs have 3 dimensions, name their layout: hnd or nhd." in refusal(
        cqsa.attention, **arrays, layout="bnhd"
    )
    assert refusal(cqsa.attention, *[np.ones(5)] * 3, layout="nhd").endswith("Reshape it to 3 dimensions.")


OPERATIONS = {
    "statistics": (cqsa.statistics, "qkv", {}),
    "log_sum_exp": (cqsa.log_sum_exp, "qk", {}),
    "column_sums": (cqsa.column_sums, "qk", {}),
    "top_k": (cqsa.top_k, "qk", {"count": 1}),
    "linear_attention": (cqsa.linear_attention, "qkv", {}),
    "attention_backward": (cqsa.attention_backward, ["q", "k", "v", "grad_output"], {}),
}


@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("queries", [5, 1024])
@pytest.mark.parametrize("batch", [(2,), (2, 1)])
def test_all_operations_accept_what_they_advise(operation, queries, batch, caplog):
    function, names, keywords = OPERATIONS[operation]
    plan = cqsa.plan if function is cqsa.statistics else function.plan
    arrays = drawn(np.random.default_rng(0), batch, queries)
    arrays["grad_output"] = arrays["q"]
    given = {name: arrays[name] for name in names} | keywords
    if queries < 1024:
        messages = [refusal(function, **given)]
    else:
        plan(**given, device="cpu")
        messages = remarks(caplog)
    assert messages
    for message in messages:
        caplog.clear()
        kind, arguments = followed(message, given)
        assert kind == ("bnhd" if len(batch) == 1 else "swapaxes")
        plan(**arguments, device="cpu")
        assert not remarks(caplog)


@pytest.mark.parametrize("queries", [5, 1024])
@pytest.mark.parametrize("batch", [(), (2,)])
def test_the_advice_of_a_command_works(queries, batch, tmp_path, capsys):
    arrays = drawn(np.random.default_rng(0), batch, queries)
    stored(arrays, tmp_path / "in.h5")
    said = run_without_trial(capsys, "plan", tmp_path / "in.h5", "--device", "cpu").err
    [layout] = re.findall(r"pass (?:--|the )layout (\w+)", said)
    out = tmp_path / "out.h5"
    done = run_without_trial(capsys, "attend", tmp_path / "in.h5", "-o", out, "--device", "cpu", "--layout", layout)
    assert done.code == 0
    np.testing.assert_allclose(cqsa.open(out).out[...], reference(**arrays), atol=1e-12)
