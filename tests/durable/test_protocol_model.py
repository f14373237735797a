"""The order of durable jobs holds in the model, and the model notices where it would not."""

from __future__ import annotations

import gc

import pytest
from support.protocol.model_mutations import MUTATIONS
from support.protocol.model_worker import pending
from support.protocol.protocol_model import STANDARD, Exploration, Setting

# The model imports nothing of the package, so only a change of the protocol's model can make these tests fail.
pytestmark = pytest.mark.campaign


def explore(setting: Setting):
    """Return the first fault. The states have no cycles, so the garbage collector would only scan them in vain."""
    gc.disable()
    try:
        return Exploration(setting).explore()
    finally:
        pending.cache_clear()
        gc.enable()


@pytest.mark.parametrize("setting", STANDARD.values(), ids=STANDARD)
def test_every_order_of_steps_ends_well(setting: Setting) -> None:
    fault = explore(setting)
    assert fault is None, str(fault)


@pytest.mark.parametrize("setting", MUTATIONS, ids=lambda setting: type(setting.protocol).__name__)
def test_a_wrong_order_is_found_out(setting: Setting) -> None:
    fault = explore(setting)
    assert fault is not None
    assert all(" -> " in step or " dies in " in step for step in fault.trace)
    print(fault)
