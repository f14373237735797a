"""Labels as segment ids are refused with code that numbers them. The tests run that very code."""

import h5py
import numpy as np
import pandas
import pytest

import cqsa_arrays as cqsa

RNG = np.random.default_rng(0)
X = RNG.standard_normal((30, 3))
QUERY_LABELS = RNG.choice(["second", "third"], 30)
KEY_LABELS = RNG.choice(["first", "second", "third"], 30)  # numbered alone, they would get other numbers
TOGETHER = "np.unique(np.concatenate([query_ids, key_ids], axis=-1), return_inverse=True)[1]"
KINDS = {
    "category": lambda labels: pandas.Series(labels, dtype="category"),
    "object": lambda labels: pandas.Series(labels, dtype=object),
    "string": lambda labels: pandas.Series(labels, dtype="string"),
    "dates": lambda labels: pandas.Series(pandas.to_datetime([ord(label[0]) for label in labels])),
    "Categorical": pandas.Categorical,
    "Index": pandas.Index,
    "array": np.asarray,
    "bytes": lambda labels: labels.astype("S"),
    "StringDType": lambda labels: np.strings.multiply(labels, 9).astype("T"),  # long ones are stored apart
    "list": np.ndarray.tolist,
}


def refusal(*ids) -> str:
    with pytest.raises(cqsa.ArgumentError) as caught:
        cqsa.segments(*ids)
    assert "one-hot" not in str(caught.value)
    return str(caught.value)


def numbered_alone(message, query_ids):
    code = message.partition("Number the labels: ")[2].partition(". ")[0]
    return eval(code, {"np": np, "pandas": pandas, "query_ids": query_ids})


def check(mask, key_labels):
    weights = np.exp(X @ X.T / np.sqrt(3)) * (QUERY_LABELS[:, None] == key_labels)
    expected = weights @ X / weights.sum(axis=1, keepdims=True)
    np.testing.assert_allclose(cqsa.attention(X, X, X, mask=mask, device="cpu"), expected, atol=1e-12)


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
def test_labels_of_queries(kind):
    labels = kind(QUERY_LABELS)
    check(cqsa.segments(numbered_alone(refusal(labels), labels)), QUERY_LABELS)


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
def test_keys_with_their_own_labels(kind):
    given = {"query_ids": kind(QUERY_LABELS), "key_ids": kind(KEY_LABELS)}
    assert TOGETHER in refusal(*given.values())
    of_keys = refusal(np.zeros(30, int), given["key_ids"])
    assert of_keys.startswith("key_ids: ")
    assert TOGETHER in of_keys
    assert "ids[..., :Nq], ids[..., Nq:]" in of_keys
    ids = eval(TOGETHER, {"np": np, **given})
    check(cqsa.segments(ids[..., :30], ids[..., 30:]), KEY_LABELS)


def test_a_column_with_missing_labels():
    labels = pandas.Series(QUERY_LABELS, dtype="category").where(QUERY_LABELS == "third")
    check(cqsa.segments(numbered_alone(refusal(labels), labels)), QUERY_LABELS)


def test_a_data_frame():
    frame = pandas.DataFrame({"batch": QUERY_LABELS})
    assert "pass it alone: query_ids['batch']." in refusal(frame)
    check(cqsa.segments(numbered_alone(refusal(frame["batch"]), frame["batch"])), QUERY_LABELS)


@pytest.mark.parametrize(
    ("name", "first_step"),
    [
        ("ids.npy", "Read the labels from their file"),
        ("ids.h5:/ids", "Read the labels from their file"),
        ("ids*.h5:/ids", "Open it with h5py as query_ids"),
    ],
)
def test_labels_in_a_file(name, first_step, tmp_path):
    np.save(tmp_path / "ids.npy", QUERY_LABELS)
    with h5py.File(tmp_path / "ids.h5", "w") as file:
        file["ids"] = QUERY_LABELS.astype("S")
    message = refusal(f"{tmp_path}/{name}")
    assert first_step in message
    with h5py.File(tmp_path / "ids.h5") as file:
        check(cqsa.segments(numbered_alone(message, file["ids"])), QUERY_LABELS)
