"""``pytest --journal=FILE`` appends the outcome of each test to a file, and leaves out those that have passed there."""

import json
from pathlib import Path

import pytest


def passed_tests(path):
    """Return the tests whose last outcome is not a failure. A kill may have cut the last line."""
    outcomes = {}
    lines = path.read_text().splitlines() if path.exists() else []
    for line in lines:
        if line.endswith("}"):
            entry = json.loads(line)
            outcomes[entry["test"]] = entry["outcome"]
    return [test for test, outcome in outcomes.items() if outcome != "failed"]


class Journal:
    """The plugin. Workers get their list from the controller, because all must collect the same tests."""

    def __init__(self, config):
        self.path = Path(config.getoption("--journal"))
        self.is_worker = hasattr(config, "workerinput")
        self.passed = config.workerinput["journal"] if self.is_worker else passed_tests(self.path)

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node):
        node.workerinput["journal"] = self.passed

    def pytest_collection_modifyitems(self, config, items):
        passed = set(self.passed)
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in passed])
        items[:] = [item for item in items if item.nodeid not in passed]

    def pytest_runtest_logreport(self, report):
        if self.is_worker or (report.passed and report.when != "call"):
            return
        entry = {"test": report.nodeid, "outcome": report.outcome, "s": round(report.duration, 2)}
        if not report.passed:
            entry["reason"] = report.longreprtext[-3000:]
        with self.path.open("a") as file:
            file.write(f"\n{json.dumps(entry)}")

    def pytest_sessionfinish(self, session, exitstatus):
        if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self.passed:
            session.exitstatus = pytest.ExitCode.OK
