"""The whole of ``cqsa doctor --check`` on a GPU."""

import json

from support.command_line import run_command


def test_every_case_passes(gpu, capsys):
    outcome = run_command(capsys, "doctor", "--check", "--quick", "--json")
    results = json.loads(outcome.out)["results"]
    assert [one for one in results if one["gpu"]["failure"] or one["cpu"]["failure"]] == []
    assert all(one["gpu"]["error"] <= (one["gpu"]["allowed_error"] or 0.01) for one in results)
    assert outcome.code == 0
