"""Abbreviated options keep their meaning when a later option begins alike."""

# The shortest abbreviation that a release has accepted, by command and option.
RELEASED_ABBREVIATIONS = {
    "cqsa attend": {
        "--threads": "--t",
        "--checkpoint": "--che",
        "--restart": "--r",
        "--max-time": "--ma",
        "--window": "--w",
    },
    "cqsa resume": {"--max-time": "--ma"},
    "cqsa plan": {"--memory": "--m", "--window": "--w"},
    "cqsa make": {"--key-tokens": "--k", "--layout": "--l"},
}


def released_meaning(command: str, typed: str, options: list[str]) -> list[str]:
    """Return those of ``options``, which all begin with ``typed``, that it may stand for."""
    options = [option for option in options if option != "--reads"] or options  # it is newer than all that begin alike
    shortest = {"--key-segments": "--ke", **RELEASED_ABBREVIATIONS.get(command, {})}  # in all commands
    return [option for option in options if option in shortest and typed.startswith(shortest[option])] or options
