"""A pattern of shards that are numbered N-of-M is refused if one is missing, unless it selects some on purpose."""

from pathlib import Path

import numpy as np
import pytest

import cqsa_arrays as cqsa


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(names):
    """Give each file one row, which holds its place among the ``names``."""
    for number, name in enumerate(names):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        np.save(name, np.full((1, 1), float(number)))


def shards(numbers, form="m-{:05}-of-00004.npy"):
    return [form.format(number) for number in numbers]


@pytest.mark.parametrize(
    ("pattern", "names", "missing"),
    [
        ("m-*.npy", shards([1, 2, 4]), "3"),
        ("m-*-of-00004.npy", shards([0, 1, 2]), "3"),
        ("*.npy", shards([1, 2, 3]), "0 or 4"),
        ("**/m-*.npy", shards([2]), "0 or 4"),
        ("m*.npy", shards([1, 2, 4], "m{}of4.npy"), "3"),
        ("m_*/x.npy", shards([1, 2, 4], "m_{}_of_4/x.npy"), "3"),
        ("run[[]1]/m-*.npy", shards([1, 2, 4], "run[1]/m-{}-of-4.npy"), "3"),
        ("run[1]/m-*.npy", shards([1, 2, 4], "run[1]/m-{}-of-4.npy"), "3"),
        ("*.npy", shards(range(4), "test-{}-of-4.npy") + shards([0, 2, 3], "train-{}-of-4.npy"), "1"),
    ],
)
def test_a_missing_shard_is_refused_unless_the_files_are_listed(pattern, names, missing):
    save(names)
    for call in (
        lambda: cqsa.open(pattern)[...],
        lambda: cqsa.layer_norm(pattern),
        lambda: cqsa.patches(pattern, 1)[0],
    ):
        with pytest.raises(cqsa.ArgumentError, match=f"without shard {missing} of 4.* pass a list"):
            call()
    assert cqsa.open(names)[:, 0].tolist() == list(range(len(names)))


@pytest.mark.parametrize("names", [shards([1, 3], "{:03}-of-100.npy"), shards([1, 2, 3, 4, 6], "{}-of-100.npy")])
def test_few_numbers_count_shards_if_they_are_padded_or_a_twentieth_of_all(names):
    save(names)
    with pytest.raises(cqsa.ArgumentError, match="without shard"):
        cqsa.open("*.npy")[...]


def test_a_pattern_in_a_list_or_as_a_mask_is_refused_too():
    save(["first.npy", *shards([1, 2, 4])])
    with pytest.raises(cqsa.ArgumentError, match="without shard 3"):
        cqsa.open(["first.npy", "m-*.npy"])[...]
    for name in shards([1, 2, 4]):
        np.save(name, [True])
    with pytest.raises(cqsa.ArgumentError, match="without shard 3"):
        cqsa.attention(np.eye(3), np.eye(3), np.eye(3), mask="m-*.npy")


@pytest.mark.parametrize(
    ("pattern", "names"),
    [
        ("m-*.npy", shards(range(4))),
        ("m-*.npy", shards(range(1, 5))),
        ("m-*.npy", shards(range(5))),
        ("m-0000[12]-of-*.npy", shards([1, 2])),
        ("m-0000*.npy", shards([1, 2])),
        ("m-*1-of-00004.npy", shards([1])),
        ("m-?????-of-00004.npy", shards([1, 2])),
        ("fold-2-of-5/*.npy", shards(range(2), "fold-2-of-5/{}.npy")),
        ("fold-2-of-5-*.npy", shards(range(4), "fold-2-of-5-{}-of-4.npy")),
        ("*.npy", shards([3, 7], "{}-of-4.npy")),
        ("week_*.npy", shards(range(1, 53), "week_{:02}_of_2024.npy")),
        ("day*.npy", shards(range(1, 4), "day{}_top_10_of_100.npy")),
        ("step_*_of_1000.npy", shards(range(100, 1001, 100), "step_{}_of_1000.npy")),
        ("*.npy", shards([1, 2, 3, 5], "{}-of-100.npy")),
        ("m-*.npy", ["m-0-of-2-f3a9.npy", "m-1-of-2-07bc.npy"]),
        ("*/m-*.npy", ["a/m-0-of-3.npy", "a/m-1-of-3.npy", "b/m-2-of-3.npy"]),
        ("*/*.npy", ["1-of-2/a.npy", "1-of-2/b.npy", "2-of-2/a.npy"]),
        ("*.npy", ["a-0-of-2.npy", "a-1-of-2.npy", "b-1-of-2.npy", "b-2-of-2.npy", "c-1-of-1.npy"]),
    ],
)
def test_complete_sets_and_selections_are_joined(pattern, names):
    save(names)
    assert cqsa.open(pattern)[:, 0].tolist() == list(range(len(names)))
