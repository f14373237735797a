"""Hide the writes to files from their times."""

import os

from cqsa_arrays.system.platforms import host


def freeze_times(monkeypatch):
    """Make the times of files never change, as after a write through a map on Windows."""

    def frozen(usual):
        def status(*arguments, **keywords):
            fields, more = usual(*arguments, **keywords).__reduce__()[1]
            return os.stat_result(fields, more | {"st_mtime_ns": 1, "st_ctime_ns": 1})

        return status

    for name in ("stat", "lstat", "fstat"):
        monkeypatch.setattr(os, name, frozen(getattr(os, name)))
    monkeypatch.setattr(host, "change_time_ns", lambda path: 1)
