"""Every check tells NaN from infinity, except where an infinite value has a negligible weight."""

import json
import shutil

import h5py
import numpy as np
import pytest
from support.nan_keys import allow_nan_keys

import cqsa_arrays as cqsa
from cqsa_arrays.operations.attention.cpu import HostAttention
from cqsa_arrays.operations.attention.reference.rows import reference_rows
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.masking.intervals import Full
from cqsa_arrays.scoring.scores.score import DotProduct
from cqsa_arrays.storage import describe_argument
from cqsa_arrays.verification.partial import verify_partial
from cqsa_arrays.verification.recomputation import compare_with_device
from cqsa_arrays.verification.sampling.attention_rows import compare_rows

NOT_FINITE = (np.nan, np.inf, -np.inf)
# The function of each operation, its arrays, and its further arguments.
OPERATIONS = {
    "attention": (cqsa.attention, "qkv", ()),
    "gradients": (cqsa.attention_backward, "qkvg", ()),
    "column sums": (cqsa.column_sums, "qk", ()),
    "log-sum-exp": (cqsa.log_sum_exp, "qk", ()),
    "top-k": (cqsa.top_k, "qk", (3,)),
    "linear attention": (cqsa.linear_attention, "qkv", ()),
    "linear": (cqsa.linear, "q", (np.eye(4, dtype="f4") + 1,)),
    "rms_norm": (cqsa.rms_norm, "q", ()),
}


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def arrays_with(name, number, tokens=40):
    arrays = dict(zip("qkvg", np.random.default_rng(0).standard_normal((4, tokens, 4), "float32"), strict=True))
    arrays[name][20, 2] = number
    return arrays


def other_kinds(number):
    return [other for other in NOT_FINITE if not np.array_equal(other, number, equal_nan=True)]


def right_verdict(result):
    """A right result passes, unless one of its arrays has nothing but NaN."""
    arrays = result if isinstance(result, tuple) else [result]
    return "undetermined" if any(np.isnan(array[...]).all() for array in arrays) else "passed"


def stored(arrays):
    with h5py.File("in.h5", "w") as file:
        file.update(arrays)
    return [f"in.h5:/{name}" for name in arrays]


@pytest.mark.parametrize("number", [np.nan, np.inf])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_one_nan_or_infinity_of_another_kind_fails(operation, number, monkeypatch):
    allow_nan_keys(monkeypatch)
    function, names, others = OPERATIONS[operation]
    tried = 0
    for name in names.replace("g", ""):
        arrays = arrays_with(name, number)
        arguments = function, *(arrays[name] for name in names), *others
        result = function(*arguments[1:])
        report = cqsa.verify(result, *arguments)
        assert (report.verdict, report.excused) == (right_verdict(result), 0), report
        for array in result if isinstance(result, tuple) else [result]:
            for place in map(tuple, np.argwhere(~np.isfinite(array))[:1]):
                right = array[place]
                for array[place] in other_kinds(right):
                    assert cqsa.verify(result, *arguments).verdict == "failed", (name, place, array[place])
                    tried += 1
                array[place] = right
    assert tried


@pytest.mark.parametrize(("name", "number"), [("k", np.nan), ("v", np.nan), ("v", np.inf), ("v", -np.inf)])
@pytest.mark.parametrize(("operation", "output"), [("attention", "out"), ("gradients", "dq")])
def test_all_checks_of_files_see_another_kind(operation, output, name, number):
    function, names, _ = OPERATIONS[operation]
    arrays = arrays_with(name, number)
    result = function(*stored({name: arrays[name] for name in names}), out="right.h5")
    assert cqsa.verify("right.h5").verdict == right_verdict(result)
    assert compare_with_device("right.h5", "cpu").verdict == right_verdict(result)
    for wrong in other_kinds(cqsa.open(f"right.h5:/{output}")[7, 2]):
        shutil.copy("right.h5", "wrong.h5")
        with h5py.File("wrong.h5", "r+") as file:
            file[output][7, 2] = wrong
        assert cqsa.verify("wrong.h5").verdict == "failed"
        assert compare_with_device("wrong.h5", "cpu").verdict == "failed"
        assert cqsa.compare("wrong.h5", "right.h5").verdict == "failed"


@pytest.mark.parametrize("instead", [None, np.nan, -np.inf])
def test_a_state_with_another_kind_fails(instead, monkeypatch):
    accumulate = HostAttention.accumulate

    def faulty(self, part, state):
        accumulate(self, part, state)
        state["acc"][np.isinf(state["acc"])] = instead

    if instead is not None:
        monkeypatch.setattr(HostAttention, "accumulate", faulty)
    arrays = arrays_with("v", np.inf, tokens=300)
    arrays["v"][::10, 2] = np.inf
    options = cqsa.Options(durable=True, cover="cqs", chunks=3, max_time=1e-9)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*stored({name: arrays[name] for name in "qkv"}), out="out.h5", options=options)
    assert verify_partial("out.h5").passed == (instead is None)


@pytest.mark.parametrize(("dtype", "gap"), [("f4", 80), ("f8", 700)])
def test_an_infinite_value_of_negligible_weight_may_give_nan(dtype, gap, tmp_path):
    q, k, v = np.ones((300, 1), dtype), np.zeros((300, 1), dtype), np.ones((300, 2), dtype)
    k[::10], v[::10, 0] = -gap, np.inf
    out = cqsa.attention(q, k, v)
    assert np.isnan(out[:, 0]).all()
    report = cqsa.verify(out, q, k, v, rows=None)
    assert (report.passed, report.excused, json.loads(report.to_json())["excused"]) == (True, 300, 300)
    assert "300 elements may be NaN or infinite" in str(report)
    assert cqsa.verify(np.nan_to_num(out, nan=np.inf), q, k, v).passed
    for element, wrong in ((0, -np.inf), (0, 1), (1, np.nan)):
        (spoiled := out.copy())[7, element] = wrong
        assert cqsa.verify(spoiled, q, k, v, rows=None).verdict == "failed"
    gradients = cqsa.attention_backward(q, k, v, np.ones_like(v))
    report = cqsa.verify(gradients, cqsa.attention_backward, q, k, v, np.ones_like(v))
    assert report.verdict == right_verdict(gradients) == "undetermined"
    assert not any(errors.failed or errors.undetermined for errors in report.outputs)

    with h5py.File(path := tmp_path / "qkv.h5", "w") as file:
        file.update(q=q, k=k, v=v)
    options = cqsa.Options(durable=True, cover="cqs", chunks=3, max_time=1e-9)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*(f"{path}:/{name}" for name in "qkv"), out=tmp_path / "out.h5", options=options)
    assert verify_partial(tmp_path / "out.h5").passed


def test_only_the_elements_of_the_negligible_weight_are_excused():
    q = np.array([[1.0], [0.0]], "f4")  # the second query weighs all keys alike
    k = np.array([[0.0], [-200.0], [0.0]], "f4")
    v = np.array([[1, np.inf, np.nan, -np.inf], [np.inf, 1, np.inf, np.inf], [1, 1, 1, 1]], "f4")
    out = cqsa.attention(q, k, v)
    assert cqsa.verify(out, q, k, v).excused == 1
    for place in np.ndindex(out.shape):
        passing = []
        for number in NOT_FINITE:
            changed = out.copy()
            changed[place] = number
            if cqsa.verify(changed, q, k, v).passed:
                passing.append(str(number))
        assert passing == (["nan", "inf"] if place == (0, 0) else [str(out[place])])


@pytest.mark.parametrize("loops", [True, False])
@pytest.mark.parametrize(
    ("arithmetic", "gpu_weights", "gap"),
    [("float32", None, 69), ("float64", None, 665), ("float32", "float16", 17)],
)
def test_a_weight_is_negligible_only_below_the_limit_of_its_type(arithmetic, gpu_weights, gap, loops):
    arrays = np.array([[1.0], [(gap - 1) / gap]]), np.array([[0.0], [-gap]]), np.array([[1.0], [np.inf]])
    sources = [describe_argument(array, name).tokens() for name, array in zip("qkv", arrays, strict=True)]
    attention = Attention(Full(), DotProduct(1.0))
    exact = reference_rows(
        *sources, np.arange(2), attention=attention, arithmetic=arithmetic, gpu_weights=gpu_weights, loops=loops
    )
    out = np.full(exact.out.shape, np.nan)
    report = compare_rows(out, None, exact, arithmetic)
    assert (report.excused, report.mismatches, report.worst_row.index) == (1, 1, (0, 0, 1))


@pytest.mark.parametrize("infinite_key", [0, 1], ids=["of a large weight", "of a negligible weight"])
def test_gradients_are_excused_only_for_negligible_weights(infinite_key):
    q = grad = np.ones((1, 1), "f4")
    k = np.array([[0.0], [-80.0], [-1.0]], "f4")
    v = np.ones((3, 1), "f4")
    v[infinite_key] = np.inf
    arguments = cqsa.attention_backward, q, k, v, grad
    dq, dk, dv = cqsa.attention_backward(q, k, v, grad)
    assert cqsa.verify((dq, dk, dv), *arguments).excused > 0
    # The formula gives NaN for the key of the infinite value, and -inf for the others.
    for key in range(3):
        passing = []
        for number in NOT_FINITE:
            changed = dk.copy()
            changed[key] = number
            if cqsa.verify((dq, changed, dv), *arguments).verdict != "failed":  # dq is all NaN, so none passes
                passing.append(str(number))
        if key == infinite_key:
            assert passing == ["nan"]
        else:
            assert passing == (["nan", "-inf"] if 1 in (key, infinite_key) else ["-inf"])


@pytest.mark.parametrize("seed", range(24))
def test_right_results_with_nan_and_infinities_never_fail(seed, monkeypatch):
    """Large scores give negligible weights, and errors in the finite elements beside a NaN. A cap ends an infinity."""
    allow_nan_keys(monkeypatch)
    rng = np.random.default_rng(seed)
    arrays = dict(zip("qkvg", rng.standard_normal((4, 200, 2)).astype(rng.choice(["f4", "f8"])), strict=True))
    arrays["q"] *= rng.choice([1, 30, 500])
    arrays["kvvg"[seed % 4]][rng.integers(200, size=2), 0] = rng.choice([np.nan, np.inf, np.inf, -np.inf], 2)
    keywords = [{}, {"score": cqsa.gaussian(4.0)}, {"softcap": 50}][seed % 3]
    keywords |= {"causal": bool(rng.integers(2)), "options": cqsa.Options(chunks=3)}
    for operation in ("attention", "gradients", "column sums", "log-sum-exp", "top-k"):
        function, names, others = OPERATIONS[operation]
        arguments = *(arrays[name] for name in names), *others
        report = cqsa.verify(function(*arguments, **keywords), function, *arguments, **keywords)
        assert report.verdict != "failed", report
