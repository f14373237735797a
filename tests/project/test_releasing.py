"""The workflow and the changelog stay in step with the scripts, the README and the metadata."""

import re
from configparser import ConfigParser
from pathlib import Path

import cqsa_arrays

ROOT = Path(__file__).parents[2]


def text_of(name):
    return (ROOT / name).read_text(encoding="utf-8")


def matrix(name):
    [values] = re.findall(rf"^ +{name}: \[(.*)\]$", text_of(".github/workflows/ci.yml"), re.MULTILINE)
    return values.replace('"', "").split(", ")


def test_the_workflow_runs_every_stage():
    [stages] = re.findall(r"^all_stages=\((.*)\)$", text_of(".ci/run"), re.MULTILINE)
    assert matrix("stage") == stages.split()


def test_the_workflow_runs_the_commands_of_the_readme_with_the_oldest_and_newest_python():
    commands = re.findall(r"^```sh\n(.*)\n```$", text_of("README.md"), re.MULTILINE)
    assert re.findall(r"- run: (pip .*)", text_of(".github/workflows/ci.yml")) == commands
    versions = re.findall(r"Python :: (3\.\d+)", text_of("setup.py"))
    assert matrix("python") == [versions[0], versions[-1]]


def test_the_weekly_workflow_and_tox_test_the_libraries_on_the_oldest_and_newest_python():
    weekly = dict(re.findall(r'{environment: (\w+), python: "(.*)"}', text_of(".github/workflows/weekly.yml")))
    versions = re.findall(r"Python :: (3\.\d+)", text_of("setup.py"))
    tox = ConfigParser(interpolation=None)
    tox.read_string(text_of("tox.ini"))
    assert weekly.keys() == {"newest", "lowest", "conda", "frameworks", "campaigns"}
    for name, version in {"lowest": versions[0], "newest": versions[-1]}.items():
        assert weekly[name] == version
        assert tox[f"testenv:{name}"]["basepython"] == f"python{version}"


def test_the_changelog_begins_with_this_version_and_dates_every_release():
    newest, *earlier = re.findall(r"^## ([^\s,]+)[^(\n]*(?:\((.*)\))?$", text_of("CHANGELOG.md"), re.MULTILINE)
    assert newest[0] == cqsa_arrays.__version__
    dates = [date for _, date in earlier]
    assert all(re.fullmatch(r"\d{4}-\d\d-\d\d", date) for date in dates)
    assert len(dates) >= 7
    assert dates == sorted(dates, reverse=True)
