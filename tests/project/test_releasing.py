"""The workflow and the changelog stay in step with the scripts, the README and the metadata."""

import re
from pathlib import Path

import cqsa_arrays

ROOT = Path(__file__).parents[2]


def text_of(name):
    return (ROOT / name).read_text(encoding="utf-8")


def matrix(name, workflow="ci"):
    [values] = re.findall(rf"^ +{name}: \[(.*)\]$", text_of(f".github/workflows/{workflow}.yml"), re.MULTILINE)
    return values.replace('"', "").split(", ")


def test_the_workflow_runs_every_stage():
    [stages] = re.findall(r"^all_stages=\((.*)\)$", text_of(".ci/run"), re.MULTILINE)
    assert matrix("stage") == stages.split()


def test_the_workflow_runs_the_commands_of_the_readme():
    commands = re.findall(r"^```sh\n(.*)\n```$", text_of("README.md"), re.MULTILINE)
    assert re.findall(r"- run: (python3.*)", text_of(".github/workflows/ci.yml")) == commands


def test_the_weekly_workflow_tests_the_libraries():
    assert set(matrix("environment", "weekly")) == {"newest", "lowest", "conda", "frameworks", "campaigns"}


def test_the_package_names_every_python_from_the_oldest_on():
    [oldest] = re.findall(r'python_requires=">=3\.(\d+)"', text_of("setup.py"))
    newest = text_of(".python-version").strip().removeprefix("3.")
    named = re.findall(r"Python :: 3\.(\d+)", text_of("setup.py"))
    assert list(map(int, named)) == list(range(int(oldest), int(newest) + 1))
    assert f'target-version = "py3{oldest}"' in text_of("pyproject.toml")
    assert re.findall(r'python-version: "(.*)"', text_of(".github/workflows/ci.yml")) == [f"3.{oldest}"]


def test_tox_and_the_workflows_name_one_python():
    version = text_of(".python-version").strip()
    assert re.findall(r"^basepython = python(.*)$", text_of("tox.ini"), re.MULTILINE) == [version]
    for workflow in ("ci", "weekly"):
        settings = re.findall(r"python-version-file.*", text_of(f".github/workflows/{workflow}.yml"))
        assert set(settings) == {"python-version-file: .python-version"}


def test_the_changelog_begins_with_this_version_and_dates_every_release():
    newest, *earlier = re.findall(r"^## ([^\s,]+)[^(\n]*(?:\((.*)\))?$", text_of("CHANGELOG.md"), re.MULTILINE)
    assert newest[0] == cqsa_arrays.__version__
    dates = [date for _, date in earlier]
    assert all(re.fullmatch(r"\d{4}-\d\d-\d\d", date) for date in dates)
    assert len(dates) >= 7
    assert dates == sorted(dates, reverse=True)
