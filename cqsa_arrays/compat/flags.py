"""Keep the meaning of abbreviated options when a newer option has the same prefix."""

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
    "cqsa plan": {"--memory": "--m", "--window": "--w", "--threads": "--t", "--bias": "--b", "--help": "--he"},
    "cqsa make": {"--key-tokens": "--k", "--layout": "--l"},
}
# These are newer than all other options with their prefixes, so they are meant only if nothing else matches.
NEWEST_OPTIONS = ("--reads", "--patch", "--grid-window", "--grid-axes", "--wrap", "--fill", "--no-verify")


def released_meaning(command: str, typed: str, options: list[str]) -> list[str]:
    """Return those of ``options``, which all begin with ``typed``, that it may stand for."""
    older = [option for option in options if option not in NEWEST_OPTIONS]
    if older:
        options = older
    # All commands have accepted --ke for --key-segments.
    shortest = {"--key-segments": "--ke", **RELEASED_ABBREVIATIONS.get(command, {})}
    released = [option for option in options if option in shortest and typed.startswith(shortest[option])]
    return released if released else options
