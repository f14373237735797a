"""Imitates a limit on threads, such as ``ulimit -u``."""

import threading


def limit_threads(monkeypatch, count: int) -> list[str]:
    """Let at most ``count`` further threads run at a time. Return the names of the refused ones, as a growing list."""
    start = threading.Thread.start
    lock = threading.Lock()
    started = []
    refused = []

    def limited_start(thread) -> None:
        with lock:
            if sum(other.is_alive() for other in started) >= count:
                refused.append(thread.name)
                raise RuntimeError("can't start new thread")
            start(thread)
            started.append(thread)

    monkeypatch.setattr(threading.Thread, "start", limited_start)
    return refused
