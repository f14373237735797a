"""Turn a function that builds a request into a public operation, which can also be planned or sent to a cluster."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any, ParamSpec, Protocol, cast

from ..calls.request import Request
from ..calls.resumable.control import returned
from ..calls.run import plan_call, run_call
from ..planner import Plan

Arguments = ParamSpec("Arguments")


class Operation(Protocol[Arguments]):
    """A public function. ``plan`` takes the same arguments, and returns the plan of each of its passes."""

    def __call__(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Any: ...
    def plan(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> tuple[Plan, ...]: ...
    def request(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Request: ...


def operation(request: Callable[Arguments, Request]) -> Operation[Arguments]:
    """Return the function that runs what ``request`` returns, with its name, signature and docstring."""

    @wraps(request)
    def call(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Any:
        return returned(run_call(request(*args, **kwargs)))

    def plan(*args: Arguments.args, **kwargs: Arguments.kwargs) -> tuple[Plan, ...]:
        """Return the plan of each pass that the call with these arguments would run. Only samples are read."""
        return plan_call(request(*args, **kwargs))

    call.__annotations__ = {**request.__annotations__, "return": "Any"}
    signature = inspect.signature(request).replace(return_annotation="Any")
    vars(call).update(plan=plan, request=request, __signature__=signature)
    return cast("Operation[Arguments]", call)
