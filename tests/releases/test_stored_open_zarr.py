"""A job that ignored the layout of an open Zarr array must start over."""

from misread_jobs import assert_call_is_refused
from store_open_zarr import attend


def test_the_released_call_does_not_continue_its_job(unpack):
    unpack("30536861-open-zarr", "job")
    assert_call_is_refused(attend)
