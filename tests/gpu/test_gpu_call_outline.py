"""The design page shows the stack of a real call on a GPU."""

import pytest
from support.call_outline import outline, trace_attention, wrong_lines


@pytest.mark.mock_ci
@pytest.mark.usefixtures("gpu")
def test_the_executor_reaches_the_cuda_kernel_as_outlined(tmp_path):
    assert wrong_lines(outline("On a GPU"), trace_attention(tmp_path, "cuda:0")) == []
