"""An array in parts, or a virtual dataset, gives what the same array in one file gives, or a message about the part.

No test here knows what a change should do. One file is the reference.
"""

import logging
import os
from collections import Counter
from contextlib import chdir
from typing import NamedTuple

import numpy as np
import pytest
from support.cases import labelled_parts
from support.cases.labelled_parts import HARMFUL, HARMLESS

import cqsa_arrays as cqsa
from cqsa_arrays.cli.conversion import convert


def opened(name, case):
    return cqsa.open(name, layout=case.layout)


def sliced(name, case):
    return opened(name, case)[...]


def attended(name, case):
    """The values are the true array, with its labels."""
    keys = name if isinstance(name, str) else cqsa.open(name)
    return np.asarray(cqsa.attention(case.truth, keys, case.truth, layout=case.layout))


def converted(name, case):
    source = opened(name, case).source()
    try:
        convert({"x": source}, "copy.npy", overwrite=True)
    finally:
        source.close()
    return np.load("copy.npy")


def compared(name, case):
    return np.array(cqsa.compare(opened(name, case), case.whole.values).passed)


def multiplied(name, case):
    matrix = cqsa.kernel_matrix(np.arange(case.truth.sizes["time"], dtype=float), score=cqsa.gaussian(2))
    return matrix @ opened(name, case)


READERS = (sliced, attended, converted, compared, multiplied)


class Outcome(NamedTuple):
    result: np.ndarray | None
    messages: str

    def has_result_of(self, other):
        if self.result is None or other.result is None:
            return self.result is other.result
        return self.result.shape == other.result.shape and np.allclose(self.result, other.result, 1e-12, 1e-12)


def outcome_of(reader, name, case, caplog):
    caplog.clear()
    with caplog.at_level(logging.INFO, "cqsa_arrays"):
        try:
            result = reader(name, case)
        except cqsa.CqsaError as error:
            return Outcome(None, str(error))
    # A list, and the names of parts without labels, get only a remark on how they are joined.
    told = [record for record in caplog.records if record.levelno > logging.INFO or "joined" in record.message]
    return Outcome(result, "\n".join(record.message for record in told))


def run_case(change, container, seed, caplog):
    """Return how often the parts gave the same result, a refusal or a remark."""
    case = labelled_parts.random_case(np.random.default_rng(seed), container)
    afterwards = change(case)
    whole = labelled_parts.write_whole(case)
    parts = labelled_parts.write_parts(case)
    if afterwards is not None:
        afterwards(parts)
    reached = Counter()
    for reader in READERS if case.truth.ndim == 2 else READERS[:-1]:
        expected = outcome_of(reader, whole, case, caplog)
        actual = outcome_of(reader, parts, case, caplog)
        summary = f"{change.__name__}, {container}, seed {seed}, {reader.__name__}: {actual.messages or 'no message'}"
        if change in HARMLESS:
            assert expected.result is not None, expected.messages
            assert not actual.messages, summary
        if actual.has_result_of(expected):
            reached["same" if actual.result is not None else "both refused"] += 1
            continue
        assert (case.culprit or case.stems[case.victim]) in actual.messages, summary
        assert expected.result is not None or actual.result is None, summary
        if container in labelled_parts.PATTERNS and change is not labelled_parts.number_in_hexadecimal:
            assert actual.result is None, summary
        reached["refused" if actual.result is None else "remarked"] += 1
    return reached


def run_cases(change, seeds, tmp_path, caplog):
    if change is labelled_parts.add_a_link and os.name == "nt":
        pytest.skip("needs symbolic links")
    changes = HARMLESS | HARMFUL
    reached = Counter()
    for seed in seeds:
        for number, container in enumerate(changes[change]):
            folder = tmp_path / f"{seed}-{number}"
            folder.mkdir()
            with chdir(folder):
                reached += run_case(change, container, (seed, number, list(changes).index(change)), caplog)
    assert reached.keys() == {"same"} if change in HARMLESS else reached.keys() - {"same"}, reached


by_change = pytest.mark.parametrize("change", HARMLESS | HARMFUL, ids=lambda change: change.__name__)


@pytest.mark.slow
@by_change
def test_parts_give_the_result_of_one_file_or_name_the_part(change, tmp_path, caplog):
    run_cases(change, [0], tmp_path, caplog)


@pytest.mark.campaign
@by_change
def test_the_same_in_many_more_cases(change, tmp_path, caplog):
    run_cases(change, range(1, 9), tmp_path, caplog)
