"""The hashes that a release has taken by default still accept the same data, and still refuse an edit."""

import pytest
from store_hashes import JOBS, NAMED, X, attend, write
from support.release_marks import by_release

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set

pytestmark = by_release("299b0d4", "ccb3ea6", "ebf2623", "07c8cddf", "28958d4d", "f8de3c24", "6cca8afd")
EDITED = X.copy()
EDITED[1, 1525, 3] += 1  # no sample of the tokens has this row


@pytest.mark.parametrize("name", JOBS)
def test_a_job_refuses_an_edit_and_continues_with_a_new_copy_of_its_input(unpack, release, caplog, name):
    if this_instruction_set() != "avx2":
        pytest.skip("a repeated call does not move a job to another instruction set")
    unpack(f"{release}-hashes", name)
    status = cqsa.status("out.h5")
    assert 0 < status.done_pairs < status.pairs

    write(name, EDITED)
    with pytest.raises(cqsa.StorageError, match="is not the input that the unfinished job"):
        attend(name, "out.h5")
    assert cqsa.status("out.h5").done_pairs == status.done_pairs

    write(name, X)
    attend(name, "out.h5")
    assert cqsa.compare("out.h5", "finished.h5").passed
    assert "modification time" not in caplog.text


@pytest.mark.parametrize("name", NAMED)
def test_an_output_has_the_hash_of_its_input(unpack, release, name):
    unpack(f"{release}-hashes", name)
    assert cqsa.verify("finished.h5", rows=8, check_inputs="full").passed
    write(name, EDITED)
    with pytest.raises(cqsa.CqsaError, match="hash"):
        cqsa.verify("finished.h5", rows=8, check_inputs="full")
