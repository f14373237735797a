"""The example of docs/design/add-operation.md works in a copy of the package, with no other change."""

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import cqsa_arrays

PAGE = (Path(__file__).parents[2] / "docs/design/add-operation.md").read_text(encoding="utf-8")
DEVICE_CHECK = """
from cqsa_arrays.verification import device_check
device_check.CASES = [case for case in device_check.CASES if case.name == "potential"]
assert [one.failures for one in device_check.check_devices(measure=False).results] == [[], []]
assert cqsa.__file__.startswith(__import__("os").getcwd())
"""


@pytest.mark.slow
def test_the_example_is_one_folder(tmp_path):
    def python(*argv):  # the working directory comes first in its path
        return subprocess.run([sys.executable, *argv], cwd=tmp_path, check=True, text=True, stdout=subprocess.PIPE)

    package = shutil.copytree(Path(cqsa_arrays.__file__).parent, tmp_path / "cqsa_arrays")
    (package / "operations/potential").mkdir()
    *files, program = re.findall(r"^```python\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    for text in files:
        with (package / text.split()[1]).open("a") as file:
            file.write(text)
    python("-c", program + DEVICE_CHECK)
    for line in re.findall(r"^\$ cqsa (.*)$", PAGE, re.MULTILINE):
        printed = python("-m", "cqsa_arrays", *shlex.split(line)).stdout
    assert "PASSED: potential, softening 0.01" in printed
    assert "--causal" not in python("-m", "cqsa_arrays", "potential", "--help").stdout
    listed = python("-m", "cqsa_arrays", "--help").stdout.partition("other operations:\n")[2].partition("\n\n")[0]
    assert "compute the potential of point masses" in listed
