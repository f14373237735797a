"""Every way of checking passes a right output, and fails if any one of its result arrays is damaged."""

import pytest
from support.cases.damaged_outputs import FORMATS, check_all_ways


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("extension", FORMATS)
def test_each_format(extension, capsys):
    check_all_ways("top_k", extension, capsys)


@pytest.mark.parametrize("name", ["attention", "attention_backward", "rms_norm"])
def test_each_kind_of_operation(name, capsys):
    check_all_ways(name, "npy", capsys)
