"""Requests for tests that take a call through its steps themselves."""

from cqsa_arrays.calls.request import Request, describe_arguments


def attention_request(q, k, v=None, bias=None, **settings):
    return Request(arguments=describe_arguments(q=q, k=k, v=v, bias=bias), **settings)
