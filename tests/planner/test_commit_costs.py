"""The plan of a durable job shows what its commits write, and the disk space of the states that they save."""

import json
from dataclasses import replace

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.system.units import format_bytes


def headline_plan(**options):
    x = np.broadcast_to(np.zeros(64, "f2"), (10**9, 64))
    options = cqsa.Options(host_memory="12GiB", **{"durable": True} | options)
    return cqsa.plan(x, x, x, causal=True, device="cuda:rtx4090", memory="20GiB", out="out.h5", options=options)


@pytest.mark.parametrize("cover", ["cqs", "rectangular"])
def test_the_plan_shows_commits_and_counts_saved_states_once(cover):
    plan = headline_plan(cover=cover)
    assert 16 < plan.commit_bytes / 2**40 < 18
    assert f"commits      write about {format_bytes(plan.commit_bytes)} of states" in str(plan)
    assert json.loads(plan.to_json())["commit_bytes"] == plan.commit_bytes
    disk_bytes = plan.chosen.traffic.output_written_bytes + plan.durability.disk_bytes
    assert f"{format_bytes(disk_bytes)}  chosen" in str(plan)


def test_commits_are_no_more_frequent_than_parts():
    plan = headline_plan(cover="rectangular")
    saving = replace(plan.durability, interval_s=0.0, part_s=2.0, checkpoint_bytes=10)
    assert saving.total_bytes(9.0) == 40
    assert "commits" not in str(replace(plan, durability=None))
