"""While a job overwrites a file, the existence of that file does not show that the job is finished."""

import json
import os

import numpy as np
import pytest
from support.cases.edited_inputs import in_npy, values
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.durable import running

pytestmark = pytest.mark.usefixtures("here")


def attend(out, **keywords):
    x = "x.npy"
    return cqsa.attention(
        x, x, x, out=out, device="cpu", options=cqsa.Options(durable=True, overwrite=True), **keywords
    )


def test_the_status_tells_when_the_new_result_is_there(capsys):
    def is_finished():
        printed = json.loads(run_command(capsys, "status", "out.h5", "--json").out)
        assert printed["finished"] == cqsa.status("out.h5").finished
        return printed["finished"]

    in_npy(values((100, 4)))
    attend("out.h5")
    line = "attend --q x.npy --k x.npy --v x.npy -o out.h5 --causal --overwrite --prepare"
    assert run_command(capsys, *line.split()).code == 0
    assert os.path.exists("out.h5")
    assert not is_finished()
    cqsa.resume("out.h5")
    assert is_finished()


@pytest.mark.parametrize("out", ["out.h5", "out.zarr"])
def test_a_worker_that_is_overtaken_does_not_return_the_old_file(out, monkeypatch):
    assemble = running._assemble_output

    def overtaken(opened):
        assemble(opened)
        if out.endswith(".zarr"):
            running.zarr_output.write_store(opened.paths.output, opened.paths.directory, opened.stop.check)
        os.rename(opened.paths.output, opened.paths.finished)  # the other worker pauses before its last rename
        assemble(opened)

    x = values((100, 4))
    in_npy(x)
    attend(out)
    with monkeypatch.context() as patch:
        patch.setattr(running, "_assemble_output", overtaken)
        with pytest.raises(cqsa.JobBusyError, match="the final step is computed by another process"):
            attend(out, causal=True)
    np.testing.assert_allclose(cqsa.resume(out), cqsa.attention(x, x, x, causal=True), atol=1e-6)
